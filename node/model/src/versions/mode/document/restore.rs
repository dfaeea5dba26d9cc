//! Adds the conflicts of a backup to a restored document, in one pass.
//!
//! The result is the state that blind puts of the [layers](crate::json::ConflictTree) would leave if they
//! came before the document, lowest rank first. Each object thus has a single entry.

use std::sync::Arc;

use bytes::Bytes;

use super::state::{Expiry, Field, FieldContent, FieldEntry, OriginatingWrite, RequestDedupTag};
use crate::{
    json::ConflictTree,
    versions::{
        dot::Dot,
        version_set::{RecentOp, VersionSet},
    },
};

impl VersionSet {
    /// Adds `conflicts` to the document that the write `after` has just put. `layers` has the operation and
    /// the date of each layer, which take the dots that follow `after`.
    pub(in crate::versions::mode) fn add_restored_conflicts(
        &mut self,
        after: Dot,
        conflicts: &ConflictTree,
        layers: &[(RecentOp, u64)],
    ) {
        let origins = (after.n + 1..).zip(layers).map(|(n, (op, date_ms))| OriginatingWrite {
            dot: Dot { n, ..after },
            tag: RequestDedupTag::from_op_and_request(op.op, op.request_hash),
            date_ms: *date_ms,
        });
        let origins: Vec<_> = origins.collect();
        let Some(last) = origins.last() else { return };
        self.vector.insert(last.dot);
        self.recent_ops.insert_all(layers.iter().map(|(op, _)| *op));
        let mut document = self.take_document();
        let root = &mut Arc::make_mut(&mut document).root;
        let put = root.entries.iter().find(|entry| entry.origin.dot == after);
        let expiry = put.expect("a put writes the root").expiry;
        add_conflicts(root, conflicts, &origins, expiry);
        self.set_document(document);
    }
}

/// Adds the conflicts at and below `field`, whose first value belongs to the first of `layers`.
fn add_conflicts(
    field: &mut Field,
    conflicts: &ConflictTree,
    layers: &[OriginatingWrite],
    expiry: Expiry,
) {
    let is_object =
        |entry: &FieldEntry| entry.content == FieldContent::Object && !entry.is_superseded;
    let becomes_object = !conflicts.children.is_empty() && !field.entries.iter().any(is_object);
    // Copy the values, because slices would pin the whole request buffer.
    let leaves =
        conflicts.values.iter().map(|text| FieldContent::Leaf(Bytes::copy_from_slice(text)));
    let contents = leaves.chain(becomes_object.then_some(FieldContent::Object));
    field.entries.extend(contents.zip(layers).map(|(content, &origin)| FieldEntry {
        origin,
        content,
        expiry,
        is_superseded: false,
        supersedes: Box::default(),
    }));
    field.entries.sort_by_key(|entry| entry.origin.dot);
    field.add_missing_children(conflicts.children.keys().map(String::as_bytes));
    for (name, below) in &conflicts.children {
        let at = field.child_index(name.as_bytes()).expect("the child was just added");
        add_conflicts(&mut field.children[at], below, &layers[conflicts.values.len()..], expiry);
    }
}
