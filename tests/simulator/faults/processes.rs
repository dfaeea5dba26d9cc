//! Starts, kills, pauses and resumes nodes, each with all its shards, and sets their clocks.

use quorate_ring::{Member, Shard};

use crate::{
    clients::workload::CallOutcome,
    simulated_node::{Input, Process},
    world::{CONNECTION_ERROR_DELAY, Event, FaultEnd, RESTART_DELAY, World},
};

impl World {
    /// Starts the stopped shards of a node whose stores can be opened, unless it is permanently dead.
    pub fn start(&mut self, node: usize) {
        if self.node_loss.dead.contains(&node) {
            return;
        }
        let shards = self.options.shards_of(node);
        if shards.clone().any(|shard| self.processes[shard].disk.is_full()) {
            // A node cannot start on a full disk, because it must first write to the disk to keep its dots
            // unique. Try again later.
            let fault_end = Event::FaultEnd(FaultEnd::Start(node));
            self.queue.push(self.now + RESTART_DELAY, fault_end);
            return;
        }
        let can_start = |process: &Process| process.machine.is_none() && !process.is_unopenable;
        let stopped: Vec<usize> =
            shards.filter(|shard| can_start(&self.processes[*shard])).collect();
        for &shard in &stopped {
            self.start_shard(shard);
        }
        // A planned crash may follow the first input, and must find all shards running.
        for shard in stopped {
            self.handle_outputs(shard);
            self.handle_input(shard, Input::Timeout);
        }
    }

    fn start_shard(&mut self, node: usize) {
        self.trace.log(self.now, format_args!("{} starts", self.processes[node].name));
        // Simulate join requests by giving node 0 the list of pending members; gossip informs the others.
        // Dead nodes do not repeat their request, but initial members stay listed. With only two neighbours
        // gossip is slow, so all nodes get the list, as if from the admitting member's broadcast.
        // So do shards: each asks all seeds in turn, and node 0's neighbours may all be outside the ring.
        let knows_pending =
            node == 0 || self.options.neighbour_rings == 1 || self.options.has_shards();
        let is_listed = |member: &&Member| {
            let is_dead = |at: usize| self.node_loss.dead.contains(&at);
            let is_initial_member = self.initial_ring.member(member.id).is_some();
            let asks = self.options.shards.asks_to_join && member.shard != Shard::FIRST;
            let has_died = self.node_index(member.id).is_some_and(is_dead);
            knows_pending && (is_initial_member || !(asks || has_died))
        };
        let known: Vec<Member> = self.members.iter().filter(is_listed).cloned().collect();
        self.processes[node].start(self.now, &self.initial_ring, &self.options, &known);
        self.check_stored_tree(node);
        self.check_index_entries(node);
        self.check_due_rows(node);
        self.record_process_start(node);
        self.record_health();
    }

    /// Kills a node with all its shards. It restarts after `duration` nanoseconds, if given.
    pub fn crash(&mut self, node: usize, duration: Option<u64>) {
        if self.processes[node].machine.is_none() {
            return;
        }
        self.crashes += 1;
        for shard in self.options.shards_of(node) {
            self.stop_shard(shard);
        }
        if let Some(duration) = duration {
            let fault_end = FaultEnd::Start(node);
            self.queue.push(self.now + duration, Event::FaultEnd(fault_end));
        }
    }

    /// Kills one shard. Scenarios use this for a node that runs fewer shards than the others.
    pub fn stop_shard(&mut self, node: usize) {
        self.trace.log(self.now, format_args!("{} dies", self.processes[node].name));
        let lost = self.processes[node].crash();
        self.redis_queues.drop_node(node);
        self.record_health();
        self.check_hints(node);
        for waiting in lost {
            // The connection breaks, and the client notices soon.
            let serial = waiting.attempt.serial;
            self.queue.push(
                self.now + CONNECTION_ERROR_DELAY,
                Event::ClientOutcome(serial, CallOutcome::Timeout),
            );
        }
    }

    /// Pauses a node.
    pub fn pause(&mut self, node: usize) {
        self.trace.log(self.now, format_args!("n{} pauses", self.options.node_of(node) + 1));
        for shard in self.options.shards_of(node) {
            self.processes[shard].paused = true;
        }
        self.record_health();
    }

    /// Suspends a node's machine, which pauses the node and stops its monotonic clock.
    ///
    /// If the wall clock stood still as well, the node would use a wrong time until it hears from a peer. No
    /// guarantee covers that moment, so only scenarios do it.
    pub fn suspend(&mut self, node: usize) {
        // Let the node read its wall clock, which may just have stepped back.
        for shard in self.options.shards_of(node) {
            self.handle_input(shard, Input::Timeout);
        }
        if self.processes[node].is_up() {
            self.trace
                .log(self.now, format_args!("n{} is suspended", self.options.node_of(node) + 1));
            for shard in self.options.shards_of(node) {
                self.processes[shard].clock.suspended_at = Some(self.now);
            }
            self.pause(node);
        }
    }

    /// Lets a paused or suspended node continue.
    pub fn resume(&mut self, node: usize) {
        for shard in self.options.shards_of(node) {
            self.resume_shard(shard);
        }
    }

    fn resume_shard(&mut self, node: usize) {
        self.trace.log(self.now, format_args!("{} resumes", self.processes[node].name));
        let process = &mut self.processes[node];
        process.paused = false;
        let slept = process.clock.wake(self.now);
        for waiting in process.open_requests.values_mut() {
            waiting.deadline = (waiting.deadline + slept).max(self.now);
        }
        let backlog = std::mem::take(&mut process.backlog);
        self.record_health();
        // When a real process resumes, its overdue timers race with its queued messages. Here the timers fire
        // first.
        self.handle_input(node, Input::Timeout);
        for input in backlog {
            self.handle_input(node, input);
        }
    }

    /// Sets all wall clocks to this offset, in milliseconds.
    pub fn set_clocks(&mut self, offset_ms: i64) {
        self.clocks_were_wrong = true;
        for process in &mut self.processes {
            process.clock.set_offset(offset_ms);
        }
    }
}
