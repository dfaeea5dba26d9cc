//! A QUIC and HTTP proxy in front of n1. It counts data requests, and injects faults that a real node cannot
//! produce on demand.

use std::{
    collections::{BTreeSet, VecDeque},
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use bytes::BytesMut;
use quinn::{Endpoint, Incoming, RecvStream};
use quorate_client::tls::{Alpn, Credentials, SERVER_NAME};
use quorate_harness::DevCluster;
use quorate_wire::{Frame, FrameReader, Request, Response, frame::Header};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

#[derive(Clone)]
pub(super) struct FaultProxy {
    pub(super) quic: SocketAddr,
    pub(super) http: SocketAddr,
    script: Arc<Mutex<FaultScript>>,
}

#[derive(Default)]
struct FaultScript {
    faults: VecDeque<String>,
    attempts: usize,
    op_ids: BTreeSet<Vec<u8>>,
    marked_retries: usize,
}

/// How the proxy handles one request attempt.
#[derive(PartialEq)]
enum ProxyAction {
    Forward,
    /// Forwards the attempt, but closes the connection instead of returning the response.
    DropResponse,
    /// Responds with this error as if it came from a node.
    Reject(Value),
    /// Responds with an HTML page and this HTTP status.
    HtmlError(u16),
}

impl FaultProxy {
    pub(super) async fn start(dev: &DevCluster) -> Self {
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let profile = dev.profile();
        let node = Credentials::load(
            &dev.path("node1/tls/ca.pem"),
            &dev.path("node1/tls/node.pem"),
            &dev.path("node1/tls/node.key"),
        );
        let mut endpoint =
            Endpoint::server(node.unwrap().server_config().unwrap(), any_port).unwrap();
        let client = profile.credentials().unwrap().client_config(Alpn::Client, None);
        endpoint.set_default_client_config(client.unwrap());
        let listener = TcpListener::bind(any_port).await.unwrap();
        let proxy = Self {
            quic: endpoint.local_addr().unwrap(),
            http: listener.local_addr().unwrap(),
            script: Arc::default(),
        };
        let quic = dev.ports.quic(1);
        let http = dev.ports.http(1);
        let shared = proxy.clone();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    Some(incoming) = endpoint.accept() => {
                        tokio::spawn(shared.clone().relay_quic(incoming, endpoint.clone(), quic));
                    }
                    Ok((stream, _)) = listener.accept() => {
                        tokio::spawn(shared.clone().relay_http(stream, http));
                    }
                }
            }
        });
        proxy
    }

    /// Sets the space-separated faults for the next attempts, and resets the counts.
    pub(super) fn set_faults(&self, faults: &str) {
        let faults = faults.split_whitespace().map(str::to_owned).collect();
        *self.script.lock().unwrap() = FaultScript { faults, ..FaultScript::default() };
    }

    pub(super) fn attempt_counts(&self) -> Value {
        let script = self.script.lock().unwrap();
        json!({ "attempts": script.attempts, "ids": script.op_ids.len(), "marked": script.marked_retries })
    }

    /// Counts an attempt, and returns the action for the next scripted fault.
    async fn next_action(&self, op_id: Option<&[u8]>, is_retry: bool) -> ProxyAction {
        let fault = {
            let mut script = self.script.lock().unwrap();
            script.attempts += 1;
            script.op_ids.extend(op_id.map(<[u8]>::to_vec));
            script.marked_retries += usize::from(is_retry);
            let fault = script.faults.pop_front().unwrap_or_default();
            if fault.ends_with("...") {
                script.faults.push_front(fault.clone());
            }
            fault
        };
        let fault = fault.trim_end_matches('.');
        while fault == "hold" && self.is_delaying() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        let (code, detail) = fault.split_once(':').unwrap_or((fault, ""));
        let mut error = json!({ "code": code, "message": "the script says so" });
        match (code, detail) {
            ("" | "pass" | "hold", _) => return ProxyAction::Forward,
            ("lose", _) => return ProxyAction::DropResponse,
            ("page", status) => return ProxyAction::HtmlError(status.parse().unwrap()),
            (_, "") => {}
            (_, limit) => error["limit"] = json!(limit),
        }
        ProxyAction::Reject(error)
    }

    fn is_delaying(&self) -> bool {
        self.script.lock().unwrap().faults == ["hold..."]
    }

    async fn relay_quic(
        self,
        incoming: Incoming,
        endpoint: Endpoint,
        node: SocketAddr,
    ) -> Option<()> {
        let client = incoming.await.ok()?;
        let node = endpoint.connect(node, SERVER_NAME).ok()?.await.ok()?;
        let (mut to_client, mut from_client) = client.accept_bi().await.ok()?;
        let (mut to_node, mut from_node) = node.open_bi().await.ok()?;
        let mut requests = FrameReader::new();
        let mut responses = FrameReader::new();
        let mut lost = BTreeSet::new();
        loop {
            let frame = tokio::select! {
                request = next_frame(&mut from_client, &mut requests) => request?,
                response = next_frame(&mut from_node, &mut responses) => {
                    let response = response.filter(|response| !lost.contains(&response.id))?;
                    to_client.write_all(&encode(&response)).await.ok()?;
                    continue;
                }
            };
            let action = match Request::decode(frame.kind, &frame.body) {
                Ok(Request::Put(write) | Request::Delete(write)) => {
                    self.next_action(Some(&write.op_id[..]), write.resent).await
                }
                Ok(Request::Get(_) | Request::Query(_) | Request::Wait(_)) => {
                    self.next_action(None, false).await
                }
                _ => ProxyAction::Forward,
            };
            if let ProxyAction::Reject(error) = action {
                let mut bytes = BytesMut::new();
                let rejection = Response::Error(serde_json::from_str(&error.to_string()).unwrap());
                rejection.append_to(&mut bytes, frame.id).unwrap();
                to_client.write_all(&bytes).await.ok()?;
            } else {
                lost.extend((action == ProxyAction::DropResponse).then_some(frame.id));
                to_node.write_all(&encode(&frame)).await.ok()?;
            }
        }
    }

    /// Serves one request, and closes the connection.
    async fn relay_http(self, client: TcpStream, node: SocketAddr) -> Option<()> {
        let mut client = BufReader::new(client);
        let request = HttpMessage::read(&mut client).await?;
        let target = request.head[0].split(' ').nth(1)?;
        let response = if target == "/kv/_batch" {
            self.relay_batch(request, node).await?
        } else if ["/kv/", "/items/", "/index/"].iter().any(|root| target.starts_with(root)) {
            let op_id = request.header("x-quorate-op-id").map(str::as_bytes);
            match self.next_action(op_id, target.contains("retry=true")).await {
                ProxyAction::Forward => request.send_to(node).await?,
                ProxyAction::DropResponse => return request.send_to(node).await.map(drop),
                ProxyAction::Reject(error) => HttpMessage::response(
                    http_status(&error),
                    "application/json",
                    json!({ "error": error }).to_string(),
                ),
                ProxyAction::HtmlError(status) => {
                    HttpMessage::response(status, "text/html", "<h1>Sorry</h1>".to_owned())
                }
            }
        } else {
            request.send_to(node).await?
        };
        client.write_all(&response.encode()).await.ok()
    }

    /// Relays an HTTP batch. As over QUIC, each operation gets its own scripted fault.
    async fn relay_batch(&self, mut request: HttpMessage, node: SocketAddr) -> Option<HttpMessage> {
        let mut batch: Value = serde_json::from_slice(&request.body).unwrap();
        let operations = batch["operations"].as_array_mut()?;
        let mut actions = Vec::new();
        for operation in std::mem::take(operations) {
            let op_id = operation["op_id"].as_str().map(str::as_bytes);
            let action = self.next_action(op_id, operation["retry"] == true).await;
            if !matches!(action, ProxyAction::Reject(_)) {
                operations.push(operation);
            }
            actions.push(action);
        }
        request.body = batch.to_string().into_bytes();
        let mut response = request.send_to(node).await?;
        let mut body: Value = serde_json::from_slice(&response.body).unwrap();
        for (at, action) in actions.iter().enumerate() {
            if let (ProxyAction::Reject(error), Some(Value::Array(results))) =
                (action, body.get_mut("results"))
            {
                results.insert(at, json!({ "status": http_status(error), "error": error }));
            }
        }
        response.body = body.to_string().into_bytes();
        (!actions.contains(&ProxyAction::DropResponse)).then_some(response)
    }
}

async fn next_frame(stream: &mut RecvStream, reader: &mut FrameReader) -> Option<Frame> {
    loop {
        if let Some(frame) = reader.next_frame().unwrap() {
            return Some(frame);
        }
        reader.push_bytes(stream.read_chunk(usize::MAX, true).await.ok()??.bytes);
    }
}

fn encode(frame: &Frame) -> Vec<u8> {
    let length = frame.body.len().try_into().unwrap();
    let header = Header { length, kind: frame.kind, flags: frame.flags, id: frame.id };
    [&header.encode()[..], &frame.body[..]].concat()
}

/// Returns the HTTP status with which a node sends an error.
fn http_status(error: &Value) -> u16 {
    match error["code"].as_str().unwrap() {
        "invalid_argument" | "bad_context" => 400,
        "denied" => 403,
        "conflict" | "counter_full" | "op_id_reused" | "too_many_siblings" => 409,
        "internal" => 500,
        _ => 503,
    }
}

/// An HTTP/1.1 request or response.
struct HttpMessage {
    head: Vec<String>,
    body: Vec<u8>,
}

impl HttpMessage {
    fn response(status: u16, content_type: &str, body: String) -> Self {
        let mut head =
            vec![format!("HTTP/1.1 {status} Scripted"), format!("content-type: {content_type}")];
        if body.contains("overloaded") {
            head.push("retry-after: 1".to_owned());
        }
        Self { head, body: body.into_bytes() }
    }

    async fn read(stream: &mut BufReader<TcpStream>) -> Option<Self> {
        let mut message = Self { head: Vec::new(), body: Vec::new() };
        loop {
            let line = (&mut *stream).lines().next_line().await.ok()??;
            match line.to_lowercase().split_once(": ") {
                Some(("content-length", bytes)) => message.body = vec![0; bytes.parse().unwrap()],
                Some(("connection", _)) => {}
                _ if line.is_empty() => break,
                _ => message.head.push(line),
            }
        }
        stream.read_exact(&mut message.body).await.ok()?;
        Some(message)
    }

    fn header(&self, header_name: &str) -> Option<&str> {
        let mut headers = self.head.iter().filter_map(|line| line.split_once(": "));
        headers.find_map(|(name, value)| name.eq_ignore_ascii_case(header_name).then_some(value))
    }

    fn encode(&self) -> Vec<u8> {
        let head = self.head.join("\r\n");
        let bytes = self.body.len();
        let head = format!("{head}\r\nconnection: close\r\ncontent-length: {bytes}\r\n\r\n");
        [head.as_bytes(), &self.body[..]].concat()
    }

    async fn send_to(&self, node: SocketAddr) -> Option<Self> {
        let mut stream = TcpStream::connect(node).await.ok()?;
        stream.write_all(&self.encode()).await.ok()?;
        Self::read(&mut BufReader::new(stream)).await
    }
}
