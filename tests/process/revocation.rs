//! Revoking a credential or its CA, or letting it expire, ends its requests on every port and is audited.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
};

use quorate_client::{Client, Profile};
use quorate_harness::{
    DevCluster, WAIT_MAX,
    http::{HttpClient, read_response},
    signal, wait_until, words,
};

type Socket = BufReader<TcpStream>;

/// Returns a new write token and its id.
fn token(dev: &DevCluster, options: &str) -> [String; 2] {
    let made = dev.ok(&words(&format!("tls token --ca quorate-dev/ca --role write {options}")));
    ["token", "id"].map(|field| made.json[field].as_str().unwrap().to_owned())
}

fn wait_for_audit(dev: &DevCluster, parts: &[&str]) {
    let has_all =
        |line: &str| line.contains(" audit: ") && parts.iter().all(|part| line.contains(part));
    wait_until(&format!("the audit log has {parts:?}"), || dev.log(1).lines().any(has_all));
}

fn read_until(socket: &mut Socket, part: &str) {
    assert!(socket.lines().any(|line| line.unwrap().contains(part)), "{part}");
}

/// Reads until the node closes the connection.
fn read_to_end(mut socket: Socket) -> String {
    let mut text = String::new();
    socket.read_to_string(&mut text).unwrap();
    text
}

fn send_redis(dev: &DevCluster, token: &str, command: &str) -> Socket {
    let mut stream = TcpStream::connect(dev.ports.redis(1)).unwrap();
    stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
    stream.write_all(format!("AUTH {token}\r\n{command}\r\n").as_bytes()).unwrap();
    BufReader::new(stream)
}

fn as_admin(dev: &DevCluster, command: &str) -> String {
    read_to_end(send_redis(dev, &dev.token(), &format!("{command}\r\nQUIT")))
}

fn send_get(socket: &mut Socket, user: &HttpClient, path: &str, headers: &[(&str, &str)]) {
    let head = user.request_head("GET", path, headers, None);
    socket.get_mut().write_all(head.as_bytes()).unwrap();
}

/// Opens every kind of long-lived request with `token`, and checks that calling `revoke` ends them all.
fn assert_streams_end(dev: &DevCluster, token: &str, revoke: impl FnOnce()) {
    let admin = HttpClient::new(dev, 1);
    let user = admin.with_token(token);
    let [mut proxy, mut events, mut feed] = [(); 3].map(|()| BufReader::new(admin.connect()));
    send_get(&mut proxy, &admin, "/kv/default/k", &[]);
    let before = read_response(&mut proxy);
    let unchanged = [("If-None-Match", before.header("etag").unwrap())];
    send_get(&mut proxy, &user, "/kv/default/k?wait=5m", &unchanged);
    send_get(&mut events, &user, "/events", &[("Connection", "close")]);
    read_until(&mut events, "retry:");
    let path = format!("/feed/default?token={token}");
    send_get(&mut feed, &admin.without_token(), &path, &[("Accept", "text/event-stream")]);
    read_until(&mut feed, "event: page");
    let mut subscriber = send_redis(dev, token, "SUBSCRIBE chat");
    read_until(&mut subscriber, ":1");
    let popper = send_redis(dev, token, "BLPOP jobs 0");
    wait_until("the pop waits", || as_admin(dev, "INFO").contains("blocked_clients:1"));

    revoke();
    // The node may send `NOPERM` before it closes the connection.
    let replies = read_to_end(subscriber) + &read_to_end(popper);
    assert!(replies.lines().all(|line| line == "+OK" || line.starts_with("-NOPERM")), "{replies}");
    assert!(as_admin(dev, "INFO").contains("blocked_clients:0"));
    assert!(as_admin(dev, "RPUSH jobs kept\r\nLPOP jobs").contains("kept"));
    assert!(read_to_end(events).ends_with("0\r\n\r\n"));
    assert!(read_to_end(feed).contains("denied"));
    assert_eq!(read_response(&mut proxy).status, 401);
    for (next, status) in [(&user, 401), (&admin, 200)] {
        send_get(&mut proxy, next, "/kv/default/k", &[]);
        assert_eq!(read_response(&mut proxy).status, status);
    }
    assert!(read_to_end(send_redis(dev, token, "QUIT")).starts_with("-WRONGPASS"));
}

#[test]
fn revoked_or_expired_token_ends_open_requests_and_streams() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("bucket set default --feed 1h"));
    dev.ok(&words("put default k v"));
    as_admin(&dev, "FLUSHALL");
    dev.fails(2, "invalid_argument", &words("tls token --ca quorate-dev/node1/tls --role read"));
    let [brief, _] = token(&dev, "--name brief --expires 5s");
    let expiring = send_redis(&dev, &brief, "SUBSCRIBE news");

    let [first, id] = token(&dev, "--name shop");
    assert_streams_end(&dev, &first, || {
        drop(dev.ok(&["access", "revoke", "--id", &id]));
    });
    wait_for_audit(&dev, &["dev-admin", "127.0.0.1:", &id, "outcome=\"ok\""]);
    wait_for_audit(&dev, &["refused", "shop", &id, "127.0.0.1:"]);

    // `revoked_tokens` takes effect even if the file also has a bad id.
    let [second, id] = token(&dev, "--name shop");
    assert_streams_end(&dev, &second, || {
        let file = dev.path("node1/node.toml");
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, format!("revoked_tokens = [\"x\", \"{id}\"]\n{text}")).unwrap();
        signal(dev.pid(1).unwrap(), "HUP");
        wait_until("the node logs the failed reload", || dev.log(1).contains("the reload failed"));
        fs::write(file, text).unwrap();
    });

    let [third, _] = token(&dev, "--name shop");
    assert_streams_end(&dev, &third, || drop(dev.ok(&words("access revoke shop"))));

    read_to_end(expiring);
    wait_for_audit(&dev, &["brief", "expired"]);
    wait_for_audit(&dev, &["dev-admin", "127.0.0.1:", "flush redis", "outcome=\"ok\""]);
    assert!(!dev.log(1).contains("quorate1."));
}

#[test]
fn revocation_and_grant_succeed_only_once_every_node_has_confirmed() {
    let dev = DevCluster::start();
    dev.wait_until_settled();
    token(&dev, "--name idle");
    dev.node("kill", 3);
    let changes = ["access revoke idle", "access grant shop --write shop"].map(words);
    for change in &changes {
        wait_until("the change is committed", || {
            let failed = dev.run_on(1, change);
            assert_ne!(failed.exit, 0, "{}", failed.json);
            failed.json.to_string().contains("not yet in force on n3")
        });
    }
    dev.node("start", 3);
    for change in &changes {
        dev.retry(change);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_ends_when_its_ca_is_retired() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words(
        "tls client --ca quorate-dev/ca --role read --name thief --out quorate-dev/thief",
    ));
    let profile = fs::read_to_string(dev.path("client.toml")).unwrap();
    fs::write(dev.path("thief.toml"), profile.replace("client/", "thief/")).unwrap();
    let profile = Profile::load(dev.path("thief.toml")).unwrap();
    let bucket = Client::connect(&profile).await.unwrap().bucket("default");
    for (earlier, step) in ["trust", "sign", "retire"].into_iter().enumerate() {
        bucket.get("k").await.unwrap();
        let dirs = "quorate-dev/ca quorate-dev/node1/tls quorate-dev/client";
        dev.ok(&words(&format!("tls rotate {step} --ca {dirs}")));
        signal(dev.pid(1).unwrap(), "HUP");
        wait_until("the node has reloaded", || {
            dev.log(1).matches("were reloaded").count() > earlier
        });
    }
    wait_for_audit(&dev, &["thief", "no longer trusted"]);
    assert!(bucket.get("k").await.is_err());
    dev.ok(&words("put default k v"));
}

#[test]
fn node_that_has_left_reaches_no_data_until_its_join_is_staged() {
    let dev = DevCluster::with_nodes(2);
    dev.wait_until_settled();
    dev.ok(&words("put default k v"));
    dev.change_ring(&["leave", "n2"]);
    let status = |path: &str| HttpClient::new(&dev, 2).get(path, &[]).status;
    let assert_retired = || {
        wait_until("n2 turns clients away", || status("/health/ready?admitted") == 503);
        assert_ne!(dev.run_on(2, &words("get default k --timeout 1s")).exit, 0);
    };
    assert_retired();
    dev.run_on(2, &words("ring wait")).result().unwrap();
    for node in [2, 1] {
        dev.node("kill", node);
        dev.node("start", node);
    }
    assert_retired();
    assert_eq!(dev.retry(&words("get default k"))["siblings"][0]["value"], "v");

    dev.retry(&words("ring stage join n2"));
    wait_until("n2 joins again", || dev.commit_ring().result());
    dev.ok(&words("ring wait --timeout 4m"));
    assert_eq!(dev.run_on(2, &words("get default k")).values(), ["v"]);
}

#[test]
fn rejected_requests_cannot_flood_or_forge_audit_log() {
    let dev = DevCluster::with_nodes(1);
    let admin = HttpClient::new(&dev, 1);
    let [writer, _] = token(&dev, "--name shop");
    read_to_end(send_redis(&dev, &writer, &("AUTH hunter2\r\n".repeat(1_000) + "QUIT")));
    let [noisy, _] = token(&dev, "--name noisy --scoped");
    read_to_end(send_redis(&dev, &noisy, &("GET k\r\n".repeat(300) + "QUIT")));
    assert_eq!(admin.with_token(&writer).put("/v1/buckets/mine", b"{}", &[]).status, 403);
    admin.put("/v1/buckets/x%0Aforged", b"{}", &[]);
    admin.put("/v1/buckets/orders", b"{}", &[]);
    wait_for_audit(&dev, &["dev-admin", "127.0.0.1:", "orders", "outcome=\"ok\""]);
    wait_for_audit(&dev, &["refused", "shop", "mine"]);
    wait_for_audit(&dev, &["refusals suppressed", "noisy", "count="]);
    admin.put(&format!("/v1/buckets/{}", "long".repeat(5_000)), b"{}", &[]);
    wait_for_audit(&dev, &["dev-admin", "long…[truncated]\" outcome="]);
    let log = dev.log(1);
    assert!((1..500).contains(&log.matches("action=\"AUTH\"").count()));
    assert!(!log.contains("hunter2") && !log.contains("\nforged"));
}
