//! Describes the health conditions of disks and certificates, and what delays a ring change.

use std::time::UNIX_EPOCH;

use quorate_client::tls::{Credentials, Identity};
use quorate_ring::{ClusterVersion, Phase};
use quorate_wire::{ConditionKind, NodeCondition, RingStatus, TransferRow};

use super::text_formats::format_size;

/// How many days before its expiry a certificate causes a condition.
const EXPIRY_WARNING_DAYS: u64 = 30;
/// The remedy for an expiring certificate of the cluster's own CA.
pub const CERTIFICATE_RENEWAL_ADVICE: &str =
    "renew it (quorate tls renew --ca CA_DIR NODE_TLS_DIR)";
/// The remedies for a lack of disk space. A node in another zone may not take any of the data.
pub const DISK_SPACE_ADVICE: &str =
    "free space, enlarge the disk, delete data, or add a node to its zone";

/// True for advice, and for the ordinary steps of adding and removing a node.
pub const fn is_informational(kind: ConditionKind) -> bool {
    matches!(
        kind,
        ConditionKind::NotAdmitted
            | ConditionKind::LeftRing
            | ConditionKind::LockSaturated
            | ConditionKind::WeakKey
    )
}

/// Returns the condition of a node whose `free` bytes are fewer than `disk_free_min`.
pub fn disk_full_condition(name: &str, free: u64) -> NodeCondition {
    // A disk without inodes reports no free bytes.
    let or_inodes = if free == 0 { " (or no inodes)" } else { "" };
    let message = format!(
        "{name} has only {} of its disk free{or_inodes}, less than disk_free_min, and rejects new \
         values: {DISK_SPACE_ADVICE}",
        format_size(free)
    );
    NodeCondition::warning(ConditionKind::DiskFull, message)
}

/// Returns a warning if a certificate that is valid until `end`, in Unix seconds, expires soon or has
/// expired.
pub fn certificate_expiry_warning(subject: &str, end: u64, remedy: &str) -> Option<NodeCondition> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let (kind, when) = match end.checked_sub(now + 1).map(|left| left / 86_400) {
        None => (ConditionKind::CertificateExpired, "has expired".to_owned()),
        Some(EXPIRY_WARNING_DAYS..) => return None,
        Some(days) => (ConditionKind::CertificateExpiring, format!("expires in {days} days")),
    };
    let message = format!("{subject} {when}: {remedy}, then send the node SIGHUP");
    Some(NodeCondition::warning(kind, message))
}

/// Names the keys that are weaker than P-384, and the command that begins to replace them. `None` if there
/// are none. `certificates` has the owner of each certificate, with the algorithm of its key if that is weak.
pub fn key_replacement_advice(
    ca_dir: &str,
    certificates: &[(String, Option<&str>)],
    is_token_key_weak: bool,
) -> Option<String> {
    let weak = certificates.iter().filter_map(|(owner, algorithm)| Some((owner, (*algorithm)?)));
    let mut keys: Vec<String> =
        weak.map(|(owner, algorithm)| format!("the {algorithm} key of {owner}")).collect();
    let mut option = "";
    if is_token_key_weak {
        keys.push("the Ed25519 key that signs tokens".to_owned());
        option = " --tokens";
    }
    (!keys.is_empty()).then(|| {
        format!(
            "weaker than P-384, and due for replacement: {}. When no upgrade is in progress, begin with: \
             quorate tls rotate trust{option} --ca {ca_dir} NODE_AND_CLIENT_DIRS",
            keys.join(", ")
        )
    })
}

/// Returns the condition of node `name` if it uses keys that should be replaced, and no rotation is doing so.
pub fn weak_key_condition(
    name: &str,
    credentials: &Credentials,
    has_weak_token_key: bool,
    version: ClusterVersion,
) -> Option<NodeCondition> {
    if credentials.trusted_issuers().len() > 1 {
        return None;
    }
    let own = credentials.chain().first().and_then(Identity::weak_key_algorithm);
    let certificates =
        [("the CA".to_owned(), credentials.weak_ca_algorithm()), (name.to_owned(), own)];
    // Before that version, the cluster may have nodes that verify only Ed25519 tokens.
    let is_token_key_weak = version >= ClusterVersion::V5 && has_weak_token_key;
    let message = key_replacement_advice("CA_DIR", &certificates, is_token_key_weak)?;
    Some(NodeCondition::warning(ConditionKind::WeakKey, message))
}

/// Joins the names of the nodes whose transfer row satisfies `matches`. `None` if there are none.
fn matching_node_names(
    ring: &RingStatus,
    matches: impl Fn(&TransferRow) -> bool,
) -> Option<String> {
    let rows = ring.transfers.iter().filter(|row| matches(row));
    let names: Vec<&str> = rows.map(|row| row.node.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

fn node_finished_ring_change(ring: &RingStatus, row: &TransferRow) -> bool {
    ring.state == Phase::Stable && row.adopted && row.clean
}

/// True if the ring is stable, and all members have adopted it and removed their old copies.
pub fn is_ring_change_complete(ring: &RingStatus) -> bool {
    ring.state == Phase::Stable
        && ring.transfers.iter().all(|row| node_finished_ring_change(ring, row))
}

/// Describes each fault that stalls a ring change or its cleanup, with its remedy.
pub fn ring_change_stall_reasons(ring: &RingStatus) -> Vec<String> {
    // The remedies apply to whole nodes.
    let ring = &ring.clone().by_node();
    let mut stalls = Vec::new();
    if let Some(down) =
        matching_node_names(ring, |row| !row.up && !node_finished_ring_change(ring, row))
    {
        let prefix = if ring.state == Phase::Stable {
            "this ring is not confirmed by"
        } else {
            "the change waits for"
        };
        let first = down.split(", ").next().unwrap_or_default();
        stalls.push(format!(
            "{prefix} nodes that are down: {down}. Start them, or repair the network partition. If \
             {first} is stopped and permanently lost, remove it: quorate ring stage remove {first} \
             --dead, then quorate ring plan"
        ));
    }
    if is_ring_change_complete(ring) {
        return stalls;
    }
    // During the cleanup, any node may have to store a record that a former owner hands off.
    let must_store =
        |row: &TransferRow| !row.adopted || row.done < row.total || ring.state == Phase::Stable;
    let is_full = |row: &TransferRow| row.obstacle == Some(ConditionKind::DiskFull);
    if let Some(full) = matching_node_names(ring, |row| is_full(row) && must_store(row)) {
        stalls.push(format!(
            "the disk is nearly full on {full}, so the change may be waiting for space. Free some, \
             for example with quorate bucket drop BUCKET"
        ));
    }
    let is_up = |name: &&String| ring.transfers.iter().any(|row| row.up && row.node == **name);
    for row in ring.transfers.iter().filter(|row| row.up) {
        let node = &row.node;
        if let Some(blocker) = row.obstacle.filter(|_| !is_full(row)) {
            stalls.push(format!(
                "the change waits for {node}: {}. Repair the node, or stop it and run quorate ring \
                 stage remove {node} --dead",
                blocker.summary()
            ));
        }
        if let Some(source) = row.unreachable_source.as_ref().filter(is_up) {
            stalls.push(format!(
                "{node} waits for data from {source}, which it cannot reach. Check the network \
                 between them"
            ));
        }
        if let (Some(awaited), None) = (&row.waits_for, &row.unreachable_source) {
            stalls.push(format!("the transfer on {node} waits for {awaited}"));
        }
    }
    stalls
}

/// Returns why a ring change has not finished: its stalls, or else the earliest unfinished step.
pub fn ring_change_wait_reason(ring: &RingStatus) -> String {
    let cause = |prefix: &str, matches: fn(&TransferRow) -> bool| {
        matching_node_names(ring, matches).map(|names| format!("{prefix} {names}"))
    };
    let cleans = || cause("old copies are being removed on", |row| !row.clean);
    Some(ring_change_stall_reasons(ring).join("; "))
        .filter(|stalls| !stalls.is_empty())
        .or_else(|| cause("this step is not confirmed by", |row| !row.adopted))
        .or_else(|| cause("data is moving to", |row| row.done < row.total))
        .or_else(|| cleans().filter(|_| ring.state == Phase::Stable))
        .unwrap_or_else(|| "a majority of the members must agree on the next step".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_change_delay_names_only_relevant_faults() {
        let delay_with = |change: fn(&mut [TransferRow; 2])| {
            let mut rows = [("n1", 0), ("n4", 9)].map(|(node, total)| TransferRow {
                node: node.to_owned(),
                up: true,
                adopted: true,
                total,
                ..TransferRow::default()
            });
            change(&mut rows);
            ring_change_wait_reason(&RingStatus {
                state: Phase::Moving,
                transfers: rows.to_vec(),
                ..RingStatus::default()
            })
        };
        let reason = delay_with(|[source, _]| source.obstacle = Some(ConditionKind::DiskFull));
        assert_eq!(reason, "data is moving to n4");
        let reason = delay_with(|[_, new]| new.obstacle = Some(ConditionKind::DiskFull));
        assert!(reason.contains("nearly full on n4"), "{reason}");
        let reason = delay_with(|[source, _]| source.obstacle = Some(ConditionKind::DiskHanging));
        assert!(reason.contains("waits for n1: the disk hangs"), "{reason}");
        let reason = delay_with(|[_, new]| new.unreachable_source = Some("n1".to_owned()));
        assert!(reason.contains("n4 waits for data from n1"), "{reason}");
        let reason = delay_with(|[_, new]| new.waits_for = Some("its own disk".to_owned()));
        assert_eq!(reason, "the transfer on n4 waits for its own disk");
    }
}
