//! Checks that fencing tokens increase, and that a dropped bucket leaves nothing behind.
//!
//! A write to a strong key gets a higher version than all writes acknowledged before it was sent, even in
//! earlier buckets of the same name. Losing a disk, node or site may lose values, but never lowers a version.
//! A recreated bucket sees no value or version of the dropped one, and no disk keeps the old records.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::{
    storage::{RecordKey, Table},
    versions::ContextMacKey,
};
use quorate_ring::{ClusterConfig, RingEpoch, Token};
use quorate_runtime::{cluster::buckets::Catalogue, message::BucketId};
use quorate_wire::{Request, Response};

use super::{CheckResult, Violation, sites::bucket_of};
use crate::{
    simulated_node::{CLUSTER_ID, CONTEXT_SECRET},
    world::{World, key_owners::TOKEN_SEED},
};

/// The buckets that may be dropped and recreated, or lose a majority of their replicas.
pub(crate) const BUCKETS: [&str; 2] = ["b0", "b1"];
const MONOTONIC_GUARANTEE: &str = "fencing tokens rise";
const DROP_GUARANTEE: &str = "a dropped bucket is gone (P4)";

#[derive(Clone, Copy, Debug)]
struct SentRequest {
    bucket: &'static str,
    key: &'static str,
    /// The target node's configuration epoch when the request was sent.
    epoch: RingEpoch,
    /// The run's crash count when the request was sent.
    crashes: u64,
    /// The number of fencing tokens issued for the key before the request was sent.
    tokens_before: usize,
    /// The creation epoch of the bucket that acknowledged the request.
    bucket_epoch: Option<RingEpoch>,
}

/// A fencing token: the version returned for a write.
#[derive(Clone, Copy, Debug)]
struct IssuedToken {
    version: u64,
    /// The creation epoch of the bucket that issued the token.
    created: RingEpoch,
}

/// Every bucket that has existed under each name, and the fencing tokens issued for their keys.
#[derive(Debug, Default)]
pub(crate) struct FencingTokenOracle {
    epoch: RingEpoch,
    /// The name of each bucket, and the epoch of its creation.
    buckets: BTreeMap<BucketId, (&'static str, RingEpoch)>,
    requests: Vec<SentRequest>,
    issued: BTreeMap<(&'static str, &'static str), Vec<IssuedToken>>,
    /// For each bucket name and key: the bucket's creation epoch and the context of the first write.
    contexts: BTreeMap<(&'static str, &'static str), (RingEpoch, Bytes)>,
}

impl FencingTokenOracle {
    /// Records the buckets of the newest configuration.
    pub(crate) fn record_config(&mut self, config: &ClusterConfig) {
        if std::mem::replace(&mut self.epoch, config.epoch) == config.epoch {
            return;
        }
        let catalogue = Catalogue::from_bytes(&config.buckets).ok();
        for name in BUCKETS {
            if let Some(bucket) = catalogue.as_ref().and_then(|all| all.find(name).ok()) {
                self.buckets.entry(bucket.id).or_insert((name, config.epoch));
            }
        }
    }

    /// Records a request to a node that has adopted `epoch`. Returns the request's number, which a put writes
    /// as its value.
    pub(crate) fn record_request(
        &mut self,
        bucket: &'static str,
        key: &'static str,
        epoch: RingEpoch,
        crashes: u64,
    ) -> usize {
        let tokens_before = self.issued.entry((bucket, key)).or_default().len();
        self.requests.push(SentRequest {
            bucket,
            key,
            epoch,
            crashes,
            tokens_before,
            bucket_epoch: None,
        });
        self.requests.len() - 1
    }

    /// Returns the fencing tokens issued for a key.
    pub(crate) fn versions(&self, bucket: &'static str, key: &'static str) -> Vec<u64> {
        let issued = self.issued.get(&(bucket, key)).into_iter().flatten();
        issued.map(|issued| issued.version).collect()
    }

    /// Returns how many tokens were checked.
    pub(crate) fn count(&self) -> u64 {
        self.issued.values().map(|issued| issued.len() as u64).sum()
    }

    /// Returns the creation epoch of the bucket that issued `context`. Fails if the node knew a successor.
    fn responding_bucket(
        &self,
        sent: SentRequest,
        context: &[u8],
        crashes: u64,
        at: u64,
    ) -> Result<RingEpoch, Violation> {
        let token = Token::for_key(TOKEN_SEED, sent.bucket, sent.key.as_bytes()).get();
        let secret = ContextMacKey::new(CONTEXT_SECRET);
        let mut named = self.buckets.iter().filter(|(_, (name, _))| *name == sent.bucket);
        let found = named.clone().find(|(id, _)| {
            let key = RecordKey::new(token, **id, sent.key.into());
            secret.verify_and_decode(CLUSTER_ID, &key, context).is_ok()
        });
        let Some((_, &(_, created))) = found else {
            return Err(Violation::new(
                DROP_GUARANTEE,
                at,
                format!("{sent:?} got a context of no bucket"),
            ));
        };
        // After a crash, the node may have restarted from an older data directory.
        if sent.crashes == crashes
            && named.any(|(_, (_, later))| created < *later && *later <= sent.epoch)
        {
            let detail = format!("{sent:?} was served by the dropped bucket of epoch {created}");
            return Err(Violation::new(DROP_GUARANTEE, at, detail));
        }
        Ok(created)
    }

    fn check_version(
        &mut self,
        sent: SentRequest,
        new: IssuedToken,
        condition: Option<u64>,
        at: u64,
    ) -> CheckResult {
        let issued = self.issued.entry((sent.bucket, sent.key)).or_default();
        for old in &issued[..sent.tokens_before] {
            if old.created <= new.created && new.version <= old.version {
                return Err(Violation::new(
                    MONOTONIC_GUARANTEE,
                    at,
                    format!("{sent:?} got {new:?} after {old:?}"),
                ));
            }
            if old.created < new.created && condition == Some(old.version) {
                return Err(Violation::new(
                    DROP_GUARANTEE,
                    at,
                    format!("{sent:?} has matched {old:?}"),
                ));
            }
        }
        issued.push(new);
        Ok(())
    }

    /// Returns the context of the first acknowledged write to a key.
    pub(crate) fn first_context(&self, bucket: &'static str, key: &'static str) -> Option<Bytes> {
        Some(self.contexts.get(&(bucket, key))?.1.clone())
    }

    /// Checks that a write with the key's first context is accepted only by the bucket that issued it.
    fn check_context(
        &mut self,
        sent: SentRequest,
        has_context: bool,
        new: (RingEpoch, Bytes),
        at: u64,
    ) -> CheckResult {
        let created = new.0;
        let (issuer, _) = self.contexts.entry((sent.bucket, sent.key)).or_insert(new);
        if has_context && *issuer != created {
            let detail =
                format!("{sent:?} was accepted with a context of the bucket of epoch {issuer}");
            return Err(Violation::new(DROP_GUARANTEE, at, detail));
        }
        Ok(())
    }

    fn writer_of(&self, value: &Bytes) -> Option<&SentRequest> {
        let number: usize = std::str::from_utf8(value).ok()?.parse().ok()?;
        self.requests.get(number)
    }
}

impl World {
    /// Checks the response to the request with this number.
    pub(crate) fn check_token(
        &mut self,
        number: usize,
        request: &Request,
        response: &Response,
    ) -> CheckResult {
        let oracle = &mut self.tokens.oracle;
        let sent = oracle.requests[number];
        if let (Request::Put(write) | Request::Delete(write), Response::Written(reply)) =
            (request, response)
        {
            let created = oracle.responding_bucket(sent, &reply.context, self.crashes, self.now)?;
            oracle.requests[number].bucket_epoch = Some(created);
            oracle.check_context(
                sent,
                write.context.is_some(),
                (created, reply.context.clone()),
                self.now,
            )?;
            if let Some(version) = reply.version {
                oracle.check_version(
                    sent,
                    IssuedToken { version, created },
                    write.if_version,
                    self.now,
                )?;
            }
        }
        if let Response::Got(got) = response
            && let Some(context) = &got.context
        {
            let created = oracle.responding_bucket(sent, context, self.crashes, self.now)?;
            for value in got.siblings.iter().filter_map(|sibling| sibling.value.as_ref()) {
                let writer = oracle.writer_of(value);
                if writer
                    .is_none_or(|writer| writer.bucket_epoch.is_some_and(|then| then != created))
                {
                    let detail =
                        format!("the bucket of epoch {created} has the value of {writer:?}");
                    return Err(Violation::new(DROP_GUARANTEE, self.now, detail));
                }
            }
        }
        Ok(())
    }

    /// Checks that no disk keeps anything of a dropped bucket.
    pub(crate) fn check_dropped_buckets(&self) -> CheckResult {
        let Ok(catalogue) = Catalogue::from_bytes(&self.rings.newest().buckets) else {
            return Ok(());
        };
        for process in self.survivors() {
            for table in Table::ALL {
                let keys = process.disk.keys(table);
                let mut buckets = keys.iter().filter_map(|key| bucket_of(table, key));
                if let Some(bucket) = buckets.find(|bucket| catalogue.is_dropped(*bucket)) {
                    let detail = format!("{} keeps {bucket:?} in {table:?}", process.name);
                    return Err(Violation::new(DROP_GUARANTEE, self.now, detail));
                }
            }
        }
        Ok(())
    }
}
