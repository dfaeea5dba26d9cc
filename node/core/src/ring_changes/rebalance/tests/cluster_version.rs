//! The cluster version of a new cluster, and state that a node cannot read.

use bytes::Bytes;
use quorate_model::storage::{
    Table, Write,
    cluster_state::{META_CONFIG_KEY, META_DATA_DIR_VERSION_KEY, META_SCRUB_KEY},
};
use quorate_ring::{ClusterConfig, ClusterVersion};
use quorate_runtime::{
    effect::observability_event::Event,
    message::{Message, RpcId, ring_change::RingMessage},
};
use quorate_wire::{Request, Response, upgrade::UpgradeState};

use crate::node::fixture::Fixture;

#[test]
fn new_cluster_starts_at_newest_version() {
    let fixture = Fixture::new(3);
    assert_eq!(fixture.config().version, ClusterVersion::NEWEST);
    assert!(fixture.read_from_disk(Table::Meta, META_DATA_DIR_VERSION_KEY).is_some());
}

#[test]
fn node_stops_serving_on_unreadable_config() {
    let changes: [fn(&ClusterConfig) -> ClusterConfig; 3] = [
        |config| config.with_access_rules(vec![0xc1]),
        |config| config.with_buckets(vec![0xc1], String::new()),
        |config| config.with_cluster_version(ClusterVersion::new(ClusterVersion::NEWEST.get() + 1)),
    ];
    for change in changes {
        let mut fixture = Fixture::new(3);
        let before = fixture.config();
        let message = RingMessage::ClusterConfig(change(&before).to_bytes().into());
        fixture.receive(2, Message::Ring { id: RpcId(0), message });
        assert!(matches!(fixture.events.last(), Some(Event::UnreadableConfig { .. })));
        assert!(!fixture.node.state_view().is_ready());
        let get = fixture.get("key", 1);
        assert_eq!(fixture.reply_for(get), None);
        fixture.restart();
        assert_eq!(fixture.config(), before);
    }
}

#[test]
fn corrupt_scrub_checkpoint_is_reported() {
    let mut fixture = Fixture::new(3);
    fixture.write_to_disk(vec![Write::put_meta(META_SCRUB_KEY, Bytes::from_static(b"corrupt"))]);
    fixture.restart();
    assert!(fixture.events.contains(&Event::UnreadableMetadata("the progress of the scrub")));
}

#[test]
fn lone_initial_member_reports_no_unfinished_upgrade() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    let request = fixture.request(Request::Status);
    fixture.advance_ms(5_000);
    let Some(Response::Status(status)) = fixture.reply_for(request) else {
        panic!("{:?}", fixture.reply_for(request));
    };
    assert_eq!(status.upgrade(), UpgradeState::Unknown);
}

#[test]
fn empty_initial_member_waits_until_its_old_cluster_is_finalized() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    let mut old = fixture.config().with_data_dir_ids(&[], String::new());
    old.version = ClusterVersion::new(3);
    let finalized = old.with_cluster_version(ClusterVersion::NEWEST);
    for (config, is_stored) in [(old, false), (finalized, true)] {
        let bytes = Bytes::from(config.to_bytes());
        let (id, message) = (RpcId(0), RingMessage::ClusterConfig(bytes.clone()));
        fixture.receive(2, Message::Ring { id, message });
        assert_eq!(fixture.read_from_disk(Table::Meta, META_CONFIG_KEY) == Some(bytes), is_stored);
    }
}
