//! The options that every run begins with: a cluster, its links and disks, clients, and the common faults.

use std::time::Duration;

use quorate_model::limits::Limits;

use super::{
    AntiEntropyOptions, DataOptions, DirFaults, DiskOptions, FaultClasses, MS, NemesisOptions,
    NetOptions, Options, StrongOptions, US, WorkloadOptions,
};
use crate::world::rng::Rng;

impl Options {
    /// Draws the basic options. All other faults and features are off.
    pub(super) fn basic(seed: u64) -> Self {
        let mut rng = Rng::new(seed, 0x0901);
        let classes = draw_fault_classes(&mut rng);
        let w_min = if classes.bit_rot { 2 } else { 1 };
        Self {
            seed,
            focus: None,
            duration: 30_000 * MS,
            encode_messages: true,
            nodes: *rng.pick(&[5, 5, 5, 5, 3, 4, 6, 7]),
            spare: 0,
            ring_interval: None,
            drain_interval: None,
            listing_interval: None,
            bucket_interval: None,
            replicas: 3,
            classes,
            net: draw_network(&mut rng),
            disk: DiskOptions {
                sync_min: 200 * US,
                sync_mean: rng.between(100, 900) * US,
                tail_chance: *rng.pick(&[0, 1_000, 20_000]),
                tail_max: 60 * MS,
                group_commit_max: *rng.pick(&[1, 4, 64, 64, 256]),
                completion_delay_mean: 0,
                read_mean: 10 * US,
            },
            workload: draw_workload(&mut rng, w_min),
            nemesis: NemesisOptions {
                interval: rng.between(500, 5_000) * MS,
                duration_max: rng.between(500, 8_000) * MS,
            },
            anti_entropy: AntiEntropyOptions {
                interval: Duration::from_secs(2),
                audit_pause: Duration::from_secs(2),
            },
            neighbour_rings: quorate_gossip::Config::for_simulator().neighbour_rings,
            limits: Limits::default(),
            replaces_all_owners: false,
            wall_shift_ms: 0,
            dated_ids: true,
            lww: false,
            sloppy: false,
            dir_faults: DirFaults::NONE,
            node_loss: None,
            strong: StrongOptions::NONE,
            data: DataOptions::default(),
            sites: super::SiteOptions::default(),
            shards: super::ShardOptions::default(),
            upgrades: false,
            upgrades_from: crate::world::key_owners::PREVIOUS_VERSION,
            is_healthy: false,
            disabled_faults: Vec::new(),
        }
    }

    /// Returns the options of a scenario: five nodes, reliable links, and no faults.
    #[must_use]
    pub fn fault_free(seed: u64) -> Self {
        let mut options = Self::basic(seed);
        options.nodes = 5;
        options.classes = FaultClasses::default();
        options.net = NetOptions {
            delay_min: 200 * US,
            delay_mean: 100 * US,
            tail_chance: 0,
            tail_max: 0,
            loss: 0,
            duplicate: 0,
            reorder: false,
            client_loss: 0,
            latency_spread: 1,
            time_per_message: 0,
            bandwidth: 0,
        };
        options.disk.tail_chance = 0;
        options
    }

    /// Returns the options of a run without faults, in which many conditional writes race for a few keys.
    #[must_use]
    pub fn healthy_with_races(seed: u64) -> Self {
        let mut options = Self { is_healthy: true, duration: 3_000 * MS, ..Self::fault_free(seed) };
        options.sloppy = seed.is_multiple_of(2);
        options.workload = WorkloadOptions {
            interval: MS / 2,
            hot_keys: 2,
            conditional: 1_000_000,
            with_context: 900_000,
            short_timeouts: 0,
            ..options.workload
        };
        options
    }
}

fn draw_fault_classes(rng: &mut Rng) -> FaultClasses {
    let mut on = |per_million| rng.chance(per_million);
    FaultClasses {
        crash: on(700_000),
        power_cut: on(300_000),
        pause: on(400_000),
        partition: on(600_000),
        clock: on(400_000),
        slow_disk: on(300_000),
        bit_rot: on(250_000),
        fsync_error: on(200_000),
        ..FaultClasses::default()
    }
}

fn draw_network(rng: &mut Rng) -> NetOptions {
    NetOptions {
        delay_min: rng.between(50, 500) * US,
        delay_mean: rng.between(50, 2_000) * US,
        tail_chance: *rng.pick(&[0, 1_000, 10_000, 50_000]),
        tail_max: rng.between(10, 2_000) * MS,
        loss: *rng.pick(&[0, 0, 1_000, 10_000, 50_000]),
        duplicate: *rng.pick(&[0, 0, 1_000, 20_000]),
        reorder: rng.chance(700_000),
        client_loss: *rng.pick(&[0, 1_000, 20_000]),
        latency_spread: 1,
        time_per_message: 0,
        bandwidth: 0,
    }
}

fn draw_workload(rng: &mut Rng, w_min: u8) -> WorkloadOptions {
    let hot_keys = *rng.pick(&[1, 2, 4, 8]);
    WorkloadOptions {
        clients: *rng.pick(&[1, 4, 12, 12, 24]),
        interval: 10 * MS,
        hot_keys,
        keys: hot_keys + rng.index(300),
        shared_merkle_leaves: false,
        gets: *rng.pick(&[200_000, 400_000, 500_000, 700_000]),
        deletes: *rng.pick(&[0, 50_000, 300_000]),
        with_context: *rng.pick(&[500_000, 800_000, 950_000]),
        conditional: *rng.pick(&[0, 50_000]),
        retry: *rng.pick(&[0, 500_000, 900_000]),
        retry_after_ack: *rng.pick(&[0, 20_000, 200_000]),
        custom_quorum: *rng.pick(&[0, 100_000, 500_000]),
        w_min,
        value_max: *rng.pick(&[32, 100, 1_000, 4_000]),
        timeout: Duration::from_millis(rng.between(300, 3_000)),
        huge_values: 0,
        forged_contexts: 0,
        short_timeouts: 0,
        hedged_writes: 0,
        reused_ids: 0,
        strict: 0,
        primary_quorum: 0,
        expiring: 0,
        ttl_max_ms: 10_000,
        sessions: 0,
        batch_max: 0,
        batch_keys: 0,
        cancelled: 0,
        sibling_floods: 0,
    }
}
