//! etcd over gRPC, its native protocol, with `Range`, `Put` and `Txn` of the KV service.
//!
//! For three requests a gRPC library is not needed: the `h2` crate does HTTP/2, and the protobuf
//! messages are encoded here. Reads are linearizable, as is etcd's default. A write with the
//! revision of a read is a transaction that fails if the key has changed since. The JSON gateway
//! would make etcd look slower than it is.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use http::{Request, StatusCode};
use quorate_wire::{ErrorBody, ErrorCode};
use tokio::net::TcpStream;

use crate::driver::{Driver, Seen};

/// Clients that share a connection.
const CLIENTS_PER_CONNECTION: usize = 16;
/// The revision of a key's last change, among the properties that a transaction can compare.
const TARGET_MOD: u64 = 2;
/// Largest answer.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// The members of a cluster. Requests go to them in turn.
#[derive(Debug)]
pub(crate) struct Etcd {
    connections: Vec<(String, SendRequest<Bytes>)>,
    turn: AtomicUsize,
}

impl Etcd {
    /// Connects to every member at least once.
    pub(crate) async fn connect(addresses: &[String], clients: usize) -> Result<Self, ErrorBody> {
        let count = clients
            .div_ceil(CLIENTS_PER_CONNECTION)
            .max(addresses.len());
        let mut connections = Vec::with_capacity(count);
        for address in addresses.iter().cycle().take(count) {
            let refused = |error: &dyn ToString| {
                let message = format!("no connection to etcd at {address}: {}", error.to_string());
                ErrorBody::new(ErrorCode::Unavailable, message)
            };
            let stream = TcpStream::connect(address).await.map_err(|e| refused(&e))?;
            stream.set_nodelay(true).map_err(|e| refused(&e))?;
            let shaken = h2::client::handshake(stream).await;
            let (send, connection) = shaken.map_err(|e| refused(&e))?;
            // This task ends with the connection. Its error is also returned by every request.
            tokio::spawn(async move { drop(connection.await) });
            connections.push((address.clone(), send));
        }
        Ok(Self {
            connections,
            turn: AtomicUsize::new(0),
        })
    }

    async fn call(&self, method: &str, message: &[u8]) -> Result<BytesMut, ErrorBody> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let (address, send) = &self.connections[turn % self.connections.len()];
        exchange(address, send.clone(), method, message)
            .await
            .map_err(|message| ErrorBody::new(ErrorCode::UnknownOutcome, message))
    }
}

async fn exchange(
    address: &str,
    send: SendRequest<Bytes>,
    method: &str,
    message: &[u8],
) -> Result<BytesMut, String> {
    let text = |error: h2::Error| format!("etcd: {error}");
    let request = Request::post(format!("http://{address}/etcdserverpb.KV/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .map_err(|error| error.to_string())?;
    let mut send = send.ready().await.map_err(text)?;
    let (answer, mut stream) = send.send_request(request, false).map_err(text)?;
    let mut frame = BytesMut::with_capacity(message.len() + 5);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).map_err(|_| "too long a message".to_owned())?);
    frame.put_slice(message);
    stream.send_data(frame.freeze(), true).map_err(text)?;

    let answer = answer.await.map_err(text)?;
    if answer.status() != StatusCode::OK {
        return Err(format!("etcd answered {}", answer.status()));
    }
    let in_headers = answer.headers().get("grpc-status").cloned();
    let mut body = answer.into_body();
    let mut whole = BytesMut::new();
    while let Some(part) = body.data().await {
        let part = part.map_err(text)?;
        body.flow_control()
            .release_capacity(part.len())
            .map_err(text)?;
        if ANSWER_BYTES_MAX < whole.len() + part.len() {
            return Err("too long an answer of etcd".to_owned());
        }
        whole.extend_from_slice(&part);
    }
    let trailers = body.trailers().await.map_err(text)?;
    let in_trailers = trailers
        .as_ref()
        .and_then(|trailers| trailers.get("grpc-status"));
    match in_trailers.or(in_headers.as_ref()) {
        Some(status) if status == "0" && whole.len() >= 5 => {
            whole.advance(5);
            Ok(whole)
        }
        status => {
            let message = trailers
                .as_ref()
                .and_then(|trailers| trailers.get("grpc-message"));
            Err(format!("etcd: gRPC status {status:?}, {message:?}"))
        }
    }
}

/// Appends a field of type bytes.
fn put_field(output: &mut BytesMut, field: u8, bytes: &[u8]) {
    output.put_u8(field << 3 | 2);
    put_varint(output, bytes.len() as u64);
    output.put_slice(bytes);
}

/// Appends a field that is a number.
fn put_number(output: &mut BytesMut, field: u8, number: u64) {
    output.put_u8(field << 3);
    put_varint(output, number);
}

fn put_varint(output: &mut BytesMut, mut number: u64) {
    while 0x80 <= number {
        output.put_u8(u8::try_from(number & 0x7f).expect("seven bits") | 0x80);
        number >>= 7;
    }
    output.put_u8(u8::try_from(number).expect("seven bits"));
}

/// A `TxnRequest` that puts if the key still has this revision.
fn put_if_unchanged(key: &str, revision: u64, put: &[u8]) -> BytesMut {
    let mut compare = BytesMut::new();
    put_number(&mut compare, 2, TARGET_MOD);
    put_field(&mut compare, 3, key.as_bytes());
    put_number(&mut compare, 6, revision);
    let mut operation = BytesMut::new();
    put_field(&mut operation, 2, put);
    let mut message = BytesMut::new();
    put_field(&mut message, 1, &compare);
    put_field(&mut message, 2, &operation);
    message
}

fn take_number(input: &mut Bytes) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = input.try_get_u8().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// A field of a message.
struct Field {
    id: u64,
    /// The number, or the length of `bytes`.
    number: u64,
    bytes: Bytes,
}

/// The fields of a message; `None` if it is malformed.
fn fields(mut input: Bytes) -> Option<Vec<Field>> {
    let mut found = Vec::new();
    while !input.is_empty() {
        let tag = take_number(&mut input)?;
        let number = take_number(&mut input)?;
        let bytes = match tag & 7 {
            0 => Bytes::new(),
            2 if number <= input.len() as u64 => input.split_to(usize::try_from(number).ok()?),
            _ => return None,
        };
        found.push(Field {
            id: tag >> 3,
            number,
            bytes,
        });
    }
    Some(found)
}

/// The value in a `RangeResponse` for one key, and the revision of its last change; 0 if the key
/// is absent.
fn value(answer: Bytes) -> Option<(Option<Bytes>, u64)> {
    let (mut value, mut revision) = (None, 0);
    if let Some(pair) = fields(answer)?.into_iter().find(|field| field.id == 2) {
        value = Some(Bytes::new());
        for field in fields(pair.bytes)? {
            match field.id {
                3 => revision = field.number,
                5 => value = Some(field.bytes),
                _ => {}
            }
        }
    }
    Some((value, revision))
}

/// True if a `TxnResponse` says that the comparison held.
fn has_succeeded(answer: Bytes) -> Option<bool> {
    Some(
        fields(answer)?
            .iter()
            .any(|field| field.id == 2 && field.number == 1),
    )
}

fn malformed() -> ErrorBody {
    ErrorBody::new(ErrorCode::Internal, "a malformed answer of etcd".to_owned())
}

impl Driver for Etcd {
    /// The revision of the key's last change, as a read saw it.
    type Context = u64;

    async fn read(&self, key: &str) -> Result<Seen<u64>, ErrorBody> {
        let mut message = BytesMut::new();
        put_field(&mut message, 1, key.as_bytes());
        let answer = self.call("Range", &message).await?;
        let (value, revision) = value(answer.freeze()).ok_or_else(malformed)?;
        Ok(Seen {
            values: value.into_iter().collect(),
            context: Some(revision),
        })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        context: Option<&u64>,
    ) -> Result<Option<u64>, ErrorBody> {
        let mut put = BytesMut::with_capacity(key.len() + value.len() + 16);
        put_field(&mut put, 1, key.as_bytes());
        put_field(&mut put, 2, &value);
        let Some(revision) = context else {
            self.call("Put", &put).await?;
            return Ok(None);
        };
        let answer = self
            .call("Txn", &put_if_unchanged(key, *revision, &put))
            .await?;
        if has_succeeded(answer.freeze()).ok_or_else(malformed)? {
            Ok(None)
        } else {
            let message = format!("{key} has changed since revision {revision}");
            Err(ErrorBody::new(ErrorCode::Conflict, message))
        }
    }

    async fn close(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_and_its_revision_are_found_in_an_answer() {
        let mut pair = BytesMut::new();
        put_field(&mut pair, 1, b"key");
        put_number(&mut pair, 2, 150);
        put_number(&mut pair, 3, 300);
        put_field(&mut pair, 5, &[7; 300]);
        let mut answer = BytesMut::new();
        put_field(&mut answer, 1, &[0x08, 1]);
        put_field(&mut answer, 2, &pair);
        answer.put_slice(&[4 << 3, 1]);
        let whole = answer.freeze();
        let wanted = (Some(Bytes::from(vec![7; 300])), 300);
        assert_eq!(value(whole.clone()), Some(wanted));
        assert_eq!(value(Bytes::new()), Some((None, 0)));
        assert!(value(whole.slice(..whole.len() - 5)).is_none());
    }

    #[test]
    fn a_transaction_has_succeeded_only_if_it_says_so() {
        let header: &[u8] = &[1 << 3 | 2, 2, 0x08, 1];
        let succeeded = [header, &[2 << 3, 1]].concat();
        assert_eq!(has_succeeded(succeeded.into()), Some(true));
        assert_eq!(has_succeeded(Bytes::from_static(header)), Some(false));
    }
}
