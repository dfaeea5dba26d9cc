//! The `key` parameter, the site and CORS headers, and node discovery.

use std::io::{BufRead as _, BufReader, Write as _};

use quorate_harness::{DevCluster, http::HttpClient, wait_until, words};
use serde_json::json;

#[test]
fn key_parameter_works_and_empty_or_repeated_ones_are_rejected() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("bucket create b --sorted --n 1 --feed 1h"));
    let web = HttpClient::new(&dev, 1);
    let item = "/kv/b?key=../a+%2B%ff&sort=s";
    assert_eq!(web.post(item, b"v").status, 200);
    assert_eq!(web.get("/kv/b/..%2Fa%20+%ff?sort=s", &[]).body, b"v");
    let items = |range: &str| web.get(&format!("/items/b?key=../a+%2B%ff{range}"), &[]).json();
    assert_eq!(items("")["items"][0]["sort"], "s");
    assert_eq!(items("&eq=&prefix=&to=")["items"], json!([]));
    assert_eq!(web.get("/v1/explain/b?key=..&sort=s", &[]).json()["key"], "..");
    for path in [
        "/kv/b?key=",
        "/kv/b?key",
        "/kv/b?key=a&k%65y=b",
        "/kv/b/a?key=a",
        "/kv/b?key=a&prefix=a",
        "/kv/b?prefix=&prefix=a",
        "/items/b?key=a&to=&to=a",
        "/index/b?key=a",
        "/feed/b?key=a",
        "/feed/b?part=",
    ] {
        assert_eq!(web.get(path, &[]).status, 400, "{path}");
    }
    for name in [".", "..", "_batch"] {
        dev.fails(2, "invalid_argument", &["bucket", "create", name]);
    }

    let delete = format!("{item}&op=delete");
    assert_eq!(web.post(&delete, b"body").status, 400);
    assert_eq!(web.put(&delete, b"", &[]).status, 400);
    assert_eq!(web.get(item, &[]).body, b"v");
    assert_eq!(web.post(&delete, b"").status, 200);
    assert_eq!(web.get(item, &[]).status, 404);
}

#[test]
fn node_lists_peers_and_enforces_site_header_and_cors_origins() {
    const SHOP_ORIGIN: &str = "https://shop.example";
    let dev = DevCluster::unstarted();
    let launch = |origin| {
        let mut command =
            dev.dev_command(&["--detach", "--sites", "eu=1,us=1", "--http-origins", origin]);
        command.output().unwrap().status.code()
    };
    for wrong in ["shop.example", "https://shop.example/", "https://shop.example:443"] {
        assert_eq!(launch(wrong), Some(2), "{wrong}");
    }
    assert_eq!(launch(SHOP_ORIGIN), Some(0));
    let web = HttpClient::new(&dev, 1);
    for (number, site) in [(1, "eu"), (2, "us")] {
        let node =
            json!({ "name": format!("n{number}"), "site": site, "http": dev.ports.http(number) });
        wait_until("n1 lists the node", || {
            web.get("/v1/nodes", &[]).json()["nodes"].as_array().unwrap().contains(&node)
        });
    }
    assert_eq!(web.without_token().get("/v1/nodes", &[]).status, 401);

    let rejected =
        web.put("/kv/default/k", b"v", &[("X-Quorate-Site", "us"), ("Origin", SHOP_ORIGIN)]);
    assert_eq!(rejected.status, 421);
    assert_eq!(rejected.code(), "wrong_site");
    assert_eq!(rejected.header("x-quorate-site"), Some("eu"));
    assert_eq!(rejected.header("access-control-allow-origin"), Some(SHOP_ORIGIN));
    assert_eq!(web.get("/kv/default/k", &[("X-Quorate-Site", "eu")]).status, 404);

    let stream = web.request_head("GET", "/events", &[], None);
    let mut connection = web.connect();
    connection.write_all(stream.as_bytes()).unwrap();
    let lines = BufReader::new(connection).lines().map(Result::unwrap);
    let mut head = lines.take_while(|line| !line.is_empty());
    assert!(head.any(|line| line == "x-accel-buffering: no"));

    for (origin, allowed) in [(SHOP_ORIGIN, Some(SHOP_ORIGIN)), ("https://shop.example.evil", None)]
    {
        let headers = [("Origin", origin), ("Access-Control-Request-Method", "PUT")];
        let response = web.without_token().request("OPTIONS", "/v1/buckets/b", &headers, b"");
        assert_eq!(response.status, 200);
        assert_eq!(response.header("access-control-allow-origin"), allowed);
    }
    // HAProxy's default health check must not get the 200 of a preflight.
    assert_eq!(web.without_token().request("OPTIONS", "/health/ready", &[], b"").status, 405);

    // Idle connections get 408 at shutdown, the only status that makes a browser retry a racing request.
    let idle = BufReader::new(web.connect());
    dev.node("stop", 1);
    assert_eq!(idle.lines().next().unwrap().unwrap(), "HTTP/1.1 408 Request Timeout");
}
