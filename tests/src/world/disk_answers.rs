//! Decides when nodes learn what their disks have done.
//!
//! A real node learns of a commit after it ends, so its reads may show writes that it does not know to
//! be complete. A read looks at the data at some time between the command and its answer. So reads
//! overtake each other and the commits, and their answers may be outdated.

use quorate_core::storage::{Command, Completion};

use crate::{
    process::{Input, PlannedCrash},
    world::{Event, World},
};

impl World {
    /// Carries out a store command of a node.
    pub(crate) fn store(&mut self, node: usize, command: Command) {
        let ruling = self.check_residency(node, &command);
        self.rule(ruling);
        self.rule(self.check_removals(node, &command));
        let process = &mut self.processes[node];
        if !matches!(command, Command::Write { .. }) {
            let at = self.now + process.disk.half_a_read();
            self.queue
                .plan(at, Event::Read(node, process.life, Box::new(command)));
        } else if let Some(at) = process.disk.submit(self.now, command) {
            self.queue.plan(at, Event::Disk(node, process.life));
        }
    }

    /// Executes a disk read or scan at its scheduled time, unless the process that asked for it has crashed
    /// since.
    pub(crate) fn read(&mut self, node: usize, life: u32, command: Command) {
        let process = &mut self.processes[node];
        if process.life != life || process.machine.is_none() {
            return;
        }
        let disk = &mut process.disk;
        if disk.hangs() && !disk.hangs_after_looking() {
            return disk.hold(Event::Read(node, life, Box::new(command)));
        }
        let told = Event::Told(node, life, disk.read(command));
        if disk.hangs() {
            disk.hold(told);
        } else {
            self.queue.plan(self.now + disk.half_a_read(), told);
        }
    }

    /// Makes the further reads of a node's disk hang.
    pub fn hang_reads(&mut self, node: usize) {
        self.processes[node].disk.set_hanging(true);
        self.record_health();
    }

    /// Lets the hanging reads of a node's disk go on, in any order.
    pub fn resume_reads(&mut self, node: usize) {
        let disk = &mut self.processes[node].disk;
        for step in disk.release() {
            self.queue.plan(self.now + disk.half_a_read(), step);
        }
        self.record_health();
    }

    /// Ends the current commit of a node's disk, unless the process that began it has died.
    pub(crate) fn commit(&mut self, node: usize, life: u32) {
        let process = &mut self.processes[node];
        if process.life != life || process.machine.is_none() {
            return;
        }
        if let Some(PlannedCrash::InStep(lasts)) = process.planned_crash {
            self.crash(node, Some(lasts));
            return;
        }
        let (completions, next) = process.disk.finish(self.now);
        let told = process.disk.told_at(self.now);
        if let Some(at) = next {
            self.queue.plan(at, Event::Disk(node, life));
        }
        self.check_hints(node);
        self.check_closed_gaps(node);
        self.record_inherited_gaps(node);
        if told <= self.now {
            self.tell(node, life, completions);
        } else {
            self.queue.plan(told, Event::Told(node, life, completions));
        }
    }

    /// Passes the results of store commands from a node's disk to the node.
    pub(crate) fn tell(&mut self, node: usize, life: u32, completions: Vec<Completion>) {
        if self.processes[node].life != life {
            return;
        }
        for completion in completions {
            self.feed(node, Input::Completion(completion));
        }
        self.check_delivered(node);
    }
}
