//! `quorate lock` under signals.

use std::{path::Path, process::Command};

use quorate_harness::{DevCluster, JsonRepl, bash, signal, wait_until, words};

/// Prints the pids of the script's parent (the watchdog) and of a detached child that ignores SIGTERM.
const SIGTERM_IGNORING_SCRIPT: &str = "trap '' TERM; setsid sleep 600 & echo [$PPID,$!]; wait";

fn under_lock(dev: &DevCluster, key: &str, script: &str) -> Command {
    dev.command(&["lock", "locks", key, "--", "sh", "-c", script])
}

#[test]
fn command_never_outlives_its_lock_under_any_signal() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create locks --mode strong"));
    let holders = ["KILL", "STOP", "ILL", "watchdog"].map(|case| {
        let mut holder = JsonRepl::start(&mut under_lock(&dev, case, SIGTERM_IGNORING_SCRIPT));
        let [watchdog, child]: [u32; 2] = serde_json::from_value(holder.read_response()).unwrap();
        match case {
            "watchdog" => signal(watchdog, "KILL"),
            name => signal(holder.pid(), name),
        }
        (case, holder, child)
    });
    for (case, holder, child) in holders {
        // Check `cwd`, which a zombie lacks, so that a dead but unreaped child counts as exited.
        wait_until(case, || !Path::new(&format!("/proc/{child}/cwd")).exists());
        signal(holder.pid(), "CONT");
        assert_eq!(
            holder.wait_for_exit(),
            ["STOP", "watchdog"].contains(&case).then_some(6),
            "{case}"
        );
    }

    // Signal 40 is a real-time signal.
    for (sent, received) in [("USR1", "USR1"), ("ALRM", "ALRM"), ("TERM", "TERM"), ("40", "TERM")] {
        let script = format!("trap 'exit 9' {received}; echo 0; while :; do sleep 0.1; done");
        let mut holder = JsonRepl::start(&mut under_lock(&dev, "caught", &script));
        holder.read_response();
        signal(holder.pid(), sent);
        assert_eq!(holder.wait_for_exit(), Some(9), "{sent}");
        assert_eq!(dev.run(&words("get locks caught")).exit, 3, "{sent}");
    }

    let line = "exec nohup quorate lock locks nohup -- sh -c 'kill -HUP $$; cat'";
    let mut holder = JsonRepl::start(&mut bash(dev.dir.path(), line));
    assert_eq!(holder.call("1"), 1);
    signal(holder.pid(), "HUP");
    assert_eq!(holder.call("2"), 2);
    assert_eq!(holder.wait_for_exit(), Some(0));
    dev.fails(2, "invalid_argument", &words("lock locks missing -- ./missing"));
}
