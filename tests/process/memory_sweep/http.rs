//! The HTTP routes, with their parameters, headers and bodies, from the node's `OpenAPI` document.

use std::{fs, net::SocketAddr};

use bytes::Bytes;
use peakmem_alloc::PeakMemAllocTrait as _;
use quorate_harness::{wait_until_async, workspace};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    ALLOCATOR, Client, STORED_BYTES, Sweep, connect_with_small_buffer, hostile_json, read_if_error,
    send_until_response,
};

/// The buckets of all three protocols, and their settings.
const BUCKETS: [(&str, &str); 6] = [
    ("items", r#"{"sorted":true,"feed_ms":3600000}"#),
    ("items/indexes/index", r#"{"pointer":"/a"}"#),
    ("documents", r#"{"mode":"document"}"#),
    ("redis", r#"{"mode":"strong"}"#),
    ("redis-1", r#"{"sorted":true}"#),
    ("redis-2", r#"{"mode":"document"}"#),
];
/// The size of a hostile part of a request's head, which may have 32 KiB in all.
const HEAD_INPUT_BYTES: usize = 24 << 10;
/// This many long keys fill a page.
const FLOOD_KEYS: usize = 270;
const FLOOD_CONNECTIONS: usize = 250;
/// The limits on unread responses, on reads in progress and on results from the disk, and the connections.
const FLOOD_BYTES_MAX: usize = (64 + 64 + 16 + 16) << 20;

pub(crate) struct Routes {
    address: SocketAddr,
    token: String,
    stream: Option<TcpStream>,
}

impl Client for Routes {
    async fn send(&mut self, request: Bytes) {
        let stream = self.stream.insert(connect_with_small_buffer(self.address).await);
        send_until_response(stream, &request).await;
    }

    async fn finish(&mut self) -> Option<Vec<u8>> {
        // A batch reports the errors of its operations with the status 200.
        let is_error = |start: &[u8]| String::from_utf8_lossy(start).contains(r#""error":"#);
        read_if_error(self.stream.take()?, is_error).await
    }
}

impl Routes {
    /// Waits for the node, and creates the buckets and the large values.
    pub(crate) async fn new(address: SocketAddr, token: &str) -> Self {
        let routes = Self { address, token: token.to_owned(), stream: None };
        for (path, settings) in BUCKETS {
            routes.call("put", &format!("/v1/buckets/{path}"), settings).await;
        }
        let value = format!(r#"{{"a":"a","b":"{}"}}"#, "b".repeat(STORED_BYTES));
        for bucket in ["items", "documents"] {
            routes.call("put", &format!("/kv/{bucket}/large"), &value).await;
        }
        routes
    }

    fn request(&self, method: &str, target: &str, headers: &str, body: &str) -> Bytes {
        let (method, token, length) = (method.to_uppercase(), &self.token, body.len());
        let kind = if method == "PATCH" { "merge-patch+json" } else { "json" };
        // The sorted buckets need a sort key.
        let names_item =
            ["/kv/items/", "/kv/flood/", "/v1/explain/"].iter().any(|it| target.starts_with(it));
        let sort = match (names_item && !target.contains("sort="), target.contains('?')) {
            (false, _) => "",
            (true, false) => "?sort=",
            (true, true) => "&sort=",
        };
        format!(
            "{method} {target}{sort} HTTP/1.1\r\n{headers}Host: localhost\r\n\
             Authorization: Bearer {token}\r\n\
             Content-Type: application/{kind}\r\nConnection: close\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        )
        .into()
    }

    /// Repeats a request until it succeeds, and returns the body of its response.
    async fn call(&self, method: &str, target: &str, body: &str) -> String {
        let call = async || {
            let mut stream = TcpStream::connect(self.address).await.unwrap();
            stream.write_all(&self.request(method, target, "", body)).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(!response.starts_with("HTTP/1.1 400"), "{target}: {response}");
            match response.split_once("\r\n\r\n") {
                Some((head, body)) if head.starts_with("HTTP/1.1 2") => Ok(body.to_owned()),
                _ => Err(response),
            }
        };
        wait_until_async(target, call).await
    }

    pub(crate) async fn sweep(&mut self, sweep: &mut Sweep) {
        let api: Value = self.call("get", "/openapi.json", "").await.parse().unwrap();
        let paths = api["paths"].as_object().unwrap();
        for route in routes_in_source() {
            let start = route.split("{*").next().unwrap();
            assert!(
                paths.keys().any(|path| path.starts_with(start)),
                "{route} is not in openapi.rs"
            );
        }
        for (path, methods) in paths {
            for (method, operation) in methods.as_object().unwrap() {
                let buckets = match (path.contains("{bucket}"), path.starts_with("/kv/")) {
                    (true, true) => &["items", "documents"][..],
                    (true, false) if method != "get" => &["scratch"],
                    _ => &["items"],
                };
                for bucket in buckets {
                    self.sweep_operation(sweep, method, path, operation, bucket).await;
                }
            }
        }
    }

    /// Sends each read of a bucket on many connections at once. One request cannot show that the node builds
    /// too many responses at a time, or that it keeps what it has not charged until the response exists.
    pub(crate) async fn flood(&self, sweep: &mut Sweep) {
        for (path, settings) in &BUCKETS[..2] {
            let path = path.replacen("items", "flood", 1);
            self.call("put", &format!("/v1/buckets/{path}"), settings).await;
        }
        self.call("put", "/kv/flood/large", &"\x01".repeat(STORED_BYTES)).await;
        for number in 0..FLOOD_KEYS {
            let target = format!("/kv/flood/{}{number}", "k".repeat(4_000));
            self.call("put", &target, r#"{"a":"a"}"#).await;
        }
        let api: Value = self.call("get", "/openapi.json", "").await.parse().unwrap();
        for (path, methods) in api["paths"].as_object().unwrap() {
            let parameters = methods["get"]["parameters"].as_array();
            let Some(parameters) = parameters.filter(|_| path.contains("{bucket}")) else {
                continue;
            };
            // A request that may wait reserves no memory in advance.
            let query = [("limit", "1000"), ("wait", "1s")]
                .into_iter()
                .filter(|(name, _)| parameters.iter().any(|one| one["name"] == *name))
                .map(|(name, value)| format!("{name}={value}"));
            let target = format!(
                "{}?{}",
                fill_path(path, "flood", "large"),
                query.collect::<Vec<_>>().join("&")
            );
            let request = self.request("get", &target, "Accept: application/json\r\n", "");
            let mut streams = Vec::new();
            for _ in 0..FLOOD_CONNECTIONS {
                streams.push(connect_with_small_buffer(self.address).await);
            }
            sweep.settled_usage().await;
            ALLOCATOR.reset_peak_memory();
            for stream in &mut streams {
                stream.write_all(&request).await.unwrap();
            }
            for stream in &streams {
                stream.peek(&mut [0]).await.unwrap();
            }
            let peak = ALLOCATOR.get_peak_memory();
            if peak > FLOOD_BYTES_MAX {
                sweep
                    .failures
                    .push(format!("HTTP flood of {target}: the node allocates {peak} bytes"));
            }
        }
    }

    async fn sweep_operation(
        &mut self,
        sweep: &mut Sweep,
        method: &str,
        path: &str,
        operation: &Value,
        bucket: &str,
    ) {
        let key = if method == "get" { "large" } else { "written" };
        let fill = |path: &str| fill_path(path, bucket, key);
        let target = fill(path);
        let contents = operation["requestBody"]["content"].as_object();
        let body = if contents.is_some() { "{}" } else { "" };
        let mut cases = Vec::new();
        let mut add = |name: &str, target: &str, headers: &str, body: &str| {
            cases.push((name.to_owned(), self.request(method, target, headers, body)));
        };
        let responses = operation["responses"].as_object().unwrap().values();
        let mut formats: Vec<_> = responses
            .filter_map(|one| one["content"].as_object())
            .flat_map(|all| all.keys())
            .collect();
        formats.sort();
        formats.dedup();
        for format in formats {
            add(format, &target, &format!("Accept: {format}\r\n"), body);
        }
        let parameters = operation["parameters"].as_array().unwrap().iter();
        let parameters =
            parameters.map(|one| ["in", "name"].map(|field| one[field].as_str().unwrap()));
        let common =
            ["Accept", "Authorization", "Host", "Origin", "X-Quorate-Site", "Last-Event-Id"];
        let common = common.map(|name| ["header", name]).into_iter().chain([["query", "unknown"]]);
        let text = "%7f".repeat(HEAD_INPUT_BYTES / 3);
        for [place, name] in parameters.chain(common) {
            match place {
                "path" => add(name, &fill(&path.replace(&format!("{{{name}}}"), &text)), "", body),
                "header" => add(name, &target, &format!("{name}: {text}\r\n"), body),
                _ => {
                    add(name, &format!("{target}?{name}={text}"), "", body);
                    let repeated = format!("{name}=1&").repeat(HEAD_INPUT_BYTES / (name.len() + 3));
                    add(&format!("{name} repeated"), &format!("{target}?{repeated}"), "", body);
                }
            }
        }
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        for (name, body) in hostile_bodies(schema) {
            add(&format!("body{name}"), &target, "", &body);
        }
        for (name, request) in cases {
            sweep.check(&format!("HTTP {method} {target}, {name}"), self, request).await;
        }
    }
}

fn fill_path(path: &str, bucket: &str, key: &str) -> String {
    path.replace("{bucket}", bucket).replace("{key}", key).replace("{index}", "index")
}

/// Returns the paths that the router registers, so that no route escapes by missing from the document.
fn routes_in_source() -> Vec<String> {
    let source = fs::read_to_string(workspace().join("node/server/src/http.rs")).unwrap();
    let calls = source.split(".route(").skip(1);
    let routes: Vec<_> = calls.map(|call| call.split('"').nth(1).unwrap().to_owned()).collect();
    assert!(!routes.is_empty(), "the router has moved");
    routes
}

/// Returns JSON with hostile input in place of `schema`, and in place of each of its parts.
fn hostile_bodies(schema: &Value) -> Vec<(String, String)> {
    let mut bodies = Vec::from(hostile_json().map(|(name, json)| (format!(": {name}"), json)));
    if let Some(element) = schema.get("items") {
        let valid = valid_json(element, "");
        for count in [3, 1_000, 5_000] {
            bodies.push((
                format!(": {count} elements"),
                format!("[{}]", vec![&*valid; count].join(",")),
            ));
        }
        let inner = hostile_bodies(element).into_iter();
        bodies.extend(inner.map(|(name, json)| (name, format!("[{json}]"))));
    }
    for (field, inner) in schema["properties"].as_object().into_iter().flatten() {
        for (name, json) in hostile_bodies(inner) {
            let fields =
                [vec![format!(r#""{field}":{json}"#)], required_fields(schema, field)].concat();
            bodies.push((format!(".{field}{name}"), format!("{{{}}}", fields.join(","))));
        }
    }
    bodies
}

/// Returns valid values for the fields that an object needs, other than `except`.
fn required_fields(schema: &Value, except: &str) -> Vec<String> {
    let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let names = required
        .chain(["key", "sort"].into_iter().filter(|name| schema["properties"].get(name).is_some()));
    let field = |name| format!(r#""{name}":{}"#, valid_json(&schema["properties"][name], name));
    names.filter(|name| *name != except).map(field).collect()
}

fn valid_json(schema: &Value, name: &str) -> String {
    match (name, schema["type"].as_str()) {
        ("bucket", _) => r#""items""#.to_owned(),
        ("key", _) => r#""large""#.to_owned(),
        ("sort", _) => r#""""#.to_owned(),
        (_, Some("object")) => format!("{{{}}}", required_fields(schema, "").join(",")),
        (_, Some("array")) => "[]".to_owned(),
        _ => schema["enum"].get(0).map_or_else(|| r#""/a""#.to_owned(), Value::to_string),
    }
}
