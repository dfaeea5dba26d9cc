//! Gaps that arise when a node loses the end of its log.

use super::*;

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lost_log_tails_need_accept_loss_only_if_too_few_replicas_are_intact() {
    for (mode, lost, is_loss) in [
        (Mode::Strong, 1, false),
        (Mode::Strong, 2, true),
        (Mode::Lww, 2, false),
        (Mode::Lww, 3, true),
    ] {
        let mut fixture = GapFixture::new(mode, 3);
        for _ in 0..140 {
            fixture.put("k", "new").unwrap();
        }
        let nodes = fixture.replicas[..lost].to_vec();
        let epoch = fixture.cluster.config().base_epoch;
        for node in &nodes {
            fixture.cluster.world.lose_log_tail(*node, None);
        }
        for node in nodes {
            fixture.cluster.world.start(node);
        }
        fixture.cluster.wait(10_000);
        let has_ended_rounds = epoch < fixture.cluster.config().base_epoch;
        assert_eq!(has_ended_rounds, mode == Mode::Strong, "promises may be lost");
        let reporting = fixture.nodes_with_loss();
        assert_eq!(reporting.len(), if is_loss { lost } else { 0 }, "{mode:?} on {lost}");
        if is_loss {
            fixture.accept_loss(&reporting);
        }
        assert_eq!(fixture.get().unwrap().0, ["new"], "{mode:?} on {lost}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lost_log_tails_are_refilled_during_stuck_ring_change() {
    let cluster = TestCluster::with_options(Options { spare: 2, ..Options::fault_free(86) });
    let mut fixture = GapFixture::with_cluster(cluster, Mode::Lww, 3);
    for (name, mode, n) in [("locks", Mode::Strong, 3), ("single", Mode::Siblings, 1)] {
        let options = BucketOptions { mode: Some(mode), n: Some(n), ..BucketOptions::default() };
        fixture.change_bucket(name, BucketChange::Create(options));
    }
    let (joiner, stuck) = (5, 6);
    fixture.cluster.world.hang_reads(stuck);
    fixture.change_ring(NodeChange::Join, &[joiner, stuck]);
    fixture.cluster.world.crash(stuck, None);
    for node in [joiner, fixture.replicas[0]] {
        if node != joiner {
            // The old owners have the only complete copies of this bucket.
            fixture.change_bucket("single", BucketChange::Drop);
        }
        fixture.cluster.wait(3_000);
        let before = fixture.cluster.config().epoch;
        fixture.lose_log_tail(node);
        fixture.expect_no_loss(&["old"]);
        let config = fixture.cluster.config();
        assert_eq!(config.phase, Phase::Moving);
        assert!(before < config.base_epoch, "promises may be lost");
    }
    // To a joiner that misses several epochs, a higher base epoch could also mean another ring change.
    fixture.cluster.world.crash(joiner, None);
    for node in [fixture.replicas[1], fixture.replicas[2]] {
        fixture.lose_log_tail(node);
        fixture.cluster.wait(10_000);
    }
    fixture.cluster.world.start(joiner);
    fixture.cluster.wait(3_000);
    fixture.cluster.world.resume_reads(stuck);
    fixture.cluster.world.start(stuck);
    fixture.cluster.wait_until_settled();
    fixture.expect_no_loss(&["old"]);
    assert!(!fixture.has_quarantined(joiner), "the joiner has never left the ring");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn epoch_settles_after_node_loses_log_tail_while_being_rebuilt() {
    let mut fixture = GapFixture::new(Mode::Strong, 3);
    let [node, source, other] = fixture.replicas[..].try_into().unwrap();
    let is_suspended = |fixture: &GapFixture| {
        let config = fixture.cluster.config();
        config.voters.iter().any(|voter| config.is_suspended_for_rebuild(voter.node))
    };
    fixture.cluster.world.hang_reads(source);
    fixture.cluster.world.hang_reads(other);
    fixture.cluster.world.replace_directory(node, None, <_>::default());
    fixture.cluster.world.start(node);
    fixture.cluster.wait(8_000);
    assert!(is_suspended(&fixture));
    let before = fixture.cluster.config().epoch.get();
    fixture.lose_log_tail(node);
    assert_eq!(fixture.gaps(), [LostTokenRange::WHOLE_STORE]);
    fixture.cluster.wait(3_000);
    fixture.cluster.world.resume_reads(source);
    fixture.cluster.world.resume_reads(other);
    fixture.cluster.wait(10_000);
    fixture.expect_no_loss(&["old"]);
    assert!(!is_suspended(&fixture));
    let epochs = fixture.cluster.config().epoch.get() - before;
    assert_eq!(epochs, 2, "one fence, and the end of the rebuild");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn feed_does_not_skip_write_after_lost_log_tail_with_quarantine() {
    let mut fixture = GapFixture::new(Mode::Siblings, 3);
    let feed = BucketOptions { feed_ms: Some(3_600_000), ..BucketOptions::default() };
    // The bucket must be empty: a refilled record would enter the log, and make the consumer wait.
    fixture.change_bucket(BUCKET, BucketChange::Drop);
    fixture
        .change_bucket(BUCKET, BucketChange::Create(BucketOptions { sloppy: Some(false), ..feed }));
    fixture.cluster.wait(3_000);
    let cursor =
        (0..5).fold(Bytes::new(), |cursor, _| fixture.follow_feed(BUCKET, cursor).unwrap());
    let [lost, down, outdated] = fixture.replicas[..].try_into().unwrap();
    fixture.cluster.world.crash(outdated, None);
    // A quarantine marker has the same effect as a configuration among the lost commits.
    let marker = stale_record_quarantine::put_in_progress_marker(QuarantineReason::LostWrites);
    fixture.cluster.world.processes[lost].disk.commit_synced(&[marker], 300);
    fixture.put("k", "new").unwrap();
    fixture.cluster.world.crash(down, None);
    fixture.cluster.world.lose_log_tail(lost, None);
    fixture.cluster.world.start(lost);
    fixture.cluster.world.start(outdated);
    fixture.cluster.wait(8_000);
    assert!(fixture.has_quarantined(lost));
    let disk = &fixture.cluster.world.processes[lost].disk;
    assert_eq!(disk.readable(Table::Feed), [], "the write's log entry is lost");
    fixture.follow_feed(BUCKET, cursor).unwrap_err();
}
