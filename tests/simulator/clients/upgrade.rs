//! An operator who upgrades nodes, rolls some back, and finalizes the upgrade during faults.
//!
//! All simulated nodes run the same code. A node of the previous release only reports an older version and
//! ignores finalization messages. `oracle::upgrade_formats` checks that no other new format is used before
//! finalization. A cluster that is too old for a rolling upgrade must finalize without the operator.

use std::collections::BTreeSet;

use quorate_core::node::Node;
use quorate_model::storage::{Command, Table, cluster_state::META_DATA_DIR_VERSION_KEY};
use quorate_ring::{ClusterConfig, ClusterVersion, MemberId};
use quorate_runtime::{
    effect::{node_io::NodeOutput, observability_event::Event as NodeEvent},
    message::{Message, RpcId, ring_change::RingMessage},
};
use quorate_wire::{MaintenanceReply, MaintenanceRequest, Response};

use crate::{
    faults::nemesis::Fault,
    options::Options,
    oracle::{CheckResult, Violation, upgrade_formats},
    world::{Event, World, key_owners::PREVIOUS_VERSION, rng::Rng},
};

const MS: u64 = 1_000_000;
/// How often the operator may have to repeat the request once all faults have ended.
const FINALIZE_ATTEMPTS_MAX: usize = 10;

/// The state of a rolling upgrade. Nodes are identified by their index.
#[derive(Debug)]
pub struct Upgrade {
    rng: Rng,
    /// The nodes that run the previous release.
    pub old_nodes: BTreeSet<usize>,
    /// The nodes that have ever reported the new release.
    reported_new: BTreeSet<usize>,
    /// The `RaiseDirectoryVersion` requests sent to upgraded nodes, as (node, RPC id).
    raise_requests: BTreeSet<(usize, RpcId)>,
    /// The nodes that have confirmed raising their directory version.
    raised_nodes: BTreeSet<usize>,
    /// True once a node has proposed the new version.
    is_proposed: bool,
}

impl Options {
    fn is_rolling_upgrade(&self) -> bool {
        self.upgrades && self.upgrades_from >= ClusterVersion::OLDEST
    }
}

impl Upgrade {
    pub(crate) fn new(options: &Options) -> Self {
        let nodes = 0..options.nodes + options.spare;
        Self {
            rng: Rng::new(options.seed, 0x0c76),
            old_nodes: nodes.filter(|_| options.is_rolling_upgrade()).collect(),
            reported_new: BTreeSet::new(),
            raise_requests: BTreeSet::new(),
            raised_nodes: BTreeSet::new(),
            is_proposed: false,
        }
    }
}

impl World {
    fn is_finalized(&self) -> bool {
        self.rings.newest().version == ClusterVersion::NEWEST
    }

    /// Schedules the operator's next step, at a pace that usually ends the upgrade in the middle of the run.
    pub(crate) fn plan_upgrade(&mut self) {
        if self.options.is_rolling_upgrade() {
            let mean = self.options.duration / (4 * self.processes.len() as u64);
            let at = self.now + self.upgrade.rng.exponential(mean);
            self.queue.push(at, Event::Upgrade);
        }
    }

    /// Upgrades a node or rolls one back, and tries to finalize, even if that is too early.
    pub(crate) fn continue_upgrade(&mut self) {
        if !self.faults_on || self.is_finalized() {
            return;
        }
        let upgrade = &mut self.upgrade;
        let any = upgrade.rng.index(self.processes.len());
        let may_roll_back = upgrade.raise_requests.iter().all(|(node, _)| *node != any);
        let restarted = if may_roll_back && upgrade.rng.chance(200_000) {
            upgrade.old_nodes.insert(any).then_some(any)
        } else {
            upgrade.old_nodes.pop_first()
        };
        if let Some(node) = restarted {
            self.plan_restart(node, 0);
        }
        if !self.upgrade.old_nodes.contains(&any) {
            self.send_admin_to(any, MaintenanceRequest::Finalize.with_timeout(2_500));
        }
        self.plan_upgrade();
    }

    fn plan_restart(&mut self, node: usize, after: u64) {
        if self.options.classes.crash {
            let crash = Fault::Crash(vec![(node, self.upgrade.rng.between(1, 300) * MS)]);
            self.queue.push(self.now + after, Event::Fault(crash));
        }
    }

    /// Sometimes crashes or partitions a node in the moments after finalizing has begun.
    fn disturb_finalization(&mut self, node: usize) {
        let after = self.upgrade.rng.exponential(20 * MS);
        match self.upgrade.rng.index(2 * self.processes.len()) {
            0 => self.plan_restart(node, after),
            1 if self.options.classes.partition => self.cut_off(node, after, 3_000 * MS),
            _ => {}
        }
    }

    /// Checks that repeating the request completes the upgrade, once all nodes are healthy.
    pub(crate) fn complete_upgrade(&mut self) -> CheckResult {
        self.upgrade.old_nodes.clear();
        for attempt in 0..FINALIZE_ATTEMPTS_MAX {
            if self.is_finalized() || self.violation.is_some() {
                return Ok(());
            }
            if self.options.is_rolling_upgrade() {
                let finalize = MaintenanceRequest::Finalize.with_timeout(2_500);
                self.send_admin_to(attempt % self.processes.len(), finalize);
            }
            self.run_until(self.now + 3_000 * MS);
        }
        let detail = "a healthy cluster cannot be finalized".to_owned();
        Err(Violation::new(upgrade_formats::GUARANTEE, self.now, detail))
    }

    /// Checks a node's output during an upgrade, and alters or drops it as the previous release would.
    pub(crate) fn emulate_release(
        &mut self,
        node: usize,
        machine: &Node,
        mut output: NodeOutput,
    ) -> Option<NodeOutput> {
        if self.is_finalized() || !self.options.is_rolling_upgrade() {
            return Some(output);
        }
        let mut is_understood = true;
        let verdict = match &mut output {
            NodeOutput::Send { message: Message::StatusReport { status, .. }, .. } => {
                if self.upgrade.old_nodes.contains(&node) {
                    status.supported_version = Some(PREVIOUS_VERSION);
                } else {
                    self.upgrade.reported_new.insert(node);
                }
                Ok(())
            }
            NodeOutput::Send {
                to,
                message: Message::Ring { id, message: RingMessage::RaiseDirectoryVersion(_) },
                ..
            } => {
                is_understood =
                    self.node_index(*to).is_some_and(|to| !self.upgrade.old_nodes.contains(&to));
                self.check_version_raise(node, *to, *id)
            }
            NodeOutput::Send { message, .. } => {
                self.check_upgrade_message(node, machine.state_view().config(), message)
            }
            NodeOutput::Store(Command::Write { writes, .. }) => {
                // A sole member sends its proposal only to itself.
                let is_sole = machine.state_view().config().voters.len() == 1;
                let has_begun = is_sole || !self.upgrade.raise_requests.is_empty();
                writes.iter().try_for_each(|write| upgrade_formats::check_write(write, has_begun))
            }
            NodeOutput::Event(NodeEvent::RingChanged { .. }) => {
                upgrade_formats::check_definitions(machine)
            }
            NodeOutput::Reply {
                response: Response::Maintenance(MaintenanceReply::Finalize(_)),
                ..
            } if machine.state_view().config().version < ClusterVersion::NEWEST => {
                Err("reports an upgrade as finalized that is not".to_owned())
            }
            NodeOutput::Store(_)
            | NodeOutput::Compute(_)
            | NodeOutput::Event(_)
            | NodeOutput::Reply { .. }
            | NodeOutput::Connect(_)
            | NodeOutput::Disconnect(_) => Ok(()),
        };
        let name = &self.processes[node].name;
        let result = verdict.map_err(|problem| {
            Violation::new(upgrade_formats::GUARANTEE, self.now, format!("{name} {problem}"))
        });
        self.record_check(result);
        is_understood.then_some(output)
    }

    fn check_version_raise(&mut self, from: usize, to: MemberId, id: RpcId) -> Result<(), String> {
        let Some(to) = self.node_index(to) else {
            return Ok(());
        };
        // The sender has already raised its own directory version, so it cannot have been rolled back.
        self.upgrade.old_nodes.remove(&from);
        for node in [from, to] {
            if !self.upgrade.old_nodes.contains(&node)
                && self.upgrade.raise_requests.insert((node, id))
            {
                self.disturb_finalization(node);
            }
        }
        if self.upgrade.reported_new.contains(&to) {
            return Ok(());
        }
        Err(format!("begins to finalize, but n{} has never reported the new release", to + 1))
    }

    fn check_upgrade_message(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        message: &Message,
    ) -> Result<(), String> {
        if let Message::Ring { id, message: RingMessage::Confirmed } = message
            && self.upgrade.raise_requests.contains(&(node, *id))
        {
            let stored = self.processes[node].disk.synced(Table::Meta, META_DATA_DIR_VERSION_KEY);
            stored
                .filter(|stored| stored[..] == ClusterVersion::NEWEST.get().to_le_bytes())
                .ok_or("confirms a directory version that is not durable")?;
            self.upgrade.raised_nodes.insert(node);
        }
        if let Message::Ring { message: RingMessage::Propose { value, .. }, .. } = message
            && ClusterConfig::from_bytes(value).is_ok_and(|next| next.version > config.version)
            && !std::mem::replace(&mut self.upgrade.is_proposed, true)
        {
            let mut members =
                config.ring.members().iter().filter_map(|member| self.node_index(member.id));
            if let Some(other) =
                members.find(|other| *other != node && !self.upgrade.raised_nodes.contains(other))
            {
                return Err(format!(
                    "proposes the new version while n{} can be rolled back",
                    other + 1
                ));
            }
        }
        upgrade_formats::check_value(message)
    }
}
