//! Clients of strong keys, and runs that are made for them.

use std::time::Duration;

use quorate_core::runtime::limits::Limits;

use super::{Classes, Extras, MS, Options};
use crate::world::rng::Rng;

/// What clients of strong keys do, and what happens to their votes. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StrongOptions {
    /// Clients; each does one operation after the other.
    pub clients: usize,
    /// Keys in use at the same time.
    pub keys: usize,
    /// Operations on a key, after which clients turn to a new one.
    pub key_life: u32,
    /// Mean pause of a client between two operations.
    pub interval: u64,
    /// Budget of a request, in milliseconds.
    pub timeout_ms: u32,
    /// Deletes among the writes, per million.
    pub deletes: u32,
    /// Puts whose values expire, per million.
    pub mortal: u32,
    /// Attempts that a client gives up before the node does, per million.
    pub impatient: u32,
    /// Attempts without an answer that are repeated, per million.
    pub retry: u32,
    /// Longest pause before such a repetition.
    pub linger: u64,
    /// Votes and proposals that arrive late, per million.
    pub late: u32,
    /// Longest extra delay of these.
    pub late_max: u64,
    /// Operations during which the key is damaged on one of its replicas, always the same one, per
    /// million.
    pub harm: u32,
    /// Whether half of the clients speak the Redis protocol.
    pub redis: bool,
}

impl StrongOptions {
    pub(super) const NONE: Self = Self {
        clients: 0,
        keys: 3,
        key_life: 1_500,
        interval: 60 * MS,
        timeout_ms: 1_500,
        deletes: 150_000,
        mortal: 0,
        impatient: 0,
        retry: 700_000,
        linger: 0,
        late: 0,
        late_max: 0,
        harm: 0,
        redis: false,
    };
}

impl Options {
    /// In many runs, some clients use strong keys.
    pub(super) fn with_strong_keys(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x091c);
        self.strong.clients = *rng.pick(&[0, 0, 2, 4, 6]);
        self
    }

    /// In some runs, clients of strong keys have the cluster almost for themselves. They compete for
    /// few keys, votes arrive late, and one kind of event comes between promises and proposals.
    pub(super) fn with_duels(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x091d);
        self.strong.mortal = *rng.pick(&[0, 50_000, 300_000]);
        self.strong.redis = rng.chance(400_000);
        if !rng.chance(250_000) {
            return self;
        }
        self.duration = 15_000 * MS;
        self.classes = Classes {
            crash: rng.chance(300_000),
            pause: rng.chance(300_000),
            partition: rng.chance(200_000),
            ..Classes::default()
        };
        self.extras = Extras::NONE;
        self.ring_interval = None;
        self.drain_interval = None;
        self.bucket_interval = None;
        self.replaces_in_turn = false;
        self.limits = Limits::default();
        self.net.tail = 0;
        self.net.busy = 0;
        self.net.bandwidth = 0;
        self.net.loss = self.net.loss.min(1_000);
        self.nemesis.interval = rng.between(500, 3_000) * MS;
        self.nemesis.lasts_max = rng.between(200, 3_000) * MS;
        self.workload.interval = 200 * MS;
        self.workload.crowds = 0;
        // Copies arrive between promises and proposals.
        self.trees.interval = Duration::from_millis(*rng.pick(&[100, 1_000]));
        self.strong = StrongOptions {
            clients: *rng.pick(&[3, 5, 8]),
            keys: *rng.pick(&[1, 2, 3]),
            key_life: *rng.pick(&[30, 200, 1_000]),
            interval: *rng.pick(&[2, 5, 20]) * MS,
            timeout_ms: *rng.pick(&[300, 1_500]),
            deletes: *rng.pick(&[50_000, 300_000]),
            impatient: *rng.pick(&[0, 100_000, 500_000]),
            linger: *rng.pick(&[0, 20, 300]) * MS,
            late: *rng.pick(&[10_000, 100_000, 300_000]),
            late_max: *rng.pick(&[10, 100, 1_000]) * MS,
            ..self.strong
        };
        match rng.below(6) {
            0 => self.with_collected_keys(&mut rng),
            1 | 2 => {
                self.spare = 1 + rng.index(3);
                self.ring_interval = Some(rng.between(200, 1_500) * MS);
                self.classes.turning = rng.chance(600_000);
                self.strong.late_max = 1_000 * MS;
                self.trees.interval = Duration::from_secs(4);
            }
            3 => {
                // Damage is noticed when a record is read from the disk.
                self.limits.recent_bytes_max = 0;
                self.strong.harm = *rng.pick(&[5_000, 30_000, 100_000]);
                self.strong.interval = self.strong.interval.max(5 * MS);
            }
            4 => {
                self.extras.wipe = true;
                self.workload.w_min = 2;
                self.nemesis.interval = rng.between(1_500, 4_000) * MS;
            }
            _ => {}
        }
        self
    }

    /// In some runs, a node that votes on strong keys while it joins loses its directory.
    pub(super) fn with_lost_joiners(mut self) -> Self {
        let joins = self.ring_interval.is_some() && self.spare > 0 && self.strong.clients > 0;
        let is_sound = self.extras == Extras::NONE && !self.classes.harm_records();
        if joins && is_sound && Rng::new(self.seed, 0x0925).chance(400_000) {
            self.classes.lost_joiner = true;
            self.extras.wipe = true;
            self.workload.w_min = 2;
        }
        self
    }

    /// Where tombstones are collected at once, a retry may find nothing of its first attempt. So clients
    /// never retry there, and none speaks the Redis protocol: the nodes would retry for it. They also
    /// forward a request again until its time is over, so tombstones live as long.
    pub(super) fn without_late_retries(mut self) -> Self {
        if self.limits.tombstone_age <= Duration::from_secs(1) {
            self.strong.retry = 0;
            self.strong.redis = false;
            if self.strong.clients > 0 {
                self.strong.timeout_ms = self.strong.timeout_ms.min(150);
                let longest = Duration::from_millis(self.strong.timeout_ms.into());
                self.limits.tombstone_age = self.limits.tombstone_age.max(longest);
            }
        }
        self
    }

    /// Keys are deleted and collected at once. An operation that is repeated later would be new, so
    /// clients give up after their first attempt.
    fn with_collected_keys(&mut self, rng: &mut Rng) {
        *self = self.clone().gc_at_once(rng);
        self.limits.tombstone_age = Duration::from_millis(500);
        self.trees.audit_pause = Duration::from_millis(500);
        self.strong = StrongOptions {
            keys: *rng.pick(&[6, 20]),
            key_life: u32::MAX,
            interval: *rng.pick(&[20, 100]) * MS,
            timeout_ms: 150,
            deletes: 700_000,
            mortal: 0,
            retry: 0,
            ..self.strong
        };
    }
}
