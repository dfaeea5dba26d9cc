//! Tests every combination of a disk fault and a cluster state.
//!
//! One replica of every key stays intact, so no case may lose an acknowledged write.

mod disk_faults;
mod workload;

use std::{fs, thread, time::Duration};

use quorate_harness::{DevCluster, cli_output::stdout_of, wait_until, words};
use serde_json::{Value, json};

use self::{
    disk_faults::{Fault, FaultyDisk},
    workload::{
        Availability::{Optional, Required},
        Workload,
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Stable,
    Joining,
    NodeDead,
    NodeRebuilding,
    /// The same fault affects both n1 and n2.
    SecondNode,
}

/// Declares the tests `FAULT::STATE::ENGINE`. A cell names the engine on which the case runs by default.
macro_rules! table {
    ($($name:ident $fault:ident: $a:tt $b:tt $c:tt $d:tt $e:tt;)*) => {$(
        mod $name {
            table!(@cell $fault stable Stable $a);
            table!(@cell $fault joining Joining $b);
            table!(@cell $fault node_dead NodeDead $c);
            table!(@cell $fault node_rebuilding NodeRebuilding $d);
            table!(@cell $fault second_node SecondNode $e);
        }
    )*};
    (@cell $fault:ident $name:ident $state:ident $sample:tt) => {
        mod $name {
            use crate::pairs::{Fault, State, run};

            table!(@test fjall $sample fn fjall() { run(Fault::$fault, State::$state, "fjall"); });
            #[cfg(feature = "rocksdb")]
            table!(@test rocksdb $sample fn rocksdb() { run(Fault::$fault, State::$state, "rocksdb"); });
        }
    };
    (@test fjall fjall $test:item) => { #[test] $test };
    (@test rocksdb rocksdb $test:item) => { #[test] $test };
    (@test $engine:tt $sample:tt $test:item) => { #[test] #[ignore = "not in the sample"] $test };
}

// The last two rows need permission to create a user namespace, so `.ci/run` selects their cases by name.
table! {
    //                              stable   joining  dead     rebuilding  second node
    flipped_bit FlippedBit:         -        rocksdb  -        -           rocksdb;
    truncated_table TruncatedTable: fjall    -        -        -           -;
    missing_table MissingTable:     -        -        rocksdb  -           -;
    read_error ReadError:           -        -        -        rocksdb     -;
    no_space NoSpace:               -        -        -        -           -;
    no_inodes NoInodes:             -        -        -        -           -;
}

/// The node that is dead or rebuilding.
const DOWN_NODE: u16 = 3;

fn run(fault: Fault, state: State, engine: &str) {
    let loses_store =
        engine == "fjall" && matches!(fault, Fault::TruncatedTable | Fault::MissingTable);
    let has_one_victim = matches!(state, State::Stable | State::Joining);
    // Size the cluster so that a majority keeps its stores, and at least three members remain.
    let nodes =
        if loses_store && !has_one_victim { 5 } else { 3 + u16::from(state == State::NodeDead) };
    let dev = DevCluster::with_engine(nodes, engine);
    let mut data = Workload::new(&dev);
    data.write(0, Required);
    dev.wait_until_settled();
    dev.ok(&["compact"]);
    data.write(1, Required);
    let victims = 1..=1 + u16::from(state == State::SecondNode);
    let mut disks: Vec<_> =
        victims.map(|number| FaultyDisk::prepare(&dev, number, fault)).collect();
    dev.wait_until_settled();

    inject_fault_in_state(&dev, &mut disks, fault, state);
    for disk in &disks {
        data.check_node(&dev, disk.number);
    }
    let availability = if has_one_victim { Required } else { Optional };
    data.write(2, availability);
    poll_status(&dev, "the nodes have hit the fault", |status| {
        let has_hit_fault = disks.iter().all(|disk| disk.has_hit_fault(status));
        if !has_hit_fault {
            // Compact as well, because nothing else reads a block whose rows have all been overwritten.
            dev.run(&words("scrub --timeout 3s"));
            dev.run(&words("compact --timeout 3s"));
        }
        has_hit_fault
    });
    data.check(2, availability);

    if fault.is_exhaustion() {
        disks.iter_mut().for_each(FaultyDisk::free_space);
    }
    poll_status(&dev, "the cluster has recovered", |status| {
        for disk in &mut disks {
            // fjall stops when a write or a compaction fails.
            if engine == "fjall"
                && (fault.is_exhaustion() || fault == Fault::ReadError)
                && !dev.is_running(disk.number)
            {
                disk.start();
            }
            // In the other states, the node abandons its store itself once its peers confirm their copies.
            if loses_store && !matches!(state, State::Stable | State::NodeRebuilding) {
                disk.abandon_if_advised(status);
            }
        }
        if !has_one_victim {
            accept_loss_if_advised(&dev, status, nodes);
        }
        if state == State::NodeDead {
            remove_dead_node_if_advised(&dev, status);
        }
        is_healthy(
            status,
            nodes + u16::from(state == State::Joining) - u16::from(state == State::NodeDead),
        )
    });
    assert!(
        loses_store || !disks.iter().any(FaultyDisk::has_abandoned_store),
        "a node has abandoned its store"
    );
    dev.ok(&words("ring wait"));
    dev.wait_until_settled();
    // Verify before reading, because read repair would hide an incomplete recovery.
    dev.retry(&["verify"]);
    data.check(3, Required);
    data.write(3, Required);
    dev.ok(&["compact"]);
    data.check(3, Required);
}

/// Injects `fault` and puts the cluster into `state`, so that both are in effect together.
fn inject_fault_in_state(
    dev: &DevCluster,
    disks: &mut [FaultyDisk<'_>],
    fault: Fault,
    state: State,
) {
    if state == State::Joining {
        dev.ok(&words("dev add"));
        dev.retry(&words("ring stage join n4"));
    }
    for disk in &mut *disks {
        if !fault.is_exhaustion() {
            dev.node("stop", disk.number);
        }
        disk.inject(disk.number == 1 && state != State::NodeRebuilding);
    }
    match state {
        State::Stable | State::SecondNode => {}
        // The join cannot finish without n1, so it is still in progress during the fault.
        State::Joining => {
            let epoch = || {
                wait_until("n2 responds", || {
                    dev.run_on(2, &words("ring show")).json["epoch"].as_u64()
                })
            };
            let before = epoch();
            wait_until("the join is committed", || {
                try_commit(dev);
                epoch() > before
            });
        }
        State::NodeDead | State::NodeRebuilding => dev.node("kill", DOWN_NODE),
    }
    if !fault.is_exhaustion() {
        disks.iter_mut().for_each(FaultyDisk::start);
    }
    if state == State::NodeRebuilding {
        fs::remove_dir_all(dev.path(&format!("node{DOWN_NODE}/data"))).unwrap();
        // The node may not become ready while the fault lasts.
        dev.run(&["dev", "node", "start", &DOWN_NODE.to_string()]);
    }
}

/// Polls `cluster status` until `is_done`, only once per second so as to leave CPU time for the nodes.
#[track_caller]
fn poll_status(dev: &DevCluster, what: &str, mut is_done: impl FnMut(&Value) -> bool) {
    wait_until(what, || {
        let status = dev.run(&words("cluster status")).json;
        if is_done(&status) {
            return Ok(());
        }
        thread::sleep(Duration::from_secs(1));
        Err(status.to_string())
    });
}

/// Runs `accept-loss` if advised. One intact replica of three cannot prove the state of a strong key, and
/// nodes that take its range over inherit the loss.
fn accept_loss_if_advised(dev: &DevCluster, status: &Value, nodes: u16) {
    for node in (1..=nodes).map(|number| format!("n{number}")) {
        if status.to_string().contains(&format!("accept-loss {node}")) {
            dev.run(&["accept-loss", &node, "--yes"]);
        }
    }
}

fn remove_dead_node_if_advised(dev: &DevCluster, status: &Value) {
    let remedy = format!("ring stage remove n{DOWN_NODE} --dead");
    if status["cluster"]["ring_state"] == "stable"
        && stdout_of(dev, "cluster status").contains(&remedy)
        && dev.run(&words(&remedy)).exit == 0
    {
        try_commit(dev);
    }
}

/// Commits the staged change through the healthy n2. A commit that times out may still take effect.
fn try_commit(dev: &DevCluster) {
    if let Some(digest) = dev.run_on(2, &words("ring plan")).json["digest"].as_str() {
        dev.run_on(2, &["ring", "commit", digest]);
    }
}

fn is_healthy(status: &Value, members: u16) -> bool {
    let is_node_healthy = |node: &Value| {
        let mut conditions = node["conditions"].as_array().unwrap().iter();
        node["state"] == "up"
            && node["version"] != ""
            && node["gaps"] == 0
            && node["rebuilding"] == false
            && node["stalls"] == json!([])
            && conditions.all(|condition| condition["kind"] == "corruption_found")
    };
    status["nodes"].as_array().is_some_and(|nodes| {
        nodes.len() == usize::from(members) && nodes.iter().all(is_node_healthy)
    })
}
