//! The interface between the load generator and the stores that it measures.
//!
//! A driver for another store implements [`Driver`]. Its read returns all values of a key, and a
//! context that the store wants with the next write. The driver decides how many connections it
//! needs. It does not measure, and does not retry unless the store's usual client does. To add a
//! driver, give it a name in [`Target`] and a line in `load::run`.

#[cfg(feature = "etcd")]
pub(crate) mod etcd;
pub(crate) mod quorate;
#[cfg(feature = "redis")]
pub(crate) mod redis;

use std::{fmt::Debug, future::Future, str::FromStr};

use bytes::Bytes;
use quorate_wire::ErrorBody;

/// A store under load. As many tasks call it at the same time as there are clients.
pub(crate) trait Driver: Debug + Send + Sync + 'static {
    /// The data from the last answer that the next write of the key must contain, such as a causal
    /// context; `()` if the store has none.
    type Context: Clone + Debug + Send + Sync;

    /// Returns all values of a key, none if it is absent. Returns an error if the store cannot
    /// tell.
    fn read(
        &self,
        key: &str,
    ) -> impl Future<Output = Result<Seen<Self::Context>, ErrorBody>> + Send;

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
pub(crate) struct Seen<C> {
    /// Several, if the store keeps concurrent writes as siblings.
    pub(crate) values: Vec<Bytes>,
    pub(crate) context: Option<C>,
}

/// A store to measure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The cluster of the profile. Each request goes to a replica of its key.
    Quorate,
    /// The same cluster, but each request goes to a random node, as behind a load balancer.
    Random,
    /// One Redis server.
    Redis(Place),
    /// The members of one etcd cluster.
    Etcd(Place),
}

/// The addresses and processes of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// Addresses as `HOST:PORT`.
    pub(crate) addresses: Vec<String>,
    /// Process ids, if the store runs on this machine.
    pub(crate) pids: Vec<u32>,
}

impl Target {
    /// The name in reports.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Quorate => "quorate",
            Self::Random => "quorate-random",
            Self::Redis(_) => "redis",
            Self::Etcd(_) => "etcd",
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        for target in [Self::Quorate, Self::Random] {
            if text == target.name() {
                return Ok(target);
            }
        }
        let wrong = || {
            format!(
                "{text:?} is none of quorate, quorate-random, redis://HOST:PORT and \
                 etcd://HOST:PORT,HOST:PORT"
            )
        };
        let (kind, rest) = text.split_once("://").ok_or_else(wrong)?;
        let (addresses, pids) = rest.split_once("?pid=").unwrap_or((rest, ""));
        let pids = pids.split(',').filter(|pid| !pid.is_empty());
        let place = Place {
            addresses: addresses.split(',').map(str::to_owned).collect(),
            pids: pids
                .map(|pid| pid.parse().map_err(|_| format!("{pid:?} is no process id")))
                .collect::<Result<_, _>>()?,
        };
        if place.addresses.iter().any(|address| !address.contains(':')) {
            return Err(wrong());
        }
        match kind {
            "redis" if place.addresses.len() == 1 => Ok(Self::Redis(place)),
            "etcd" => Ok(Self::Etcd(place)),
            _ => Err(wrong()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_have_addresses_and_processes() {
        assert_eq!("quorate".parse(), Ok(Target::Quorate));
        assert_eq!("quorate-random".parse(), Ok(Target::Random));
        let etcd: Target = "etcd://a:1,b:2?pid=7,8".parse().unwrap();
        assert_eq!(
            etcd,
            Target::Etcd(Place {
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
            assert!(wrong.parse::<Target>().is_err(), "{wrong}");
        }
    }
}
