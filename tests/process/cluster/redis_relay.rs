//! What the Redis interfaces of the nodes tell each other: published messages, and turns at a busy key.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use quorate_harness::{Dev, wait_until};

struct Redis(BufReader<TcpStream>);

impl Redis {
    fn open(dev: &Dev, node: u16, version: u8) -> Self {
        let stream = TcpStream::connect(dev.ports.redis(node)).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_mins(1)))
            .unwrap();
        let mut redis = Self(BufReader::new(stream));
        redis.ask(&format!("HELLO {version} AUTH default {}", dev.token()));
        wait_until("the node is ready", || redis.ask("PING") == "+PONG");
        redis
    }

    fn send(&mut self, command: &str) {
        let words: Vec<_> = command
            .split(' ')
            .map(|word| format!("${}\r\n{word}\r\n", word.len()))
            .collect();
        let bytes = format!("*{}\r\n{}", words.len(), words.concat());
        self.0.get_mut().write_all(bytes.as_bytes()).unwrap();
    }

    /// Reads a reply. An aggregate is shown as its mark and its parts, such as `> message news hello`.
    fn read(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let line = line.trim_end();
        let (mark, length) = (&line[..1], line[1..].parse::<usize>());
        match (mark, length) {
            ("$", Ok(length)) => {
                let mut text = vec![0; length + 2];
                self.0.read_exact(&mut text).unwrap();
                text.truncate(length);
                String::from_utf8(text).unwrap()
            }
            ("*" | ">" | "%", Ok(length)) => {
                let count = if mark == "%" { 2 * length } else { length };
                let parts: Vec<_> = (0..count).map(|_| self.read()).collect();
                format!("{mark} {}", parts.join(" "))
            }
            _ => line.to_owned(),
        }
    }

    fn ask(&mut self, command: &str) -> String {
        self.send(command);
        self.read()
    }
}

/// Returns a client of node 1, once its messages reach the other nodes.
fn publisher(dev: &Dev) -> Redis {
    let mut publisher = Redis::open(dev, 1, 2);
    for node in [2, 3] {
        let mut probe = Redis::open(dev, node, 2);
        probe.ask("SUBSCRIBE probe");
        wait_until("the nodes are connected", || {
            publisher.ask("PUBLISH probe x");
            probe.ask("PING") == "* message probe x"
        });
    }
    publisher
}

#[test]
fn published_messages_reach_all_nodes_in_order() {
    let dev = Dev::of(3);
    let mut publisher = publisher(&dev);
    let [mut near, mut old, mut new] =
        [(1, 2), (2, 2), (3, 3)].map(|(node, version)| Redis::open(&dev, node, version));
    assert_eq!(near.ask("SUBSCRIBE news.a"), "* subscribe news.a :1");
    assert_eq!(old.ask("SUBSCRIBE news.a"), "* subscribe news.a :1");
    assert_eq!(new.ask("PSUBSCRIBE news.*"), "> psubscribe news.* :1");
    assert_eq!(new.ask("SSUBSCRIBE orders"), "> ssubscribe orders :1");
    assert_eq!(old.ask("PING hello"), "* pong hello");
    assert!(old.ask("ECHO no").starts_with("-ERR Can't execute 'echo'"));
    assert_eq!(new.ask("PUBSUB NUMPAT"), ":1");

    // Small messages do not overtake large ones, and equal messages all arrive.
    let large = "x".repeat(300 << 10);
    let payloads: Vec<_> = (0..100)
        .map(|number: u32| match number % 50 {
            0 | 1 => large.clone(),
            _ => number.to_string(),
        })
        .collect();
    for payload in &payloads {
        publisher.send(&format!("PUBLISH news.a {payload}"));
    }
    for payload in &payloads {
        assert_eq!(publisher.read(), ":1", "only this node's receivers count");
        assert!(near.read() == format!("* message news.a {payload}"));
        assert!(old.read() == format!("* message news.a {payload}"));
        assert!(new.read() == format!("> pmessage news.* news.a {payload}"));
    }
    let refusal = publisher.ask(&format!("PUBLISH news.a {}", large.repeat(4)));
    assert!(refusal.contains("nothing was published"), "{refusal}");

    assert_eq!(old.ask("UNSUBSCRIBE"), "* unsubscribe news.a :0");
    assert_eq!(old.ask("ECHO yes"), "yes");
    dev.node("kill", 2);
    assert_eq!(publisher.ask("PUBLISH orders unheard"), ":0");
    assert_eq!(publisher.ask("SPUBLISH orders one"), ":0");
    assert_eq!(new.read(), "> smessage orders one");
}

#[test]
fn a_subscriber_that_never_reads_is_disconnected_and_others_miss_nothing() {
    let dev = Dev::of(3);
    let mut publisher = publisher(&dev);
    let [mut stuck, mut reader, mut watcher] = [(); 3].map(|()| Redis::open(&dev, 2, 2));
    stuck.ask("SUBSCRIBE flood");
    reader.ask("SUBSCRIBE flood");
    let payload = "x".repeat(512 << 10);
    let mut count = 0;
    while watcher.ask("PUBSUB NUMSUB flood") == "* flood :2" {
        count += 1;
        assert!(count < 200, "the backlog has no limit");
        publisher.ask(&format!("PUBLISH flood {count}{payload}"));
        assert!(reader.read() == format!("* message flood {count}{payload}"));
    }
    assert_eq!(reader.ask("PING on"), "* pong on");
    stuck
        .0
        .read_to_end(&mut Vec::new())
        .expect("the node has closed the connection");
}

#[test]
fn writers_of_one_list_make_progress_on_all_nodes() {
    /// The pushes that every node must reach. The others go on pushing until then.
    const GOAL: usize = 100;
    let dev = Dev::of(3);
    let mut checker = publisher(&dev);
    wait_until("the database exists", || checker.ask("LLEN jobs") == ":0");
    let pushed = [(); 3].map(|()| AtomicUsize::new(0));
    let counts = || pushed.each_ref().map(|count| count.load(Ordering::Relaxed));
    // Without turns, one node would push thousands of times before the last one has reached the goal.
    let goes_on = || {
        counts().iter().any(|count| *count < GOAL)
            && counts().iter().all(|count| *count < 20 * GOAL)
    };
    let mut clients = Vec::new();
    for (node, count) in (1..=3).zip(&pushed).cycle().take(12) {
        let mut client = Redis::open(&dev, node, 2);
        wait_until("the node knows the database", || {
            client.ask("LLEN jobs") == ":0"
        });
        clients.push((client, count));
    }
    thread::scope(|scope| {
        for (mut client, count) in clients {
            scope.spawn(move || {
                while goes_on() {
                    let length = client.ask("RPUSH jobs job");
                    assert!(length.starts_with(':'), "{length}");
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    assert!(
        counts().iter().all(|count| *count >= GOAL),
        "{:?}",
        counts()
    );
    assert_eq!(
        checker.ask("LLEN jobs"),
        format!(":{}", counts().iter().sum::<usize>())
    );
}
