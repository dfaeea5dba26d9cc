//! Shortens the status of a large cluster: healthy nodes are aggregated by zone, and similar warnings are
//! merged.

use std::collections::BTreeMap;

use quorate_view::text_formats::format_size;
use quorate_wire::{NodeState, by_node::NodeReport};

use crate::terminal::table::{
    Column::{Left, LeftIfUsed, Right},
    abridged_name_list, format_table,
};

/// The maximum number of node rows. A larger cluster is summarised.
pub(super) const NODE_ROWS_MAX: usize = 20;
/// The maximum number of node names in a merged line.
const NODE_NAMES_PER_LINE_MAX: usize = 12;

/// Returns a table with the totals of each zone.
pub(super) fn zone_table(nodes: &[NodeReport]) -> Vec<String> {
    let mut zones = BTreeMap::<_, Vec<_>>::new();
    for node in nodes {
        zones.entry((&node.site, &node.zone)).or_default().push(node);
    }
    let columns = [
        LeftIfUsed("SITE"),
        Left("ZONE"),
        Right("UP"),
        Right("WEIGHT"),
        Right("DISK"),
        Left("FULLEST"),
        Right("HINTS"),
        Right("OWED"),
        Right("CORRUPT"),
        Right("BEHIND"),
    ];
    let zone_count = zones.len();
    let mut zones: Vec<_> = zones.into_iter().collect();
    if zone_count > NODE_ROWS_MAX {
        zones.sort_by_key(|(_, nodes)| nodes.iter().all(|node| node.state.is_alive()));
    }
    let rows = zones.iter().take(NODE_ROWS_MAX).map(|((site, zone), nodes)| {
        let sum = |figure: fn(&NodeReport) -> u64| nodes.iter().copied().map(figure).sum::<u64>();
        let up = sum(|node| node.state.is_alive().into());
        let responded = nodes.iter().filter(|node| node.has_answered());
        let fullest = responded.max_by_key(|node| node.disk_bytes);
        let reported = |text| {
            if fullest.is_some() { text } else { "-".to_owned() }
        };
        [
            (*site).clone(),
            (*zone).clone(),
            format!("{up} of {}", nodes.len()),
            sum(|node| node.weight.into()).to_string(),
            reported(format_size(sum(|node| node.disk_bytes))),
            fullest.map_or_else(
                || "-".to_owned(),
                |node| format!("{} ({})", node.name, format_size(node.disk_bytes)),
            ),
            reported(sum(|node| node.hints_held).to_string()),
            sum(|node| node.hints_owed).to_string(),
            reported(sum(|node| node.corrupt).to_string()),
            reported(sum(|node| node.behind_keys).to_string()),
        ]
    });
    let mut lines = format_table(columns, rows);
    if zone_count > NODE_ROWS_MAX {
        lines.push(format!("and {} more zones", zone_count - NODE_ROWS_MAX));
    }
    lines
}

/// Returns the nodes that need a row of their own, at most [`NODE_ROWS_MAX`]. Those that are down come first.
pub(super) fn nodes_needing_attention(nodes: &[NodeReport]) -> Vec<NodeReport> {
    let is_unusual = |node: &&NodeReport| {
        node.state != NodeState::Up
            || !node.has_answered()
            || node.rebuilding
            || node.draining
            || node.disk_low.is_some()
            || node.conditions.iter().any(|condition| condition.critical)
            || node.corrupt > 0
    };
    let mut found: Vec<_> = nodes.iter().filter(is_unusual).cloned().collect();
    found.sort_by_key(|node| node.state.is_alive());
    found.truncate(NODE_ROWS_MAX);
    found
}

/// Merges lines that differ only in node names and numbers: keeps the first, and lists the other nodes.
/// Lines without a node are not merged.
pub(super) fn merge_similar_lines(lines: Vec<(&str, String)>) -> Vec<String> {
    let mut kinds: Vec<(String, String, Vec<&str>)> = Vec::new();
    for (node, line) in lines {
        let words = line.split([' ', ':', ',']);
        let kind: String = words
            .filter(|word| *word != node && !word.ends_with('B'))
            .filter(|word| !word.contains(|letter: char| letter.is_ascii_digit()))
            .collect();
        match kinds.iter_mut().find(|(known, ..)| *known == kind && !node.is_empty()) {
            Some((.., nodes)) if nodes.contains(&node) => {}
            Some((.., nodes)) => nodes.push(node),
            None => kinds.push((kind, line, vec![node])),
        }
    }
    let lines = kinds.into_iter().map(|(_, line, nodes)| match &nodes[1..] {
        [] => line,
        others => format!(
            "{line}\n  also affects {}",
            abridged_name_list(others, NODE_NAMES_PER_LINE_MAX)
        ),
    });
    lines.collect()
}
