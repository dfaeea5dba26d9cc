//! Anti-entropy: uses Merkle trees to find and repair differences between replicas (Dynamo, section
//! 4.7).
//!
//! Hints can be lost, and read repair only reaches keys that clients read. Anti-entropy makes the
//! remaining keys converge. Pairs of replicas compare hash trees of their shared data and exchange the
//! records that differ. Received records go through the normal merge, so stale data cannot overwrite
//! newer data.
//!
//! This module schedules the comparisons and limits their concurrency. In each pair, the node with the
//! smaller id initiates the comparison, which repairs both nodes. Comparisons run at jittered
//! intervals, and sooner when a peer comes back up or an operator requests a repair. The governor
//! throttles them to protect client traffic.
//!
//! - `shared_ranges` determines the pairs and the token ranges that they share.
//! - `session` runs a comparison on the initiator; `peer_requests` and `responses` are the peer's side.
//! - `large_leaves` limits the cost of comparing leaves with very many keys, such as large collections.
//! - `merkle` maintains the trees, and `background_scan` builds and audits them.
//! - `scrub` uses the same scan to detect corrupt records.

mod background_scan;
mod dropped_bucket_deletion;
mod large_leaves;
pub mod merkle;
mod pause_during_rebuild;
mod peer_requests;
mod pending_request;
mod record_exchange;
mod record_merger;
mod responses;
pub mod scrub;
mod session;
mod shared_ranges;
pub mod site_lag;
mod status;
mod tree_context;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{IoId, RecordKey, ScanResult};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    effect::observability_event::Event,
    message::{
        RpcId,
        anti_entropy::{AskRoots, TreeMessage, TreeReadiness},
    },
    replica::{JobResult, merkle_hash::RecordHasher},
    resend_timer::ResendTimer,
};

use self::{
    dropped_bucket_deletion::{BucketDeleter, DELETE_TASK_ID},
    large_leaves::{LargeLeafBackoff, LargeLeaves},
    merkle::{collection_section_hashes::SectionHashIndex, forest::MerkleForest},
    pause_during_rebuild::RebuildMonitor,
    responses::PendingResponse,
    scrub::{REREAD_TASK_ID, Scrub},
    session::{Session, SessionStatus},
    shared_ranges::{PeerPlacement, SharedRanges},
    tree_context::TreesAndSharedRanges,
};

/// Maximum number of concurrent comparisons that this node initiates within its site. Cross-site comparisons
/// have a separate limit of the same size, so that they never delay local repair.
const SESSIONS_MAX: usize = 2;
/// Maximum number of peers' requests that may be waiting for the local store.
const PENDING_RESPONSES_MAX: usize = 32;
/// With more partners than this, the interval between comparisons grows, so that their rate stays the same.
const SYNC_PEERS_PER_INTERVAL_MAX: u32 = 8;
const TICK_INTERVAL: Duration = Duration::from_millis(250);
const SESSION_RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const SESSION_RETRY_DELAY_MAX: Duration = Duration::from_secs(512);

/// The state of anti-entropy with one peer, for the buckets with one replica count (placement).
#[derive(Debug)]
struct PeerSyncState {
    next_session_at: Instant,
    /// The pause after a failed comparison.
    backoff: ResendTimer,
    in_sync_at: Option<Instant>,
    repair_seq: u64,
    behind_keys: u64,
    moved_keys: u64,
    moved_bytes: u64,
    last_error: &'static str,
    large_leaf_backoff: LargeLeafBackoff,
}

/// Anti-entropy with Merkle trees.
#[derive(Debug)]
pub struct AntiEntropy {
    /// This node's Merkle trees, one for each placement in use.
    pub forest: MerkleForest,
    /// The hashes of the sections of all collections on this node.
    pub sections: SectionHashIndex,
    /// Tracks the progress of a rebuild, during which comparisons pause.
    pub rebuild: RebuildMonitor,
    shared_ranges: SharedRanges,
    pairs: BTreeMap<PeerPlacement, PeerSyncState>,
    sessions: BTreeMap<u64, Session>,
    responses: BTreeMap<u64, PendingResponse>,
    next_task: u64,
    next_tick: Instant,
    /// The background scan of the local store pauses until this instant.
    scan_paused_until: Instant,
    /// When the background scan requested its current page from the store.
    scan_started_at: Instant,
    /// Schedules the scrub: the periodic scan of all records for disk corruption.
    scrub: Scrub,
    bucket_deleter: BucketDeleter,
    /// How many times operators have requested anti-entropy with all peers.
    repair_seq: u64,
    /// The number of keys known to differ from a peer. Also the peer whose last successful
    /// comparison is the oldest, and the time of that comparison.
    repair_backlog: (u64, Option<(MemberId, Instant)>),
}

impl AntiEntropy {
    /// `scrub` is the stored progress of the scrub.
    pub fn new(cluster: &Cluster, scrub: Option<&Bytes>) -> Self {
        let now = cluster.now.mono;
        let scrub = Scrub::new(scrub, now);
        let process_id = cluster.gossip.own_process_identity();
        let mut forest = MerkleForest::new(
            &cluster.context_key,
            cluster.me,
            process_id,
            cluster.merkle_tree_depth(),
        );
        forest.seek_audit_to_token(scrub.next_token_to_scrub());
        Self {
            forest,
            sections: SectionHashIndex::new(
                RecordHasher::new(&cluster.context_key, cluster.me),
                cluster.limits.subrange_records,
            ),
            rebuild: RebuildMonitor::default(),
            shared_ranges: SharedRanges::default(),
            pairs: BTreeMap::new(),
            sessions: BTreeMap::new(),
            responses: BTreeMap::new(),
            next_task: 0,
            next_tick: now,
            scan_paused_until: now,
            scan_started_at: now,
            scrub,
            bucket_deleter: BucketDeleter::default(),
            repair_seq: 0,
            repair_backlog: (0, None),
        }
    }

    fn new_task_id(&mut self) -> u64 {
        self.next_task += 1;
        self.next_task
    }

    /// Updates which peers this node compares Merkle trees with, after a change of the ring or the buckets.
    fn refresh_sync_peers(&mut self, cx: &mut Cx<'_>) {
        let placements = cx.cluster.catalogue.distinct_placements();
        if !self.shared_ranges.refresh(
            &cx.cluster.ring,
            self.forest.depth(),
            cx.cluster.me,
            placements,
        ) {
            return;
        }
        let mut before = std::mem::take(&mut self.pairs);
        let keys: Vec<PeerPlacement> = self.shared_ranges.peer_placement_pairs().collect();
        for key in keys {
            let pair = before.remove(&key).unwrap_or_else(|| PeerSyncState {
                next_session_at: cx.now.mono + cx.jitter(Duration::from_secs(1)),
                backoff: ResendTimer::new(SESSION_RETRY_DELAY_MIN)
                    .with_max_pause(SESSION_RETRY_DELAY_MAX),
                in_sync_at: None,
                repair_seq: 0,
                behind_keys: 0,
                moved_keys: 0,
                moved_bytes: 0,
                last_error: "",
                large_leaf_backoff: LargeLeafBackoff::default(),
            });
            self.pairs.insert(key, pair);
        }
        let layout = &self.shared_ranges;
        self.sessions.retain(|_, session| {
            !layout.shared_leaves((session.peer, session.placement)).is_empty()
        });
    }

    /// Returns when anti-entropy next checks for work that is due.
    pub const fn next_tick_at(&self) -> Instant {
        self.next_tick
    }

    fn tick(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        self.next_tick = now + TICK_INTERVAL;
        self.refresh_sync_peers(cx);
        self.scrub.save_checkpoint_if_due(cx);
        let started = cx.cluster.started_at;
        let led = self.pairs.iter().filter(|((peer, _), _)| cx.cluster.me < *peer);
        let agreed = led.map(|((peer, _), pair)| (*peer, pair.in_sync_at.unwrap_or(started)));
        self.repair_backlog = (
            self.pairs.values().map(|pair| pair.behind_keys).sum(),
            agreed.min_by_key(|(_, agreed)| *agreed),
        );
        if !self.forest.is_built() {
            return;
        }
        if self.rebuild.is_rebuild_progressing(cx) {
            return self.sessions.clear();
        }
        self.sessions.retain(|_, session| self.forest.is_trie_comparable(session.placement));
        let due = self.pairs.iter().filter(|((peer, placement), pair)| {
            let running = |s: &Session| s.peer == *peer && s.placement == *placement;
            cx.cluster.me < *peer
                && pair.next_session_at <= now
                && self.forest.is_trie_comparable(*placement)
                && cx.cluster.can_reach(*peer)
                && !self.sessions.values().any(running)
        });
        let mut due: Vec<(Instant, PeerPlacement)> =
            due.map(|(key, pair)| (pair.next_session_at, *key)).collect();
        due.sort_unstable();
        for (_, pair) in due {
            let has_same_locality = |session: &&Session| {
                cx.cluster.is_in_remote_site(session.peer) == cx.cluster.is_in_remote_site(pair.0)
            };
            if self.sessions.values().filter(has_same_locality).count() >= SESSIONS_MAX {
                continue;
            }
            let id = self.new_task_id();
            // A repair requested by an operator ignores the backoff of large leaves.
            let state =
                self.pairs.get_mut(&pair).filter(|state| state.repair_seq == self.repair_seq);
            let backed_off = state.map(|state| state.large_leaf_backoff.leaves_to_skip(now));
            let session = Session::new(cx, id, pair, self.repair_seq, LargeLeaves::new(backed_off));
            self.sessions.insert(id, session);
            self.advance_session(cx, id);
        }
    }

    fn advance_session(&mut self, cx: &mut Cx<'_>, id: u64) {
        self.run_session_step(cx, id, Session::advance);
    }

    /// Runs one step of a comparison session with a peer, and removes the session if it has ended.
    fn run_session_step(
        &mut self,
        cx: &mut Cx<'_>,
        id: u64,
        act: impl FnOnce(&mut Session, &mut Cx<'_>, &mut TreesAndSharedRanges<'_>) -> SessionStatus,
    ) {
        let Some(mut session) = self.sessions.remove(&id) else {
            return;
        };
        let mut trees = TreesAndSharedRanges {
            forest: &mut self.forest,
            sections: &self.sections,
            shared_ranges: &self.shared_ranges,
        };
        let mut outcome = if session.depth == trees.forest.depth() {
            act(&mut session, cx, &mut trees)
        } else {
            SessionStatus::Failed("the Merkle trees are being rebuilt with a different depth")
        };
        if outcome == SessionStatus::InProgress {
            outcome = session.advance(cx, &mut trees);
        }
        if outcome == SessionStatus::InProgress {
            self.sessions.insert(id, session);
        } else {
            self.on_session_ended(cx, &session, outcome);
        }
    }

    /// Returns the usual time between two comparisons of a pair.
    fn comparison_interval(&self, cx: &Cx<'_>) -> Duration {
        let partners: BTreeSet<MemberId> = self.pairs.keys().map(|(peer, _)| *peer).collect();
        let partners = u32::try_from(partners.len()).unwrap_or(u32::MAX);
        cx.limits.anti_entropy_interval * partners.max(SYNC_PEERS_PER_INTERVAL_MAX)
            / SYNC_PEERS_PER_INTERVAL_MAX
    }

    fn on_session_ended(&mut self, cx: &mut Cx<'_>, session: &Session, outcome: SessionStatus) {
        let now = cx.now.mono;
        let interval = self.comparison_interval(cx);
        let jitter = cx.jitter(interval / 2);
        let Some(pair) = self.pairs.get_mut(&(session.peer, session.placement)) else {
            return;
        };
        let stats = session.stats;
        pair.large_leaf_backoff.extend(now, &session.large_leaves);
        pair.moved_keys += stats.moved_keys;
        pair.moved_bytes += stats.moved_bytes;
        pair.behind_keys = stats.behind_keys;
        if let SessionStatus::Failed(reason) = outcome {
            pair.last_error = reason;
            // An overloaded peer still accepts some records in each session. Backing off further would only
            // prolong the repair.
            if stats.moved_keys > 0 {
                pair.backoff.reset();
            }
            let wait = pair.backoff.double_pause();
            pair.next_session_at = now + wait.min(interval) + jitter / 4;
        } else {
            pair.last_error = "";
            pair.backoff.reset();
            pair.behind_keys = 0;
            pair.in_sync_at = Some(session.started_at);
            pair.repair_seq = session.repair_seq;
            pair.next_session_at = now + interval * 3 / 4 + jitter;
            let ms_ago =
                u64::try_from(now.since(session.started_at).as_millis()).unwrap_or(u64::MAX);
            let agreed = TreeMessage::Agreed { placement: session.placement, ms_ago };
            responses::send(cx, session.peer, RpcId(0), agreed);
        }
        if session.repair_seq < self.repair_seq {
            pair.next_session_at = now + SESSION_RETRY_DELAY_MIN / 4;
        }
        cx.out.emit_event(Event::ReplicasCompared {
            peer: session.peer,
            agreed: outcome == SessionStatus::InSync,
            moved_keys: stats.moved_keys,
            moved_bytes: stats.moved_bytes,
        });
    }

    /// Handles a peer's anti-entropy request or response.
    pub fn on_message(&mut self, cx: &mut Cx<'_>, from: MemberId, id: RpcId, message: TreeMessage) {
        self.refresh_sync_peers(cx);
        match message {
            TreeMessage::CompareHashes { .. } => self.on_hash_request(cx, from, id, &message),
            // Another ring epoch may use another tree depth, and so number the leaves differently.
            TreeMessage::AskLeaves { epoch, .. } if epoch != cx.cluster.ring.epoch() => {
                let body = TreeMessage::Hashes {
                    readiness: TreeReadiness::EpochMismatch,
                    differing: Vec::new(),
                };
                responses::send(cx, from, id, body);
            }
            TreeMessage::AskLeaves { .. }
            | TreeMessage::AskSubranges { .. }
            | TreeMessage::Pull { .. }
            | TreeMessage::Push { .. } => {
                self.start_response(cx, from, id, message);
            }
            TreeMessage::Agreed { placement, ms_ago } => {
                self.record_peer_in_sync(cx, (from, placement), ms_ago);
            }
            TreeMessage::AskRoots(AskRoots { compare }) => {
                self.on_merkle_roots_request(cx, from, id, compare);
            }
            TreeMessage::Hashes { .. }
            | TreeMessage::Leaves { .. }
            | TreeMessage::Pulled { .. }
            | TreeMessage::Subranges { .. }
            | TreeMessage::Pushed { .. } => {
                let found = self.sessions.values().find(|s| s.expects_response(from, id));
                if let Some(session) = found.map(Session::id) {
                    self.run_session_step(cx, session, |session, cx, trees| {
                        session.on_response(cx, trees, id, message)
                    });
                }
            }
            // Handled by the operation that serves the operator's status request.
            TreeMessage::Roots(_) => {}
        }
    }

    /// Handles the result of a replica job that anti-entropy has submitted.
    pub fn on_replica_job_done(
        &mut self,
        cx: &mut Cx<'_>,
        task: u64,
        record_key: &RecordKey,
        done: JobResult,
    ) {
        if task == DELETE_TASK_ID {
            return self.bucket_deleter.on_record_delete_done(cx, &done);
        }
        if task == REREAD_TASK_ID {
            return self.scrub.on_corrupt_record_reread(cx, record_key, &done);
        }
        let gc_epoch = cx.replica.gc_epoch(record_key.token);
        if let Some(response) = self.responses.get_mut(&task) {
            response.on_job_done(record_key, done, gc_epoch);
            self.advance_response(cx, task);
        } else {
            self.run_session_step(cx, task, |session, _, _| {
                session.on_job_done(record_key, &done, gc_epoch);
                SessionStatus::InProgress
            });
        }
    }

    /// Handles a page of the store that anti-entropy has requested. `observer` gets the scrub's records.
    pub fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        observer: &mut dyn scrub::ScanObserver,
        recovering: usize,
        io_id: IoId,
        items: ScanResult<'_>,
        more: bool,
    ) {
        if self.bucket_deleter.is_waiting_for_scan(io_id) {
            return self.bucket_deleter.on_page_scanned(cx, &mut self.forest, items, more);
        }
        if self.forest.is_current_scan_io(io_id) {
            return self.on_tree_scan_page(cx, observer, recovering, io_id, items, more);
        }
        let mut trees = TreesAndSharedRanges {
            forest: &mut self.forest,
            sections: &self.sections,
            shared_ranges: &self.shared_ranges,
        };
        for (task, response) in &mut self.responses {
            match response.on_page_scanned(cx, &mut trees, io_id, items, more) {
                None => {}
                Some(false) => return,
                Some(true) => {
                    let task = *task;
                    if let Some(response) = self.responses.remove(&task) {
                        let to = response.from;
                        let rpc = response.rpc;
                        responses::send(cx, to, rpc, response.into_message());
                    }
                    return;
                }
            }
        }
        let mut found = None;
        for (id, session) in &mut self.sessions {
            if session.on_page_scanned(cx, &mut trees, io_id, items, more) {
                found = Some(*id);
                break;
            }
        }
        if let Some(id) = found {
            self.advance_session(cx, id);
        }
    }

    /// Schedules the Merkle tree comparisons with a peer earlier, because it was down and may have
    /// missed writes.
    pub fn on_peer_up(&mut self, cx: &mut Cx<'_>, peer: MemberId) {
        for (_, pair) in self.pairs.iter_mut().filter(|((node, _), _)| *node == peer) {
            let soon = cx.now.mono + cx.jitter(Duration::from_secs(1));
            pair.next_session_at = pair.next_session_at.min(soon);
            pair.backoff.reset();
        }
    }

    /// Runs the work that is due. Early calls are harmless. `recovering` is the number of corrupt
    /// records that are being recovered.
    pub fn on_timeout(&mut self, cx: &mut Cx<'_>, recovering: usize) {
        let now = cx.now.mono;
        if self.next_tick <= now {
            self.tick(cx);
        }
        self.scrub.reread_corrupt_records(cx, recovering);
        self.scan_next_page(cx);
        self.bucket_deleter.on_timeout(cx, &self.forest);
        let due = |session: &&Session| session.next_timeout().is_some_and(|wake| wake <= now);
        let due: Vec<u64> = self.sessions.values().filter(due).map(Session::id).collect();
        for id in due {
            self.advance_session(cx, id);
        }
    }

    /// Returns when `on_timeout` should be called next.
    pub fn poll_timeout(&self) -> Instant {
        let next_timeout = self
            .sessions
            .values()
            .filter_map(Session::next_timeout)
            .chain(self.bucket_deleter.next_timeout())
            .min();
        let mut next = next_timeout.map_or(self.next_tick, |wake| wake.min(self.next_tick));
        if !self.forest.is_scanning() {
            let scan = if self.forest.has_leaves_to_scan() {
                self.scan_paused_until
            } else {
                self.scrub
                    .next_timeout()
                    .map_or(self.next_tick, |at| at.max(self.scan_paused_until))
            };
            next = next.min(scan);
        }
        next
    }

    /// Returns the ids of the sessions in progress.
    pub fn session_ids(&self) -> impl Iterator<Item = u64> {
        self.sessions.keys().copied()
    }

    /// Returns the name, current size and limit of each of anti-entropy's in-memory structures.
    pub fn structure_sizes_and_limits(&self) -> Vec<(&'static str, usize, usize)> {
        vec![
            ("tree_sessions", self.sessions.len(), 2 * SESSIONS_MAX),
            ("tree_answers", self.responses.len(), PENDING_RESPONSES_MAX),
            (
                "tree_doubts",
                self.forest.leaves_to_rescan_count(),
                self.forest.depth().leaf_count() as usize,
            ),
        ]
    }

    /// The number of keys known to differ from a peer. Also the peer whose last successful
    /// comparison is the oldest, and the time of that comparison.
    pub fn repair_backlog(&self) -> (u64, Option<(MemberId, Instant)>) {
        self.repair_backlog
    }

    /// Checks the Merkle trees against all records of a store, and describes a difference. None if they
    /// agree, or if the trees are not ready.
    pub fn find_merkle_tree_mismatch(
        &self,
        cluster: &Cluster,
        objects: &[(Bytes, Bytes)],
    ) -> Option<String> {
        self.are_trees_built()
            .then(|| {
                self.forest.verify_trees_against_records(
                    &cluster.context_key,
                    cluster.me,
                    objects,
                    &cluster.catalogue,
                )
            })
            .flatten()
    }

    /// Checks the leaf hashes on disk against these records, and describes a difference. Returns
    /// `None` if they agree, or if a restart would not use the hashes.
    pub fn find_stored_leaf_hash_mismatch(
        &self,
        cluster: &Cluster,
        objects: &[(Bytes, Bytes)],
        stored: Vec<(Bytes, Bytes)>,
    ) -> Option<String> {
        let process_id = self.forest.first_process_trusting_seal();
        let mut next = MerkleForest::new(
            &cluster.context_key,
            cluster.me,
            process_id,
            cluster.merkle_tree_depth(),
        );
        next.restore_hash_page(&Ok(stored), false, &cluster.catalogue);
        next.is_built()
            .then(|| {
                next.verify_trees_against_records(
                    &cluster.context_key,
                    cluster.me,
                    objects,
                    &cluster.catalogue,
                )
            })
            .flatten()
    }

    /// True if the Merkle trees cover all stored records.
    pub fn are_trees_built(&self) -> bool {
        self.forest.are_all_leaves_current()
    }
}
