//! The interface between the load generator and the stores that it measures.
//!
//! A driver for another store implements [`Driver`]. The driver decides how many connections it
//! needs. It measures nothing, and retries only where the store's usual client does, except in the failover
//! comparison. To add a driver, give it a variant in [`TargetStore`] and a match arm in
//! `runner::run`.

#[cfg(feature = "etcd")]
pub(crate) mod etcd;
pub(crate) mod http;
pub(crate) mod quorate;
pub(crate) mod redis;
mod tcp;

use std::{fmt::Debug, future::Future, str::FromStr, time::Duration};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode, Mode};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;

use crate::saved_records::SavedContext;

/// How long the etcd driver waits before it retries, if retries are enabled. This is well below the election
/// timeout. Without it, a put that was forwarded to a failed leader would wait for etcd's own timeout of 7 s.
pub(crate) const ETCD_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the etcd driver keeps retrying. This is also the default timeout of Quorate's client library.
pub(crate) const ETCD_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for any store. It is above the stores' own timeouts, so that it ends only the requests to
/// a server that hangs, and shorter stalls appear in the latencies.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for a request. After [`RESPONSE_TIMEOUT`], cancels it and fails with `unknown_outcome`.
pub(crate) async fn with_timeout<T>(
    request: impl Future<Output = Result<T, ErrorBody>>,
) -> Result<T, ErrorBody> {
    timeout(RESPONSE_TIMEOUT, request).await.unwrap_or_else(|_| {
        let message = format!("the store did not respond within {RESPONSE_TIMEOUT:?}");
        Err(ErrorBody::new(ErrorCode::UnknownOutcome, message))
    })
}

/// A store under load. All clients on a thread share one driver, and call it concurrently.
pub(crate) trait Driver: Debug + Send + Sync + 'static {
    /// The state that a client passes from a key's last response to its next write, such as a causal context.
    /// `()` if the store needs none.
    type Context: SavedContext + Clone + Debug + Send + Sync;

    /// Returns all values of a key, or an empty list if the key does not exist.
    fn read(
        &self,
        key: &str,
    ) -> impl Future<Output = Result<ReadValues<Self::Context>, ErrorBody>> + Send;

    /// Writes a value, and returns once it is as durable as the store promises. After an error, the
    /// write may or may not have been applied.
    fn write(
        &self,
        key: &str,
        value: Bytes,
        context: Option<&Self::Context>,
    ) -> impl Future<Output = Result<Option<Self::Context>, ErrorBody>> + Send;

    /// Reads up to `count` records in the order of their keys, from `key` on. Returns the values of the
    /// first.
    fn scan(
        &self,
        _key: &str,
        _count: u8,
    ) -> impl Future<Output = Result<Vec<Bytes>, ErrorBody>> + Send {
        async {
            Err(unsupported("workload e needs etcd, or the native protocol (--target quorate)"))
        }
    }

    /// Adds one to a counter.
    fn increment(&self, _key: &str) -> impl Future<Output = Result<(), ErrorBody>> + Send {
        async { Err(unsupported("workload counter needs the native protocol (--target quorate)")) }
    }

    /// Identifies what is measured, as far as the protocol reveals it.
    fn store(&self) -> StoreIdentity {
        StoreIdentity::default()
    }

    /// Closes the connections.
    fn close(&self) -> impl Future<Output = ()> + Send;
}

fn unsupported(message: &str) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}

/// The cluster and the kind of bucket that a run has measured.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoreIdentity {
    pub(crate) cluster: Option<String>,
    pub(crate) bucket_mode: Option<Mode>,
    pub(crate) bucket_settings: Option<MeasuredSettings>,
}

/// The settings of a bucket that affect the results. The names are those of the HTTP API.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MeasuredSettings {
    n: u8,
    r: u8,
    w: u8,
    pr: u8,
    pw: u8,
    sloppy: bool,
    #[serde(default)]
    sorted: bool,
    pub(crate) ttl_ms: u64,
}

impl StoreIdentity {
    /// Takes the bucket's settings as JSON, which is null if they are unknown.
    pub(crate) fn new(cluster: Option<String>, bucket: &Value) -> Self {
        Self {
            cluster,
            bucket_mode: Mode::deserialize(&bucket["mode"]).ok(),
            bucket_settings: MeasuredSettings::deserialize(bucket).ok(),
        }
    }
}

/// The result of a read.
#[derive(Debug)]
pub(crate) struct ReadValues<C> {
    /// The values of the key. There are several if the store keeps concurrent writes as siblings.
    pub(crate) values: Vec<Bytes>,
    /// The context that the next write of the key sends to replace these values.
    pub(crate) context: Option<C>,
}

/// A store to measure, and the interface through which the clients use it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TargetStore {
    /// The Quorate cluster that the client profile names, through the client library.
    Quorate,
    /// The HTTP ports of Quorate nodes.
    Http(Servers),
    /// Servers that speak the Redis protocol: Redis, Valkey or Quorate nodes.
    Redis {
        servers: Servers,
        /// If given, `WAITAOF` follows each write, and waits for this many replicas.
        waitaof: Option<u8>,
    },
    /// The members of one etcd cluster.
    Etcd(Servers),
}

/// The servers of a store. The clients spread evenly over their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Servers {
    /// Addresses as `HOST:PORT`.
    pub(crate) addresses: Vec<String>,
    /// The password of Redis, or a bearer token of Quorate.
    pub(crate) password: Option<String>,
    /// Whether the password may go to another machine, although the connection is not encrypted.
    pub(crate) plaintext: bool,
    /// Process ids, if the store runs on this machine.
    pub(crate) pids: Vec<u32>,
}

impl Servers {
    /// Returns the servers in another order, so that not every thread connects to the same one first.
    pub(crate) fn rotated(&self, thread: usize) -> Self {
        let mut servers = self.clone();
        servers.addresses.rotate_left(thread % self.addresses.len());
        servers
    }
}

impl TargetStore {
    /// Returns the name of the store in reports.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Quorate => "quorate",
            Self::Http(_) => "http",
            Self::Redis { .. } => "redis",
            Self::Etcd(_) => "etcd",
        }
    }

    /// Returns the name and the addresses, which tell two stores of one kind apart.
    pub(crate) fn name_with_addresses(&self) -> String {
        match self {
            Self::Quorate => self.name().to_owned(),
            Self::Http(servers) | Self::Redis { servers, .. } | Self::Etcd(servers) => {
                format!("{} at {}", self.name(), servers.addresses.join(","))
            }
        }
    }
}

impl FromStr for TargetStore {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == Self::Quorate.name() {
            return Ok(Self::Quorate);
        }
        let invalid = || {
            "expected quorate, http://:TOKEN@HOST:PORT, redis://[:PASSWORD@]HOST:PORT or etcd://HOST:PORT"
                .to_owned()
        };
        let (scheme, password, rest) = split_url(text).ok_or_else(invalid)?;
        let (addresses, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut servers = Servers {
            addresses: addresses.split(',').map(str::to_owned).collect(),
            password: password.map(str::to_owned),
            plaintext: false,
            pids: Vec::new(),
        };
        let has_port = |address: &String| address.contains(':') && !address.contains('@');
        if !servers.addresses.iter().all(has_port) {
            return Err(invalid());
        }
        let mut waitaof = None;
        for parameter in query.split_terminator('&') {
            let unknown = || {
                format!(
                    "invalid parameter {parameter:?}; expected pid=P,..., plaintext=true or, for redis, \
                     waitaof=REPLICAS"
                )
            };
            match parameter.split_once('=') {
                Some(("pid", pids)) => {
                    let pids: Result<_, _> = pids.split_terminator(',').map(str::parse).collect();
                    servers.pids = pids.map_err(|_| unknown())?;
                }
                Some(("plaintext", "true")) => servers.plaintext = true,
                Some(("waitaof", replicas)) if scheme == "redis" => {
                    waitaof = Some(replicas.parse().map_err(|_| unknown())?);
                }
                _ => return Err(unknown()),
            }
        }
        match (scheme, password) {
            ("http", Some(_)) => Ok(Self::Http(servers)),
            ("redis", _) => Ok(Self::Redis { servers, waitaof }),
            ("etcd", None) => Ok(Self::Etcd(servers)),
            _ => Err(invalid()),
        }
    }
}

/// Splits `SCHEME://[:PASSWORD@]REST` into its three parts. The password may contain any character.
fn split_url(text: &str) -> Option<(&str, Option<&str>, &str)> {
    let (scheme, rest) = text.split_once("://")?;
    Some(match rest.strip_prefix(':').and_then(|rest| rest.rsplit_once('@')) {
        Some((password, rest)) => (scheme, Some(password), rest),
        None => (scheme, None, rest),
    })
}

/// Redacts the password in a command-line argument that is a store URL.
pub(crate) fn without_password(argument: &str) -> String {
    match split_url(argument) {
        Some((scheme, Some(_), rest)) => format!("{scheme}://:PASSWORD@{rest}"),
        _ => argument.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_url_parses_addresses_password_and_pids() {
        assert_eq!("quorate".parse(), Ok(TargetStore::Quorate));
        let servers = Servers {
            addresses: vec!["a:1".to_owned(), "b:2".to_owned()],
            password: None,
            plaintext: false,
            pids: vec![7, 8],
        };
        let etcd = TargetStore::Etcd(servers.clone());
        assert_eq!("etcd://a:1,b:2?pid=7,8".parse(), Ok(etcd));
        let valkey = TargetStore::Redis {
            servers: Servers { password: Some("p@s?s".to_owned()), ..servers },
            waitaof: Some(1),
        };
        assert_eq!("redis://:p@s?s@a:1,b:2?waitaof=1&pid=7,8".parse(), Ok(valkey));
        for invalid in [
            "redis",
            "redis://a",
            "redis://user:password@a:1",
            "http://a:1",
            "x://a:1",
            "etcd://a:1?pid=x",
            "etcd://a:1?waitaof=1",
        ] {
            assert!(invalid.parse::<TargetStore>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn password_with_special_characters_is_redacted() {
        let hidden = without_password("--also=redis://:s@e://c@a:1?pid=7");
        assert_eq!(hidden, "--also=redis://:PASSWORD@a:1?pid=7");
        assert_eq!(without_password("etcd://a:1"), "etcd://a:1");
    }
}
