//! Drives Quorate through its HTTP ports, with HTTP/1.1 on connections that stay open.
//!
//! A write sends the context of the last response, as a program without the client library should. The
//! driver does not retry, and does not know which nodes hold a key.

use std::{
    io::{self, Write as _},
    str,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode};
use serde_json::Value;

use crate::driver::{Driver, ReadValues, Servers, StoreIdentity, tcp::TcpPool};

const HEADERS_MAX: usize = 32;

/// A client of one bucket, which must exist.
#[derive(Debug)]
pub(crate) struct Http {
    pool: TcpPool,
    token: String,
    bucket: String,
    store: StoreIdentity,
}

impl Http {
    /// Returns a client that connects at its first request.
    pub(crate) fn new(servers: &Servers, bucket: &str) -> Self {
        Self {
            pool: TcpPool::new(servers),
            token: servers.password.clone().unwrap_or_default(),
            bucket: bucket.to_owned(),
            store: StoreIdentity::default(),
        }
    }

    /// Creates the driver, and checks that every server responds to a read.
    pub(crate) async fn connect(servers: &Servers, bucket: &str) -> Result<Self, ErrorBody> {
        let http = Self::new(servers, bucket);
        for _ in &servers.addresses {
            http.read("probe").await?;
            // Close the idle connection, so that the next read goes to the next server.
            http.close().await;
        }
        Ok(http)
    }

    /// Asks for the cluster's id and the bucket's settings. What the token may not read remains unknown.
    pub(crate) async fn identified(self) -> Self {
        let get = async |path: &str| {
            let response = self.request("GET", &[path], None, &[]).await;
            response.map_or_default(|response| response.json())
        };
        let cluster = get("/v1/status").await["cluster"]["id"].as_str().map(str::to_owned);
        let bucket = get(&format!("/v1/buckets/{}", self.bucket)).await;
        // As in `connect`, so that the clients spread evenly over the servers.
        self.close().await;
        Self { store: StoreIdentity::new(cluster, &bucket), ..self }
    }

    async fn request(
        &self,
        method: &str,
        path: &[&str],
        context: Option<&String>,
        body: &[u8],
    ) -> Result<HttpResponse, ErrorBody> {
        let idle = self.pool.idle().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.pool.open().await?,
        };
        let token = &self.token;
        let host = &connection.address;
        let mut request = Vec::with_capacity(512 + body.len());
        // The load generator's keys need no percent-encoding.
        for part in [method, " "].iter().chain(path) {
            request.extend_from_slice(part.as_bytes());
        }
        // Writing to a vector cannot fail.
        let _ = write!(request, " HTTP/1.1\r\nhost: {host}\r\nauthorization: Bearer {token}\r\n");
        if let Some(context) = context {
            let _ = write!(request, "x-quorate-context: {context}\r\n");
        }
        let _ = write!(request, "content-length: {}\r\n\r\n", body.len());
        request.extend_from_slice(body);
        let response = connection.exchange(&request, HttpResponse::parse).await?;
        if response.keeps_alive {
            self.pool.idle().push(connection);
        }
        Ok(response)
    }
}

impl Driver for Http {
    type Context = String;

    async fn read(&self, key: &str) -> Result<ReadValues<String>, ErrorBody> {
        let response = self.request("GET", &["/kv/", &self.bucket, "/", key], None, &[]).await?;
        let values = match response.status {
            200 => vec![response.body],
            300 | 404 => response.siblings().ok_or_else(|| response.error())?,
            _ => return Err(response.error()),
        };
        Ok(ReadValues { values, context: response.context })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        context: Option<&String>,
    ) -> Result<Option<String>, ErrorBody> {
        let response =
            self.request("PUT", &["/kv/", &self.bucket, "/", key], context, &value).await?;
        match response.status {
            200..300 => Ok(response.context),
            _ => Err(response.error()),
        }
    }

    fn store(&self) -> StoreIdentity {
        self.store.clone()
    }

    async fn close(&self) {
        self.pool.idle().clear();
    }
}

/// The parts of a node's response that the driver needs.
#[derive(Debug)]
struct HttpResponse {
    status: u16,
    context: Option<String>,
    keeps_alive: bool,
    body: Bytes,
}

impl HttpResponse {
    /// Returns the response in `bytes`, or `None` if it is incomplete.
    fn parse(bytes: &[u8]) -> io::Result<Option<Self>> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(head_bytes) = head.parse(bytes).map_err(io::Error::other)?
        else {
            return Ok(None);
        };
        let header = |name: &str| {
            let found = head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
            str::from_utf8(found?.value).ok()
        };
        let length = header("content-length").and_then(|length| length.parse().ok());
        let length: usize =
            length.ok_or_else(|| io::Error::other("the response has no content-length"))?;
        Ok(bytes[head_bytes..].get(..length).map(|body| Self {
            status: head.code.unwrap_or_default(),
            context: header("x-quorate-context").map(str::to_owned),
            keeps_alive: header("connection") != Some("close"),
            body: Bytes::copy_from_slice(body),
        }))
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Returns the siblings in a JSON body (empty for a missing key), or `None` for an error body.
    fn siblings(&self) -> Option<Vec<Bytes>> {
        let value = |sibling: &Value| match sibling["value"].as_str() {
            Some(text) => Some(Bytes::from(text.to_owned())),
            None => STANDARD.decode(sibling["value_base64"].as_str()?).ok().map(Bytes::from),
        };
        self.json()["siblings"].as_array()?.iter().map(value).collect()
    }

    /// Returns the error in the body, or else one that names the status.
    fn error(&self) -> ErrorBody {
        serde_json::from_value(self.json()["error"].take()).unwrap_or_else(|_| {
            let message = format!("unexpected response with HTTP status {}", self.status);
            ErrorBody::new(ErrorCode::Internal, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_parser_waits_for_complete_response() {
        let body = r#"{"siblings":[{"value":"a"},{"value_base64":"/w=="}]}"#;
        let head =
            format!("HTTP/1.1 300 X\r\nX-Quorate-Context: c\r\ncontent-length: {}", body.len());
        let bytes = format!("{head}\r\n\r\n{body}").into_bytes();
        for length in 0..bytes.len() {
            assert!(HttpResponse::parse(&bytes[..length]).unwrap().is_none());
        }
        let response = HttpResponse::parse(&bytes).unwrap().unwrap();
        assert_eq!((response.status, response.context.as_deref()), (300, Some("c")));
        assert_eq!(response.siblings().unwrap(), [&b"a"[..], b"\xff"]);
    }
}
