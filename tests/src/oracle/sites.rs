//! What holds between sites.
//!
//! - *Residency:* nothing of a bucket is stored in a site that its placement does not name, or sent there by
//!   background work. A site that a bucket has left keeps nothing of it.
//! - *Local quorums:* a write is acknowledged with W copies in each site that it has asked for.
//! - *Relays* pass a write on unchanged, within their site. A coordinator sends one for each site.
//! - *Hints* stay in their owner's site, and go to another site only for a write that waits for it.
//! - A process that only its site has accepted does not vote on the ring, or on collection.
//!
//! That each site answers by itself is checked in `health`, and which writes a read sees in `session`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::{
    cluster::buckets::Catalogue,
    message::{
        BucketId, Message, RpcId,
        anti_entropy::TreeMessage,
        gc::{GcMessage, GcReadiness},
        hint::HintMessage,
        range::RangePage,
        ring::RingMessage,
    },
    model::gc_epoch::GcEpoch,
    node::Node,
    storage::{Command, RecordKey, Table, Write, feed::LogPosition, index},
};
use quorate_ring::{ClusterConfig, NodeId, Partition, Phase, RingEpoch};
use quorate_wire::{Request, WriteReply};

use super::{Broken, CheckResult, excuse_if};
use crate::{
    clients::{
        history::{OpIndex, index_of},
        workload::Attempt,
    },
    options::{Options, sites::SITES},
    world::{World, rng::Rng},
};

const RESIDENCY: &str = "residency";
const LOCAL: &str = "local quorums";
const RELAY: &str = "relays";

/// What the oracles of sites remember, and the state of the network partitions.
#[derive(Debug)]
pub struct SiteOracle {
    /// For each bucket, the sites that any configuration so far has named.
    named: BTreeMap<BucketId, BTreeSet<String>>,
    /// What coordinators have sent to relays: by coordinator, id, and the relay's site.
    relayed: BTreeMap<(NodeId, RpcId, usize), (RingEpoch, GcEpoch)>,
    /// True once a placement has had other counts, or a bucket another placement.
    pub(crate) has_moved: bool,
    pub(crate) rng: Rng,
    pub(crate) cuts: u64,
    /// The site that has died for good.
    pub(crate) lost: Option<usize>,
    /// How many messages with the record of a write or a repair have crossed between sites.
    pub crossings: u64,
}

/// Returns the bucket of the record to which an entry of the store belongs.
pub(super) fn bucket_of(table: Table, key: &Bytes) -> Option<BucketId> {
    match table {
        Table::Objects => RecordKey::parse(key).map(|key| key.bucket),
        Table::Hints => RecordKey::parse_hint(key).map(|(_, key)| key.bucket),
        Table::Index => index::record_of(key).map(|key| key.bucket),
        Table::Due => quorate_core::storage::due::Need::parse(key).map(|(_, key)| key.bucket),
        Table::Feed => LogPosition::parse(key).map(|(bucket, _)| bucket),
        // Pieces are written and deleted with their records.
        Table::Meta | Table::Trees | Table::Pieces => None,
    }
}

/// Returns the sites of each bucket in the rings of a configuration. Writes go to both during a change.
fn sites_of_buckets(config: &ClusterConfig) -> Vec<(BucketId, String)> {
    let Ok(catalogue) = Catalogue::from_bytes(&config.buckets) else {
        return Vec::new();
    };
    let buckets = catalogue.list().into_iter().flat_map(|info| {
        let kept = info.kept().iter().map(|kept| &kept.contents);
        let loading = info.open_load().map(|load| &load.contents);
        let names = kept.chain(loading).chain([&info.name]);
        names
            .filter_map(|name| catalogue.find(name).ok())
            .collect::<Vec<_>>()
    });
    let old = config
        .old
        .as_ref()
        .filter(|_| config.phase != Phase::Stable);
    let sites = buckets.flat_map(|bucket| {
        let placement = bucket.info.placement();
        let rings = old.into_iter().chain([&config.ring]);
        let sites = rings.flat_map(move |ring| ring.counts(placement));
        sites.map(move |(site, _)| (bucket.id, site.to_owned()))
    });
    sites.collect()
}

impl SiteOracle {
    pub(crate) fn new(options: &Options, founding: &ClusterConfig) -> Self {
        let mut site_oracle = Self {
            named: BTreeMap::new(),
            relayed: BTreeMap::new(),
            has_moved: false,
            rng: Rng::new(options.seed, 0x0e42),
            cuts: 0,
            lost: None,
            crossings: 0,
        };
        site_oracle.adopted(founding);
        site_oracle
    }

    pub(crate) fn adopted(&mut self, config: &ClusterConfig) {
        self.has_moved |= config
            .old
            .as_ref()
            .is_some_and(|old| old.rules() != config.ring.rules());
        for (bucket, site) in sites_of_buckets(config) {
            self.named.entry(bucket).or_default().insert(site);
        }
    }

    pub(crate) fn named(&self) -> [(&'static str, u64); 4] {
        [
            ("site_cuts", self.cuts),
            ("sites_lost", self.lost.is_some().into()),
            ("site_crossings", self.crossings),
            ("placements_changed", self.has_moved.into()),
        ]
    }
}

impl World {
    pub(crate) fn is_near(&self, one: usize, other: usize) -> bool {
        self.options.sites.site(one) == self.options.sites.site(other)
    }

    /// True if `node` is in the site that answers the queries of the run.
    pub(crate) fn serves_queries(&self, node: usize) -> bool {
        let sites = &self.options.sites;
        let ring = &self.rings.newest().ring;
        let serving = sites
            .clients_in
            .first()
            .and_then(|site| ring.serving(Partition(0), self.layout.placement, SITES[*site]));
        serving.is_none_or(|owners| owners.site == SITES[sites.site(node)])
    }

    /// Returns the owners of a key in the site of `node`.
    pub(crate) fn owners_near(&self, node: usize, key: u32) -> Vec<usize> {
        let owners = self.layout.owners[index_of(key)].iter().copied();
        owners.filter(|owner| self.is_near(node, *owner)).collect()
    }

    /// Returns the sites for which the answer of `node` speaks, as bits.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other request has sites")]
    pub(crate) fn sites_of(&self, node: usize, attempt: &Attempt) -> u8 {
        let asked = match &attempt.request {
            Request::Get(get) => get.sites,
            Request::Put(write) | Request::Delete(write) => write.sites,
            _ => None,
        };
        asked.map_or_else(|| 1 << self.options.sites.site(node), |_| u8::MAX)
    }

    fn may_hold(&self, node: usize, bucket: BucketId, what: &str) -> CheckResult {
        let site = SITES[self.options.sites.site(node)];
        if !self.options.sites.is_on()
            || self
                .site_oracle
                .named
                .get(&bucket)
                .is_none_or(|named| named.contains(site))
        {
            return Ok(());
        }
        let detail = format!(
            "{} in {site} {what} of {bucket:?}",
            self.processes[node].name
        );
        Err(Broken::new(RESIDENCY, self.now, detail))
    }

    /// Checks a command for a node's store.
    pub(crate) fn check_residency(&self, node: usize, command: &Command) -> CheckResult {
        let (Command::Write { writes, .. }, true) = (command, self.options.sites.is_on()) else {
            return Ok(());
        };
        let buckets = writes.iter().filter_map(|write| match write {
            Write::Put { table, key, .. } => bucket_of(*table, key),
            Write::Delete { .. } => None,
        });
        buckets
            .into_iter()
            .try_for_each(|bucket| self.may_hold(node, bucket, "stores something"))
    }

    /// Checks at the end of a run that no site holds anything of a bucket that has left it.
    pub(crate) fn check_vacated(&self) -> CheckResult {
        let named = sites_of_buckets(self.rings.newest());
        for (node, process) in self
            .processes
            .iter()
            .enumerate()
            .filter(|_| self.options.sites.is_on())
        {
            let site = SITES[self.options.sites.site(node)];
            for table in Table::ALL {
                let mut buckets = process
                    .disk
                    .keys(table)
                    .into_iter()
                    .filter_map(|key| bucket_of(table, &key));
                if let Some(bucket) =
                    buckets.find(|bucket| !named.contains(&(*bucket, site.to_owned())))
                {
                    let detail =
                        format!("{} in {site} keeps {bucket:?} in {table:?}", process.name);
                    return Err(Broken::new(RESIDENCY, self.now, detail));
                }
            }
        }
        Ok(())
    }

    /// Checks that a write has W copies in each site that it has asked for.
    pub(crate) fn check_local_quorum(
        &self,
        node: usize,
        attempt: &Attempt,
        index: OpIndex,
        reply: &WriteReply,
    ) -> CheckResult {
        let ring = &self.rings.newest().ring;
        let placement = self.layout.placement;
        if !self.options.sites.is_on() {
            return Ok(());
        }
        let serving = ring.serving(
            Partition(0),
            placement,
            SITES[self.options.sites.site(node)],
        );
        let is_asked =
            |owners: &_| self.sites_of(node, attempt) == u8::MAX || Some(*owners) == serving;
        for owners in ring.site_owners(Partition(0), placement).filter(is_asked) {
            let nodes = self.layout.names.iter().enumerate();
            let there = nodes.filter(|(node, name)| {
                SITES[self.options.sites.site(*node)] == owners.site
                    && reply.durable_on.contains(name)
            });
            if there.count() < owners.nodes.len().min(self.history.op(index).w.into())
                && !excuse_if(
                    self.may_follow_other_placement(index, reply),
                    LOCAL,
                    "the placement changes",
                )
            {
                let detail = format!(
                    "{index:?} has too few copies in {}: {:?}",
                    owners.site, reply.durable_on
                );
                return Err(Broken::new(LOCAL, self.now, detail));
            }
        }
        Ok(())
    }

    /// Returns whether the placement may have changed since an epoch in which a node stored this write.
    fn may_follow_other_placement(&self, index: OpIndex, reply: &WriteReply) -> bool {
        let holders = (0..self.processes.len())
            .filter(|node| reply.durable_on.contains(&self.layout.names[*node]));
        let epochs = holders.map(|node| self.health.epoch_at(node, self.history.op(index).started));
        let mut configs = self
            .rings
            .since(self.rings.adopted_at(epochs.min().unwrap_or(0)));
        self.site_oracle.has_moved && configs.any(|config| config.phase != Phase::Stable)
    }

    /// Checks a message that a node sends.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "nothing else carries records or votes"
    )]
    pub(crate) fn check_crossing(
        &mut self,
        from: usize,
        machine: &Node,
        to: NodeId,
        message: &Message,
    ) -> CheckResult {
        let (Some(to), true) = (self.number(to), self.options.sites.is_on()) else {
            return Ok(());
        };
        let me = self.processes[from].id;
        let is_near = self.is_near(from, to);
        let at = self.now;
        let broken = |promise, what: &str| {
            Err(Broken::new(
                promise,
                at,
                format!("n{} {what}: {message:?}", from + 1),
            ))
        };
        let is_record = matches!(message, Message::Relay(_) | Message::Replicate { .. });
        self.site_oracle.crossings += u64::from(is_record && !is_near);
        let transferred;
        let keys: Vec<&RecordKey> = match message {
            Message::Relay(relay) => {
                let name = (relay.coordinator, relay.id, self.options.sites.site(to));
                let sent = (relay.epoch, relay.gc_epoch);
                if relay.coordinator == me {
                    // A coordinator starts a write again in a new epoch.
                    if self
                        .site_oracle
                        .relayed
                        .insert(name, sent)
                        .is_some_and(|(epoch, _)| epoch == relay.epoch)
                    {
                        return broken(RELAY, "sends a write to a site twice");
                    }
                } else if !is_near
                    || self
                        .site_oracle
                        .relayed
                        .get(&name)
                        .is_none_or(|known| *known != sent && known.0 <= sent.0)
                {
                    return broken(RELAY, "does not pass a write on as it is, within its site");
                }
                vec![&relay.key]
            }
            Message::Hint {
                body: HintMessage::Store { key, owner, .. },
                ..
            } => {
                if self
                    .number(*owner)
                    .is_some_and(|owner| !self.is_near(owner, to))
                {
                    return broken(LOCAL, "sends a hint out of its owner's site");
                }
                if !is_near && self.options.sites.everywhere == 0 && !self.site_oracle.has_moved {
                    return broken(LOCAL, "sends a hint to a site for which no write waits");
                }
                vec![key]
            }
            Message::Replicate { key, .. } => vec![key],
            Message::Handoff { request, .. } => {
                request.records.iter().map(|sent| &sent.key).collect()
            }
            Message::RangePage { page, .. } => {
                transferred = page
                    .iter()
                    .flat_map(RangePage::transferred)
                    .collect::<Vec<_>>();
                transferred.iter().map(|item| &item.key).collect()
            }
            Message::Tree {
                body: TreeMessage::Push { records },
                ..
            } => records.iter().map(|(key, ..)| key).collect(),
            Message::Tree {
                body: TreeMessage::Pulled { records },
                ..
            } => records.iter().map(|(key, ..)| key).collect(),
            Message::Ring {
                message: RingMessage::Voted { .. },
                ..
            }
            | Message::Gc {
                body:
                    GcMessage::Voted {
                        readiness: GcReadiness::Good,
                        ..
                    },
                ..
            } if machine.view().serves_its_site() => {
                return broken(LOCAL, "votes, though only its site has accepted it");
            }
            _ => Vec::new(),
        };
        keys.into_iter()
            .try_for_each(|key| self.may_hold(to, key.bucket, "is sent a record"))
    }
}
