//! Lists the records that one node has quarantined, page by page, or deletes some of them.
//!
//! Nothing is merged here. To restore a value, a client writes it like any other, and then deletes
//! the quarantined record.

use bytes::Bytes;
use quorate_wire::{MaintenanceReply, QuarantinePage, QuarantineRow};

use crate::{
    message::maintenance::MaintenanceMessage,
    request::version::version,
    runtime::context::Cx,
    storage::{format, quarantine, quarantine::Quarantined},
};

/// A page of the quarantine, or the number of records that were deleted from it.
pub(crate) fn page(cx: &Cx<'_>, answer: &MaintenanceMessage) -> Option<MaintenanceReply> {
    let page = if let MaintenanceMessage::QuarantinePage { records, next } = answer {
        QuarantinePage {
            rows: records.iter().filter_map(|item| row(cx, item)).collect(),
            next: (!next.is_empty()).then(|| next.clone()),
            discarded: 0,
        }
    } else if let MaintenanceMessage::Discarded { count } = answer {
        QuarantinePage {
            discarded: *count,
            ..QuarantinePage::default()
        }
    } else {
        return None;
    };
    Some(MaintenanceReply {
        quarantined: Some(Box::new(page)),
        ..MaintenanceReply::default()
    })
}

/// The row that describes a quarantined record; None if its store key is invalid.
fn row(cx: &Cx<'_>, (store_key, value): &(Bytes, Bytes)) -> Option<QuarantineRow> {
    let quarantined = Quarantined::parse(store_key)?;
    let bucket = cx.cluster.catalogue.name(quarantined.key.bucket);
    let mut row = QuarantineRow {
        id: store_key.clone(),
        bucket: bucket.unwrap_or_default().to_owned(),
        key: quarantined.key.key.clone(),
        since_ms: quarantined.since_ms,
        bytes: value.len() as u64,
        damaged: true,
        ..QuarantineRow::default()
    };
    if let Some(owner) = quarantined.hint_for {
        row.hint_for = cx.cluster.name(owner);
    }
    if let Some((why, record)) = quarantine::unwrap(value) {
        why.as_str().clone_into(&mut row.why);
        if let Ok(record) = format::decode(&quarantined.key, &record) {
            let now = cx.cluster_time_ms()?;
            for (dot, sibling) in record.container.siblings() {
                // An expired value does not count as live.
                let live = sibling.expires_at_ms.is_none_or(|at| now < at);
                let ttl = sibling.expires_at_ms.map(|at| at.saturating_sub(now));
                row.versions.push(version(dot, sibling, live));
                row.ttls_ms.push(ttl);
            }
            row.damaged = false;
        }
    }
    Some(row)
}
