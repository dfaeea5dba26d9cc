//! The interface between the load generator and the stores that it measures.
//!
//! A driver for another store implements [`Driver`]. The driver decides how many connections it
//! needs. It measures nothing, and retries only where the store's usual client does. To add a
//! driver, give it a variant in [`TargetStore`] and a match arm in `load::run_against`.

#[cfg(feature = "etcd")]
pub(crate) mod etcd;
pub(crate) mod quorate;
#[cfg(feature = "redis")]
pub(crate) mod redis;

use std::{fmt::Debug, future::Future, str::FromStr};

use bytes::Bytes;
use quorate_wire::ErrorBody;

/// A store under load. All clients of a run share one driver, and call it concurrently.
pub(crate) trait Driver: Debug + Send + Sync + 'static {
    /// The data from the last answer that the next write of the key must contain, such as a causal
    /// context; `()` if the store has none.
    type Context: Clone + Debug + Send + Sync;

    /// Returns all values of a key, none if it is absent. Returns an error if the store cannot
    /// tell.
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

    /// Closes the connections.
    fn close(&self) -> impl Future<Output = ()> + Send;
}

/// The result of a read.
#[derive(Debug)]
pub(crate) struct ReadValues<C> {
    /// The values of the key. There are several if the store keeps concurrent writes as siblings.
    pub(crate) values: Vec<Bytes>,
    /// The context that the next write of the key sends to replace these values.
    pub(crate) context: Option<C>,
}

/// A store to measure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TargetStore {
    /// The Quorate cluster that the client profile names.
    Quorate,
    /// One Redis server.
    Redis(Servers),
    /// The members of one etcd cluster.
    Etcd(Servers),
}

/// The addresses and process ids of a Redis server or an etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Servers {
    /// Addresses as `HOST:PORT`.
    pub(crate) addresses: Vec<String>,
    /// Process ids, if the store runs on this machine.
    pub(crate) pids: Vec<u32>,
}

impl TargetStore {
    /// Returns the name of the store in reports.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Quorate => "quorate",
            Self::Redis(_) => "redis",
            Self::Etcd(_) => "etcd",
        }
    }
}

impl FromStr for TargetStore {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == Self::Quorate.name() {
            return Ok(Self::Quorate);
        }
        let wrong = || {
            format!("{text:?} is none of quorate, redis://HOST:PORT and etcd://HOST:PORT,HOST:PORT")
        };
        let (kind, rest) = text.split_once("://").ok_or_else(wrong)?;
        let (addresses, pids) = rest.split_once("?pid=").unwrap_or((rest, ""));
        let pids = pids.split(',').filter(|pid| !pid.is_empty());
        let servers = Servers {
            addresses: addresses.split(',').map(str::to_owned).collect(),
            pids: pids
                .map(|pid| pid.parse().map_err(|_| format!("{pid:?} is no process id")))
                .collect::<Result<_, _>>()?,
        };
        if servers
            .addresses
            .iter()
            .any(|address| !address.contains(':'))
        {
            return Err(wrong());
        }
        match kind {
            "redis" if servers.addresses.len() == 1 => Ok(Self::Redis(servers)),
            "etcd" => Ok(Self::Etcd(servers)),
            _ => Err(wrong()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_have_addresses_and_processes() {
        assert_eq!("quorate".parse(), Ok(TargetStore::Quorate));
        let etcd: TargetStore = "etcd://a:1,b:2?pid=7,8".parse().unwrap();
        assert_eq!(
            etcd,
            TargetStore::Etcd(Servers {
                addresses: vec!["a:1".to_owned(), "b:2".to_owned()],
                pids: vec![7, 8],
            })
        );
        for wrong in [
            "redis",
            "redis://a:1,b:2",
            "redis://a",
            "x://a:1",
            "etcd://a:1?pid=x",
        ] {
            assert!(wrong.parse::<TargetStore>().is_err(), "{wrong}");
        }
    }
}
