//! Prevents starvation on a key that several nodes write, with an advisory lock that lets them take turns.
//!
//! The queue that last wrote a key knows its value, and can write again immediately. The queues of other
//! nodes must read first, so their writes would always conflict. After repeated conflicts, a queue therefore
//! broadcasts a claim for a numbered turn. A queue that has received a claim takes a later turn before it
//! writes, and waits for the earlier turns. The nodes thus write in rounds until only one writer remains.
//!
//! The lock is advisory; correctness depends only on conditional writes. Claims expire, so a lost broadcast
//! or a dead node only causes a delay. A key with one writer causes no broadcasts.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use quorate_ring::MemberId;
use quorate_wire::{Condition, Name, Request};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::peer_broadcast::{Broadcast, LockQueuePosition};

/// A queue claims a turn after this many write conflicts in a row. One conflict may just be an outdated
/// cache.
const CONFLICTS_BEFORE_LOCK_CLAIM: u32 = 2;
/// How long a claim is valid, which is also the longest wait for a turn.
const CLAIM_TTL: Duration = Duration::from_millis(500);
/// The maximum number of keys whose claims a node remembers. It ignores claims of further keys.
const TRACKED_KEYS_MAX: usize = 8_192;

/// How a queue's next request interacts with other writers of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyAccessKind {
    /// A read that follows this many write conflicts.
    Read { conflicts: u32 },
    /// A write that fails if the key has changed since it was read.
    ConditionalWrite,
    /// An unconditional write. It never conflicts, but makes concurrent conditional writes fail.
    BlindWrite,
}

impl KeyAccessKind {
    pub(super) fn for_request(request: &Request, conflicts: u32) -> Self {
        let (Request::Put(write) | Request::Delete(write)) = request else {
            return Self::Read { conflicts };
        };
        let is_conditional = write.if_version.is_some() || write.condition != Condition::None;
        if is_conditional { Self::ConditionalWrite } else { Self::BlindWrite }
    }
}

/// The turns that other nodes have claimed on contended keys.
pub(super) struct AdvisoryLocks {
    table: Mutex<ClaimTable>,
    /// `CLAIM_TTL`, except in tests.
    claim_ttl: Duration,
    send: Box<dyn Fn(Broadcast) + Send + Sync>,
}

struct ClaimTable {
    keys: HashMap<u64, PeerLockClaims>,
    /// The highest turn number that this node has seen.
    highest_turn: u64,
    /// When expired claims were last removed.
    last_sweep: Instant,
}

#[derive(Default)]
struct PeerLockClaims {
    /// Each node's turn, and when its claim expires.
    nodes: BTreeMap<MemberId, (LockQueuePosition, Instant)>,
    changed: Arc<Notify>,
}

/// Returns the hash by which nodes name a key in their claims.
pub(super) fn hash_key(bucket: &str, name: &Name) -> u64 {
    let parts = [bucket.as_bytes(), &name.key, &name.sort].into_iter();
    parts.fold(0, |seed, part| xxh3_64_with_seed(part, seed))
}

impl AdvisoryLocks {
    /// Returns a table without claims. `send` sends a broadcast to all other nodes.
    pub(super) fn new(send: impl Fn(Broadcast) + Send + Sync + 'static) -> Self {
        let table =
            ClaimTable { keys: HashMap::new(), highest_turn: 0, last_sweep: Instant::now() };
        Self { table: Mutex::new(table), claim_ttl: CLAIM_TTL, send: Box::new(send) }
    }

    fn lock_claim_table(&self) -> MutexGuard<'_, ClaimTable> {
        self.table.lock().expect("a panic ends the process")
    }

    /// Returns the contender for a key. `tiebreak` is a random number.
    pub(super) const fn lock_handle_for_key(&self, key: u64, tiebreak: u64) -> KeyLockHandle<'_> {
        KeyLockHandle { contention: self, key, tiebreak, turn: None }
    }

    /// Records the claim of another node. It replaces that node's earlier claim.
    pub(super) fn on_peer_claim(&self, from: MemberId, key: u64, turn: LockQueuePosition) {
        let mut table = self.lock_claim_table();
        let now = Instant::now();
        table.highest_turn = table.highest_turn.max(turn.number);
        if now > table.last_sweep + self.claim_ttl {
            table.last_sweep = now;
            let counts = |claims: &PeerLockClaims| claims.nodes.values().any(|(_, end)| *end > now);
            table.keys.retain(|_, claims| counts(claims));
        }
        if table.keys.len() < TRACKED_KEYS_MAX || table.keys.contains_key(&key) {
            let claims = table.keys.entry(key).or_default();
            claims.nodes.insert(from, (turn, now + self.claim_ttl));
            claims.changed.notify_waiters();
        }
    }

    /// Ends the claim of another node.
    pub(super) fn on_peer_release(&self, from: MemberId, key: u64) {
        let mut table = self.lock_claim_table();
        if let Some(claims) = table.keys.get_mut(&key) {
            claims.nodes.remove(&from);
            claims.changed.notify_waiters();
            if claims.nodes.is_empty() {
                table.keys.remove(&key);
            }
        }
    }

    /// Returns when the last claim on a key expires, and a notifier for changes. If the turn `before` is
    /// given, only earlier claims count. `None` if there are no such claims.
    fn earlier_claims_expiry(
        &self,
        key: u64,
        before: Option<LockQueuePosition>,
    ) -> Option<(Instant, Arc<Notify>)> {
        let table = self.lock_claim_table();
        let claims = table.keys.get(&key)?;
        let all = claims.nodes.values();
        let earlier = all.filter(|(turn, _)| before.is_none_or(|own| *turn < own));
        let end = earlier.map(|(_, end)| *end).max()?;
        (end > Instant::now()).then(|| (end, claims.changed.clone()))
    }
}

/// One key queue's handle on the advisory lock of its key.
pub(super) struct KeyLockHandle<'a> {
    contention: &'a AdvisoryLocks,
    key: u64,
    tiebreak: u64,
    /// The turn that this queue has claimed, if any.
    turn: Option<LockQueuePosition>,
}

impl KeyLockHandle<'_> {
    /// Waits for the queue's turn, if it needs one. Returns true if a conditional write had to yield to
    /// another writer: it would now conflict, so the queue should read again.
    pub(super) async fn wait_for_lock_if_contended(&mut self, attempt: KeyAccessKind) -> bool {
        match attempt {
            KeyAccessKind::Read { conflicts } if conflicts >= CONFLICTS_BEFORE_LOCK_CLAIM => {
                self.claim_and_await_lock().await;
            }
            KeyAccessKind::Read { .. } => {}
            _ if self.turn.is_some()
                || self.contention.earlier_claims_expiry(self.key, None).is_none() => {}
            KeyAccessKind::ConditionalWrite => {
                self.claim_and_await_lock().await;
                return true;
            }
            // Wait without claiming, or blind writers would keep queueing behind each other's claims.
            KeyAccessKind::BlindWrite => {
                self.await_earlier_claims(self.next_queue_position()).await;
            }
        }
        false
    }

    /// Ends the queue's turn, if it has claimed one.
    pub(super) fn release_lock(&mut self) {
        if self.turn.take().is_some() {
            (self.contention.send)(Broadcast::ReleaseTurn { key: self.key });
        }
    }

    fn next_queue_position(&self) -> LockQueuePosition {
        let mut table = self.contention.lock_claim_table();
        table.highest_turn = table.highest_turn.saturating_add(1);
        let number = table.highest_turn;
        // Vary the tiebreak with each turn, so that no queue wins every tie.
        let tiebreak = xxh3_64_with_seed(&number.to_le_bytes(), self.tiebreak);
        LockQueuePosition { number, tiebreak }
    }

    /// Claims a turn, and waits for it. A queue that conflicts again keeps its turn.
    async fn claim_and_await_lock(&mut self) {
        let key = self.key;
        let turn = self.turn.unwrap_or_else(|| self.next_queue_position());
        self.turn = Some(turn);
        (self.contention.send)(Broadcast::ClaimTurn { key, turn });
        self.await_earlier_claims(turn).await;
    }

    async fn await_earlier_claims(&self, turn: LockQueuePosition) {
        let latest = Instant::now() + self.contention.claim_ttl;
        let ahead = || self.contention.earlier_claims_expiry(self.key, Some(turn));
        while let Some((_, signal)) = ahead() {
            // Register for the notification before rechecking, or a release in between would be missed.
            let changed = signal.notified();
            let Some((end, current)) = ahead() else {
                return;
            };
            if Arc::ptr_eq(&signal, &current) && timeout_at(end.min(latest), changed).await.is_err()
            {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::{Pin, pin},
        sync::mpsc,
        task::{Context, Poll, Waker},
    };

    use super::*;

    const CONFLICTED_READ: KeyAccessKind =
        KeyAccessKind::Read { conflicts: CONFLICTS_BEFORE_LOCK_CLAIM };

    /// The turns of one node, and the broadcasts that it has sent.
    struct TestNode(MemberId, AdvisoryLocks, mpsc::Receiver<Broadcast>);

    impl TestNode {
        fn new(name: &str) -> Self {
            let (sender, sent) = mpsc::channel();
            let mut contention =
                AdvisoryLocks::new(move |broadcast| sender.send(broadcast).unwrap());
            contention.claim_ttl = Duration::from_hours(1);
            Self(MemberId::from_name(name), contention, sent)
        }

        fn contender(&self, tiebreak: u64) -> KeyLockHandle<'_> {
            self.1.lock_handle_for_key(hash_key("redis", &"k".into()), tiebreak)
        }

        /// Delivers this node's broadcasts, and returns their number.
        fn deliver_to(&self, other: &Self) -> usize {
            let deliver = |broadcast| match broadcast {
                Broadcast::ClaimTurn { key, turn } => other.1.on_peer_claim(self.0, key, turn),
                Broadcast::ReleaseTurn { key } => other.1.on_peer_release(self.0, key),
                Broadcast::Published(_) => panic!("turns publish nothing"),
            };
            self.2.try_iter().map(deliver).count()
        }
    }

    fn poll(waiting: Pin<&mut impl Future<Output = bool>>) -> Poll<bool> {
        waiting.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[tokio::test]
    async fn winning_writer_yields_to_starved_writer_then_goes_next() {
        let a = TestNode::new("a");
        let b = TestNode::new("b");
        let mut winner = a.contender(1);
        let mut loser = b.contender(2);
        for attempt in [
            KeyAccessKind::Read { conflicts: 1 },
            KeyAccessKind::ConditionalWrite,
            KeyAccessKind::BlindWrite,
        ] {
            assert_eq!(poll(pin!(winner.wait_for_lock_if_contended(attempt))), Poll::Ready(false));
            winner.release_lock();
        }
        assert_eq!(a.deliver_to(&b), 0, "a single writer sends nothing");

        assert_eq!(
            poll(pin!(loser.wait_for_lock_if_contended(CONFLICTED_READ))),
            Poll::Ready(false)
        );
        b.deliver_to(&a);
        assert!(
            poll(pin!(winner.wait_for_lock_if_contended(KeyAccessKind::Read { conflicts: 0 })))
                .is_ready()
        );
        assert!(
            poll(pin!(winner.wait_for_lock_if_contended(KeyAccessKind::BlindWrite))).is_pending()
        );
        let mut waiting = pin!(winner.wait_for_lock_if_contended(KeyAccessKind::ConditionalWrite));
        assert!(poll(waiting.as_mut()).is_pending());
        assert_eq!(a.deliver_to(&b), 1);
        assert!(
            poll(pin!(loser.wait_for_lock_if_contended(KeyAccessKind::ConditionalWrite)))
                .is_ready()
        );
        loser.release_lock();
        assert!(
            poll(pin!(loser.wait_for_lock_if_contended(KeyAccessKind::ConditionalWrite)))
                .is_pending()
        );
        b.deliver_to(&a);
        assert_eq!(poll(waiting), Poll::Ready(true));
    }

    #[tokio::test]
    async fn simultaneous_lock_claims_are_ordered_by_tiebreak() {
        let a = TestNode::new("a");
        let b = TestNode::new("b");
        let mut contenders = [a.contender(1), b.contender(2)];
        for contender in &mut contenders {
            contender.wait_for_lock_if_contended(CONFLICTED_READ).await;
        }
        assert_eq!((a.deliver_to(&b), b.deliver_to(&a)), (1, 1));
        let goes = contenders.each_mut().map(|contender| {
            poll(pin!(contender.wait_for_lock_if_contended(CONFLICTED_READ))).is_ready()
        });
        assert_ne!(goes[0], goes[1]);
    }

    #[tokio::test]
    async fn lock_claim_expires_if_release_is_lost() {
        let a = TestNode::new("a");
        let mut b = TestNode::new("b");
        b.1.claim_ttl = Duration::from_millis(20);
        a.contender(1).wait_for_lock_if_contended(CONFLICTED_READ).await;
        a.deliver_to(&b);
        let mut contender = b.contender(2);
        contender.wait_for_lock_if_contended(CONFLICTED_READ).await;
        assert!(b.1.earlier_claims_expiry(contender.key, None).is_none());
    }
}
