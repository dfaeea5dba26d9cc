//! The Redis commands, from the command table, and their subcommands, from the words in the server's source.

use std::{collections::BTreeSet, fs, net::SocketAddr};

use bytes::Bytes;
use quorate_harness::{redis::encode, workspace};
use quorate_redis::command::{COMMANDS, CommandFlag, CommandHandler, CommandSpec, KeyPositions};
use quorate_server::charged_bytes;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    Client, HOSTILE_CHARACTER, INPUT_BYTES, STORED_BYTES, Sweep, connect_with_small_buffer,
    read_if_error, send_until_response,
};

/// The databases of a strong, a sorted and a document bucket.
const DATABASES: [u8; 3] = [0, 1, 2];
/// The stored keys, each with the command that writes it.
const KEYS: [(&str, &str); 5] =
    [("string", "set"), ("hash", "hset"), ("list", "rpush"), ("set", "sadd"), ("zset", "zadd")];
/// The number of elements of a stored collection.
const ELEMENTS: usize = 32;
/// How often an argument is repeated: below the limits of most commands, and above them.
const REPETITIONS: [usize; 2] = [600, 2_000];

pub(crate) async fn connect(address: SocketAddr, token: &str, database: u8) -> TcpStream {
    let mut stream = connect_with_small_buffer(address).await;
    let commands = format!("AUTH {token}\r\nSELECT {database}\r\n");
    stream.write_all(commands.as_bytes()).await.unwrap();
    let mut replies = [0; 10];
    stream.read_exact(&mut replies).await.unwrap();
    assert_eq!(&replies, b"+OK\r\n+OK\r\n");
    stream
}

/// Sends each request on a new connection, because a command may change the state of its connection.
struct Database<'a> {
    address: SocketAddr,
    token: &'a str,
    number: u8,
    stream: Option<TcpStream>,
}

impl Client for Database<'_> {
    async fn send(&mut self, request: Bytes) {
        let stream = self.stream.insert(connect(self.address, self.token, self.number).await);
        send_until_response(stream, &request).await;
    }

    async fn finish(&mut self) -> Option<Vec<u8>> {
        read_if_error(self.stream.take()?, |start| start.starts_with(b"-")).await
    }
}

fn request(words: &[&str]) -> Bytes {
    (encode(words.iter().copied()) + "QUIT\r\n").into()
}

impl Database<'_> {
    /// Returns the error of a command, if it fails.
    async fn error(&mut self, words: &[&str]) -> Option<String> {
        self.send(request(words)).await;
        Some(String::from_utf8_lossy(&self.finish().await?).into_owned())
    }

    /// Writes a large value, if the bucket supports its type.
    async fn store(&mut self, key: &str) {
        let (_, command) = KEYS.into_iter().find(|(name, _)| *name == key).unwrap();
        let mut words = vec![command.to_owned(), key.to_owned()];
        let count = if key == "string" { 1 } else { ELEMENTS };
        for number in 0..count {
            words.extend(matches!(key, "hash" | "zset").then(|| number.to_string()));
            words.push(format!("{number}{}", "e".repeat(STORED_BYTES / count - 8)));
        }
        self.error(&["del", key]).await;
        self.error(&words.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }

    /// Returns a key of the type that `command` works on, or `None` if the bucket does not support it.
    async fn key_for(&mut self, command: &CommandSpec) -> Option<&'static str> {
        for (key, _) in KEYS {
            let error = self.error(&valid_call(command, key)).await.unwrap_or_default();
            if error.contains("is not possible in a") {
                return None;
            }
            if !error.starts_with("-WRONGTYPE") {
                return Some(key);
            }
        }
        None
    }

    /// Returns those of `words` that `command` accepts as its first argument, unless it accepts any word.
    async fn subcommands<'a>(
        &mut self,
        command: &str,
        words: &'a BTreeSet<String>,
    ) -> Vec<&'a str> {
        let mut found = Vec::new();
        for word in ["unknown"].into_iter().chain(words.iter().map(String::as_str)) {
            for length in 2..=4 {
                if self.error(&[command, word, "get", "get"][..length]).await.is_none() {
                    found.push(word);
                    break;
                }
            }
            if found == ["unknown"] {
                return Vec::new();
            }
        }
        found
    }

    /// Sends `call`, then each of its arguments with a long text, and then each followed by many more.
    async fn sweep_call(&mut self, sweep: &mut Sweep, call: &[&str], first_argument: usize) {
        let long = HOSTILE_CHARACTER.repeat(INPUT_BYTES);
        let mut cases = vec![(String::new(), request(call))];
        for at in first_argument..=call.len() {
            let (before, after) = (&call[..at], call.get(at + 1..).unwrap_or_default());
            cases.push((
                format!("long argument {at}"),
                request(&[before, &[&long], after].concat()),
            ));
        }
        // The name of a command is also a valid key, field and pattern.
        for (word, count) in [("get", REPETITIONS[0]), ("1", REPETITIONS[1])] {
            // In the other databases, each key may take a range query.
            let count = if self.number == 0 { count } else { count / 20 };
            let words = [call, &vec![word; count]].concat();
            cases.push((format!("{count} times {word}"), request(&words)));
        }
        for (name, request) in cases {
            sweep
                .check(
                    &format!("Redis {call:?} in database {}, {name}", self.number),
                    self,
                    request,
                )
                .await;
        }
    }
}

/// Returns a call with the fewest arguments. Its numbers select a whole range where they are one.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "a new kind of command gets the usual arguments"
)]
fn valid_call<'a>(command: &'a CommandSpec, key: &'a str) -> Vec<&'a str> {
    let count = command.arity.unsigned_abs() as usize;
    let words = match command.handler {
        CommandHandler::Script(_) => [command.name, "return {KEYS, ARGV}", "0", "", ""],
        _ if command.name == "keys" => [command.name, "*", "", "", ""],
        _ if command.name.ends_with("scan") && count == 2 => [command.name, "0", "", "", ""],
        _ if matches!(command.keys, KeyPositions::Counted(_)) => [command.name, "1", key, "", ""],
        CommandHandler::Pop(_) => [command.name, key, "0.001", "", ""],
        _ => [command.name, key, "0", "-1", "1"],
    };
    words[..count].to_vec()
}

/// Returns every lower-case word that the source of the Redis front end compares with an argument.
fn words_in_source() -> BTreeSet<String> {
    let mut words = BTreeSet::new();
    for file in fs::read_dir(workspace().join("node/server-redis/src")).unwrap() {
        let source = fs::read_to_string(file.unwrap().path()).unwrap_or_default();
        for opening in ["b\"", "], \"", "subcommand, \""] {
            let literals = source.split(opening).skip(1).filter_map(|rest| rest.split('"').next());
            let is_word = |text: &&str| text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'-'));
            words.extend(literals.filter(is_word).map(str::to_owned));
        }
    }
    assert!(words.contains("getkeys"), "the subcommands have moved");
    words
}

/// Leaves replies of about 1 MiB unread on many connections. They need no read, and so reserve no memory in
/// advance. The node must reject some instead of keeping all.
pub(crate) async fn flood(sweep: &mut Sweep, address: SocketAddr, token: &str) {
    /// Twice the response pool, and a few replies.
    const CHARGED_BYTES_MAX: isize = 68 << 20;
    let command = encode(["command", "info"].into_iter().chain(["get"; REPETITIONS[0]]));
    let transaction = format!("MULTI\r\n{command}EXEC\r\n");
    for (name, request) in [("COMMAND", command), ("EXEC", transaction)] {
        charged_bytes::take_peak();
        let mut clients = Vec::new();
        for _ in 0..100 {
            let mut client = Database { address, token, number: 0, stream: None };
            client.send(request.clone().into()).await;
            clients.push(client);
        }
        let charged = charged_bytes::take_peak();
        if charged > CHARGED_BYTES_MAX {
            sweep.failures.push(format!("Redis {name}: unread replies hold {charged} bytes"));
        }
    }
}

pub(crate) async fn sweep(sweep: &mut Sweep, address: SocketAddr, token: &str) {
    let words = words_in_source();
    let inline = format!("ECHO{}\r\nQUIT\r\n", " 1".repeat(30_000));
    let mut database = Database { address, token, number: 0, stream: None };
    sweep.check("Redis inline command", &mut database, inline.into()).await;
    for number in DATABASES {
        let mut database = Database { address, token, number, stream: None };
        for (key, _) in KEYS {
            database.store(key).await;
        }
        for command in COMMANDS {
            let is_about_keys =
                matches!(command.handler, CommandHandler::Key(..) | CommandHandler::Keyspace(_));
            if number != 0 && !is_about_keys {
                continue;
            }
            let key = if command.has_flag(CommandFlag::Hash) {
                Some("hash")
            } else {
                database.key_for(command).await
            };
            let Some(key) = key else { continue };
            if command.may_write() {
                database.store(key).await;
            }
            database.sweep_call(sweep, &valid_call(command, key), 1).await;
            if let CommandHandler::Server(_) = command.handler {
                for word in database.subcommands(command.name, &words).await {
                    database.sweep_call(sweep, &[command.name, word], 2).await;
                }
            }
            for (other, _) in KEYS {
                if command.may_write() && (other == key || command.name.starts_with("flush")) {
                    database.store(other).await;
                }
            }
        }
    }
}
