//! The end of a random run: an operator lists each node's quarantined records, and discards some.
//!
//! A quarantined record may be the last copy of a write, so the listing must not omit it or its values.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::node::META_CONFIG_KEY;
use quorate_model::storage::{
    Table, format,
    stale_record_quarantine::{self, META_IN_PROGRESS_KEY, QuarantineKey},
};
use quorate_ring::Shard;
use quorate_wire::{MaintenanceReply, MaintenanceRequest, QuarantineRow, Response};

use crate::{
    oracle::{CheckResult, Violation, exempt},
    world::World,
};

const GUARANTEE: &str = "salvage (P1)";

impl World {
    /// Checks that a restart would not make a serving node quarantine its records.
    pub(super) fn check_no_quarantine_is_pending(&self) -> CheckResult {
        let mut running = self.processes.iter().filter(|process| process.is_up());
        match running.find(|node| node.disk.synced(Table::Meta, META_IN_PROGRESS_KEY).is_some()) {
            Some(process) => {
                let detail = format!("{} still has the marker of a quarantine", process.name);
                Err(Violation::new(GUARANTEE, self.now, detail))
            }
            None => Ok(()),
        }
    }

    pub(super) fn salvage_quarantines(&mut self) -> CheckResult {
        for node in 0..self.processes.len() {
            if !self.node_loss.dead.contains(&node)
                && let Err(problem) = self.salvage(node)
            {
                let detail = format!("{} {problem}", self.processes[node].name);
                return Err(Violation::new(GUARANTEE, self.now, detail));
            }
        }
        Ok(())
    }

    fn salvage(&mut self, node: usize) -> Result<(), String> {
        let mut stored = self.processes[node].disk.keys(Table::Meta);
        stored.retain(|id| QuarantineKey::parse(id).is_some());
        if stored.is_empty() {
            return Ok(());
        }
        let name = self.processes[node].name.clone();
        let mut rows = BTreeMap::new();
        let mut after = None;
        loop {
            let request = MaintenanceRequest::Quarantine { node: name.clone(), after };
            let Some(MaintenanceReply::Quarantine(page)) = self.await_maintenance(node, request)
            else {
                return Ok(());
            };
            for row in page.rows {
                if let Some(row) = rows.insert(row.id.clone(), row) {
                    return Err(format!("lists {:?} twice", row.id));
                }
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        let row_of = |key: &Bytes| rows.get(&self.row_id(node, key));
        if let Some(id) = stored.iter().find(|id| !self.is_fully_listed(node, id, row_of(id))) {
            return Err(format!("lists the quarantined record {id:?} as {:?}", row_of(id)));
        }
        *self.nemesis.counts.entry("quarantined_listed").or_default() += rows.len() as u64;
        stored.truncate(8);
        self.discard_quarantined(node, stored)
    }

    /// Returns the id of the record with this store key. In a further shard, the shard's number comes first.
    fn row_id(&self, node: usize, key: &Bytes) -> Bytes {
        let (_, shard) = Shard::split_member_name(&self.processes[node].name);
        let prefix = (shard != Shard::FIRST).then_some(shard.get());
        prefix.into_iter().chain(key.iter().copied()).collect()
    }

    /// Returns whether a quarantined record is listed and, for a plain key, includes all values without a
    /// TTL.
    fn is_fully_listed(&self, node: usize, id: &Bytes, row: Option<&QuarantineRow>) -> bool {
        // The node may have deleted the record meanwhile because it became redundant.
        let Some(bytes) = self.processes[node].disk.synced(Table::Meta, id) else {
            return true;
        };
        let Some(row) = row else { return false };
        let record = QuarantineKey::parse(id)
            .filter(|it| it.key.bucket == self.layout.bucket)
            .and_then(|it| {
                format::decode(
                    &it.key,
                    &stale_record_quarantine::decode_reason_and_record(&bytes)?.1,
                )
                .ok()
            });
        record.is_none_or(|record| {
            record.version_set.siblings().all(|(_, sibling)| {
                sibling.value.is_none()
                    || sibling.expires_at_ms.is_some()
                    || row.versions.iter().any(|version| version.value == sibling.value)
            })
        })
    }

    /// Discards these records. The request also names a key outside the quarantine, which must stay.
    fn discard_quarantined(&mut self, node: usize, mut ids: Vec<Bytes>) -> Result<(), String> {
        let is_stored =
            |world: &Self, id: &[u8]| world.processes[node].disk.synced(Table::Meta, id).is_some();
        if is_stored(self, META_CONFIG_KEY) {
            ids.push(Bytes::from_static(META_CONFIG_KEY));
        }
        let request = MaintenanceRequest::Discard {
            node: self.processes[node].name.clone(),
            ids: ids.iter().map(|key| self.row_id(node, key)).collect(),
        };
        if self.await_maintenance(node, request).is_some() {
            for id in ids {
                match (is_stored(self, &id), id == META_CONFIG_KEY) {
                    (true, false) => return Err(format!("keeps the discarded record {id:?}")),
                    (false, true) => return Err("has discarded its configuration".to_owned()),
                    (true, true) | (false, false) => {}
                }
            }
        }
        Ok(())
    }

    /// Sends a request and waits for its result. It may fail, because clocks stay wrong and limits stay low.
    fn await_maintenance(
        &mut self,
        node: usize,
        request: MaintenanceRequest,
    ) -> Option<MaintenanceReply> {
        self.outcomes = Some(BTreeMap::new());
        let serial = self.send_admin_to(node, request.with_timeout(3_000));
        while self.violation.is_none() && self.workload.call(serial).is_some() {
            self.step();
        }
        let outcome = self.outcomes.as_mut()?.remove(&serial)?;
        if let Some(Response::Maintenance(reply)) = outcome.response() {
            return Some(reply.clone());
        }
        exempt(GUARANTEE, "the request has failed");
        None
    }
}
