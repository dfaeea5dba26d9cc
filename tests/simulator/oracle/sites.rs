//! Checks the invariants of multi-site clusters.
//!
//! - *Residency:* nothing of a bucket is stored in a site that its placement does not name, or sent there by
//!   background work. A site that a bucket has left keeps nothing of it.
//! - *Local quorums:* a write is acknowledged with W copies in each site that it has asked for.
//! - *Relays* pass a write on unchanged, within their site. A coordinator sends one for each site.
//! - *Hints* stay in their owner's site, and go to another site only for a write that waits for it.
//! - A process that is registered only within its site votes on neither ring changes nor GC.
//!
//! `expected_availability` checks that each site stays available alone, and `read_consistency` which writes a
//! read sees.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::node::Node;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{Command, RecordKey, Table, Write, change_log::LogPosition, secondary_index},
};
use quorate_ring::{ClusterConfig, MemberId, Partition, Phase, RingEpoch};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    message::{
        BucketId, Message, RpcId,
        anti_entropy::TreeMessage,
        gc::{GcMessage, GcReadiness},
        hint::HintMessage,
        range_read::RangePage,
        ring_change::RingMessage,
    },
};
use quorate_wire::{Request, WriteReply};

use super::{CheckResult, Violation, exempt_if};
use crate::{
    clients::{
        history::{OpIndex, index_of},
        workload::Attempt,
    },
    options::{Options, sites::SITES},
    world::{World, rng::Rng},
};

const RESIDENCY: &str = "residency";
const LOCAL_QUORUMS: &str = "local quorums";
const RELAY: &str = "relays";

/// The state of the multi-site oracles, and of the faults that partition or destroy sites.
#[derive(Debug)]
pub struct SiteOracle {
    /// For each bucket, the sites that any configuration so far has named.
    allowed_sites: BTreeMap<BucketId, BTreeSet<String>>,
    /// The ring and GC epochs of each relayed write, by (coordinator, RPC id, destination site).
    relayed: BTreeMap<(MemberId, RpcId, usize), (RingEpoch, GcEpoch)>,
    /// Whether any placement's replica counts, or any bucket's placement, have changed.
    pub(crate) placement_changed: bool,
    pub(crate) rng: Rng,
    pub(crate) partition_count: u64,
    /// The site that has been lost permanently, if any.
    pub(crate) lost_site: Option<usize>,
    /// How many messages with the record of a write or a repair have crossed between sites.
    pub cross_site_records: u64,
}

/// Returns the bucket of the record to which an entry of the store belongs.
pub(super) fn bucket_of(table: Table, key: &Bytes) -> Option<BucketId> {
    match table {
        Table::Objects => RecordKey::parse_store_key(key).map(|key| key.bucket),
        Table::Hints => RecordKey::parse_hint_store_key(key).map(|(_, key)| key.bucket),
        Table::Index => secondary_index::record_key_of_entry(key).map(|key| key.bucket),
        Table::DueWork => {
            quorate_model::storage::expiry_gc_schedule::ScheduledTask::parse_row_key(key)
                .map(|(_, key)| key.bucket)
        }
        Table::Feed => LogPosition::parse(key).map(|(bucket, _)| bucket),
        // Chunks are written and deleted with their records.
        Table::Meta | Table::Trees | Table::Chunks => None,
    }
}

/// Returns the sites of each bucket in the rings of a configuration. Writes go to both during a change.
fn sites_of_buckets(config: &ClusterConfig) -> Vec<(BucketId, String)> {
    let Ok(catalogue) = Catalogue::from_bytes(&config.buckets) else {
        return Vec::new();
    };
    let buckets = catalogue.list().into_iter().flat_map(|info| {
        let kept = info.kept().iter().map(|kept| &kept.contents);
        let bulk_loading = info.open_load().map(|bulk_load| &bulk_load.contents);
        let names = kept.chain(bulk_loading).chain([&info.name]);
        names.filter_map(|name| catalogue.find(name).ok()).collect::<Vec<_>>()
    });
    let old = config.old_ring.as_ref().filter(|_| config.phase != Phase::Stable);
    let sites = buckets.flat_map(|bucket| {
        let placement = bucket.info.placement();
        let rings = old.into_iter().chain([&config.ring]);
        let sites = rings.flat_map(move |ring| ring.replicas_per_site(placement));
        sites.map(move |(site, _)| (bucket.id, site.to_owned()))
    });
    sites.collect()
}

impl SiteOracle {
    pub(crate) fn new(options: &Options, initial: &ClusterConfig) -> Self {
        let mut site_oracle = Self {
            allowed_sites: BTreeMap::new(),
            relayed: BTreeMap::new(),
            placement_changed: false,
            rng: Rng::new(options.seed, 0x0e42),
            partition_count: 0,
            lost_site: None,
            cross_site_records: 0,
        };
        site_oracle.record_config(initial);
        site_oracle
    }

    pub(crate) fn record_config(&mut self, config: &ClusterConfig) {
        self.placement_changed |= config
            .old_ring
            .as_ref()
            .is_some_and(|old| old.placement_rules() != config.ring.placement_rules());
        for (bucket, site) in sites_of_buckets(config) {
            self.allowed_sites.entry(bucket).or_default().insert(site);
        }
    }

    pub(crate) fn counts_by_name(&self) -> [(&'static str, u64); 4] {
        [
            ("site_cuts", self.partition_count),
            ("sites_lost", self.lost_site.is_some().into()),
            ("site_crossings", self.cross_site_records),
            ("placements_changed", self.placement_changed.into()),
        ]
    }
}

impl World {
    pub(crate) fn is_same_site(&self, one: usize, other: usize) -> bool {
        self.options.sites.site(one) == self.options.sites.site(other)
    }

    /// Returns whether `node` is in the site that serves the run's queries.
    pub(crate) fn serves_queries(&self, node: usize) -> bool {
        let sites = &self.options.sites;
        let ring = &self.rings.newest().ring;
        let serving = sites.client_sites.first().and_then(|site| {
            ring.owners_serving_site(Partition(0), self.layout.placement, SITES[*site])
        });
        serving.is_none_or(|owners| owners.site == SITES[sites.site(node)])
    }

    /// Returns the owners of a key in the site of `node`.
    pub(crate) fn local_owners(&self, node: usize, key: u32) -> Vec<usize> {
        let owners = self.layout.owners[index_of(key)].iter().copied();
        owners.filter(|owner| self.is_same_site(node, *owner)).collect()
    }

    /// Returns a bitmask of the sites that the quorum of a request to `node` covers.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other request has sites")]
    pub(crate) fn sites_of(&self, node: usize, attempt: &Attempt) -> u8 {
        let requested = match &attempt.request {
            Request::Get(get) => get.sites,
            Request::Put(write) | Request::Delete(write) => write.sites,
            _ => None,
        };
        requested.map_or_else(|| 1 << self.options.sites.site(node), |_| u8::MAX)
    }

    fn check_site_allowed(&self, node: usize, bucket: BucketId, action: &str) -> CheckResult {
        let site = SITES[self.options.sites.site(node)];
        if !self.options.sites.is_on()
            || self.site_oracle.allowed_sites.get(&bucket).is_none_or(|named| named.contains(site))
        {
            return Ok(());
        }
        let detail = format!("{} in {site} {action} of {bucket:?}", self.processes[node].name);
        Err(Violation::new(RESIDENCY, self.now, detail))
    }

    /// Checks that a store command writes only to buckets that are placed in the node's site.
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
            .try_for_each(|bucket| self.check_site_allowed(node, bucket, "stores something"))
    }

    /// Checks at the end of a run that no site holds anything of a bucket that has left it.
    pub(crate) fn check_vacated_sites(&self) -> CheckResult {
        let named = sites_of_buckets(self.rings.newest());
        for (node, process) in
            self.processes.iter().enumerate().filter(|_| self.options.sites.is_on())
        {
            let site = SITES[self.options.sites.site(node)];
            for table in Table::ALL {
                let mut buckets =
                    process.disk.keys(table).into_iter().filter_map(|key| bucket_of(table, &key));
                if let Some(bucket) =
                    buckets.find(|bucket| !named.contains(&(*bucket, site.to_owned())))
                {
                    let detail =
                        format!("{} in {site} keeps {bucket:?} in {table:?}", process.name);
                    return Err(Violation::new(RESIDENCY, self.now, detail));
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
        let serving =
            ring.owners_serving_site(Partition(0), placement, SITES[self.options.sites.site(node)]);
        let is_required =
            |owners: &_| self.sites_of(node, attempt) == u8::MAX || Some(*owners) == serving;
        for owners in ring.partition_owners_by_site(Partition(0), placement).filter(is_required) {
            let nodes = self.layout.names.iter().enumerate();
            let there = nodes.filter(|(node, name)| {
                SITES[self.options.sites.site(*node)] == owners.site
                    && reply.durable_on.contains(name)
            });
            if there.count() < owners.nodes.len().min(self.history.op(index).w.into())
                && !exempt_if(
                    self.may_follow_other_placement(index, reply),
                    LOCAL_QUORUMS,
                    "the placement changes",
                )
            {
                let detail = format!(
                    "{index:?} has too few copies in {}: {:?}",
                    owners.site, reply.durable_on
                );
                return Err(Violation::new(LOCAL_QUORUMS, self.now, detail));
            }
        }
        Ok(())
    }

    /// Returns whether the placement may have changed since an epoch in which a node stored this write.
    fn may_follow_other_placement(&self, index: OpIndex, reply: &WriteReply) -> bool {
        let holders = (0..self.processes.len())
            .filter(|node| reply.durable_on.contains(&self.layout.names[*node]));
        let epochs = holders.map(|node| self.health.epoch_at(node, self.history.op(index).started));
        let mut configs = self.rings.since(self.rings.adopted_at(epochs.min().unwrap_or(0)));
        self.site_oracle.placement_changed && configs.any(|config| config.phase != Phase::Stable)
    }

    /// Checks an outgoing message against the rules for residency, relays, hints and votes.
    #[expect(clippy::wildcard_enum_match_arm, reason = "nothing else carries records or votes")]
    pub(crate) fn check_site_traffic(
        &mut self,
        from: usize,
        machine: &Node,
        to: MemberId,
        message: &Message,
    ) -> CheckResult {
        let (Some(to), true) = (self.node_index(to), self.options.sites.is_on()) else {
            return Ok(());
        };
        let me = self.processes[from].id;
        let is_same_site = self.is_same_site(from, to);
        let at = self.now;
        let violation = |guarantee, action: &str| {
            Err(Violation::new(guarantee, at, format!("n{} {action}: {message:?}", from + 1)))
        };
        let is_record = matches!(message, Message::Relay(_) | Message::Replicate { .. });
        self.site_oracle.cross_site_records += u64::from(is_record && !is_same_site);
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
                        return violation(RELAY, "sends a write to a site twice");
                    }
                } else if !is_same_site
                    || self
                        .site_oracle
                        .relayed
                        .get(&name)
                        .is_none_or(|known| *known != sent && known.0 <= sent.0)
                {
                    return violation(RELAY, "does not pass a write on as it is, within its site");
                }
                vec![&relay.key]
            }
            Message::Hint { body: HintMessage::Store { key, owner, .. }, .. } => {
                if self.node_index(*owner).is_some_and(|owner| !self.is_same_site(owner, to)) {
                    return violation(LOCAL_QUORUMS, "sends a hint out of its owner's site");
                }
                if !is_same_site
                    && self.options.sites.all_sites_one_in == 0
                    && !self.site_oracle.placement_changed
                {
                    return violation(
                        LOCAL_QUORUMS,
                        "sends a hint to a site for which no write waits",
                    );
                }
                vec![key]
            }
            Message::Replicate { key, .. } => vec![key],
            Message::Handoff { request, .. } => {
                request.records.iter().map(|sent| &sent.key).collect()
            }
            Message::RangePage { page, .. } => {
                transferred =
                    page.iter().flat_map(RangePage::transferred_records).collect::<Vec<_>>();
                transferred.iter().map(|item| &item.key).collect()
            }
            Message::Tree { body: TreeMessage::Push { records }, .. } => {
                records.iter().map(|(key, ..)| key).collect()
            }
            Message::Tree { body: TreeMessage::Pulled { records }, .. } => {
                records.iter().map(|(key, ..)| key).collect()
            }
            Message::Ring { message: RingMessage::Voted { .. }, .. }
            | Message::Gc {
                body: GcMessage::Voted { readiness: GcReadiness::Ready, .. }, ..
            } if machine.state_view().is_registered_in_site_only() => {
                return violation(LOCAL_QUORUMS, "votes, though only its site has accepted it");
            }
            _ => Vec::new(),
        };
        keys.into_iter()
            .try_for_each(|key| self.check_site_allowed(to, key.bucket, "is sent a record"))
    }
}
