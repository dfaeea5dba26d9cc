//! A small Redis client for the tests. It returns replies as JSON.
//!
//! Simple strings and errors keep their `+` and `-`. A map is a flat array, and a push of RESP3 is an array
//! that begins with `">"`.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use serde_json::{Value, json};

use crate::{DevCluster, WAIT_MAX, wait_until};

/// A connection to the Redis port of a node.
pub struct RedisClient(BufReader<TcpStream>);

/// Encodes a command and its arguments as a RESP array.
pub fn encode<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    let bulk = |word: &str| format!("${}\r\n{word}\r\n", word.len());
    let words: Vec<_> = words.into_iter().map(bulk).collect();
    format!("*{}\r\n{}", words.len(), words.concat())
}

/// True if the reply is a string or an error that begins with `prefix`.
pub fn has_prefix(reply: &Value, prefix: &str) -> bool {
    reply.as_str().is_some_and(|text| text.starts_with(prefix))
}

impl RedisClient {
    /// Connects and authenticates. Returns `None` on failure, or if the node does not reply within `timeout`.
    pub fn connect(address: SocketAddr, token: &str, timeout: Duration) -> Option<Self> {
        let stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(timeout)).ok()?;
        stream.set_write_timeout(Some(timeout)).ok()?;
        let mut redis = Self(BufReader::new(stream));
        (redis.try_call(&format!("AUTH {token}"))? == "+OK").then_some(redis)
    }

    /// Connects with the admin token, retrying until the node accepts the connection.
    pub fn open(dev: &DevCluster, number: u16) -> Self {
        wait_until("the node accepts a connection", || {
            Self::connect(dev.ports.redis(number), &dev.token(), WAIT_MAX)
        })
    }

    /// Connects with the admin token, retrying until the node serves database 0.
    pub fn open_ready(dev: &DevCluster, number: u16) -> Self {
        wait_until("the node serves database 0", || {
            let mut redis = Self::open(dev, number);
            (redis.try_call("EXISTS nothing")? == 0).then_some(redis)
        })
    }

    /// Connects, and waits until `database` is served. Each test on the shared cluster needs its own.
    pub fn select(dev: &DevCluster, number: u16, database: u8) -> Self {
        wait_until("the node serves the database", || {
            let mut redis = Self::open(dev, number);
            redis.try_call(&format!("SELECT {database}"))?;
            (redis.try_call("EXISTS nothing")? == 0).then_some(redis)
        })
    }

    /// Sends these bytes unchanged.
    pub fn write(&mut self, bytes: &str) -> io::Result<()> {
        self.0.get_mut().write_all(bytes.as_bytes())
    }

    /// Sends a command whose words are separated by spaces.
    pub fn send(&mut self, command: &str) {
        self.write(&encode(command.split(' '))).expect("the connection is open");
    }

    /// Reads the next reply. Returns `None` if the connection has closed or timed out.
    pub fn try_read(&mut self) -> Option<Value> {
        let mut line = String::new();
        self.0.read_line(&mut line).ok()?;
        let line = line.strip_suffix("\r\n")?;
        Some(match (&line[..1], line[1..].parse::<usize>()) {
            (":", _) => line[1..].parse::<i64>().unwrap().into(),
            ("$", Ok(length)) => {
                let mut text = vec![0; length + 2];
                self.0.read_exact(&mut text).ok()?;
                str::from_utf8(&text[..length]).unwrap().into()
            }
            (mark @ ("*" | "%" | ">"), Ok(length)) => {
                let count = if mark == "%" { 2 * length } else { length };
                let head = (mark == ">").then(|| Some(mark.into()));
                let parts = (0..count).map(|_| self.try_read());
                head.into_iter().chain(parts).collect::<Option<_>>()?
            }
            ("$" | "*" | "_", _) => Value::Null,
            _ => line.into(),
        })
    }

    /// Reads the next reply.
    pub fn read(&mut self) -> Value {
        self.try_read().expect("the connection is open")
    }

    /// Like [`Self::call`], but returns `None` if the connection fails, which leaves the outcome unknown.
    pub fn try_call(&mut self, command: &str) -> Option<Value> {
        self.write(&encode(command.split(' '))).ok()?;
        self.try_read()
    }

    /// Sends a command whose words are separated by spaces, and reads its reply.
    pub fn call(&mut self, command: &str) -> Value {
        self.try_call(command).expect("the connection is open")
    }

    /// Waits until the node closes the connection. Returns the number of bytes that were still unread.
    pub fn read_to_end(mut self) -> usize {
        self.0.read_to_end(&mut Vec::new()).expect("the node closes the connection")
    }

    /// Returns a field of `INFO`.
    pub fn info_field(&mut self, name: &str) -> String {
        let info = self.call("INFO");
        let prefix = format!("{name}:");
        let mut lines = info.as_str().unwrap().lines();
        let value = lines.find_map(|line| line.strip_prefix(&prefix));
        value.expect(name).to_owned()
    }
}

/// Connects to node 1, and waits until messages published there reach subscribers on nodes 2 and 3.
pub fn publisher(dev: &DevCluster) -> RedisClient {
    let mut publisher = RedisClient::open_ready(dev, 1);
    for node in [2, 3] {
        let mut probe = RedisClient::open_ready(dev, node);
        probe.call("SUBSCRIBE probe");
        wait_until("the nodes are connected", || {
            publisher.call("PUBLISH probe x");
            probe.call("PING") == json!(["message", "probe", "x"])
        });
    }
    publisher
}
