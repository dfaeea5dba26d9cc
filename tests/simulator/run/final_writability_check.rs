//! Checks at the end of a run that every used key accepts a write through every node.
//!
//! No fault may leave state behind that blocks writers. These writes follow the final-state checks, because
//! they could repair the defects that those checks look for.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::versions::ContextMacKey;
use quorate_wire::{Request, Response, UpdateKind, WriteRequest};

use super::SECOND;
use crate::{
    clients::{
        counters::{self, set_members::SET_KEY},
        history::{Op, index_of},
        op_ids_and_node_affinity::ClientOpId,
        strong,
        workload::{Attempt, Call, CallOutcome},
    },
    options::STRONG_BUCKET,
    oracle::{CheckResult, Violation, availability},
    simulated_node::{CLUSTER_ID, CONTEXT_SECRET},
    world::{
        World,
        key_owners::{COUNTER_BUCKET, DOCUMENT_BUCKET, SET_BUCKET},
        rng::nanos,
    },
};

/// How many writes are sent together.
const BATCH_SIZE: usize = 32;
/// How often a failed write is retried individually. A batch may exceed the low limits of some runs.
const REPEATS_MAX: u64 = 5;
/// The upper 64 bits of the operation ids.
const ID_TAG: u128 = 0x4c61_7374_2020_2020 << 64;

/// A key, by its kind and number.
#[derive(Clone, Copy, Debug)]
enum TargetKey {
    Plain(u32),
    Strong(usize),
    Member(usize),
    Counter(usize),
    Document(usize),
}

impl World {
    /// Writes each key through each surviving node.
    pub(super) fn write_everything(&mut self) -> CheckResult {
        // An operator's request to drain a node may have arrived after the faults had ended.
        self.undrain_all();
        let plain: BTreeSet<u32> = self.history.ops.iter().map(|op| op.key).collect();
        let mut targets: Vec<_> = plain.into_iter().map(TargetKey::Plain).collect();
        if self.layout.strong_bucket.is_some() {
            targets.extend((0..self.strong.key_count()).map(TargetKey::Strong));
        }
        if self.options.data.counters {
            targets.extend((0..self.counters.members.count()).map(TargetKey::Member));
            targets.extend((0..self.counters.count()).map(TargetKey::Counter));
        }
        targets.extend((0..self.documents.count()).map(TargetKey::Document));
        for node in 0..self.processes.len() {
            if self.node_loss.dead.contains(&node) {
                continue;
            }
            for batch in targets.chunks(BATCH_SIZE) {
                for (target, _) in self.write_batch(node, batch) {
                    self.retry_write(node, target)?;
                }
            }
        }
        Ok(())
    }

    fn retry_write(&mut self, node: usize, target: TargetKey) -> CheckResult {
        let mut repeats = 0;
        while let Some((_, outcome)) = self.write_batch(node, &[target]).pop() {
            repeats += 1;
            if repeats == REPEATS_MAX {
                let name = &self.processes[node].name;
                let detail =
                    format!("{name} cannot write {target:?} after all faults: {outcome:?}");
                return Err(Violation::new(availability::GUARANTEE, self.now, detail));
            }
            self.run_until(self.now + repeats * SECOND / 2);
        }
        Ok(())
    }

    /// Writes the keys through a node, and returns those that failed.
    fn write_batch(&mut self, node: usize, batch: &[TargetKey]) -> Vec<(TargetKey, CallOutcome)> {
        self.outcomes = Some(BTreeMap::new());
        let mut sent = Vec::new();
        for target in batch {
            let attempt = self.final_write(node, *target);
            sent.push((*target, attempt.serial));
            self.send_request(attempt);
        }
        let mut failed = Vec::new();
        for (target, serial) in sent {
            while self.violation.is_none() && self.workload.call(serial).is_some() {
                self.step();
            }
            match self.outcomes.as_mut().and_then(|all| all.remove(&serial)) {
                Some(CallOutcome::Response(response, _))
                    if matches!(*response, Response::Written(_)) => {}
                outcome => failed.extend(outcome.map(|outcome| (target, outcome))),
            }
        }
        failed
    }

    fn final_write(&mut self, node: usize, target: TargetKey) -> Attempt {
        let timeout = self.options.workload.timeout;
        let id = ID_TAG + u128::from(self.now);
        let mut write = WriteRequest {
            value: Some("".into()),
            op_id: id.to_be_bytes().to_vec().into(),
            timeout_ms: u32::try_from(timeout.as_millis()).expect("timeouts are short"),
            ..WriteRequest::default()
        };
        match target {
            TargetKey::Plain(key) => return self.final_put(node, key),
            TargetKey::Strong(number) => {
                STRONG_BUCKET.clone_into(&mut write.bucket);
                write.key = strong::key_name(number);
                write.sort = Some("".into());
            }
            TargetKey::Counter(number) => {
                COUNTER_BUCKET.clone_into(&mut write.bucket);
                write.key = counters::key_name(number).into();
                write.value = Some("0".into());
                write.update = UpdateKind::Increment;
            }
            TargetKey::Document(number) => {
                let name = self.documents.name(number);
                DOCUMENT_BUCKET.clone_into(&mut write.bucket);
                write.key = name.key;
                write.sort = Some(name.sort);
                write.value = Some(r#"{"last":true}"#.into());
                write.update = UpdateKind::Patch;
            }
            TargetKey::Member(number) => {
                SET_BUCKET.clone_into(&mut write.bucket);
                write.key = SET_KEY.into();
                write.sort = Some(number.to_string().into());
                write.update = UpdateKind::Add;
            }
        }
        let checker_client = self.options.workload.clients;
        self.workload.attempt(
            checker_client,
            node,
            nanos(timeout),
            Call::Admin,
            Request::Put(write),
        )
    }

    /// Returns a put that replaces the stored values, because a key may be full of siblings.
    fn final_put(&mut self, node: usize, key: u32) -> Attempt {
        let mut op = Op::new(key, false, self.now);
        // Use an undated operation id, like the other final writes, because node clocks may still be wrong.
        op.id = Some(ClientOpId {
            id: ID_TAG + ((self.history.ops.len() as u128) << 48),
            is_app_chosen: false,
        });
        if let Some(record) = self.record(self.layout.owners[index_of(key)][0], key) {
            let address = &self.layout.record_keys[index_of(key)];
            let context = record.version_set.context();
            op = op.with_context(
                ContextMacKey::new(CONTEXT_SECRET).encode_with_mac(CLUSTER_ID, address, &context),
                &[],
            );
        }
        let index = self.history.push(op);
        let mut attempt = self.workload.write(0, index, &mut self.history);
        // Send it as an admin call, so that it is not rerouted to the client's site.
        attempt.call = Call::Admin;
        self.workload.retarget(attempt, node)
    }
}
