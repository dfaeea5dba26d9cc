//! Decides whether a request may fail although enough nodes are healthy, and for how long.
//!
//! A lost message or a full queue explains one rejection, but not a long series of rejections for one key. A
//! success must therefore follow soon.

use quorate_model::storage::gc_epochs::slot_of_token;
use quorate_ring::{Phase, Token};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    message::{Message, gc::GcMessage},
};
use quorate_wire::{Cause, Condition, ErrorBody, ErrorCode, Request};

use super::{DETECTION_TIME, HealthLevel, SETTLE_TIME, TIMEOUT_MIN};
use crate::{
    clients::{history::index_of, workload::Call},
    faults::shards::token_of,
    oracle::{Violation, availability::GUARANTEE, exempt, lost_range_recovery::ReplicaLocator},
    simulated_node::OpenRequest,
    world::{
        World,
        key_owners::{COUNTER_BUCKET, DOCUMENT_BUCKET, SET_BUCKET, TOKEN_SEED},
        net::LinkFault,
    },
};

/// This many consecutive rejections on one route are a violation, once they span `SETTLE_TIME`.
const REJECTIONS_MAX: u32 = 8;
/// Requests with a shorter timeout than this, in nanoseconds, may fail every time.
const VIABLE_TIMEOUT_MIN: u64 = 500_000_000;

const LINKS_BLOCKED: &str =
    "late messages block the way to each majority of the owners for longer than the timeout";

const LINK_CONGESTED: &str = "a link of the request is congested";

pub(super) const MISSED_GC_EPOCH: &str =
    "a node that no majority has registered may not adopt the key's GC epoch";

/// Why a request may fail although enough nodes are healthy.
#[derive(Clone, Copy, Debug)]
pub(super) enum FailureCause {
    /// Each further attempt may fail as well.
    Persistent(&'static str),
    /// Success must follow soon.
    Transient(&'static str),
}

/// Groups the reads, or the writes, of one key through one node. Rejection streaks are counted per route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestRoute {
    node: usize,
    /// The number of the key, or the token of a set, a counter or a document.
    key: u64,
    is_read: bool,
}

impl RequestRoute {
    pub(super) const fn of(node: usize, key: u64, waiting: &OpenRequest) -> Self {
        let is_read = matches!(waiting.attempt.request, Request::Get(_));
        Self { node, key, is_read }
    }
}

/// The exempted rejections since the last success on a route.
#[derive(Clone, Copy, Debug)]
pub(super) struct RejectionStreak {
    since: u64,
    count: u32,
}

impl World {
    /// Returns a legitimate reason, if any, why a request to `node` for a key with these owners may fail.
    pub(super) fn failure_cause(
        &self,
        node: usize,
        owners: &[usize],
        waiting: &OpenRequest,
    ) -> Option<FailureCause> {
        use FailureCause::{Persistent, Transient};
        let options = &self.options;
        let attempt = &waiting.attempt;
        let began = waiting.deadline.saturating_sub(attempt.timeout);
        let since = began.saturating_sub(SETTLE_TIME);
        let healthy = self.healthy_group(node, owners, since);
        let is_changing =
            self.rings.newest().phase != Phase::Stable || since <= self.health.ring_changed_at;
        let serves = |owner: &usize| {
            healthy.contains(owner) && self.is_healthy(*owner, HealthLevel::HasSpace, since)
        };
        let needs_fallback = options.sloppy && !owners.iter().all(serves);
        // For a put or delete, `healthy_and_needed` has already accounted for full disks.
        let limited_at = if matches!(attempt.call, Call::Write(_)) {
            &self.health.busy_at
        } else {
            &self.health.overloaded_at
        };
        let is_busy = |other: usize| {
            (other == node || owners.contains(&other) || needs_fallback)
                && self.are_connected(node, other, since)
                && limited_at[other].is_some_and(|at| began <= at)
        };
        let nodes: Vec<usize> = (0..self.processes.len())
            .filter(|other| {
                *other == node || owners.contains(other) || needs_fallback || is_changing
            })
            .collect();
        // With small limits, a node also fails to serve requests without reporting each one.
        let is_short =
            |other: usize| !options.has_default_limits() && limited_at[other] >= Some(since);
        Some(if let Some(cause) = self.persistent_network_cause(node, owners, &nodes, waiting) {
            cause
        } else if self.cannot_adopt_gc_epoch(&nodes, waiting) {
            Persistent(MISSED_GC_EPOCH)
        } else if is_changing
            && nodes.iter().any(|other| !serves(other) && self.may_have_owned(*other, waiting))
        {
            Persistent("the ring changes while an owner is away")
        } else if is_changing {
            Transient("the ring changes, and success follows soon")
        } else if nodes.iter().any(|other| is_busy(*other) || is_short(*other)) {
            Transient("a node of the request is at a limit, and success follows soon")
        } else if self.has_unreliable_link(&nodes, since) || attempt.timeout < TIMEOUT_MIN {
            Transient("a message is lost or late, and success follows soon")
        } else {
            return None;
        })
    }

    /// Records a report that the GC epoch of `node` is stale, if no majority has registered it.
    pub(crate) fn record_stale_gc_epoch(&mut self, node: usize, message: &Message) {
        if let Message::Gc { body: GcMessage::StaleGcEpoch { slot, .. }, .. } = message
            && let Some(machine) = &self.processes[node].machine
            && !machine.state_view().is_data_directory_trusted()
        {
            self.health.stale_gc_epoch_at.insert((node, *slot), self.now);
        }
    }

    /// Returns whether peers have rejected the GC epoch that one of `nodes` has for the key during a request,
    /// while no majority had registered it. Its directory may be an old copy with purged values.
    pub(super) fn cannot_adopt_gc_epoch(&self, nodes: &[usize], waiting: &OpenRequest) -> bool {
        let began = waiting.deadline.saturating_sub(waiting.attempt.timeout);
        token_of(&waiting.attempt.request).is_some_and(|token| {
            let slot = slot_of_token(token.get());
            let reported_at = |node: &usize| self.health.stale_gc_epoch_at.get(&(*node, slot));
            nodes.iter().filter_map(reported_at).any(|at| began <= *at)
        })
    }

    /// Returns whether a node has ever owned the key of a request. Only plain keys have such a history.
    fn may_have_owned(&self, node: usize, waiting: &OpenRequest) -> bool {
        let key = self.plain_key(&waiting.attempt.call);
        key.is_none_or(|key| {
            self.layout.owner_names[index_of(key)].contains(&self.layout.names[node])
        })
    }

    /// Returns whether a message between two of `nodes` was lost or slow at any time from `since` on.
    pub(super) fn has_unreliable_link(&self, nodes: &[usize], since: u64) -> bool {
        let mut faults = [LinkFault::Loss, LinkFault::Delay, LinkFault::Congestion].into_iter();
        self.options.has_high_latency()
            || faults.any(|fault| self.network.had_fault(fault, nodes, since))
    }

    /// Returns why the network may be too slow for every attempt of a request, in which `nodes` take part.
    pub(super) fn persistent_network_cause(
        &self,
        node: usize,
        owners: &[usize],
        nodes: &[usize],
        waiting: &OpenRequest,
    ) -> Option<FailureCause> {
        let options = &self.options;
        let attempt = &waiting.attempt;
        let is_far = nodes.iter().any(|other| !self.is_same_site(node, *other))
            || self.network.has_slow_links();
        // On a busy ordered link, head-of-line blocking delays every message by nearly the maximum. The
        // currently remaining delay underestimates that, so scale it up.
        let is_blocked = |owner: &&usize| {
            let delay = self.network.head_of_line_delay(self.now, node, **owner);
            attempt.timeout < (4 * delay).min(2 * options.net.tail_max).max(delay)
                || attempt.timeout < self.write_delay_via(node, **owner, owners, &attempt.request)
        };
        // Without a fallback that can respond in time, an unreachable owner cannot make up for a blocked one.
        let config = self.rings.newest();
        let is_fallback =
            |other: &usize| self.is_fallback_for(*other, owners) && !is_blocked(&other);
        let has_fallback = options.sloppy && nodes.iter().any(is_fallback);
        let is_useless = |owner: &&usize| {
            is_blocked(owner) || !has_fallback && self.is_unreachable(node, **owner)
        };
        let blocks = |owners: &[usize]| {
            owners.iter().any(|owner| is_blocked(&owner))
                && owners.len() <= 2 * owners.iter().filter(is_useless).count()
        };
        // A change needs a majority in both rings, and in a ring of two that is both members.
        let rings = config.old_ring.iter().chain([&config.ring]);
        let pairs = rings.filter(|ring| config.phase != Phase::Stable && ring.node_count() == 2);
        let mut pairs = pairs.filter_map(|ring| {
            let shard = ring.shards().shard_of_token(token_of(&attempt.request)?);
            let pair = ring.nodes().map(|node| self.node_indexes[&node.id_of_shard(shard)]);
            Some(pair.collect::<Vec<_>>())
        });
        let is_majority_blocked = blocks(owners) || pairs.any(|pair| blocks(&pair));
        // Nodes avoid a congested link until they notice that it has recovered.
        let since = waiting.deadline.saturating_sub(attempt.timeout + DETECTION_TIME);
        let is_short =
            attempt.timeout < VIABLE_TIMEOUT_MIN || is_far && attempt.timeout < TIMEOUT_MIN;
        // A short timeout does not explain a rejection that comes long before the deadline.
        let reason = if is_short && waiting.deadline <= self.now + attempt.timeout / 2 {
            "the timeout is too short for the links"
        } else if is_majority_blocked {
            LINKS_BLOCKED
        } else if self.network.had_fault(LinkFault::Congestion, nodes, since) {
            LINK_CONGESTED
        } else {
            return None;
        };
        Some(FailureCause::Persistent(reason))
    }

    /// Returns how long all round trips of a write to `node` must now wait behind late messages, if `owner`
    /// is its coordinator, or the replica that `node` itself asks. Zero for other requests.
    fn write_delay_via(
        &self,
        node: usize,
        owner: usize,
        owners: &[usize],
        request: &Request,
    ) -> u64 {
        let (Request::Put(write) | Request::Delete(write)) = request else { return 0 };
        let reads_first = write.retry || write.condition != Condition::None;
        let round_trips = if write.w == Some(1) { 0 } else { 1 + u64::from(reads_first) };
        let delay = |one, other| self.network.head_of_line_delay(self.now, one, other);
        if owners.contains(&node) {
            return round_trips * delay(node, owner);
        }
        let others = owners.iter().filter(|other| **other != owner);
        delay(node, owner)
            + round_trips * others.map(|other| delay(owner, *other)).min().unwrap_or(0)
    }

    /// Exempts a rejection, unless transient causes have already produced too long a streak.
    pub(super) fn exempt_rejection(
        &mut self,
        guarantee: &'static str,
        route: RequestRoute,
        cause: FailureCause,
        error: &ErrorBody,
    ) {
        let reason = match cause {
            FailureCause::Persistent(reason) => {
                // The links are still blocked, so they explain the rejections so far too.
                if [LINKS_BLOCKED, LINK_CONGESTED].contains(&reason) {
                    self.health.streaks.remove(&route);
                }
                return exempt(guarantee, reason);
            }
            FailureCause::Transient(reason) => reason,
        };
        let first = RejectionStreak { since: self.now, count: 0 };
        let streak = self.health.streaks.entry(route).or_insert(first);
        streak.count += 1;
        if streak.count < REJECTIONS_MAX || self.now < streak.since + SETTLE_TIME {
            return exempt(guarantee, reason);
        }
        let detail =
            format!("{route:?} has only {streak:?}, although enough nodes are healthy: {error}");
        self.record_check(Err(Violation::new(guarantee, self.now, detail)));
    }

    /// Checks that a request for a set, counter or document succeeds if its node reaches a healthy majority
    /// of the owners, or all owners in a multi-site run. `error` is the rejection, if any.
    pub(super) fn check_majority_rejection(
        &mut self,
        node: usize,
        (bucket, token): (&str, Token),
        waiting: &OpenRequest,
        error: Option<&ErrorBody>,
    ) {
        let route = RequestRoute::of(node, token.get(), waiting);
        let Some(error) = error else {
            self.health.streaks.remove(&route);
            return;
        };
        let began = waiting.deadline.saturating_sub(waiting.attempt.timeout);
        let owners = self.owners_of_token(bucket, token);
        let id = ReplicaLocator::new(self.rings.newest()).bucket_id(bucket);
        let is_counter = bucket == COUNTER_BUCKET;
        // The final reads of a run require all replicas.
        let needed = if self.options.sites.is_on() || !self.faults_on {
            owners.len()
        } else {
            owners.len() / 2 + 1
        };
        let healthy_quorum = |since: u64, needed: usize| {
            let healthy = self.healthy_group(node, &owners, since);
            let stores = |owner: &&usize| {
                let counts = !route.is_read || !self.health.was_unregistered(**owner, began);
                counts
                    && !self.corruptions[**owner].affects_token(id, token.get(), since)
                    && healthy.contains(owner)
                    && self.is_healthy(**owner, HealthLevel::HasSpace, since)
            };
            let copies = owners.iter().filter(stores).count();
            let fallbacks = if copies > 0 && self.is_sloppy_document_write(&waiting.attempt.request)
            {
                self.fallbacks_among(&healthy, &owners, since)
            } else {
                0
            };
            (healthy.contains(&node) && needed <= copies + fallbacks).then_some(healthy)
        };
        let Some(healthy) =
            began.checked_sub(SETTLE_TIME).and_then(|since| healthy_quorum(since, needed))
        else {
            if healthy_quorum(began, owners.len() / 2 + 1).is_some() {
                exempt(GUARANTEE, "an owner of a set, counter or document was recently away");
            }
            return;
        };
        // This delete failed because of counter compaction, not because nodes were unavailable.
        let is_delete = matches!(waiting.attempt.request, Request::Delete(_));
        if is_counter && is_delete && error.cause == Some(Cause::CounterCompacted) {
            return exempt(GUARANTEE, "compaction has outdated the context of a repeated delete");
        }
        // The quorum rejected the write, but an unresponsive owner may still apply it: the outcome is
        // unknown.
        let is_coordinator_unresponsive = error.code == ErrorCode::UnknownOutcome
            && matches!(
                error.cause,
                Some(
                    Cause::NothingToRenew
                        | Cause::RenewalOfSiblings
                        | Cause::BehindContext
                        | Cause::FieldsChanged
                )
            )
            && owners.iter().any(|owner| !healthy.contains(owner));
        if is_coordinator_unresponsive {
            let reason = "a write is rejected, and its first coordinator is unresponsive";
            return self.exempt_rejection(GUARANTEE, route, FailureCause::Transient(reason), error);
        }
        if let Some(cause) = self.failure_cause(node, &owners, waiting) {
            return self.exempt_rejection(GUARANTEE, route, cause, error);
        }
        let name = &self.processes[node].name;
        let request = &waiting.attempt.request;
        let detail =
            format!("{name} rejected {request:?}, although enough owners are healthy: {error}");
        self.record_check(Err(Violation::new(GUARANTEE, self.now, detail)));
    }

    /// True for a write that must be as available as a sloppy put, although its coordinator reads first.
    fn is_sloppy_document_write(&self, request: &Request) -> bool {
        let is_one = matches!(request, Request::Put(put) if put.bucket == DOCUMENT_BUCKET);
        is_one && self.options.sloppy && !self.options.sites.is_on()
    }

    /// Returns how many `healthy` nodes can act as fallbacks. Degraded but running owners get no fallback.
    fn fallbacks_among(&self, healthy: &[usize], owners: &[usize], since: u64) -> usize {
        let others = healthy.iter().filter(|node| {
            self.is_fallback_for(**node, owners)
                && self.is_healthy(**node, HealthLevel::HasSpace, since)
        });
        let away = owners.iter().filter(|owner| {
            !healthy.contains(owner)
                && self.health.nodes[**owner].degraded_until <= since + SETTLE_TIME
        });
        others.count().min(away.count())
    }

    pub(crate) fn owners_of_token(&self, bucket: &str, token: Token) -> Vec<usize> {
        let config = self.rings.newest();
        let catalogue = Catalogue::from_bytes(&config.buckets).expect("nodes have adopted it");
        let bucket = catalogue.find(bucket).expect("the run has the bucket");
        let owners = config.ring.owners(token, bucket.info.placement());
        (0..self.processes.len())
            .filter(|node| owners.contains(&self.processes[*node].id))
            .collect()
    }
}

/// Returns the bucket and the token of a request that reads or writes a set, a counter or a document.
pub(super) fn crdt_key(request: &Request) -> Option<(&str, Token)> {
    let (bucket, key) = if let Request::Get(get) = request {
        (get.bucket.as_str(), &get.key)
    } else if let Request::Put(write) | Request::Delete(write) = request {
        (write.bucket.as_str(), &write.key)
    } else {
        return None;
    };
    let is_one = [SET_BUCKET, COUNTER_BUCKET, DOCUMENT_BUCKET].contains(&bucket);
    is_one.then(|| (bucket, Token::for_key(TOKEN_SEED, bucket, key)))
}
