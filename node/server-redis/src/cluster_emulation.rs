//! Emulates the topology commands of Redis Cluster and Sentinel, so that their clients can fail over.
//!
//! Every node serves every key, so these responses only spread the load, and nodes need not agree on them. A
//! client with an outdated topology is still served, and never sees `MOVED`.
//!
//! A cluster client learns of one master for each serving node, with an equal share of the hash slots. A
//! Sentinel client learns that the node it has asked is the master, and that the others are sentinels. It
//! asks the next node when its own fails, so it need not wait until the cluster has noticed the failure.

use std::fmt::Write as _;

use bytes::Bytes;
use crc::{CRC_16_XMODEM, Crc};
use quorate_redis::resp::Reply;
use quorate_server::front_end::LifecycleStage;
use quorate_wire::Mode;

use super::{shared_state::RedisFrontend, stats::redis_hex_id};

/// The number of hash slots of Redis Cluster.
const HASH_SLOTS: usize = 16_384;
/// The names that `SENTINEL MASTERS` lists, which redis-py searches for its service name. The other
/// subcommands accept any name.
const SENTINEL_MASTER_NAMES: [&str; 2] = ["mymaster", "quorate"];

/// A node that serves Redis clients now.
#[derive(Debug)]
struct ServingNode {
    id: String,
    host: String,
    port: u16,
    is_me: bool,
}

fn redis_node_id(frontend: &RedisFrontend, name: &str) -> String {
    redis_hex_id(&[&frontend.host.cluster.to_le_bytes(), name.as_bytes()].concat())
}

/// Returns the serving nodes, at least one, in the order of their ids. Fails if the client should ask
/// another node.
fn serving_nodes(frontend: &RedisFrontend) -> Result<Vec<ServingNode>, Reply> {
    let peer = |(name, address): (String, String)| {
        let (host, port) = address.rsplit_once(':')?;
        Some(ServingNode {
            id: redis_node_id(frontend, &name),
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().ok()?,
            is_me: false,
        })
    };
    let peers = frontend.host.process.lead().peers_serving_redis().into_iter();
    let mut nodes: Vec<_> = peers.filter_map(peer).collect();
    let own = &frontend.readiness.address;
    match frontend.readiness.check_can_serve_any_database() {
        Ok(()) => nodes.push(ServingNode {
            id: redis_node_id(frontend, frontend.host.node_name()),
            host: own.host.clone(),
            port: own.bound.port(),
            is_me: true,
        }),
        // A draining node has a reliable list of peers; a starting or partitioned node does not.
        Err(_)
            if frontend.host.service_status().stage == LifecycleStage::Draining
                && !nodes.is_empty() => {}
        Err(rejection) => return Err(rejection),
    }
    nodes.sort_unstable_by(|a, b| a.id.cmp(&b.id));
    Ok(nodes)
}

/// Returns each node with the first and the last of its hash slots.
fn slot_ranges(nodes: &[ServingNode]) -> impl Iterator<Item = (&ServingNode, usize, usize)> {
    let first = |at: usize| at * HASH_SLOTS / nodes.len();
    let all = nodes.iter().enumerate();
    all.map(move |(at, node)| (node, first(at), first(at + 1) - 1))
}

/// Returns the hash slot of a key. If the key has a part in braces, only that part counts.
fn hash_slot(key: &[u8]) -> usize {
    const CRC: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let tail = &key[open + 1..];
        Some(&tail[..tail.iter().position(|byte| *byte == b'}')?])
    });
    usize::from(CRC.checksum(tag.filter(|tag| !tag.is_empty()).unwrap_or(key))) % HASH_SLOTS
}

fn fields_to_map_reply(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
    let pair = |(name, value)| (Reply::bulk_text(name), value);
    Reply::Map(fields.into_iter().map(pair).collect())
}

/// Handles `CLUSTER`.
pub(super) fn on_cluster(frontend: &RedisFrontend, args: &[Bytes]) -> Result<Reply, Reply> {
    let epoch = frontend.host.ring_epoch();
    match (&args[0].to_ascii_lowercase()[..], &args[1..]) {
        (b"slots", []) => Ok(slots_reply(&serving_nodes(frontend)?)),
        (b"shards", []) => Ok(shards_reply(&serving_nodes(frontend)?)),
        (b"nodes", []) => {
            Ok(Reply::bulk_text(cluster_nodes_text(&serving_nodes(frontend)?, epoch)))
        }
        (b"info", []) => {
            let count = serving_nodes(frontend).map_or(0, |nodes| nodes.len());
            Ok(Reply::bulk_text(cluster_info(count, epoch)))
        }
        (b"myid", []) => Ok(Reply::bulk_text(redis_node_id(frontend, frontend.host.node_name()))),
        (b"keyslot", [key]) => Ok(Reply::from_count(hash_slot(key))),
        _ => Err(Reply::error(
            "only CLUSTER INFO, KEYSLOT, MYID, NODES, SHARDS and SLOTS are supported; use the \
             quorate CLI to manage the cluster",
        )),
    }
}

fn slots_reply(nodes: &[ServingNode]) -> Reply {
    let range = |(node, first, last): (&ServingNode, _, _)| {
        let master = Reply::Array(vec![
            Reply::bulk_text(&node.host),
            Reply::Integer(node.port.into()),
            Reply::bulk_text(&node.id),
            Reply::Map(Vec::new()),
        ]);
        Reply::Array(vec![Reply::from_count(first), Reply::from_count(last), master])
    };
    Reply::Array(slot_ranges(nodes).map(range).collect())
}

fn shards_reply(nodes: &[ServingNode]) -> Reply {
    let shard = |(node, first, last): (&ServingNode, _, _)| {
        let master = fields_to_map_reply([
            ("id", Reply::bulk_text(&node.id)),
            ("port", Reply::Integer(node.port.into())),
            ("ip", Reply::bulk_text(&node.host)),
            ("endpoint", Reply::bulk_text(&node.host)),
            ("role", Reply::bulk_text("master")),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::bulk_text("online")),
        ]);
        let range = Reply::Array([first, last].map(Reply::from_count).into());
        fields_to_map_reply([("slots", range), ("nodes", Reply::Array(vec![master]))])
    };
    Reply::Array(slot_ranges(nodes).map(shard).collect())
}

fn cluster_nodes_text(nodes: &[ServingNode], epoch: u64) -> String {
    let mut lines = String::new();
    for (node, first, last) in slot_ranges(nodes) {
        let ServingNode { id, host, port, .. } = node;
        let flags = if node.is_me { "myself,master" } else { "master" };
        let _ =
            writeln!(lines, "{id} {host}:{port}@0 {flags} - 0 0 {epoch} connected {first}-{last}");
    }
    lines
}

fn cluster_info(nodes: usize, epoch: u64) -> String {
    let (state, ok) = if nodes > 0 { ("ok", HASH_SLOTS) } else { ("fail", 0) };
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{HASH_SLOTS}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\n\
         cluster_size:{nodes}\r\ncluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n",
        HASH_SLOTS - ok,
        nodes.max(1),
    )
}

/// Handles `SENTINEL`.
pub(super) fn on_sentinel(frontend: &RedisFrontend, args: &[Bytes]) -> Result<Reply, Reply> {
    let nodes = serving_nodes(frontend)?;
    let master = nodes.iter().find(|node| node.is_me).unwrap_or(&nodes[0]);
    let others = || nodes.iter().filter(|node| !node.is_me);
    let fields = |node: &ServingNode, name, flags| {
        [
            ("name", name),
            ("ip", Reply::bulk_text(&node.host)),
            ("port", Reply::bulk_text(node.port.to_string())),
            ("runid", Reply::bulk_text(&node.id)),
            ("flags", Reply::Bulk(Bytes::from_static(flags))),
        ]
    };
    let described = |name| {
        fields_to_map_reply(fields(master, name, b"master").into_iter().chain([
            ("role-reported", Reply::bulk_text("master")),
            ("num-slaves", Reply::bulk_text("0")),
            ("num-other-sentinels", Reply::bulk_text(others().count().to_string())),
        ]))
    };
    match (&args[0].to_ascii_lowercase()[..], &args[1..]) {
        (b"get-master-addr-by-name", [_]) => {
            let address = [master.host.clone(), master.port.to_string()];
            Ok(Reply::Array(address.map(Reply::bulk_text).into()))
        }
        (b"master", [name]) => Ok(described(Reply::Bulk(name.clone()))),
        (b"masters", []) => {
            Ok(Reply::Array(SENTINEL_MASTER_NAMES.map(Reply::bulk_text).map(described).into()))
        }
        // List no replicas: clients verify a replica's role, and every node reports itself as a master.
        (b"replicas" | b"slaves", [_]) => Ok(Reply::Array(Vec::new())),
        (b"sentinels", [_]) => {
            let other = |node: &ServingNode| {
                fields_to_map_reply(fields(node, Reply::bulk_text(&node.id), b"sentinel"))
            };
            Ok(Reply::Array(others().map(other).collect()))
        }
        _ => Err(Reply::error(
            "only SENTINEL GET-MASTER-ADDR-BY-NAME, MASTER, MASTERS, REPLICAS and SENTINELS are supported",
        )),
    }
}

/// Handles `ROLE`: a master without replicas.
pub(super) fn on_role() -> Reply {
    let replicas = Reply::Array(Vec::new());
    Reply::Array(vec![Reply::bulk_text("master"), Reply::Integer(0), replicas])
}

/// Handles `WAIT` without waiting. Returns the number of copies, beyond the first, that every acknowledged
/// write to the database has. More copies usually follow, but no node reports them.
pub(super) fn on_wait(
    frontend: &RedisFrontend,
    database: u32,
    args: &[Bytes],
) -> Result<Reply, Reply> {
    let number = |word: &Bytes| {
        let number = std::str::from_utf8(word).ok().and_then(|text| text.parse::<i64>().ok());
        number.ok_or_else(|| Reply::error("value is not an integer or out of range"))
    };
    number(&args[0])?;
    if number(&args[1])? < 0 {
        return Err(Reply::error("timeout is negative"));
    }
    let members = frontend.host.service_status().members;
    let copies = frontend.readiness.database_bucket(database).map_or(0, |bucket| {
        if bucket.mode == Mode::Strong {
            usize::from(bucket.n).min(members) / 2 + 1
        } else {
            usize::from(bucket.w).min(members)
        }
    });
    Ok(Reply::from_count(copies.saturating_sub(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: u16) -> Vec<ServingNode> {
        let node = |number| ServingNode {
            id: format!("id{number}"),
            host: "h".to_owned(),
            port: number,
            is_me: number == 1,
        };
        (1..=count).map(node).collect()
    }

    #[test]
    fn slot_ranges_cover_all_hash_slots_exactly_once() {
        for count in 1..=100 {
            let mut next = 0;
            for (_, first, last) in slot_ranges(&nodes(count)) {
                assert!(first == next && first < last);
                next = last + 1;
            }
            assert_eq!(next, HASH_SLOTS);
        }
    }

    #[test]
    fn hash_slot_matches_redis_cluster_and_honours_tags() {
        assert_eq!(hash_slot(b"123456789"), 0x31c3);
        assert_eq!(hash_slot(b"foo"), 12_182);
        assert_eq!(hash_slot(b"a}{foo}{b}"), 12_182);
        assert_ne!(hash_slot(b"{}{foo}"), 12_182);
        assert_ne!(hash_slot(b"{foo"), 12_182);
    }

    #[test]
    fn cluster_nodes_prints_one_line_per_node() {
        assert_eq!(
            cluster_nodes_text(&nodes(2), 7),
            "id1 h:1@0 myself,master - 0 0 7 connected 0-8191\n\
             id2 h:2@0 master - 0 0 7 connected 8192-16383\n"
        );
    }
}
