//! Grants: permissions, visibility of other buckets, and open requests when a grant is narrowed.

mod permission_matrix;

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

use quorate_harness::{
    DevCluster, WAIT_MAX,
    http::{HttpClient, read_response},
    redis::{RedisClient, has_prefix},
    wait_until, words,
};
use serde_json::json;

fn token(dev: &DevCluster, options: &str) -> String {
    let made = dev.ok(&words(&format!("tls token --ca quorate-dev/ca {options}")));
    made.json["token"].as_str().unwrap().to_owned()
}

fn connect(dev: &DevCluster, token: &str) -> RedisClient {
    RedisClient::connect(dev.ports.redis(1), token, WAIT_MAX).unwrap()
}

fn send(client: &HttpClient, head: &str) -> BufReader<TcpStream> {
    let mut stream = client.connect();
    stream.write_all(head.as_bytes()).unwrap();
    BufReader::new(stream)
}

/// Sends a request without its body, and returns the response status.
fn http_status(client: &HttpClient, method: &str, path: &str, length: usize) -> u16 {
    let response = send(client, &client.request_head(method, path, &[], Some(length)));
    words(&response.lines().next().unwrap().unwrap())[1].parse().unwrap()
}

#[track_caller]
fn assert_noperm(redis: &mut RedisClient, command: &str) {
    let reply = redis.call(command);
    assert!(has_prefix(&reply, "-NOPERM"), "{command}: {reply}");
}

#[test]
fn confined_user_sees_only_granted_buckets_until_grant_is_narrowed() {
    let dev = DevCluster::with_nodes(1);
    let mut admin = RedisClient::open_ready(&dev, 1);
    for database in [2, 1, 0] {
        admin.call(&format!("SELECT {database}"));
        assert_eq!(admin.call("SET k v"), "+OK");
    }
    dev.ok(&words("bucket create shop --feed 1h"));
    dev.ok(&words("access grant shop --write redis redis-4 shop* --read redis-1"));
    let token = token(&dev, "--name shop --role write");
    let http = HttpClient::new(&dev, 1).with_token(&token);
    check_other_buckets_are_hidden(&dev, &http);
    check_other_redis_databases_are_denied(&dev, &token);
    check_narrowed_grant_ends_requests(&dev, &http, &mut admin);

    let sha = admin.call("SCRIPT LOAD return(1)");
    let by_sha = format!("EVALSHA_RO {} 0", sha.as_str().unwrap());
    assert!(has_prefix(&connect(&dev, &token).call(&by_sha), "-NOSCRIPT"));
    assert_eq!(admin.call(&by_sha), 1);

    for (subject, remedy) in
        [("n1", "--cert"), ("shpo", "access list"), ("--id 0123456789abcdef", "--yes")]
    {
        let rejected =
            dev.fails(2, "invalid_argument", &words(&format!("access revoke {subject}")));
        assert!(rejected.json.to_string().contains(remedy), "{}", rejected.json);
    }
    dev.ok(&words("tls ca --out other"));
    dev.ok(&words("tls client --ca other --role read --out foreign"));
    let two = ["node1/tls/node.pem", "client/client.pem"]
        .map(|file| std::fs::read(dev.path(file)).unwrap());
    std::fs::write(dev.path("two.pem"), two.concat()).unwrap();
    for bad in [
        "revoke 5f0c1e9a7b3d2c48",
        &format!("revoke {}", &token[..80]),
        "revoke --cert quorate-dev/two.pem",
        "grant shop --read a*b",
        "grant a/b",
        "grant dev-admin --read shop",
        "revoke dev-admin",
        "revoke --cert foreign/client.pem",
        "revoke --cert quorate-dev/ca/ca.pem",
    ] {
        dev.fails(2, "invalid_argument", &words(&format!("access {bad}")));
    }
    let rules = dev.ok(&words("access list")).json;
    assert_eq!([&rules["revoked_users"], &rules["revoked_credentials"]], [&json!([]); 2]);
    for (command, status) in [("revoke", 401), ("reinstate", 200)] {
        let output = dev.ok(&["access", command, &token]).json.to_string();
        assert!(!output.contains(&token), "{output}");
        assert_eq!(http.get("/v1/buckets", &[]).status, status);
    }
    dev.ok(&words("access revoke shop"));
    dev.fails(6, "conflict", &words("access grant shop --read shop"));
    dev.fails(2, "invalid_argument", &words("access reinstate shop"));
    assert_eq!(http.get("/v1/buckets", &[]).status, 401);
    dev.ok(&words("access reinstate shop --not-leaked"));
    assert_eq!(http.get("/v1/buckets", &[]).json()["buckets"], json!([]));
    let _open = connect(&dev, &token);
    wait_until("the token is listed", || {
        dev.ok(&words("access list")).json["in_use"].to_string().contains("shop")
    });
    // Ignore the result: this revokes the caller, so the node may disconnect before responding.
    dev.run(&words("access revoke dev-admin --yes"));
    assert_eq!(dev.run(&words("access list")).exit, 7);
}

fn check_other_buckets_are_hidden(dev: &DevCluster, http: &HttpClient) {
    let admin = HttpClient::new(dev, 1);
    let text =
        |client: &HttpClient, path: &str| String::from_utf8(client.get(path, &[]).body).unwrap();
    let rejections =
        || ["/kv/secret/k", "/v1/buckets/secret", "/feed/secret"].map(|path| text(http, path));
    let before = rejections();
    dev.ok(&words("bucket create secret"));
    dev.ok(&words("index create secret i /a"));
    assert_eq!(rejections(), before);
    for path in ["/v1/buckets", "/v1/status", "/v1/transfers", "/v1/events"] {
        wait_until(path, || text(&admin, path).contains("secret"));
        assert!(!text(http, path).contains("secret"), "{path}");
    }
    dev.ok(&words("index create shop i /a"));
    let first = http.events().wait_for(|event| event["kind"] == "index_built");
    assert_eq!(first["bucket"], "shop");
}

fn check_other_redis_databases_are_denied(dev: &DevCluster, token: &str) {
    let mut redis = connect(dev, token);
    assert_noperm(&mut redis, "COPY k c DB 1");
    assert_noperm(&mut redis, "COPY k c DB 0 REPLACE DB 2");
    redis.call("SELECT 1");
    assert_eq!(redis.call("COPY k c DB 0"), 1);
    // Database 2 exists, 3 does not, and 4 is granted but does not exist.
    for database in 2..=4 {
        redis.call(&format!("SELECT {database}"));
        assert_noperm(&mut redis, "GET k");
    }
    let mut other = RedisClient::open(dev, 1);
    other.call("HELLO 3");
    other.call("SUBSCRIBE secret:news");
    assert_eq!(redis.call("PUBSUB CHANNELS"), json!([]));
    assert_noperm(&mut redis, "PUBSUB NUMSUB secret:news");
    assert_noperm(&mut redis, "SUBSCRIBE shop secret:news");
    for pattern in ["*", "s*", "sho[p]", "redis*", "redis?:*", "*:shop"] {
        assert_noperm(&mut redis, &format!("PSUBSCRIBE {pattern}"));
    }
    assert_eq!(redis.call("PSUBSCRIBE redis:*")[2], 1);
    // Switching to a user without access to the channel must end the subscription.
    other.call(&format!("AUTH {token}"));
    assert_eq!(RedisClient::open(dev, 1).call("PUBLISH secret:news m"), 0);
}

fn check_narrowed_grant_ends_requests(
    dev: &DevCluster,
    http: &HttpClient,
    admin: &mut RedisClient,
) {
    let mut waiter = send(http, &http.request_head("GET", "/kv/shop/absent?wait=5m", &[], None));
    let feed = send(
        http,
        &http.request_head("GET", "/feed/shop", &[("Accept", "text/event-stream")], None),
    );
    let mut feed = feed.lines().map(Result::unwrap);
    assert!(feed.any(|line| line == "event: page"));
    let [mut lost, mut kept, mut popper, mut queued] = [(); 4].map(|()| connect(dev, &http.token));
    lost.call("PSUBSCRIBE shop*");
    kept.call("SUBSCRIBE redis:news");
    queued.call("MULTI");
    assert_eq!(queued.call("SET k changed"), "+QUEUED");
    popper.send("BLPOP jobs 0");
    wait_until("the pop waits", || admin.info_field("blocked_clients") == "1");

    dev.ok(&words("access grant shop --read redis"));
    dev.ok(&words("put shop absent late"));
    assert_eq!(read_response(&mut waiter).status, 403);
    let ending = feed.find(|line| line.contains("denied") || line.contains("late"));
    assert!(ending.unwrap().contains("denied"));
    assert!(has_prefix(&lost.read(), "-NOPERM"));
    assert_eq!(lost.read_to_end(), 0);
    assert!(has_prefix(&popper.read(), "-NOPERM"));
    assert_noperm(&mut queued, "EXEC");
    assert_eq!(queued.call("GET k"), "v");
    assert_eq!(admin.call("PUBLISH redis:news still"), 1);
    assert_eq!(kept.read()[2], "still");
}

#[test]
fn first_grant_confines_open_connections_and_its_removal_widens_nothing() {
    let dev = DevCluster::with_nodes(1);
    let mut admin = RedisClient::open_ready(&dev, 1);
    dev.ok(&words("bucket create payroll --feed 1h"));
    for kind in ["token", "client --out shop"] {
        let line = format!("tls {kind} --ca quorate-dev/ca --role write --name shop");
        let note = dev.text_command(&words(&line)).output().unwrap().stderr;
        assert!(String::from_utf8(note).unwrap().contains("reaches every bucket"), "{line}");
    }
    let http = HttpClient::new(&dev, 1).with_token(&token(&dev, "--name shop --role write"));
    assert_eq!(http.get("/kv/payroll/anna", &[]).status, 404);
    let stream = [("Accept", "text/event-stream")];
    let feed = send(&http, &http.request_head("GET", "/feed/payroll", &stream, None));
    let mut feed = feed.lines().map(Result::unwrap);
    assert!(feed.any(|line| line == "event: page"));
    let mut subscriber = connect(&dev, &http.token);
    subscriber.call("SUBSCRIBE payroll:news");

    dev.ok(&words("access grant shop --write default"));
    dev.ok(&words("put payroll anna 90000"));
    admin.call("PUBLISH payroll:news raise");
    let ending = feed.find(|line| line.contains("denied") || line.contains("anna"));
    assert!(ending.unwrap().contains("denied"));
    assert!(has_prefix(&subscriber.read(), "-NOPERM"));
    let statuses = || ["/kv/default/k", "/kv/payroll/anna"].map(|path| http.get(path, &[]).status);
    assert_eq!(statuses(), [404, 403]);
    dev.ok(&words("access grant shop"));
    assert_eq!(statuses(), [403, 403]);
}

#[test]
fn recreated_bucket_and_denied_request_reveal_nothing() {
    let dev = DevCluster::with_nodes(1);
    let admin = HttpClient::new(&dev, 1);
    let newcomer = admin.with_token(&token(&dev, "--name newcomer --role read --scoped"));
    let text = |path: &str| String::from_utf8(admin.get(path, &[]).body).unwrap();
    let create = || {
        dev.ok(&words("bucket create tenant --siblings-warn 2"));
    };
    create();
    assert_eq!(newcomer.get("/kv/tenant/k", &[]).status, 403);
    assert!(!text("/metrics").contains("tenant"));

    for _ in 0..3 {
        assert_eq!(admin.put("/kv/tenant/former", &[0; 2_000], &[]).status, 200);
    }
    let traces = [("/v1/events", "former"), ("/v1/top", "former"), ("/metrics", "tenant")];
    assert_eq!(traces.map(|(path, word)| text(path).contains(word)), [true; 3]);
    dev.ok(&words("bucket drop tenant --yes"));
    create();
    assert_eq!(traces.map(|(path, word)| text(path).contains(word)), [false; 3]);
    assert!(!text("/v1/slow").contains("former"));
}
