//! The newest classes of fault: coincidences of several events, and disks that answer late.
//!
//! The choices come from a separate random stream after all others, so that older seeds keep their
//! meaning.

use std::time::Duration;

use quorate_core::runtime::limits::Limits;

use super::{Classes, Extras, MS, Options, Scans, US};
use crate::world::rng::Rng;

impl Options {
    /// In some runs, a directory is lost while writes wait for another replica, or a process dies
    /// while it quarantines its records. In others, disks take time to read. With `newest`, nodes
    /// may also learn late of their commits, and a member may be down while a directory is
    /// replaced.
    pub(super) fn with_moments(mut self, newest: bool) -> Self {
        let mut rng = Rng::new(self.seed, 0x0918);
        self.disk.reads_at_once = !rng.chance(120_000);
        let classes = &self.classes;
        let aimed = classes.turning || classes.straggler || classes.late_word;
        let often = if newest { 120_000 } else { 60_000 };
        if !classes.harm_records() && !aimed && rng.chance(often) {
            self = self.disk_loss(&mut rng);
            self.classes.unheard = newest;
            self.workload.strict *= u32::from(!newest);
        }
        self.classes.broken_off = self.extras != Extras::NONE && rng.chance(400_000);
        if newest && self.disk.scans == Scans::InTurn {
            self.disk.scans = Scans::Later;
        }
        if newest && rng.chance(300_000) {
            self.disk.told_mean = *rng.pick(&[50 * US, 500 * US, 5 * MS]);
        }
        self
    }

    /// In some runs, three members hold everything, and are replaced one after the other.
    pub(super) fn with_replacements(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x091a);
        if self.classes.harm_records() || !rng.chance(60_000) {
            return self;
        }
        self.nodes = 3;
        self.spare = 1 + rng.index(2);
        self.ring_interval = Some(rng.between(300, 1_500) * MS);
        self.replaces_in_turn = true;
        self
    }

    /// In some runs, the ring begins with fewer members than a key has replicas, and grows and shrinks.
    /// No data is destroyed in them, because there may be no second copy.
    pub(super) fn with_small_rings(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0930);
        let is_sound = self.extras == Extras::NONE && !self.classes.harm_records();
        let changes = self.ring_interval.is_some() && !self.replaces_in_turn;
        if changes && is_sound && self.loss.is_none() && rng.chance(500_000) {
            self.nodes = 1 + rng.index(2);
            self.spare = 3 - self.nodes + rng.index(2);
        }
        self
    }

    /// Disks are nearly full now and then. In many runs messages arrive in time and clients have
    /// some patience, so that they are owed an answer whenever enough nodes are well.
    pub(super) fn with_promptness(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x091b);
        self.classes.disk_low = true;
        self.workload.crowds = *rng.pick(&[0, 0, 0, 100_000]);
        if !rng.chance(500_000) {
            return self;
        }
        self.net.loss = 0;
        self.net.tail = 0;
        self.net.busy = 0;
        self.net.bandwidth = 0;
        self.net.spread = self.net.spread.min(4);
        self.workload.timeout = Duration::from_secs(3);
        self
    }

    /// In some runs, a few siblings reach the limit of bytes for a key.
    pub(super) fn with_full_keys(mut self) -> Self {
        // The limit also bounds the values that a wrong clock cannot drop, and how far one record may
        // exceed the limits of queues. Runs with huge values keep the real limit.
        let usual = Limits::default();
        let fits = self.workload.huge == 0
            && self.workload.mortal == 0
            && self.limits.store_bytes_max == usual.store_bytes_max
            && self.limits.hint_bytes_max == usual.hint_bytes_max;
        if fits && Rng::new(self.seed, 0x0924).chance(200_000) {
            self.limits.siblings_bytes_max = 4 * self.workload.value_max;
        }
        self
    }

    /// Whether whatever is sent arrives soon, unless its link is cut.
    #[must_use]
    pub fn delivers_in_time(&self) -> bool {
        let net = &self.net;
        let delay = (net.delay_min + net.delay_mean) * net.spread;
        net.loss == 0 && net.tail == 0 && net.busy == 0 && net.bandwidth == 0 && delay < 20 * MS
    }

    /// Whether nodes have room for the work of such a run. One whose own replica refuses to read does
    /// not say that it was for a limit.
    #[must_use]
    pub fn has_usual_limits(&self) -> bool {
        self.limits.replica_keys_max == Limits::default().replica_keys_max
    }

    /// One node loses its directory again and again, without other faults.
    fn disk_loss(mut self, rng: &mut Rng) -> Self {
        self.classes = Classes {
            disk_loss: true,
            ..Classes::default()
        };
        self.extras = Extras {
            wipe: true,
            ..Extras::NONE
        };
        self.net.loss = 0;
        self.ring_interval = None;
        self.nemesis.interval = rng.between(1_500, 4_000) * MS;
        self.workload.w_min = 2;
        self.workload.own_quorum = 700_000;
        self.workload.gets = 200_000;
        self.workload.timeout = Duration::from_secs(3);
        self
    }
}
