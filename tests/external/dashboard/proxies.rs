//! The libraries, waits, streams and the dashboard behind real proxies, and pages of another origin.

mod proxy;

use std::{io::Write as _, net::TcpStream, process::Command};

use quorate_harness::{Dev, bash, wait_until, words, workspace};
use serde_json::json;

use self::proxy::{Proxy, documented};
use super::{Browser, MANY};

/// Keys that a proxy or a browser would change in a path, and the keys that they would become.
const KEYS: [&str; 14] = [
    "../secrets/stripe",
    "..%2Fsecrets%2Fstripe",
    "../../v1/buckets/secrets",
    "../_batch",
    ".",
    "..",
    "a/b",
    "a//b",
    "a/./b",
    "a\\b",
    "a b",
    "a+b",
    "a?key=b&op=delete#;",
    "ü\r\nHost: x",
];

/// Functions for the page of another origin.
const SCRIPT: &str = "
    var ask = (url, headers, more) =>
        fetch(url, { headers: { Authorization: `Bearer ${token}`, ...headers }, ...more });
    var follow = (url, from) => {
        const source = new EventSource(`${url}/feed/default?from=${from}&token=${token}`);
        const seen = { keys: [], errors: [], pages: 0, snapshots: 0 };
        source.addEventListener('change', ({ data }) => seen.keys.push(JSON.parse(data).key));
        source.addEventListener('error', ({ data }) => data && seen.errors.push(JSON.parse(data).error.code));
        source.addEventListener('page', () => seen.pages++);
        source.addEventListener('snapshot', () => seen.snapshots++);
        return seen;
    };";

/// Three nodes behind proxies, and a browser that shows a page of an allowed origin.
struct Setup {
    browser: Browser,
    nginx: Proxy,
    _haproxy: Proxy,
    /// The URLs of nginx with a bare `proxy_pass`, and of nginx and `HAProxy` as documented.
    proxies: [String; 3],
    /// The URL of n1.
    node: String,
    dev: Dev,
}

impl Setup {
    fn start() -> Self {
        let dev = Dev::idle();
        let [shop, bare, nginx, haproxy] = [7, 8, 9, 10].map(|number| dev.ports.http(number));
        let origin = format!("http://{shop}");
        succeed(&mut dev.launch(&["--detach", "--http-origins", &origin]));
        dev.ok(&words("bucket set default --feed 1h"));
        let settings = format!(
            "server {{ listen {shop}; return 200 shop; }}
             server {{ listen {bare}; location /a/b/ {{ proxy_pass http://quorate/; }} }} {}",
            documented("nginx", &dev, nginx)
        );
        let mut setup = Self {
            browser: Browser::start(),
            nginx: Proxy::nginx(&settings, nginx),
            _haproxy: Proxy::haproxy(&documented("haproxy", &dev, haproxy), haproxy),
            proxies: [
                format!("http://{bare}/a/b"),
                format!("http://{nginx}/db"),
                format!("http://{haproxy}"),
            ],
            node: format!("http://{}", dev.ports.http(1)),
            dev,
        };
        setup.browser.open(&origin);
        setup.browser.until("document.body.innerText === 'shop'");
        let names =
            json!({ "token": setup.dev.token(), "node": setup.node, "proxies": setup.proxies });
        setup
            .browser
            .eval(&format!("void Object.assign(window, {names}); {SCRIPT}"));
        setup
    }

    fn check_libraries(&self) {
        self.dev
            .ok(&words("bucket create pages --sorted --mode strong"));
        self.dev
            .ok(&words("bucket create secrets --sorted --mode strong"));
        self.dev.ok(&words("put secrets stripe hidden --sort s"));
        let longest = "%".repeat(4_096);
        for proxy in &self.proxies {
            let mut keys = KEYS.to_vec();
            // Without settings, nginx refuses a request line of more than 8 KiB.
            if *proxy != self.proxies[0] {
                keys.push(&longest);
            }
            for (program, script) in [("python3", "keys.py"), ("node", "keys.mjs")] {
                let mut command = Command::new(program);
                command.arg(
                    workspace()
                        .join("tests/external/dashboard/proxies")
                        .join(script),
                );
                succeed(command.args([
                    proxy,
                    &self.node,
                    &self.dev.token(),
                    &json!(keys).to_string(),
                ]));
            }
        }
        assert_eq!(
            self.dev.ok(&words("get secrets stripe --sort s")).values(),
            ["hidden"]
        );
        let requests = self.nginx.requests();
        assert!(requests.contains("\"POST "));
        for method in ["\"PUT ", "\"DELETE "] {
            assert!(!requests.contains(method), "nginx may repeat a {method}");
        }
    }

    /// Writes a key through n2, which no test stops.
    fn put(&self, key: &str) {
        wait_until("the put succeeds", || {
            self.dev.through(2, &["put", "default", key, "v"]).result()
        });
    }

    fn until_all_feeds_have(&mut self, key: &str) {
        self.browser.until(&format!(
            "feeds.every(({{ keys }}) => keys.includes('{key}'))"
        ));
    }
}

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.output().expect("the program is installed");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn keys_waits_and_the_dashboard_pass_through_each_proxy() {
    let mut setup = Setup::start();
    // These waits are longer than the timeouts of the proxies. They run while the rest is checked.
    setup
        .browser
        .eval("var long = proxies.map((url) => ask(`${url}/kv/default?key=never&wait=10m`))");
    setup.check_libraries();

    setup.dev.ok(&words("bucket create flags --mode strong"));
    for (proxy, is_weak) in setup.proxies.iter().zip([true, true, false]) {
        let seen = setup.browser.eval(&format!(
            "(async (url) => {{
                const put = (body, headers) => ask(url, headers, {{ method: 'PUT', body }});
                await put('old');
                const tag = (await ask(url)).headers.get('ETag');
                const waiter = ask(`${{url}}&wait=10m`, {{ 'If-None-Match': tag }});
                return [
                    tag.startsWith('W/'),
                    (await ask(url, {{ 'If-None-Match': tag }})).status,
                    (await put('new', {{ 'If-Match': tag }})).status,
                    (await put('late', {{ 'If-Match': tag }})).status,
                    await (await waiter).text(),
                ];
            }})('{proxy}/kv/flags?key=k')"
        ));
        assert_eq!(seen, json!([is_weak, 304, 200, 412, "new"]), "{proxy}");
    }
    let browser = &mut setup.browser;
    let statuses = browser.eval("Promise.all(long.map(async (answer) => (await answer).status))");
    assert_eq!(statuses, json!([304, 304, 304]));

    for proxy in &setup.proxies {
        browser.open(&format!("{proxy}/#token={}", setup.dev.token()));
        browser.until("document.getElementById('summary').textContent === 'All 3 nodes up'");
        browser.until(&format!("{MANY}('#events li').length > 0"));
        browser.press("/");
        browser.type_text(KEYS[0]);
        browser.press("Enter");
        browser.until("document.getElementById('path').innerText.includes('/../secrets/stripe')");
    }
    let requests = setup.nginx.requests();
    assert!(
        !requests.contains("GET /v1/") && !requests.contains("GET /metrics"),
        "the prefix is lost"
    );
    assert_eq!(browser.faults(), Vec::<String>::new());

    // The origin of this page is not in the list.
    let foreign = format!(
        "fetch('{}/health/live').then(() => 'read', () => 'blocked')",
        setup.node
    );
    assert_eq!(browser.eval(&foreign), "blocked");
}

#[test]
fn an_event_source_of_another_origin_resumes_after_a_kill_a_drain_and_an_overload() {
    let mut setup = Setup::start();
    setup
        .browser
        .eval("var feeds = [node, ...proxies].map((url) => follow(url, 'now'))");
    setup.browser.until("feeds.every(({ pages }) => pages > 0)");

    setup.dev.node("kill", 1);
    setup.put("killed");
    // With few files, the node has room for fewer than 300 connections.
    succeed(&mut bash(
        setup.dev.dir.path(),
        "ulimit -n 1024 && quorate dev node start 1",
    ));
    setup.until_all_feeds_have("killed");

    setup.browser.eval("feeds[0].errors = []");
    setup.dev.ok(&words("drain n1"));
    // The second error is from a stream without any id. The position must outlast it.
    setup.browser.until("feeds[0].errors.length > 1");
    setup.put("drained");
    setup.dev.ok(&words("drain n1 --undo"));
    setup.until_all_feeds_have("drained");
    assert_eq!(
        setup
            .browser
            .eval("feeds.map(({ snapshots }) => snapshots)"),
        json!([0, 0, 0, 0])
    );

    let wait = format!(
        "GET /kv/default/never?wait=10m HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\r\n",
        setup.dev.token()
    );
    let waiter = |_| {
        let mut stream = TcpStream::connect(setup.dev.ports.http(1)).expect("n1 listens");
        // The node may have refused this one already.
        let _ = stream.write_all(wait.as_bytes());
        stream
    };
    let mut crowd = Vec::new();
    wait_until("the page reads a refusal", || {
        crowd.extend((0..50).map(waiter));
        let script = "ask(`${node}/kv/default/never?wait=1ms`)
            .then((it) => it.headers.has('Retry-After'), String)";
        setup.browser.eval(script) == true
    });
    setup.browser.eval("feeds.push(follow(node, ''))");
    setup
        .browser
        .until("feeds.at(-1).errors.includes('overloaded')");
    setup.put("overloaded");
    drop(crowd);
    setup.until_all_feeds_have("overloaded");
}
