//! Schedules disk operations and the delivery of their completions.
//!
//! A real node is notified of a commit after it ends, so reads may return writes whose completion is still
//! pending. A read accesses the data at some time between its command and its completion. Reads can therefore
//! overtake each other and commits, and their results may be outdated.

use quorate_model::storage::{Command, Completion};

use crate::{
    simulated_node::{Input, PlannedCrash},
    world::{Event, World},
};

impl World {
    /// Carries out a store command of a node.
    pub(crate) fn store(&mut self, node: usize, command: Command) {
        let result = self.check_residency(node, &command);
        self.record_check(result);
        self.record_check(self.check_removals(node, &command));
        let process = &mut self.processes[node];
        if !matches!(command, Command::Write { .. }) {
            let at = self.now + process.disk.half_read_latency();
            self.queue.push(at, Event::DiskRead(node, process.boot_count, Box::new(command)));
        } else if let Some(at) = process.disk.submit(self.now, command) {
            self.queue.push(at, Event::DiskCommit(node, process.boot_count));
        }
    }

    /// Executes a disk read or scan at its scheduled time, unless the process that asked for it has crashed
    /// since.
    pub(crate) fn read(&mut self, node: usize, boot: u32, command: Command) {
        let process = &mut self.processes[node];
        if process.boot_count != boot || process.machine.is_none() {
            return;
        }
        let disk = &mut process.disk;
        if disk.hangs() && !disk.hangs_after_access() {
            return disk.suspend_read(Event::DiskRead(node, boot, Box::new(command)));
        }
        let event = Event::DiskCompletions(node, boot, disk.read(command));
        if disk.hangs() {
            disk.suspend_read(event);
        } else {
            self.queue.push(self.now + disk.half_read_latency(), event);
        }
    }

    /// Makes the further reads of a node's disk hang.
    pub fn hang_reads(&mut self, node: usize) {
        self.processes[node].disk.set_hanging(true);
        self.record_health();
    }

    /// Resumes a node's hanging disk reads, in random order.
    pub fn resume_reads(&mut self, node: usize) {
        let disk = &mut self.processes[node].disk;
        for step in disk.release_reads() {
            self.queue.push(self.now + disk.half_read_latency(), step);
        }
        self.record_health();
    }

    /// Ends the current commit of a node's disk, unless the process that began it has died.
    pub(crate) fn commit(&mut self, node: usize, boot: u32) {
        let process = &mut self.processes[node];
        if process.boot_count != boot || process.machine.is_none() {
            return;
        }
        if let Some(PlannedCrash::OnCommit(duration)) = process.planned_crash {
            self.crash(node, Some(duration));
            return;
        }
        let (completions, next) = process.disk.finish_commit(self.now);
        let completes_at = process.disk.completion_time(self.now);
        if let Some(at) = next {
            self.queue.push(at, Event::DiskCommit(node, boot));
        }
        self.check_hints(node);
        self.check_closed_gaps(node);
        self.record_inherited_gaps(node);
        if completes_at <= self.now {
            self.deliver_completions(node, boot, completions);
        } else {
            self.queue.push(completes_at, Event::DiskCompletions(node, boot, completions));
        }
    }

    /// Passes the results of store commands from a node's disk to the node.
    pub(crate) fn deliver_completions(
        &mut self,
        node: usize,
        boot: u32,
        completions: Vec<Completion>,
    ) {
        if self.processes[node].boot_count != boot {
            return;
        }
        for completion in completions {
            self.handle_input(node, Input::Completion(completion));
        }
        self.check_deleted_records(node);
    }
}
