//! Decides when nodes learn what their disks have done.
//!
//! A real node learns of a commit after it ends, so its reads may show writes that it does not know to
//! be complete. It handles other inputs between a scan and its answer. In some runs, scans are answered
//! at once, or wait for earlier store commands.

use quorate_core::{
    node::Node,
    storage::{Command, Completion},
};

use crate::{
    options::Scans,
    process::{Doom, Input},
    world::{Event, World},
};

impl World {
    /// Carries out a store command of a node.
    pub(crate) fn store(&mut self, node: usize, machine: &mut Node, command: Command) {
        let process = &mut self.processes[node];
        match command {
            Command::Read { ticket, table, key } if self.options.disk.reads_at_once => {
                let moment = process.clock.moment(self.now);
                machine.handle_completion(moment, process.disk.read(ticket, table, &key));
            }
            Command::Scan { .. } if self.options.disk.scans == Scans::AtOnce => {
                let moment = process.clock.moment(self.now);
                for completion in process.disk.scan(command) {
                    machine.handle_completion(moment, completion);
                }
            }
            Command::Scan { .. } if self.options.disk.scans == Scans::Later => {
                let page = process.disk.scan(command);
                let at = self.now + process.disk.time_of_page();
                self.queue.plan(at, Event::Told(node, process.life, page));
            }
            Command::Read { .. } | Command::Scan { .. } | Command::Write { .. } => {
                if let Some(at) = process.disk.submit(self.now, command) {
                    self.queue.plan(at, Event::Disk(node, process.life));
                }
            }
        }
    }

    /// Ends the current commit of a node's disk, unless the process that began it has died.
    pub(crate) fn commit(&mut self, node: usize, life: u32) {
        let process = &mut self.processes[node];
        if process.life != life || process.machine.is_none() {
            return;
        }
        if let Some(Doom::InStep(lasts)) = process.doom {
            self.crash(node, Some(lasts));
            return;
        }
        let (completions, next) = process.disk.finish(self.now);
        let told = process.disk.told_at(self.now);
        if let Some(at) = next {
            self.queue.plan(at, Event::Disk(node, life));
        }
        self.check_hints(node);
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
