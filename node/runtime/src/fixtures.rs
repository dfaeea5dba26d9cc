//! Members, configurations and the shared state of a node, for the tests of this crate and of the crates
//! above it. They suffice to test one component without the others.

#![allow(clippy::missing_panics_doc, reason = "a panic fails the test, as it should")]
#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of output")]

use std::sync::Arc;

use bytes::Bytes;
use quorate_gossip::{Config as GossipConfig, Instant};
use quorate_model::{
    limits::Limits,
    storage::{
        RecordKey,
        cluster_state::StoredClusterState,
        data_dir_identity::{Identity, IncarnationHistory},
        format::{self, Record},
    },
    versions::{ContextMacKey, VersionSet},
};
use quorate_ring::{ClusterConfig, Member, MemberId, NodeUuid, PartitionCount, Ring};

use crate::{
    cluster::{Cluster, node_options::Options},
    context::SharedState,
    effect::{
        node_io::{ClockReading, NodeOutput},
        outbox::Outbox,
    },
    message::Message,
};

/// The UUID of the tested node's data directory at its first start.
pub const OWN_UUID: NodeUuid = NodeUuid::new(1);
/// The wall clock at the start of a test, in Unix milliseconds.
pub const START_MS: u64 = 1_750_000_000_000;
/// The time at the start of a test.
pub const START_TIME: ClockReading = ClockReading { mono: Instant::START, wall_ms: START_MS };

/// Returns the id of the node `n{number}`.
pub fn member_id(number: usize) -> MemberId {
    MemberId::from_name(&format!("n{number}"))
}

/// Returns the node `n{number}` as a member of weight 1.
pub fn member(number: usize) -> Member {
    let address = format!("127.0.0.1:{}", 7_400 + number);
    Member::new(&format!("n{number}"), &address, "a", 1).expect("it is well formed")
}

/// Returns the options for the first start of node `n1`, in a ring of `members` nodes.
pub fn node_options(members: usize) -> Options {
    let partitions = PartitionCount::new(64).expect("a power of two");
    let members = (1..=members).map(member).collect();
    let ring = Ring::initial(members, partitions, 7, 3).expect("there are members");
    Options {
        me: member_id(1),
        initial_ring: Arc::new(ring),
        stored_ring: StoredClusterState::default(),
        cluster_id: 1,
        cluster_name: "test".to_owned(),
        context_key: ContextMacKey::new([1; 32]),
        identity: Identity {
            cluster: 1,
            node: member_id(1),
            uuid: OWN_UUID,
            boot_count: 1,
            total_starts: 1,
            lease_start: 1,
            lease_end: 1 << 20,
            rebuilding: false,
            incarnations: IncarnationHistory::default().with_next_incarnation(1),
        },
        durable_writes: true,
        limits: Limits::default(),
        gossip: GossipConfig::for_localhost(),
        seed: 1,
    }
}

/// Builds the shared state of node `n1`, to test one component without the others.
pub fn shared_state(members: usize) -> SharedState {
    SharedState::new(&node_options(members), START_TIME).expect("there is no stored catalogue")
}

/// Returns the record key of `key` in the default bucket.
pub fn record_key(cluster: &Cluster, key: &str) -> RecordKey {
    let bucket = cluster.catalogue.find("default").expect("it always exists");
    let key = Bytes::copy_from_slice(key.as_bytes());
    cluster.record_key(&bucket, &key, &[])
}

/// Encodes a record that holds these versions of the key.
pub fn encoded_record(key: &RecordKey, version_set: VersionSet) -> Bytes {
    format::encode(key, &Record::from_version_set(version_set))
}

/// Drains the outbox and returns the messages in it. Drops all other outputs.
pub fn sent_messages(out: &mut Outbox) -> Vec<(MemberId, Message)> {
    let outputs = std::iter::from_fn(|| out.poll_output());
    let messages = outputs.filter_map(|output| match output {
        NodeOutput::Send { to, message, .. } => Some((to, message)),
        _ => None,
    });
    messages.collect()
}

/// Returns the configuration that results from a completed ring change to these members.
pub fn stable_config(config: &ClusterConfig, members: &[usize]) -> ClusterConfig {
    let uuid = |_| NodeUuid::ANY;
    ring_change_config(config, members).switch_reads_to_new_ring(uuid).complete_ring_change(uuid)
}

/// The configuration after `config`, in which data moves to a ring with these members.
pub fn ring_change_config(config: &ClusterConfig, members: &[usize]) -> ClusterConfig {
    let members = members.iter().copied().map(member).collect();
    let ring = config.ring.next_ring_for_members(members).expect("there are members");
    config.begin_ring_change(ring, Vec::new(), "test".to_owned(), |_| NodeUuid::ANY)
}

/// Returns a single-site ring that allows at most `replicas_max` replicas per key.
pub fn ring_for(replicas_max: u8) -> Ring {
    let member = Member::new("n1", "127.0.0.1:1", "z", 1).expect("it is well formed");
    let partitions = PartitionCount::new(8).expect("it is well formed");
    Ring::initial(vec![member], partitions, 0, replicas_max).expect("it is well formed")
}
