//! Passes each process's inputs and outputs to the quorum, forwarding, clock, timestamp and GC oracles.

use quorate_core::node::Node;
use quorate_ring::MemberId;
use quorate_runtime::message::Message;
use quorate_wire::Response;

use crate::{
    clients::workload::{Attempt, Call},
    oracle::{
        CheckResult, clocks::ClockReadings, forwarded_writes::Forwards, gc::GcFences,
        quorums::Coordinator, shards::Witnesses, skipped_reads::KnownRecords,
        timestamps::WriteArrivals,
    },
    simulated_node::Input,
    world::World,
};

/// The oracles' per-process state, which is reset when the node restarts.
#[derive(Debug, Default)]
pub(crate) struct Observer {
    pub(in crate::oracle) coordinator: Coordinator,
    pub(in crate::oracle) clocks: ClockReadings,
    pub(in crate::oracle) arrivals: WriteArrivals,
    pub(in crate::oracle) forwards: Forwards,
    fences: GcFences,
    pub(in crate::oracle) witnesses: Witnesses,
    pub(in crate::oracle) known_records: KnownRecords,
}

impl World {
    /// Records an input that a node is about to handle.
    pub(crate) fn observe_input(&mut self, node: usize, input: &Input) {
        let Some(machine) = self.processes[node].machine.take() else {
            return;
        };
        let observer = &mut self.observers[node];
        observer.coordinator.record_input(&machine, input, self.now);
        observer.known_records.record_input(input);
        if let Input::Message(from, message) = input {
            observer.fences.record_received(*from, message);
            observer.forwards.record_received(*from, message);
            let responder = matches!(**message, Message::Announced(_)).then_some(*from);
            self.record_witness(node, machine.state_view().config(), responder);
        }
        self.record_arrivals(node, &machine, input);
        let result = self.check_cluster_time(node, &machine, input);
        self.record_check(result);
        self.processes[node].machine = Some(machine);
    }

    /// Checks a message that a node sends.
    pub(crate) fn observe_message(
        &mut self,
        node: usize,
        machine: &Node,
        to: MemberId,
        message: &Message,
    ) -> CheckResult {
        let me = self.processes[node].id;
        self.observers[node].fences.check_sent(
            me,
            machine.state_view().config(),
            message,
            self.now,
        )?;
        self.check_shard_traffic(node, machine.state_view().config(), to, message)?;
        self.check_forward(node, to, message)?;
        self.check_forwarded_quorum(node, machine, to, message)
    }

    /// Checks a node's response to a client.
    pub(crate) fn observe_response(
        &mut self,
        node: usize,
        machine: &Node,
        attempt: &Attempt,
        response: &Response,
    ) -> CheckResult {
        if let (Call::Read(_), Response::Got(reply)) = (&attempt.call, response) {
            self.check_served_expiries(node, machine, reply)?;
        }
        self.check_quorum(node, machine, attempt, response)
    }
}
