//! The steps that all folds have in common: naming a member's node, and merging rows.

use std::{
    borrow::Cow,
    collections::{BTreeMap, btree_map::Entry},
};

use quorate_ring::Shard;

use crate::{
    error::{ErrorBody, ErrorCode},
    job_progress::JobProgress,
};

/// Returns the name of a member's node: `db1` for `db1/3`.
#[must_use]
pub fn node_of(member: &str) -> &str {
    Shard::split_member_name(member).0
}

/// Checks a name in a request that applies only to whole nodes.
///
/// # Errors
///
/// If it is the name of a further shard, such as `db1/3`.
pub fn check_is_whole_node(name: &str) -> Result<(), ErrorBody> {
    let node = node_of(name);
    if node == name {
        return Ok(());
    }
    let message = format!("{name} is a shard, but this applies only to whole nodes");
    let error = ErrorBody::new(ErrorCode::InvalidArgument, message).not_applied();
    Err(error.with_advice(&format!("Name the node, {node}")))
}

/// Replaces a member's name by that of its node.
pub fn rename_to_node(member: &mut String) {
    member.truncate(node_of(member).len());
}

/// Returns the nodes of these members, each once.
#[must_use]
pub fn node_names(members: &[String]) -> Cow<'_, [String]> {
    if members.iter().all(|member| node_of(member) == member) {
        return members.into();
    }
    let nodes = members.iter().map(|member| node_of(member).to_owned());
    merge_rows(nodes, String::clone, |_, _| {}).into()
}

/// Like [`node_names`], but copies nothing if nodes have one shard.
#[must_use]
pub fn into_node_names(members: Vec<String>) -> Vec<String> {
    if let Cow::Owned(nodes) = node_names(&members) { nodes } else { members }
}

/// Merges each row into the first one with the same key, and keeps the order.
pub fn merge_rows<Row, Key: Ord>(
    rows: impl IntoIterator<Item = Row>,
    key: impl Fn(&Row) -> Key,
    merge: impl Fn(&mut Row, Row),
) -> Vec<Row> {
    let (mut merged, mut positions) = (Vec::new(), BTreeMap::new());
    for row in rows {
        match positions.entry(key(&row)) {
            Entry::Occupied(at) => merge(&mut merged[*at.get()], row),
            Entry::Vacant(at) => {
                at.insert(merged.len());
                merged.push(row);
            }
        }
    }
    merged
}

/// Merges the progress of a job on two shards. The job is as far as the slower one.
#[must_use]
pub fn merge_progress(a: Option<JobProgress>, b: Option<JobProgress>) -> Option<JobProgress> {
    a.into_iter().chain(b).reduce(|a, b| JobProgress {
        bytes: a.bytes.saturating_add(b.bytes),
        millionths: a.millionths.min(b.millionths),
        bytes_per_second: a.bytes_per_second.saturating_add(b.bytes_per_second),
        seconds_left: a.seconds_left.zip(b.seconds_left).map(|(a, b)| a.max(b)),
    })
}
