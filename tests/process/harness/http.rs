//! A plain HTTP client that shows exactly what the node sent.

use std::{
    collections::BTreeMap,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
};

use serde_json::Value;

use crate::{DevCluster, WAIT_MAX};

/// An HTTP client for one node.
pub struct HttpClient {
    address: String,
    /// The bearer token. If it is empty, requests have no `Authorization` header.
    pub token: String,
}

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    headers: BTreeMap<String, String>,
    /// The body, as the node sent it.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Returns a header, whose name must be given in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Parses the body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("no json: {self:?}"))
    }

    /// Returns the error code in the body.
    pub fn code(&self) -> String {
        self.json()["error"]["code"].as_str().unwrap().to_owned()
    }
}

impl HttpClient {
    /// Returns a client of this node, with the admin token.
    pub fn new(dev: &DevCluster, number: u16) -> Self {
        Self::at(dev.ports.http(number), &dev.token())
    }

    /// Returns a client of the node at this address.
    pub fn at(address: SocketAddr, token: &str) -> Self {
        Self { address: address.to_string(), token: token.to_owned() }
    }

    /// Returns a client of the same node with another token.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { address: self.address.clone(), token: token.to_owned() }
    }

    /// Returns an unauthenticated client of the same node.
    #[must_use]
    pub fn without_token(&self) -> Self {
        self.with_token("")
    }

    /// Sends a `GET` request.
    pub fn get(&self, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
        self.request("GET", path, headers, b"")
    }

    /// Sends a `PUT` request.
    pub fn put(&self, path: &str, body: &[u8], headers: &[(&str, &str)]) -> HttpResponse {
        self.request("PUT", path, headers, body)
    }

    /// Sends a `POST` request.
    pub fn post(&self, path: &str, body: &[u8]) -> HttpResponse {
        self.request("POST", path, &[], body)
    }

    /// Sends a batch containing only `operation`, and returns that operation's result.
    pub fn send_in_batch(&self, operation: &Value) -> Value {
        let body = format!(r#"{{"operations": [{operation}]}}"#);
        self.post("/kv/_batch", body.as_bytes()).json()["results"][0].take()
    }

    /// Sends a `DELETE` request.
    pub fn delete(&self, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
        self.request("DELETE", path, headers, b"")
    }

    /// Sends a request on a new connection, and reads the response.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> HttpResponse {
        let mut bytes = self.request_head(method, path, headers, Some(body.len())).into_bytes();
        bytes.extend(body);
        self.send_raw(&bytes)
    }

    /// Returns the request line and headers. A `length` adds `Content-Length` and `Connection: close`.
    pub fn request_head(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        length: Option<usize>,
    ) -> String {
        let mut head = format!("{method} {path} HTTP/1.1\r\nHost: {}\r\n", self.address);
        if !self.token.is_empty() {
            head = head + "Authorization: Bearer " + &self.token + "\r\n";
        }
        for (name, value) in headers {
            head = head + name + ": " + value + "\r\n";
        }
        match length {
            Some(length) => {
                head + &format!("Content-Length: {length}\r\nConnection: close\r\n\r\n")
            }
            None => head + "\r\n",
        }
    }

    /// Opens a connection.
    pub fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
        stream
    }

    /// Sends these bytes unchanged. The node may close the connection before it has read them all.
    pub fn send_raw(&self, bytes: &[u8]) -> HttpResponse {
        let stream = self.connect();
        let mut sending = stream.try_clone().unwrap();
        let bytes = bytes.to_vec();
        let sent = std::thread::spawn(move || drop(sending.write_all(&bytes)));
        let mut reader = BufReader::new(stream);
        let response = read_response(&mut reader);
        drop(reader);
        sent.join().unwrap();
        response
    }

    /// Opens the stream of server-sent events, which begins by replaying earlier events.
    pub fn events(&self) -> EventStream {
        self.events_after("")
    }

    /// Opens the stream of server-sent events, and resumes after the event with this id.
    pub fn events_after(&self, id: &str) -> EventStream {
        let mut stream = self.connect();
        let head_bytes = self.request_head("GET", "/events", &[("Last-Event-ID", id)], None);
        stream.write_all(head_bytes.as_bytes()).unwrap();
        let mut reader = BufReader::new(stream);
        let response = read_head(&mut reader);
        assert_eq!(response.status, 200);
        assert_eq!(response.header("content-type"), Some("text/event-stream"));
        EventStream(reader)
    }

    /// Returns all samples of `/metrics`, keyed by name and labels.
    pub fn metrics(&self) -> BTreeMap<String, f64> {
        let response = self.get("/metrics", &[]);
        let text = String::from_utf8(response.body).unwrap();
        assert!(text.ends_with("# EOF\n"), "the response is complete");
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let samples = lines.map(|line| {
            let (name, value) = line.rsplit_once(' ').unwrap();
            (name.to_owned(), value.parse().unwrap())
        });
        samples.collect()
    }
}

/// An open stream of events.
pub struct EventStream(BufReader<TcpStream>);

impl EventStream {
    /// Waits for the first event that matches.
    pub fn wait_for(&mut self, is_match: impl Fn(&Value) -> bool) -> Value {
        loop {
            let event: Value = serde_json::from_str(&self.next_field("data")).unwrap();
            if is_match(&event) {
                return event;
            }
        }
    }

    /// Returns the value of the next field with this name.
    pub fn next_field(&mut self, name: &str) -> String {
        loop {
            let mut line = String::new();
            assert_ne!(self.0.read_line(&mut line).unwrap(), 0, "the stream ended");
            // Other lines are other fields, or the framing of HTTP chunks.
            if let Some(value) = line.strip_prefix(&format!("{name}: ")) {
                return value.trim_end().to_owned();
            }
        }
    }
}

/// Reads the next response of a connection.
pub fn read_response(reader: &mut BufReader<TcpStream>) -> HttpResponse {
    let mut response = read_head(reader);
    let length = response.header("content-length").map(|text| text.parse().unwrap());
    match length {
        Some(length) => {
            response.body.resize(length, 0);
            reader.read_exact(&mut response.body).unwrap();
        }
        None if matches!(response.status, 204 | 304) => {}
        None => panic!("a response without a length: {response:?}"),
    }
    response
}

fn read_head(reader: &mut BufReader<TcpStream>) -> HttpResponse {
    let mut line = || {
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    };
    let first = line();
    let status = first.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.unwrap_or_else(|| panic!("not a response: {first:?}"));
    let mut headers = BTreeMap::new();
    loop {
        let header = line();
        let Some((name, value)) = header.split_once(": ") else {
            break;
        };
        headers.insert(name.to_ascii_lowercase(), value.to_owned());
    }
    HttpResponse { status, headers, body: Vec::new() }
}

/// Returns the metrics of a node.
pub fn metrics(dev: &DevCluster, number: u16) -> String {
    String::from_utf8(HttpClient::new(dev, number).get("/metrics", &[]).body).unwrap()
}
