//! Injects a fault into the disk of one node.

use std::{
    fs::{self, OpenOptions},
    path::Path,
    process::{Command, Stdio},
};

use quorate_harness::{DevCluster, JsonRepl, engine_files::sstables, quorate, wait_until};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    FlippedBit,
    TruncatedTable,
    MissingTable,
    ReadError,
    NoSpace,
    NoInodes,
}

impl Fault {
    /// Whether the fault exhausts space or inodes, and so is injected into a running node. The other faults
    /// are injected while the node is stopped, because its caches would hide them.
    pub(super) const fn is_exhaustion(self) -> bool {
        matches!(self, Self::NoSpace | Self::NoInodes)
    }
}

const LARGE_TMPFS_OPTIONS: &str = "size=4g,nr_inodes=100000";
/// The minimum size of a table file to corrupt. Smaller files may hold only the node's metadata.
const TABLE_BYTES_MIN: u64 = 30_000;

pub(super) struct FaultyDisk<'a> {
    dev: &'a DevCluster,
    pub(super) number: u16,
    fault: Fault,
    /// A shell in the mount namespace in which the data directory is a tmpfs.
    namespace: Option<JsonRepl>,
}

impl<'a> FaultyDisk<'a> {
    /// Restarts the node, which makes `rocksdb` flush the latest writes into a file in level 0.
    pub(super) fn prepare(dev: &'a DevCluster, number: u16, fault: Fault) -> Self {
        let mut disk = Self { dev, number, fault, namespace: None };
        dev.node("stop", number);
        if fault.is_exhaustion() {
            let mut shell = dev.program(Path::new("unshare"));
            shell.args(["--map-root-user", "--mount", "sh"]).env("QUORATE", quorate());
            shell.current_dir(dev.path(&format!("node{number}")));
            disk.namespace = Some(JsonRepl::start(&mut shell));
            disk.shell(&format!(
                "mv data old && mkdir data && mount -t tmpfs -o {LARGE_TMPFS_OPTIONS},mode=700 none data && \
                 cp -r old/. data"
            ));
            disk.start();
        } else {
            dev.node("start", number);
        }
        disk
    }

    fn shell(&mut self, line: &str) {
        let shell = self.namespace.as_mut().unwrap();
        assert_eq!(
            shell.call(&format!("({line}) </dev/null >>node.log 2>&1; echo $?")),
            0,
            "{line}"
        );
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.dev.path(&format!("node{}/{name}", self.number))
    }

    /// Injects the fault. `hits_newest` selects the newest table file, whose loss could expose older values.
    pub(super) fn inject(&mut self, hits_newest: bool) {
        let table = || {
            let mut all = sstables(self.dev, self.number);
            // With more nodes than replicas, a node may own none of the keys with large values.
            let bytes_min = TABLE_BYTES_MIN.min(all.last().expect("a table file").0);
            all.retain(|(bytes, _)| *bytes >= bytes_min);
            all.sort_by_key(|(_, path)| path.metadata().unwrap().modified().unwrap());
            all.remove(if hits_newest { all.len() - 1 } else { 0 }).1
        };
        match self.fault {
            Fault::FlippedBit => {
                let path = table();
                let mut bytes = fs::read(&path).unwrap();
                let at = bytes.len() / 8;
                bytes[at] ^= 1;
                fs::write(path, bytes).unwrap();
            }
            Fault::TruncatedTable => {
                let file = OpenOptions::new().write(true).open(table()).unwrap();
                file.set_len(file.metadata().unwrap().len() / 2).unwrap();
            }
            Fault::MissingTable => fs::remove_file(table()).unwrap(),
            Fault::ReadError => {
                // The hard link prevents a later file from reusing the inode.
                fs::hard_link(table(), self.path("bad-file")).unwrap();
                fs::write(self.path("bad_sector.c"), include_str!("bad_sector.c")).unwrap();
                let mut cc = Command::new("cc");
                cc.args(["-o", "bad_sector", "bad_sector.c"]).current_dir(self.path(""));
                assert!(cc.status().expect("a C compiler").success());
            }
            Fault::NoSpace => {
                self.shell("mount -o remount,size=16m data && ! cat /dev/zero >data/ballast 2>&-");
            }
            Fault::NoInodes => self.shell(
                "mount -o remount,nr_inodes=200 data && ! touch $(seq -f data/ballast%g 200) 2>&-",
            ),
        }
    }

    /// Starts the node, and waits until it is ready or logs that its store cannot be opened.
    pub(super) fn start(&mut self) {
        let number = self.number;
        if self.namespace.is_some() {
            return self.shell(&format!("\"$QUORATE\" dev node start {number} --dir .."));
        }
        let mut start = self.dev.program(quorate());
        if self.fault == Fault::ReadError {
            start = self.dev.program(&self.path("bad_sector"));
            start.arg(self.path("bad-file")).arg(quorate());
        }
        start.args(["dev", "node", "start", &number.to_string()]);
        let mut start = start.stdout(Stdio::null()).spawn().unwrap();
        wait_until("the node has started", || {
            start.try_wait().unwrap().is_some() || self.has_failed_to_open()
        });
        start.kill().unwrap();
        start.wait().unwrap();
    }

    fn has_failed_to_open(&self) -> bool {
        self.dev.log(self.number).contains("cannot be opened")
    }

    pub(super) fn has_abandoned_store(&self) -> bool {
        self.path("data/engine.refused-1").exists()
    }

    /// Returns the message of one of the node's conditions in `cluster status`.
    fn condition(&self, status: &serde_json::Value, kind: &str) -> Option<String> {
        let conditions = status["nodes"][usize::from(self.number) - 1]["conditions"].as_array()?;
        let found = conditions.iter().find(|condition| condition["kind"] == kind)?;
        found["message"].as_str().map(str::to_owned)
    }

    /// Whether the node's files, log or status show that it has encountered the fault.
    pub(super) fn has_hit_fault(&self, status: &serde_json::Value) -> bool {
        if !self.fault.is_exhaustion() {
            return self.path("data/engine.damaged-1").exists()
                || self.has_abandoned_store()
                || self.has_failed_to_open();
        }
        self.condition(status, "disk_full").is_some()
            || !self.dev.is_running(self.number)
                && self.dev.log(self.number).contains("No space left")
    }

    pub(super) fn free_space(&mut self) {
        self.shell(&format!("rm data/ballast* && mount -o remount,{LARGE_TMPFS_OPTIONS} data"));
    }

    /// Abandons an unopenable store, if `cluster status` advises that.
    pub(super) fn abandon_if_advised(&self, status: &serde_json::Value) {
        if let Some(advice) = self.condition(status, "store_unopenable")
            && !self.has_abandoned_store()
        {
            assert!(advice.contains("engine/ABANDON"), "{advice}");
            // Ignore errors: the node may just have moved the directory aside.
            let _ = fs::write(self.path("data/engine/ABANDON"), "");
        }
    }
}
