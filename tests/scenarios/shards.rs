//! Nodes with several shards: quorums, witnesses, clocks and ring changes count whole nodes.

use std::time::Duration;

use quorate_core::node::StateView;
use quorate_model::storage::{Command, IoId, Table, stale_record_quarantine};
use quorate_ring::{Phase, ShardCount, Token};
use quorate_runtime::effect::observability_event::Event;
use quorate_sim::{
    Options,
    oracle::ring_plans::check_plan_against_disks,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, RingResult, commit},
    },
};
use quorate_wire::{
    ErrorCode, MaintenanceReply, MaintenanceRequest, QuarantineReason, Response, RingPlan,
    RingRequest, StagedChange,
};

/// Returns nodes that run `running` shards, of which the ring has `initial`. Quorums are sloppy.
fn sharded_cluster(nodes: usize, running: u8, initial: u8) -> TestCluster {
    TestCluster::with_options(options(nodes).with_shards(running, initial))
}

fn options(nodes: usize) -> Options {
    let mut options = Options::fault_free(1);
    options.nodes = nodes;
    options.sloppy = true;
    options.workload.keys = 16;
    options
}

/// Returns a key that the first shard holds only if it is the only one.
fn upper_key(cluster: &TestCluster) -> u32 {
    let halves = ShardCount::new(2).expect("a power of two");
    let mut keys = (0..).zip(&cluster.world.layout.record_keys);
    let found = keys.find(|(_, key)| halves.shard_of_token(Token::new(key.token)).get() == 1);
    found.expect("the keys are spread over the ring").0
}

fn stage_shards(cluster: &mut TestCluster, by: usize, count: u8) -> RingResult {
    let count = ShardCount::new(count).expect("a power of two");
    cluster.ring_request(by, RingRequest::Stage(StagedChange::Shards { count }))
}

fn commit_staged(cluster: &mut TestCluster, by: usize) {
    let digest = cluster.plan_digest(by).expect("a change is staged");
    let result = cluster.ring_request(by, commit(&digest));
    assert!(result.is_ok(), "{result:?}");
}

fn change_shards(cluster: &mut TestCluster, count: u8) {
    stage_shards(cluster, 0, count).expect("all nodes run enough shards");
    commit_staged(cluster, 0);
    cluster.wait_until_settled();
    assert_eq!(cluster.config().ring.shards().get(), count);
}

fn rejection(result: RingResult) -> String {
    result.expect_err("the change is rejected").expect("the node responds").message
}

#[test]
fn lone_node_with_several_shards_cannot_store_two_copies() {
    let mut cluster = sharded_cluster(3, 2, 2);
    let key = upper_key(&cluster);
    let [lone, second, third] = [0, 1, 2].map(|position| cluster.owner(key, position));
    cluster.world.crash(second, None);
    assert_eq!(cluster.put(lone, key, None).1.code(), None);
    cluster.world.crash(third, None);
    cluster.wait(3_000);
    assert_eq!(cluster.put(lone, key, None).1.code(), Some(ErrorCode::Unavailable));
}

#[test]
fn lone_node_cannot_store_two_copies_while_number_of_shards_changes() {
    let mut cluster = sharded_cluster(4, 2, 1);
    let key = upper_key(&cluster);
    let owners = [0, 1, 2].map(|position| cluster.owner(key, position));
    let fallback = (0..4).find(|node| !owners.contains(node)).expect("one node owns no copy");
    stage_shards(&mut cluster, fallback, 2).expect("all nodes run two shards");
    // The change cannot leave its first phase without this owner.
    cluster.world.crash(owners[0], None);
    cluster.wait(8_000);
    commit_staged(&mut cluster, fallback);
    cluster.wait(1_000);
    assert_eq!(cluster.config().phase, Phase::Moving);
    assert_eq!(cluster.put(owners[1], key, None).1.code(), None);

    cluster.world.crash(owners[1], None);
    cluster.world.crash(owners[2], None);
    cluster.wait(8_000);
    assert_eq!(cluster.put(fallback, key, None).1.code(), Some(ErrorCode::Unavailable));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn number_of_shards_rises_and_falls_without_losing_writes() {
    let mut cluster = sharded_cluster(3, 4, 1);
    for count in [4, 2] {
        let written: Vec<_> = (0..16).map(|key| (key, cluster.put(0, key, None).0)).collect();
        change_shards(&mut cluster, count);
        for (key, op) in written {
            assert!(cluster.get(1, key, 2).ops().contains(&op));
        }
    }
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn change_of_shards_is_aborted_by_operator_and_by_removal_of_dead_node() {
    let mut cluster = sharded_cluster(4, 4, 2);
    for key in 0..16 {
        cluster.put(0, key, None);
    }
    stage_shards(&mut cluster, 0, 4).expect("all nodes run four shards");
    cluster.world.crash(3, None);
    cluster.wait(8_000);
    commit_staged(&mut cluster, 0);
    cluster.wait(1_000);
    cluster.ring_request(0, RingRequest::Abort).expect("data is still moving");
    cluster.world.start(3);
    cluster.wait_until_settled();
    assert_eq!(cluster.config().ring.shards().get(), 2);

    cluster.wait(2_000);
    stage_shards(&mut cluster, 0, 4).expect("all nodes run four shards");
    cluster.world.kill_permanently(3);
    cluster.wait(8_000);
    commit_staged(&mut cluster, 0);
    cluster.stage(0, &[(NodeChange::Remove, 3)]);
    commit_staged(&mut cluster, 0);
    cluster.wait(1_000);
    cluster.wait_until_settled();
    let config = cluster.config();
    assert_eq!(
        (config.ring.node_count(), config.ring.shards().get(), config.dead.len()),
        (3, 2, 4)
    );
    cluster.finish();
}

#[test]
fn change_of_shards_needs_running_shards() {
    let mut cluster = sharded_cluster(2, 2, 1);
    let message = rejection(stage_shards(&mut cluster, 0, 4));
    assert!(message.contains("runs fewer than 4 shards; nothing was staged"), "{message}");
    assert_eq!(cluster.plan_digest(0), None);
}

fn plan(cluster: &mut TestCluster) -> RingPlan {
    let response = cluster.request(0, RingRequest::Plan.with_timeout(5_000), 5_000);
    let Some(Response::Plan(plan)) = response else { panic!("{response:?}") };
    *plan
}

fn maintain(cluster: &mut TestCluster, request: MaintenanceRequest) -> MaintenanceReply {
    let response = cluster.request(1, request.with_timeout(5_000), 5_000);
    let Some(Response::Maintenance(reply)) = response else { panic!("{response:?}") };
    reply
}

#[test]
fn plan_for_more_shards_moves_data_within_nodes() {
    let mut options = options(3).with_shards(2, 1);
    options.limits.tombstone_age = Duration::from_hours(24);
    let mut cluster = TestCluster::with_options(options);
    for key in 0..16 {
        cluster.put(0, key, None);
    }
    cluster.wait(1_000);
    let before = cluster.world.stored_records();
    stage_shards(&mut cluster, 0, 2).expect("all nodes run two shards");
    cluster.wait(2_000);
    let by_shard = plan(&mut cluster);
    commit_staged(&mut cluster, 0);
    cluster.wait_until_settled();
    cluster.wait(1_000);
    let after = cluster.world.stored_records();
    assert_eq!(check_plan_against_disks(&by_shard, &before, &after), Ok(()));

    let plan = by_shard.by_node();
    assert_eq!((plan.nodes.len(), &plan.warnings), (3, &Vec::new()));
    assert!(!plan.moves.is_empty() && plan.moves.iter().all(|step| step.from == step.to));
    for node in &plan.nodes {
        assert_eq!((node.before, node.bytes_before), (node.after, node.bytes_after));
        assert_eq!(node.bytes_in, plan.bytes.map(|all| all / 3));
    }
}

#[test]
fn plan_tells_sole_node_with_company_to_use_its_shards() {
    let mut cluster =
        TestCluster::with_options(Options { spare: 1, ..options(1) }.with_shards(2, 1));
    cluster.wait(2_000);
    assert!(rejection(stage_shards(&mut cluster, 0, 2)).contains("first stage the join"));
    cluster.stage(0, &[(NodeChange::Join, 1)]);
    let advises = |plan: RingPlan| plan.warnings.concat().contains("quorate ring stage shards 2");
    assert!(advises(plan(&mut cluster)));
    stage_shards(&mut cluster, 0, 2).expect("both nodes run two shards");
    assert!(!advises(plan(&mut cluster)));
}

#[test]
fn ring_changes_name_whole_nodes() {
    let mut cluster = sharded_cluster(4, 2, 2);
    let mut stage = |change| cluster.ring_request(0, RingRequest::Stage(change));
    let message = rejection(stage(StagedChange::Leave { node: "n2/1".to_owned() }));
    assert!(message.starts_with("n2/1 is a shard") && message.ends_with("n2"), "{message}");
    stage(StagedChange::Leave { node: "n2".to_owned() }).expect("n2 is a member");
    cluster.world.crash(3, None);
    cluster.world.stop_shard(6);
    cluster.wait(15_000);
    let mut warnings = plan(&mut cluster).warnings;
    warnings.retain(|warning| warning.contains("is down"));
    let starts: Vec<_> = warnings.iter().filter_map(|it| it.split(':').next()).collect();
    assert_eq!(starts, ["shard 1 of n3 is down", "n4 is down"]);
}

#[test]
fn maintenance_covers_all_shards_and_reports_nodes() {
    let mut cluster = sharded_cluster(4, 2, 2);
    let drain = |on| MaintenanceRequest::Drain { node: "n3".to_owned(), on };
    maintain(&mut cluster, drain(true));
    let processes = cluster.world.processes.iter();
    let draining = processes.filter(|process| {
        process.machine.as_ref().is_some_and(|node| node.state_view().status().draining)
    });
    assert_eq!(draining.map(|process| &process.name).collect::<Vec<_>>(), ["n3", "n3/1"]);
    maintain(&mut cluster, drain(false));

    let request = MaintenanceRequest::Repair { bucket: None, start: false };
    let MaintenanceReply::Repair(report) = maintain(&mut cluster, request) else { panic!() };
    assert_eq!(report.pairs.len(), 6, "{report:?}");

    cluster.world.crash(3, None);
    cluster.wait(8_000);
    for key in 0..16 {
        cluster.put(0, key, None);
    }
    cluster.wait(500);
    let MaintenanceReply::Hints(hints) = maintain(&mut cluster, MaintenanceRequest::Hints) else {
        panic!()
    };
    let stored = cluster.world.processes.iter().map(|it| it.disk.keys(Table::Hints).len() as u64);
    assert_eq!(hints.kept.iter().map(|row| row.count).sum::<u64>(), stored.sum::<u64>());
    assert!((1..=3).contains(&hints.kept.len()) && hints.kept.iter().all(|row| row.owner == "n4"));
    assert_eq!(hints.silent, ["n4"]);

    maintain(&mut cluster, MaintenanceRequest::Scrub { start: true });
    cluster.wait(2_000);
    let request = MaintenanceRequest::Scrub { start: false };
    let MaintenanceReply::Scrub(rows) = maintain(&mut cluster, request) else { panic!() };
    let rows: Vec<_> = rows.iter().map(|row| (&*row.node, row.silent, row.fulfilled)).collect();
    assert_eq!(rows, [("n1", false, 1), ("n2", false, 1), ("n3", false, 1), ("n4", true, 0)]);
}

#[test]
fn quarantine_of_a_node_spans_its_shards() {
    let mut cluster = sharded_cluster(3, 2, 2);
    cluster.fill_bucket(0, "b", 3, 20);
    cluster.wait(1_000);
    // After a change of their number, two shards can quarantine the same key in the same millisecond.
    let (key, record) = cluster.world.processes[0].disk.readable(Table::Objects).remove(0);
    for shard in cluster.world.options.shards_of(0) {
        let why = QuarantineReason::LostWrites;
        let mut writes = stale_record_quarantine::move_to_quarantine_writes(
            why,
            1,
            Table::Objects,
            &key,
            &record,
        );
        writes.truncate(1);
        cluster.world.processes[shard].disk.commit_now(Command::Write { io_id: IoId(0), writes });
    }
    let list = |cluster: &mut TestCluster| {
        let (mut ids, mut after) = (Vec::new(), None);
        loop {
            let request = MaintenanceRequest::Quarantine { node: "n1".to_owned(), after };
            let MaintenanceReply::Quarantine(page) = maintain(cluster, request) else { panic!() };
            ids.extend(page.rows.into_iter().map(|row| row.id));
            after = page.next;
            if after.is_none() {
                return ids;
            }
        }
    };
    let mut quarantined = list(&mut cluster);
    assert_eq!(quarantined.len(), 2);
    while let Some(id) = quarantined.pop() {
        let discard = MaintenanceRequest::Discard { node: "n1".to_owned(), ids: vec![id] };
        assert_eq!(maintain(&mut cluster, discard), MaintenanceReply::Discard(1));
        assert_eq!(list(&mut cluster), quarantined);
    }
}

/// Returns three nodes with two shards, of which the ring has one. The others ask to join, as in the server.
fn cluster_with_idle_shards() -> TestCluster {
    let mut options = options(3).with_shards(2, 1);
    options.shards.asks_to_join = true;
    options.limits.tombstone_age = Duration::ZERO;
    options.anti_entropy.interval = Duration::from_secs(1);
    TestCluster::with_options(options)
}

fn view(cluster: &TestCluster, process: usize) -> StateView<'_> {
    cluster.world.processes[process].machine.as_ref().expect("it runs").state_view()
}

fn change_weight(cluster: &mut TestCluster) {
    cluster.stage(0, &[(NodeChange::Weight, 0)]);
    commit_staged(cluster, 0);
    cluster.wait_until_settled();
}

/// Checks that tombstones are purged, and that the retry watermark advances.
fn assert_background_work_proceeds(cluster: &mut TestCluster) {
    let key = upper_key(cluster);
    let seen = cluster.put(0, key, None).1.context();
    cluster.delete(0, key, seen);
    cluster.wait(30_000);
    for node in 0..3 {
        assert!(cluster.world.record(node, key).is_none(), "n{} keeps a tombstone", node + 1);
        let lag = view(cluster, node).retry_watermark().lag;
        assert!(lag.as_secs() < 15, "{lag:?}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn idle_and_stopped_shards_hold_nothing_back() {
    let mut cluster = cluster_with_idle_shards();
    assert!(view(&cluster, 0).awaits_join_approval(cluster.world.processes[3].id));
    assert_background_work_proceeds(&mut cluster);
    stage_shards(&mut cluster, 0, 2).expect("all shards have asked to join");
    cluster.wait(3_000);
    commit_staged(&mut cluster, 0);
    cluster.wait_until_settled();
    change_shards(&mut cluster, 1);
    cluster.wait(3_000);
    // The nodes restart one after the other. Starting a node starts all its shards.
    for node in 0..3 {
        cluster.world.crash(node, None);
        cluster.world.start(node);
        cluster.wait(3_000);
        cluster.world.stop_shard(3 + node);
    }
    assert_background_work_proceeds(&mut cluster);
    let message = rejection(stage_shards(&mut cluster, 0, 2));
    assert!(message.contains("runs fewer than 2 shards"), "{message}");

    // After another change, the stopped shards are in neither the current nor the previous ring.
    change_weight(&mut cluster);
    assert_background_work_proceeds(&mut cluster);
    let message = rejection(stage_shards(&mut cluster, 0, 2));
    assert!(message.contains("runs fewer than 2 shards"), "{message}");

    // Finalizing an upgrade waits for a stopped member outside the ring unless that has left it.
    (0..3).for_each(|node| cluster.world.start(node));
    cluster.wait(10_000);
    assert!((3..6).all(|shard| view(&cluster, shard).has_left_ring()));
    change_shards(&mut cluster, 2);
    cluster.finish();
}

/// Restarts a node, and returns whether its next write has a dot with the uuid of its data directory.
fn uses_stored_uuid_after_restart(cluster: &mut TestCluster, key: u32) -> bool {
    let process = cluster.owner(key, 0);
    cluster.world.crash(process, None);
    cluster.world.start(process);
    cluster.wait(8_000);
    cluster.world.events = Some(Vec::new());
    assert_eq!(cluster.put(process, key, None).1.code(), None);
    let uuid = cluster.config().voter_data_dir_id(cluster.world.processes[process].id);
    cluster.has_reported(
        process,
        |event| matches!(event, Event::DotAllocated { dot, .. } if Some(dot.actor.uuid) == uuid),
    )
}

#[test]
fn shards_of_a_node_do_not_vouch_for_each_other() {
    let mut cluster = sharded_cluster(3, 2, 2);
    let key = upper_key(&cluster);
    assert!(uses_stored_uuid_after_restart(&mut cluster, key));
    cluster.world.crash(cluster.owner(key, 1), None);
    assert!(!uses_stored_uuid_after_restart(&mut cluster, key));
}

#[test]
fn half_of_a_node_completes_no_majority_for_a_data_directory() {
    let mut cluster = sharded_cluster(2, 2, 2);
    cluster.world.stop_shard(3);
    cluster.world.crash(0, None);
    cluster.world.start(0);
    let is_trusted = |cluster: &mut TestCluster| {
        cluster.wait(5_000);
        let node = cluster.world.processes[0].machine.as_ref().expect("it runs");
        node.state_view().is_data_directory_trusted()
    };
    assert!(!is_trusted(&mut cluster), "three of four members are only one whole node");
    cluster.world.start(3);
    assert!(is_trusted(&mut cluster));
}

#[test]
fn shards_that_have_left_the_ring_are_not_needed_as_witnesses() {
    let mut cluster = sharded_cluster(3, 2, 2);
    change_shards(&mut cluster, 1);
    let restarted = cluster.owner(0, 0);
    for node in (0..3).filter(|node| *node != restarted) {
        cluster.world.stop_shard(3 + node);
    }
    assert!(uses_stored_uuid_after_restart(&mut cluster, 0));
}

#[test]
fn rollback_of_whole_node_is_noticed_by_each_shard() {
    let mut cluster = sharded_cluster(3, 2, 2);
    let shards = cluster.world.options.shards_of(0);
    let backups: Vec<_> =
        shards.clone().map(|it| cluster.world.processes[it].disk.snapshot()).collect();
    for key in 0..16 {
        cluster.put(0, key, None);
    }
    cluster.wait(5_000);
    for (shard, backup) in shards.clone().zip(backups) {
        cluster.world.replace_directory(shard, None, backup);
    }
    cluster.world.start(0);
    cluster.wait(2_000);
    for shard in shards {
        assert!(
            cluster.has_reported(shard, |event| matches!(event, Event::DirectoryFenced { .. }))
        );
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn node_that_runs_more_shards_than_the_others_has_one_clock() {
    let mut cluster = sharded_cluster(3, 4, 1);
    for shard in (3..12).filter(|shard| shard % 3 != 0) {
        cluster.world.stop_shard(shard);
    }
    for shard in cluster.world.options.shards_of(0) {
        cluster.world.processes[shard].clock.set_offset(3_600_000);
    }
    // Starting a node starts all its shards, and makes it forget the clocks of the others.
    cluster.world.crash(1, None);
    cluster.world.start(1);
    for shard in cluster.world.options.shards_of(1).skip(1) {
        cluster.world.stop_shard(shard);
    }
    cluster.wait(8_000);
    let process = &cluster.world.processes[1];
    let now = process.clock.moment(cluster.world.now);
    let time = process.machine.as_ref().and_then(|node| node.state_view().cluster_time_ms(now));
    assert!(time.is_some_and(|ms| ms.abs_diff(now.wall_ms) < 1_000), "{time:?} at {now:?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn same_shard_of_every_node_notices_a_failure_before_gossip() {
    let mut cluster = sharded_cluster(4, 4, 4);
    cluster.world.crash(3, None);
    cluster.wait(2_300);
    for process in (0..16).filter(|process| process % 4 != 3) {
        let peer = cluster.world.processes[process / 4 * 4 + 3].id;
        let is_noticed = |event: &Event| *event == Event::PeerUnreachable { node: peer };
        assert!(cluster.has_reported(process, is_noticed), "process {process}");
    }
}
