//! Ranges whose replicas have lost their data directories, so that a transfer has too few intact sources.

use super::*;

impl GapFixture {
    fn lose_disks(&mut self, nodes: &[usize]) {
        for node in nodes {
            self.cluster.world.replace_directory(*node, None, <_>::default());
        }
        for node in nodes {
            self.cluster.world.start(*node);
        }
    }

    /// Checks that "k" never reads as absent within `seconds`.
    fn expect_never_absent(&mut self, seconds: u64) {
        for _ in 0..seconds * 2 {
            assert!(self.get().map_or(true, |(values, _)| values == ["old"]));
            self.cluster.wait(500);
        }
    }

    fn verifies_clean(&mut self) -> bool {
        let request = MaintenanceRequest::Verify { after: None };
        let Ok(Response::Maintenance(MaintenanceReply::Verify(page))) =
            self.call(request.with_timeout(TIMEOUT_MS))
        else {
            panic!("not a page");
        };
        page.unlistable_nodes.is_empty() && page.differences.is_empty()
    }
}

#[test]
fn shard_lost_on_all_its_replicas_is_reported_until_accept_loss() {
    let cluster = TestCluster::with_options(Options::fault_free(86).with_shards(2, 2));
    let mut fixture = GapFixture::with_cluster(cluster, Mode::Strong, 3);
    fixture.lose_disks(&fixture.replicas.clone());
    fixture.expect_never_absent(8);
    let nodes = fixture.expect_loss(3);
    fixture.list().unwrap_err();
    assert!(!fixture.verifies_clean());
    fixture.accept_loss(&nodes);
    assert!(fixture.get().unwrap().0.is_empty());
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lost_disks_need_accept_loss_only_if_too_few_replicas_are_intact() {
    for (mode, n, lost, left) in [
        (Mode::Siblings, 1, 1, Some(&[][..])),
        (Mode::Lww, 2, 2, Some(&[])),
        (Mode::Strong, 3, 2, Some(&["old"])),
        (Mode::Siblings, 3, 2, None),
        (Mode::Strong, 3, 1, None),
        (Mode::Strong, 2, 1, None),
    ] {
        let mut fixture = GapFixture::new(mode, n);
        fixture.lose_disks(&fixture.replicas.clone()[..lost]);
        fixture.expect_never_absent(10);
        if left.is_some() {
            let nodes = fixture.expect_loss(lost);
            fixture.accept_loss(&nodes);
        }
        fixture.expect_no_loss(left.unwrap_or(&["old"]));
        assert!(fixture.verifies_clean());
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_write_on_lost_disk_and_corrupt_block_is_not_lost_silently() {
    let mut fixture = GapFixture::new(Mode::Strong, 3);
    let [corrupt, wiped, behind] = fixture.replicas[..] else { panic!("three replicas") };
    fixture.cluster.world.crash(behind, None);
    fixture.cluster.wait(5_000);
    fixture.put("k", "new").unwrap();
    fixture.lose_block(corrupt, fixture.gap_around(5, 5));
    fixture.lose_disks(&[wiped]);
    fixture.cluster.world.start(behind);
    fixture.cluster.wait(10_000);
    let nodes = fixture.expect_loss(2);
    fixture.accept_loss(&nodes);
    fixture.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_write_on_dead_node_and_corrupt_record_is_not_lost_silently() {
    let mut options = Options::fault_free(86);
    options.limits.cache_bytes_max = 0;
    let mut fixture = GapFixture::with_cluster(TestCluster::with_options(options), Mode::Strong, 3);
    let [corrupt, dead, behind] = fixture.replicas[..] else { panic!("three replicas") };
    fixture.cluster.world.crash(behind, None);
    fixture.cluster.wait(5_000);
    fixture.put("k", "new").unwrap();
    fixture.cluster.world.crash(dead, None);
    fixture.corrupt_record(corrupt);
    fixture.cluster.world.start(behind);
    fixture.cluster.wait(15_000);
    fixture.change_ring(NodeChange::Remove, &[dead]);
    // A node that is down holds up the removal, so that the reads start a recovery among the old owners.
    let is_bystander = |node: &usize| *node != fixture.gateway && !fixture.replicas.contains(node);
    let bystander = (0..5).find(is_bystander).unwrap();
    fixture.cluster.world.crash(bystander, None);
    for _ in 0..3 {
        fixture.get().unwrap_err();
        fixture.cluster.wait(1_000);
    }
    fixture.cluster.world.start(bystander);
    fixture.cluster.wait(10_000);
    let nodes = fixture.expect_loss(2);
    fixture.accept_loss(&nodes);
    fixture.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn new_owner_reports_range_whose_only_source_has_lost_its_disk() {
    let mut fixture = GapFixture::new(Mode::Siblings, 1);
    let source = fixture.replicas[0];
    fixture.cluster.world.hang_reads(source);
    fixture.change_ring(NodeChange::Leave, &[source]);
    fixture.cluster.world.replace_directory(source, None, <_>::default());
    fixture.cluster.world.resume_reads(source);
    fixture.cluster.world.start(source);
    fixture.expect_never_absent(40);
    fixture.cluster.wait_until_settled();
    fixture.cluster.wait(8_000);
    fixture.get().unwrap_err();
    assert!(!fixture.nodes_with_loss().is_empty());
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn new_owner_reports_key_whose_only_copy_is_corrupt() {
    let mut options = Options::fault_free(86);
    options.limits.cache_bytes_max = 0;
    let mut fixture = GapFixture::with_cluster(TestCluster::with_options(options), Mode::Lww, 1);
    let source = fixture.replicas[0];
    fixture.corrupt_record(source);
    fixture.change_ring(NodeChange::Leave, &[source]);
    fixture.expect_never_absent(10);
    let nodes = fixture.expect_loss(1);
    assert_eq!(fixture.gaps(), [fixture.gap_around(0, 0)]);
    fixture.accept_loss(&nodes);
    fixture.expect_no_loss(&[]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn only_member_reports_loss_of_its_last_commits() {
    let mut options = Options::fault_free(86);
    options.nodes = 1;
    let mut fixture = GapFixture::with_cluster(TestCluster::with_options(options), Mode::Lww, 1);
    // The store loses its last commits, which are empty here, and the copy of its metadata.
    let world = &mut fixture.cluster.world;
    world.processes[0].disk.commit_synced(&[], 300);
    world.processes[0].disk.corrupt_journal();
    world.crash(0, None);
    world.start(0);
    fixture.expect_never_absent(8);
    let nodes = fixture.nodes_with_loss();
    assert_eq!(nodes.len(), 1);
    fixture.list().unwrap_err();
    fixture.accept_loss(&nodes);
    fixture.expect_no_loss(&["old"]);
}
