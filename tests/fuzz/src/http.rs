//! HTTP requests to a whole node, which runs in this process. All inputs share it, because it starts slowly.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use quorate_harness::{
    WAIT_MAX,
    embedded_cluster::{EmbeddedCluster, EmbeddedNode},
    wait_until,
};
use quorate_runtime::message::Role;
use quorate_server::access::bearer_token::Claims;

/// The response timeout. It is short while fuzzing, because a long poll could block for minutes.
const TIMEOUT: Duration = if cfg!(test) { WAIT_MAX } else { Duration::from_secs(2) };
/// The first byte of a TLS connection. The server responds to it with a TLS alert instead of HTTP.
const TLS_HANDSHAKE: u8 = 0x16;
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const BUCKETS: [(&str, &str); 5] = [
    ("a", r#"{"sorted":true,"feed_ms":3600000}"#),
    ("a/indexes/i", r#"{"pointer":"/a"}"#),
    ("b", r#"{"mode":"lww"}"#),
    ("c", r#"{"mode":"counter"}"#),
    ("d", r#"{"mode":"strong"}"#),
];

thread_local! {
    static NODE: HttpNode = HttpNode::start();
}

/// Checks that no request returns status 500. The input is the method and path, header lines, an empty line,
/// and the body.
pub(crate) fn run(input: &[u8]) -> Option<()> {
    let response = NODE.with(|node| {
        // An input must not drop the buckets that later ones need.
        let is_harmless = input.starts_with(b"GET ") || input.starts_with(b"PUT /v1/buckets/e");
        node.send(input, if is_harmless { &node.admin } else { &node.writer }, TIMEOUT)
    });
    match response {
        Ok(status) => {
            assert_ne!(status, 500);
            (status < 400).then_some(())
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => None,
        Err(_) if input.starts_with(&[TLS_HANDSHAKE]) || is_taken_for_http2(input) => None,
        Err(error) => panic!("no response to {}: {error}", input.escape_ascii()),
    }
}

/// Detects a malformed request followed by the HTTP/2 preface, for which hyper closes the connection without
/// an HTTP/1 response. The same request must return 400 without the preface.
fn is_taken_for_http2(input: &[u8]) -> bool {
    let mut plain = input.to_vec();
    for at in 0..input.len() {
        if input[at..].starts_with(HTTP2_PREFACE) {
            plain[at] = b'?';
        }
    }
    plain != input && matches!(NODE.with(|node| node.send(&plain, &node.writer, WAIT_MAX)), Ok(400))
}

struct HttpNode {
    _running: EmbeddedNode,
    cluster: EmbeddedCluster,
    admin: String,
    writer: String,
}

impl HttpNode {
    fn start() -> Self {
        let cluster = EmbeddedCluster::new(1);
        let token = |role| {
            let claims = Claims { name: "fuzz", role, scoped: false, expires: None };
            cluster.token_key().issue_token(&claims).unwrap().text
        };
        let node = Self {
            _running: cluster.start(0),
            admin: token(Role::Admin),
            writer: token(Role::Write),
            cluster,
        };
        for (path, body) in BUCKETS {
            let request = format!("PUT /v1/buckets/{path}\n\n{body}");
            wait_until("the node creates a bucket", || {
                let status = node.send(request.as_bytes(), &node.admin, WAIT_MAX);
                assert!(!matches!(status, Ok(400..=403)), "{request}: {status:?}");
                matches!(status, Ok(200 | 201))
            });
        }
        node
    }

    /// Sends the request and returns the HTTP status code.
    fn send(&self, input: &[u8], token: &str, timeout: Duration) -> io::Result<u16> {
        let (head, body) = match input.windows(2).position(|pair| pair == b"\n\n") {
            Some(end) => (&input[..end], &input[end + 2..]),
            None => (input, &[][..]),
        };
        let address = self.cluster.http(0);
        let mut lines = head.split(|byte| *byte == b'\n');
        let mut request = lines.next().unwrap_or_default().to_vec();
        write!(request, " HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n")?;
        write!(request, "Content-Length: {}\r\n", body.len())?;
        // Send the input's headers first, so that they can override the access token.
        for line in lines {
            request.extend([line, b"\r\n"].concat());
        }
        write!(request, "Authorization: Bearer {token}\r\n\r\n")?;
        request.extend(body);
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(&request)?;
        let mut start = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut start)?;
        Ok(str::from_utf8(&start[9..]).unwrap().parse().unwrap())
    }
}
