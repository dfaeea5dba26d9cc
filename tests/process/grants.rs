//! Scoped credentials: what they may do, what they see of others, and what a narrowed grant ends.

mod matrix;

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

use quorate_harness::{
    Dev, WAIT_MAX,
    http::{HttpClient, read_response},
    redis::{Redis, begins},
    wait_until, words,
};
use serde_json::json;

fn token(dev: &Dev, options: &str) -> String {
    let made = dev.ok(&words(&format!("tls token --ca quorate-dev/ca {options}")));
    made.json["token"].as_str().unwrap().to_owned()
}

fn connect(dev: &Dev, token: &str) -> Redis {
    Redis::connect(dev.ports.redis(1), token, WAIT_MAX).unwrap()
}

fn send(client: &HttpClient, head: &str) -> BufReader<TcpStream> {
    let mut stream = client.connect();
    stream.write_all(head.as_bytes()).unwrap();
    BufReader::new(stream)
}

/// Sends only the head of a request, and reads only the status of its answer.
fn status(client: &HttpClient, method: &str, path: &str, length: usize) -> u16 {
    let answer = send(client, &client.head(method, path, &[], Some(length)));
    words(&answer.lines().next().unwrap().unwrap())[1]
        .parse()
        .unwrap()
}

#[track_caller]
fn refuses(redis: &mut Redis, command: &str) {
    let reply = redis.ask(command);
    assert!(begins(&reply, "-NOPERM"), "{command}: {reply}");
}

#[test]
fn a_scoped_user_learns_nothing_of_other_buckets_and_loses_what_is_taken_away() {
    let dev = Dev::of(1);
    let mut admin = Redis::ready(&dev, 1);
    for database in [2, 1, 0] {
        admin.ask(&format!("SELECT {database}"));
        assert_eq!(admin.ask("SET k v"), "+OK");
    }
    dev.ok(&words("bucket create shop --feed 1h"));
    dev.ok(&words(
        "access grant shop --write redis redis-4 shop* --read redis-1",
    ));
    let token = token(&dev, "--name shop --role write --scoped");
    let http = HttpClient::of(&dev, 1).with_token(&token);
    other_buckets_are_hidden(&dev, &http);
    other_databases_and_channels_are_closed(&dev, &token);
    narrowing_ends_what_runs(&dev, &http, &mut admin);

    let sha = admin.ask("SCRIPT LOAD return(1)");
    let by_sha = format!("EVALSHA_RO {} 0", sha.as_str().unwrap());
    assert!(begins(&connect(&dev, &token).ask(&by_sha), "-NOSCRIPT"));
    assert_eq!(admin.ask(&by_sha), 1);

    for (name, remedy) in [("n1", "--cert"), ("shpo", "shpo")] {
        let done = dev.ok(&["access", "revoke", name]);
        assert!(done.json["warning"].as_str().unwrap().contains(remedy));
    }
    let two = ["node1/tls/node.pem", "client/client.pem"]
        .map(|file| std::fs::read(dev.path(file)).unwrap());
    std::fs::write(dev.path("two.pem"), two.concat()).unwrap();
    for bad in [
        "revoke 5f0c1e9a7b3d2c48",
        &format!("revoke {token}"),
        "revoke --cert quorate-dev/two.pem",
        "grant shop --read a*b",
        "grant a/b",
        "revoke dev-admin",
        "revoke --cert quorate-dev/ca/ca.pem",
    ] {
        dev.refused(2, "invalid_argument", &words(&format!("access {bad}")));
    }
    dev.ok(&words("access revoke shop"));
    dev.refused(6, "conflict", &words("access grant shop --read shop"));
    assert_eq!(http.get("/v1/buckets", &[]).status, 401);
    dev.ok(&words("access reinstate shop"));
    assert_eq!(http.get("/v1/buckets", &[]).json()["buckets"], json!([]));
    let _open = connect(&dev, &token);
    wait_until("the token is listed", || {
        dev.ok(&words("access list")).json["in_use"]
            .to_string()
            .contains("shop")
    });
    // The node may close the connection before it has answered.
    dev.run(&words("access revoke dev-admin --yes"));
    assert_eq!(dev.run(&words("access list")).exit, 7);
}

fn other_buckets_are_hidden(dev: &Dev, http: &HttpClient) {
    let admin = HttpClient::of(dev, 1);
    let text =
        |client: &HttpClient, path: &str| String::from_utf8(client.get(path, &[]).body).unwrap();
    let refusals =
        || ["/kv/secret/k", "/v1/buckets/secret", "/feed/secret"].map(|path| text(http, path));
    let before = refusals();
    dev.ok(&words("bucket create secret"));
    dev.ok(&words("index create secret i /a"));
    assert_eq!(refusals(), before);
    for path in ["/v1/buckets", "/v1/status", "/v1/transfers", "/v1/events"] {
        wait_until(path, || text(&admin, path).contains("secret"));
        assert!(!text(http, path).contains("secret"), "{path}");
    }
    dev.ok(&words("index create shop i /a"));
    let first = http.events().until(|event| event["kind"] == "index_built");
    assert_eq!(first["bucket"], "shop");
}

fn other_databases_and_channels_are_closed(dev: &Dev, token: &str) {
    let mut redis = connect(dev, token);
    refuses(&mut redis, "COPY k c DB 1");
    refuses(&mut redis, "COPY k c DB 0 REPLACE DB 2");
    redis.ask("SELECT 1");
    assert_eq!(redis.ask("COPY k c DB 0"), 1);
    // Database 2 exists, 3 does not, and 4 is granted but does not exist.
    for database in 2..=4 {
        redis.ask(&format!("SELECT {database}"));
        refuses(&mut redis, "GET k");
    }
    let mut other = Redis::open(dev, 1);
    other.ask("HELLO 3");
    other.ask("SUBSCRIBE secret:news");
    assert_eq!(redis.ask("PUBSUB CHANNELS"), json!([]));
    refuses(&mut redis, "PUBSUB NUMSUB secret:news");
    refuses(&mut redis, "SUBSCRIBE shop secret:news");
    for pattern in ["*", "s*", "sho[p]", "redis*", "redis?:*", "*:shop"] {
        refuses(&mut redis, &format!("PSUBSCRIBE {pattern}"));
    }
    assert_eq!(redis.ask("PSUBSCRIBE redis:*")[2], 1);
    // A subscription does not pass to a user who may not have it.
    other.ask(&format!("AUTH {token}"));
    assert_eq!(Redis::open(dev, 1).ask("PUBLISH secret:news m"), 0);
}

fn narrowing_ends_what_runs(dev: &Dev, http: &HttpClient, admin: &mut Redis) {
    let mut waiter = send(
        http,
        &http.head("GET", "/kv/shop/absent?wait=5m", &[], None),
    );
    let feed = send(
        http,
        &http.head(
            "GET",
            "/feed/shop",
            &[("Accept", "text/event-stream")],
            None,
        ),
    );
    let mut feed = feed.lines().map(Result::unwrap);
    assert!(feed.any(|line| line == "event: page"));
    let [mut lost, mut kept, mut popper, mut queued] = [(); 4].map(|()| connect(dev, &http.token));
    lost.ask("PSUBSCRIBE shop*");
    kept.ask("SUBSCRIBE redis:news");
    queued.ask("MULTI");
    assert_eq!(queued.ask("SET k changed"), "+QUEUED");
    popper.send("BLPOP jobs 0");
    wait_until("the pop waits", || admin.field("blocked_clients") == "1");

    dev.ok(&words("access grant shop --read redis"));
    dev.ok(&words("put shop absent late"));
    assert_eq!(read_response(&mut waiter).status, 403);
    let ending = feed.find(|line| line.contains("denied") || line.contains("late"));
    assert!(ending.unwrap().contains("denied"));
    assert!(begins(&lost.read(), "-NOPERM"));
    assert_eq!(lost.read_to_end(), 0);
    assert!(begins(&popper.read(), "-NOPERM"));
    refuses(&mut queued, "EXEC");
    assert_eq!(queued.ask("GET k"), "v");
    assert_eq!(admin.ask("PUBLISH redis:news still"), 1);
    assert_eq!(kept.read()[2], "still");
}
