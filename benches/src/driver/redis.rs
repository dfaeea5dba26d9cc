//! Drives servers that speak the Redis protocol, version 2, with `GET` and `SET`.
//!
//! Redis and Valkey acknowledge a `SET` before any replica has it. With `waitaof`, a write also waits until
//! the primary and that many replicas have synced it. `WAITAOF` goes out in the same packet as the
//! `SET`, so it adds no round trip. It blocks its connection, which no other client shares.

use std::{
    io::{self, Write as _},
    str,
};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode};

use crate::driver::{
    Driver, ReadValues, Servers,
    tcp::{TcpConnection, TcpPool},
};

/// The timeout of one `WAITAOF`, in milliseconds.
///
/// A replica reports its fsync only once a second, unless a later `WAITAOF` prompts it. If all clients were
/// blocked, they would stall for that second. The driver therefore uses a short timeout and retries.
const WAIT_MS: &str = "20";
/// The maximum number of `WAITAOF` attempts per write: five seconds or more, like Quorate's timeout.
const WAITS_MAX: usize = 250;

/// A client of servers that speak the Redis protocol.
#[derive(Debug)]
pub(crate) struct Redis {
    pool: TcpPool,
    password: Option<String>,
    waitaof: Option<u8>,
}

impl Redis {
    /// Creates the driver, and checks that every server responds.
    pub(crate) async fn connect(servers: &Servers, waitaof: Option<u8>) -> Result<Self, ErrorBody> {
        let redis =
            Self { pool: TcpPool::new(servers), password: servers.password.clone(), waitaof };
        for _ in &servers.addresses {
            let mut connection = redis.open().await?;
            let [_pong] = call(&mut connection, &encode_command(&[b"PING"])).await?;
            redis.pool.idle().push(connection);
        }
        Ok(redis)
    }

    async fn open(&self) -> Result<TcpConnection, ErrorBody> {
        let mut connection = self.pool.open().await?;
        if let Some(password) = &self.password {
            let [_ok] =
                call(&mut connection, &encode_command(&[b"AUTH", password.as_bytes()])).await?;
        }
        Ok(connection)
    }

    /// Takes a connection from the pool. The caller gives it back if its operation succeeds.
    async fn connection(&self) -> Result<TcpConnection, ErrorBody> {
        let idle = self.pool.idle().pop();
        match idle {
            Some(connection) => Ok(connection),
            None => self.open().await,
        }
    }
}

impl Driver for Redis {
    type Context = ();

    async fn read(&self, key: &str) -> Result<ReadValues<()>, ErrorBody> {
        let mut connection = self.connection().await?;
        let values = match call(&mut connection, &encode_command(&[b"GET", key.as_bytes()])).await?
        {
            [RespReply::Text(value)] => vec![value],
            [RespReply::Nil] => Vec::new(),
            [other] => {
                return Err(ErrorBody::new(
                    ErrorCode::Internal,
                    format!("unexpected response to GET: {other:?}"),
                ));
            }
        };
        self.pool.idle().push(connection);
        Ok(ReadValues { values, context: None })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        _: Option<&()>,
    ) -> Result<Option<()>, ErrorBody> {
        let mut connection = self.connection().await?;
        let set = encode_command(&[b"SET", key.as_bytes(), &value]);
        match self.waitaof {
            Some(replicas) => set_and_wait(&mut connection, &set, replicas).await?,
            None => drop(call::<1>(&mut connection, &set).await?),
        }
        self.pool.idle().push(connection);
        Ok(None)
    }

    async fn close(&self) {
        self.pool.idle().clear();
    }
}

/// Sends a `SET`, and waits until the primary and `replicas` replicas have synced it.
async fn set_and_wait(
    connection: &mut TcpConnection,
    set: &[u8],
    replicas: u8,
) -> Result<(), ErrorBody> {
    let wait =
        encode_command(&[b"WAITAOF", b"1", replicas.to_string().as_bytes(), WAIT_MS.as_bytes()]);
    let [_ok, mut synced] = call(connection, &[set, &wait].concat()).await?;
    let mut waits = 1;
    while !synced.is_synced_on(replicas) {
        if waits == WAITS_MAX {
            let message =
                format!("WAITAOF 1 {replicas} timed out: too few servers have the write on disk");
            return Err(ErrorBody::new(ErrorCode::UnknownOutcome, message));
        }
        [synced] = call(connection, &wait).await?;
        waits += 1;
    }
    Ok(())
}

/// Sends `N` encoded commands, and returns their replies. An error reply fails the call.
async fn call<const N: usize>(
    connection: &mut TcpConnection,
    commands: &[u8],
) -> Result<[RespReply; N], ErrorBody> {
    let parse = |mut bytes: &[u8]| RespReply::parse_many(&mut bytes, N);
    let replies = connection.exchange(commands, parse).await?;
    for (earlier, reply) in replies.iter().enumerate() {
        if let RespReply::Error(text) = reply {
            let code = if earlier > 0 || text.starts_with("UNKNOWN") {
                ErrorCode::UnknownOutcome
            } else {
                ErrorCode::Unavailable
            };
            return Err(ErrorBody::new(
                code,
                format!("{} returned an error: {text}", connection.address),
            ));
        }
    }
    Ok(replies.try_into().expect("as many replies as were asked for"))
}

/// Encodes a command as a RESP array of bulk strings.
fn encode_command(arguments: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(arguments.iter().map(|argument| argument.len() + 16).sum());
    // Writing to a vector cannot fail.
    let _ = write!(bytes, "*{}\r\n", arguments.len());
    for argument in arguments {
        let _ = write!(bytes, "${}\r\n", argument.len());
        bytes.extend_from_slice(argument);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// The reply to a command.
#[derive(Debug, PartialEq, Eq)]
enum RespReply {
    Text(Bytes),
    Nil,
    Integer(i64),
    Array(Vec<Self>),
    Error(String),
}

impl RespReply {
    /// Takes a reply from the front of `bytes`. Returns `None` if the reply is incomplete.
    fn parse(bytes: &mut &[u8]) -> io::Result<Option<Self>> {
        let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else {
            return Ok(None);
        };
        let line = str::from_utf8(&bytes[..end]).map_err(io::Error::other)?;
        *bytes = &bytes[end + 2..];
        Ok(match line.split_at_checked(1) {
            Some(("+", text)) => Some(Self::Text(Bytes::copy_from_slice(text.as_bytes()))),
            Some(("-", text)) => Some(Self::Error(text.to_owned())),
            Some((":", number)) => Some(Self::Integer(number.parse().map_err(io::Error::other)?)),
            Some(("$", "-1")) => Some(Self::Nil),
            Some(("$", length)) => {
                let value = bytes.split_off(..length.parse().map_err(io::Error::other)?);
                let with_end = value.filter(|_| bytes.split_off(..2).is_some());
                with_end.map(|value| Self::Text(Bytes::copy_from_slice(value)))
            }
            Some(("*", count)) => {
                Self::parse_many(bytes, count.parse().map_err(io::Error::other)?)?.map(Self::Array)
            }
            _ => {
                return Err(io::Error::other(format!("{line:?} is not a valid Redis response")));
            }
        })
    }

    fn parse_many(bytes: &mut &[u8], count: usize) -> io::Result<Option<Vec<Self>>> {
        (0..count).map(|_| Self::parse(bytes).transpose()).collect::<Option<_>>().transpose()
    }

    /// Returns true if this reply to `WAITAOF` counts the primary, and at least `replicas` replicas.
    fn is_synced_on(&self, replicas: u8) -> bool {
        let Self::Array(counts) = self else {
            return false;
        };
        matches!(counts[..], [Self::Integer(1), Self::Integer(synced)] if synced >= replicas.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resp_parser_waits_for_complete_replies() {
        let bytes = b"$-1\r\n*2\r\n:1\r\n:0\r\n-NO way\r\n$4\r\na\r\nb\r\n";
        for length in 0..bytes.len() {
            assert_eq!(RespReply::parse_many(&mut &bytes[..length], 4).unwrap(), None);
        }
        let expected = vec![
            RespReply::Nil,
            RespReply::Array(vec![RespReply::Integer(1), RespReply::Integer(0)]),
            RespReply::Error("NO way".to_owned()),
            RespReply::Text(Bytes::from_static(b"a\r\nb")),
        ];
        assert_eq!(RespReply::parse_many(&mut &bytes[..], 4).unwrap(), Some(expected));
        assert!(RespReply::parse(&mut &b"HTTP/1.1 400\r\n"[..]).is_err());
    }

    #[test]
    fn waitaof_requires_primary_and_enough_replicas() {
        let is_synced = |primary, replicas| {
            RespReply::Array(vec![RespReply::Integer(primary), RespReply::Integer(replicas)])
                .is_synced_on(1)
        };
        assert!(is_synced(1, 1) && is_synced(1, 2));
        assert!(!is_synced(1, 0) && !is_synced(0, 2));
    }
}
