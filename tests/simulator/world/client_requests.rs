//! Carries the requests of clients and of the operator to the nodes, and the responses back.

use std::sync::Arc;

use quorate_core::node::Node;
use quorate_wire::{Request, Response};

use super::{CONNECTION_ERROR_DELAY, Event, World, codec};
use crate::{
    clients::{
        history::ReadContext,
        workload::{Attempt, Call, CallOutcome},
    },
    simulated_node::Input,
};

/// How long the simulated operator waits for a response, in nanoseconds.
const OPERATOR_TIMEOUT: u64 = 3_000_000_000;

impl World {
    pub(super) fn deliver_request(&mut self, attempt: Box<Attempt>) {
        let target = attempt.target;
        self.trace.hash_event(self.now, target as u64, attempt.serial);
        let process = &mut self.processes[target];
        if process.machine.is_none() {
            // The port is closed, so the client knows that nothing has happened.
            self.record_connection_refused(&attempt);
            let outcome = CallOutcome::ConnectionRefused;
            self.queue.push(
                self.now + CONNECTION_ERROR_DELAY,
                Event::ClientOutcome(attempt.serial, outcome),
            );
            return;
        }
        self.handle_input(target, Input::Request(attempt));
    }

    pub(super) fn on_outcome(&mut self, serial: u64, outcome: CallOutcome) {
        if self.trace.prints() {
            self.trace
                .log(self.now, format_args!("client gets the result of {serial}: {outcome:?}"));
        }
        if let Some(outcomes) = &mut self.outcomes {
            outcomes.entry(serial).or_insert_with(|| outcome.clone());
        }
        if let CallOutcome::Response(response, _) = &outcome
            && let Some(request) = self.operator_follow_up(response)
        {
            self.send_admin(request);
        }
        if let Some(strong) = self.workload.strong_op(serial) {
            self.on_strong_outcome(strong, serial, &outcome);
        }
        self.on_convergence_outcome(serial, &outcome);
        self.on_overlap_outcome(serial, &outcome);
        self.on_expiry_outcome(serial, &outcome);
        self.on_restore_outcome(serial, &outcome);
        let call = self.workload.call(serial);
        if let Some(Call::Query(query)) = &call {
            self.on_query_outcome(query, &outcome);
        } else if let Some(Call::Feed(poll)) = &call {
            self.on_feed_outcome(poll, &outcome);
        } else if let Some(Call::Counter(op)) = call {
            self.on_counter_outcome(op, &outcome);
        } else if let Some(Call::Document(op)) = call {
            self.on_document_outcome(op, &outcome);
        }
        let next = self.workload.on_outcome(serial, outcome, &mut self.history);
        if let Some(attempt) = next {
            self.send_request(attempt);
        }
    }

    pub(super) fn step_workload(&mut self) {
        let count = self.begin_operations();
        if self.faults_on {
            let at = self.now + (0..count).map(|_| self.workload.next_delay()).sum::<u64>();
            self.queue.push(at, Event::Operation);
        }
    }

    pub(super) fn step_operator(&mut self) {
        self.maybe_revoke();
        let config = Arc::clone(self.rings.newest());
        if !self.remove_dead_nodes()
            && let Some(request) = self.operator.next_request(&config)
        {
            self.send_admin(request);
        }
        if self.faults_on {
            let at = self.now + self.operator.next_delay();
            self.queue.push(at, Event::Operator);
        }
    }

    /// Returns the operator's follow-up request to a response, if any.
    fn operator_follow_up(&mut self, response: &Response) -> Option<Request> {
        let is_awaited = !self.dead_members().is_empty();
        if is_awaited && let Some(site) = self.site_oracle.lost_site {
            let steps = self.site_removal_steps(site);
            return self.operator.next_staging_request(&steps, response);
        }
        let is_at_work = (self.faults_on || is_awaited) && self.options.ring_interval.is_some();
        is_at_work.then(|| self.operator.follow_up(response))?
    }

    /// Sends an operator's request to some node.
    pub fn send_admin(&mut self, request: Request) {
        let mut target = self.operator.pick_node();
        // A removal takes three successful requests in a row, which may not happen in time if any of them can
        // go to the dead node.
        while self.node_loss.dead.contains(&target) && self.are_faults_paused_for_removal() {
            target = (target + 1) % self.processes.len();
        }
        self.send_admin_to(target, request);
    }

    /// Sends an operator's request to the node with this index. Returns its serial number.
    pub(crate) fn send_admin_to(&mut self, target: usize, request: Request) -> u64 {
        let client = self.options.workload.clients;
        let attempt = self.workload.attempt(client, target, OPERATOR_TIMEOUT, Call::Admin, request);
        let serial = attempt.serial;
        self.send_request(attempt);
        serial
    }

    /// Begins the next operation of a random client.
    pub(crate) fn start_operation(&mut self) {
        let attempt = self.next_attempt();
        self.send_request(attempt);
    }

    pub(super) fn next_attempt(&mut self) -> Attempt {
        let attempt = self.workload.next_op(self.now, &mut self.history, &self.read_oracle);
        if let Some(pause) = self.workload.hedge_delay(&attempt) {
            self.queue.push(self.now + pause, Event::HedgeWrite(attempt.serial));
        }
        attempt
    }

    /// Sends a client's request over the network to its node.
    pub fn send_request(&mut self, attempt: Attempt) {
        let arrival = self.network.client_send(self.now);
        self.plan_request(attempt, arrival);
    }

    /// Schedules a request to arrive at `arrival`, or to be lost if that is `None`.
    pub(crate) fn plan_request(&mut self, mut attempt: Attempt, arrival: Option<u64>) {
        self.route_to_client_site(&mut attempt);
        self.route_to_shard(&mut attempt);
        // In the recovery phase, clients skip permanently dead nodes. The operator avoids a lost site
        // immediately.
        let avoids = !self.faults_on
            || (self.site_oracle.lost_site.is_some() && matches!(attempt.call, Call::Admin));
        let site = self.options.sites.site(attempt.target);
        // A client stays in its site if only one node of it has died.
        let is_usable = |node: usize| {
            !self.node_loss.dead.contains(&node)
                && (!self.options.sites.loses_one_node || self.options.sites.site(node) == site)
        };
        while avoids && !is_usable(attempt.target) {
            attempt.target = (attempt.target + 1) % self.processes.len();
        }
        if self.trace.prints() {
            let Attempt { serial, client, target, request, .. } = &attempt;
            let name = &self.processes[*target].name;
            self.trace
                .log(self.now, format_args!("client {client} -> {name}: {serial} {request:?}"));
        }
        self.plan_cancel(&attempt);
        let timeout_at = self.now + self.workload.client_timeout();
        self.queue.push(timeout_at, Event::ClientOutcome(attempt.serial, CallOutcome::Timeout));
        if let Some(at) = arrival {
            let mut attempt = Box::new(attempt);
            if self.options.encode_messages {
                attempt.request = codec::reencode_request(&attempt.request);
            }
            self.queue.push(at, Event::Request(attempt));
        }
    }

    /// Sends a response back to its client.
    pub(crate) fn send_response(
        &mut self,
        serial: u64,
        response: Response,
        seen: Option<ReadContext>,
    ) {
        let response = if self.options.encode_messages {
            codec::reencode_response(&response)
        } else {
            response
        };
        let outcome = CallOutcome::Response(Box::new(response), seen);
        if let Some(at) = self.network.client_send(self.now) {
            self.queue.push(at, Event::ClientOutcome(serial, outcome));
        }
    }

    pub(super) fn reply(&mut self, node: usize, machine: &Node, request: u64, response: Response) {
        let waiting = self.processes[node].open_requests.remove(&request);
        self.trace.hash_event(self.now, node as u64, request);
        match waiting {
            Some(waiting) => {
                let config = machine.state_view().config();
                if self.check_batch_reply(node, config, waiting.attempt.serial, &response) {
                    return;
                }
                let result = self.observe_response(node, machine, &waiting.attempt, &response);
                self.record_check(result);
                self.check_counted_replicas(node, config, &waiting.attempt, &response);
                self.check_strong_rejection(node, &waiting, &response);
                // Check availability only if the node has the newest ring: otherwise it does not know the
                // replicas of keys.
                let newest = self.rings.newest().epoch;
                let serves = machine.state_view().is_data_directory_trusted()
                    || machine.state_view().is_registered_in_site_only();
                if serves && machine.state_view().config().epoch == newest {
                    self.check_availability(node, &waiting, &response);
                    self.check_feed_rejection(node, &waiting, &response);
                    self.record_check(self.check_zones(node, &waiting, &response));
                } else {
                    self.exempt_outdated_node(&waiting, &response);
                }
                self.check_reply(node, &waiting.attempt, response);
            }
            None => self.fail_on_second_reply(node, request),
        }
    }
}
