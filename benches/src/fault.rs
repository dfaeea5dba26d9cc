//! Injects scheduled faults into a `quorate dev` cluster while the load runs.
//!
//! Times count from the start of the measurement. `quorate dev` carries out each fault, so a restarted node
//! keeps its identity, and a network partition is the same as one of `quorate dev cut`.

use std::{
    iter,
    net::TcpStream,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
    str::FromStr,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{self, RecvTimeoutError, SyncSender},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::{
    message_and_sync_counts::DevNodeConfig, system_stats::quorate_binary, terminal::print_note,
    units,
};

/// The faults of a run, ordered by time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FaultSchedule(Vec<Fault>);

/// One action, such as `kill n2 @10s` or `cut n1,n2 @10s`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fault {
    at: Duration,
    action: Action,
    /// The numbers of the nodes: one side of a cut, none for a heal, and otherwise one.
    nodes: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Action {
    Kill,
    Start,
    Stop,
    Pause,
    Resume,
    Cut,
    Heal,
}

/// What decides whether a fault can be injected into a node.
#[derive(Clone, Copy, Debug)]
struct DevNode {
    is_running: bool,
    can_be_cut: bool,
}

impl FaultSchedule {
    pub(crate) fn last_fault_at(&self) -> Option<Duration> {
        self.0.last().map(|fault| fault.at)
    }

    /// Fails with the reason if a fault cannot be injected into the cluster in `dir`.
    pub(crate) fn check(&self, dir: &Path) -> Result<(), String> {
        let config = |number| DevNodeConfig::read(&dir.join(format!("node{number}/node.toml")));
        let nodes = (1..=u16::MAX).map_while(config).map(|config| DevNode {
            // The kernel also accepts connections for a paused node.
            is_running: TcpStream::connect(config.http).is_ok(),
            can_be_cut: config.dev_cut_file.is_some(),
        });
        let mut nodes: Vec<_> = nodes.collect();
        if nodes.is_empty() {
            return Err(format!(
                "there is no `quorate dev` cluster in {}. Name its directory with --dir. For any other \
                 cluster, omit --fault, and cause the faults yourself during the run",
                dir.display()
            ));
        }
        self.0.iter().try_for_each(|fault| fault.simulate(&mut nodes))?;
        tempfile::tempfile_in(dir).map_err(|error| {
            format!("{}: {error}. Run as the user who started the cluster", dir.display())
        })?;
        run_quorate(Command::new(quorate_binary()).arg("--version"))
            .map_err(|error| format!("{error}. Put it in PATH, or beside this program"))
    }
}

impl FromStr for FaultSchedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut faults: Vec<Fault> = Vec::new();
        let mut rest = Some(text);
        while let Some(text) = rest {
            // A comma before the time separates nodes, and one after it separates faults.
            let end = text.find('@').and_then(|at| Some(at + text[at..].find(',')?));
            faults.push(text[..end.unwrap_or(text.len())].trim().parse()?);
            rest = end.map(|end| &text[end + 1..]);
        }
        faults.sort_by_key(|fault| fault.at);
        Ok(Self(faults))
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |problem: &str| {
            format!(
                "{problem} in {text:?}; write faults like \"kill n2 @10s\" (or start, stop, pause, \
                 resume), \"cut n1,n2 @10s\" and \"heal @20s\""
            )
        };
        let (what, at) = text.split_once('@').ok_or_else(|| invalid("missing time"))?;
        let at = units::parse_duration(at).map_err(|_| invalid("invalid time"))?;
        let mut words = what.split([' ', ',']).filter(|word| !word.is_empty());
        let action = words.next().and_then(|word| Action::from_str(word, false).ok());
        let action = action.ok_or_else(|| invalid("unknown action"))?;
        let number = |word: &str| word.strip_prefix('n')?.parse().ok().filter(|number| *number > 0);
        let nodes: Option<Vec<usize>> = words.map(number).collect();
        let nodes = nodes.ok_or_else(|| invalid("invalid node name"))?;
        match (action, nodes.len()) {
            (Action::Heal, 1..) => Err(invalid("heal ends all cuts, so expected no node")),
            (Action::Heal, 0) | (Action::Cut, 1..) | (_, 1) => Ok(Self { at, action, nodes }),
            _ => Err(invalid("expected one node")),
        }
    }
}

impl Fault {
    /// Returns the action and its nodes, as on the command line.
    fn name(&self) -> String {
        let nodes: Vec<_> = self.nodes.iter().map(|number| format!("n{number}")).collect();
        format!("{:?} {}", self.action, nodes.join(",")).trim_end().to_lowercase()
    }

    /// Applies the fault to a model of the cluster. Fails where `quorate dev` would.
    fn simulate(&self, nodes: &mut [DevNode]) -> Result<(), String> {
        let at = units::duration(self.at);
        let impossible = |reason: &str| Err(format!("\"{} @{at}\" {reason}", self.name()));
        let count = nodes.len();
        if self.nodes.iter().any(|number| *number > count) {
            return impossible(&format!("names an unknown node; the nodes are n1 to n{count}"));
        }
        match self.action {
            Action::Cut if (1..=count).all(|number| self.nodes.contains(&number)) => {
                impossible("names all nodes; list only those on one side of the partition")
            }
            Action::Cut if nodes.iter().any(|node| !node.can_be_cut) => {
                impossible("needs dev_cut_file in every node.toml; `quorate dev cut` explains it")
            }
            Action::Cut | Action::Heal => Ok(()),
            Action::Start | Action::Kill | Action::Stop | Action::Pause | Action::Resume => {
                let node = &mut nodes[self.nodes[0] - 1];
                if !node.is_running && self.action != Action::Start {
                    return impossible("names a node that is not running by then; start it first");
                }
                node.is_running = !matches!(self.action, Action::Kill | Action::Stop);
                Ok(())
            }
        }
    }

    /// Runs `quorate dev` for this fault, and blocks until that command ends.
    fn inject(&self, dir: &Path) -> Result<(), String> {
        let is_network = matches!(self.action, Action::Cut | Action::Heal);
        let mut command = Command::new(quorate_binary());
        command.arg("dev").args((!is_network).then_some("node"));
        run_quorate(command.args(self.name().split(' ')).arg("--dir").arg(dir))
    }
}

fn run_quorate(command: &mut Command) -> Result<(), String> {
    // Use a separate process group, so that Ctrl-C cannot interrupt the action.
    let output = command.process_group(0).output();
    let program = command.get_program().display();
    let output = output.map_err(|error| format!("`{program}` cannot be run: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(text.lines().last().unwrap_or("it failed").to_owned())
}

/// Returns the actions that revert what the `injected` faults have left in effect.
fn recovery_actions<'a>(injected: impl IntoIterator<Item = &'a Fault>) -> Vec<Fault> {
    let mut actions: Vec<Fault> = Vec::new();
    for fault in injected {
        let (recovery, nodes) = match fault.action {
            Action::Kill | Action::Stop => (Some(Action::Start), fault.nodes.clone()),
            Action::Pause => (Some(Action::Resume), fault.nodes.clone()),
            Action::Start | Action::Resume => (None, fault.nodes.clone()),
            Action::Cut => (Some(Action::Heal), Vec::new()),
            Action::Heal => (None, Vec::new()),
        };
        actions.retain(|action| action.nodes != nodes);
        actions.extend(recovery.map(|action| Fault { at: fault.at, action, nodes }));
    }
    // Heal first, because a starting node waits for its peers.
    actions.sort_by_key(|fault| fault.action != Action::Heal);
    actions
}

/// A fault that was injected into the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FaultEvent {
    /// When the fault began, in seconds after the start of the measurement.
    pub(crate) at: f64,
    /// How long the fault took to carry out, in seconds.
    pub(crate) took: f64,
    pub(crate) name: String,
    /// The error, if injecting the fault failed.
    pub(crate) error: Option<String>,
}

impl FaultEvent {
    pub(crate) fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    pub(crate) fn text(&self) -> String {
        let outcome = self.error.as_ref().map_or_else(
            || format!("done after {:.1} s", self.took),
            |error| format!("FAILED: {error}"),
        );
        format!("{:>5.1} s  {}  {outcome}", self.at, self.name)
    }
}

/// Injects faults on a thread of its own. Dropping it cancels the remaining faults, and reverts the others.
#[derive(Debug)]
pub(crate) struct FaultInjector {
    dir: PathBuf,
    faults: Vec<Fault>,
    /// One for each of the first `faults`.
    events: Arc<Mutex<Vec<FaultEvent>>>,
    /// The thread, and the channel whose end cancels it.
    running: Option<(JoinHandle<()>, SyncSender<()>)>,
    keeps_node_faults: bool,
}

impl FaultInjector {
    /// Injects the faults at their times after `begin`.
    pub(crate) fn start(schedule: Option<&FaultSchedule>, dir: &Path, begin: Instant) -> Self {
        let faults = schedule.cloned().unwrap_or_default().0;
        let events = Arc::<Mutex<Vec<FaultEvent>>>::default();
        let (cancel, cancelled) = mpsc::sync_channel(0);
        let thread = thread::spawn({
            let (faults, events, dir) = (faults.clone(), events.clone(), dir.to_owned());
            move || {
                for fault in faults {
                    let wait = (begin + fault.at).saturating_duration_since(Instant::now());
                    if cancelled.recv_timeout(wait) != Err(RecvTimeoutError::Timeout) {
                        return;
                    }
                    let at = begin.elapsed().as_secs_f64();
                    let error = fault.inject(&dir).err();
                    let took = begin.elapsed().as_secs_f64() - at;
                    let event = FaultEvent { at, took, name: fault.name(), error };
                    events.lock().unwrap_or_else(PoisonError::into_inner).push(event);
                }
            }
        });
        let running = Some((thread, cancel));
        Self { dir: dir.to_owned(), faults, events, running, keeps_node_faults: false }
    }

    /// Returns the faults that have been injected so far.
    pub(crate) fn events(&self) -> Vec<FaultEvent> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until all faults have been injected, and returns them.
    pub(crate) async fn wait(&self) -> Vec<FaultEvent> {
        while self.running.as_ref().is_some_and(|(thread, _)| !thread.is_finished()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.events()
    }

    /// Heals the network, but leaves stopped and paused nodes as they are.
    pub(crate) fn heal_network(mut self) {
        self.keeps_node_faults = true;
        drop(self);
    }
}

impl Drop for FaultInjector {
    fn drop(&mut self) {
        if let Some((thread, cancel)) = self.running.take() {
            drop(cancel);
            // A panic of the thread has already been printed.
            let _ = thread.join();
        }
        let injected = iter::zip(&self.faults, self.events());
        let injected = injected.filter_map(|(fault, event)| event.error.is_none().then_some(fault));
        for fault in recovery_actions(injected) {
            if fault.action == Action::Heal || !self.keeps_node_faults {
                print_note(&format!("reverting a fault: {}", fault.name()));
                if let Err(error) = fault.inject(&self.dir) {
                    print_note(&error);
                }
            } else {
                print_note(&format!(
                    "left for you: {}. Until then, writes that only this node holds appear lost",
                    fault.name()
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_schedule_is_sorted_by_time() {
        let schedule: FaultSchedule = "heal @20s, cut n1,n2 @10s,pause n10 @500ms".parse().unwrap();
        let all: Vec<_> =
            schedule.0.iter().map(|fault| (fault.name(), fault.at.as_millis())).collect();
        let expected = [("pause n10", 500), ("cut n1,n2", 10_000), ("heal", 20_000)];
        assert_eq!(all, expected.map(|(name, at)| (name.to_owned(), at)));
        assert_eq!(schedule.last_fault_at(), Some(Duration::from_secs(20)));
    }

    #[test]
    fn recovery_reverts_only_faults_still_active() {
        let recovery = |text: &str| -> Vec<_> {
            let schedule: FaultSchedule = text.parse().unwrap();
            recovery_actions(&schedule.0).iter().map(Fault::name).collect()
        };
        let text = "kill n1 @1s, pause n2 @2s, pause n3 @3s, start n1 @4s, kill n3 @5s";
        assert_eq!(recovery(text), ["resume n2", "start n3"]);
        assert_eq!(recovery("kill n1 @1s, cut n1 @2s, cut n2 @3s"), ["heal", "start n1"]);
        assert!(recovery("cut n1 @1s, heal @2s").is_empty());
    }

    #[test]
    fn impossible_fault_is_found_in_advance() {
        let simulate = |text: &str, can_be_cut| {
            let mut nodes =
                [true, true, false].map(|is_running| DevNode { is_running, can_be_cut });
            let schedule: FaultSchedule = text.parse().unwrap();
            schedule.0.iter().try_for_each(|fault| fault.simulate(&mut nodes))
        };
        assert_eq!(simulate("start n3 @1s, pause n3 @2s, cut n1,n3 @3s, heal @4s", true), Ok(()));
        for (text, problem) in [
            ("kill n4 @1s", "n1 to n3"),
            ("cut n1,n2,n3 @1s", "all nodes"),
            ("pause n3 @1s", "not running"),
            ("kill n1 @1s, stop n1 @2s", "\"stop n1 @2s\" names a node that is not running"),
            ("cut n1 @1s", "dev_cut_file"),
        ] {
            let error = simulate(text, false).unwrap_err();
            assert!(error.contains(problem), "{text:?}: {error}");
        }
    }

    #[test]
    fn invalid_fault_spec_reports_its_problem() {
        for (text, problem) in [
            ("", "missing time"),
            ("kill n2", "missing time"),
            ("kill n2 @1s,", "missing time"),
            ("burn n2 @1s", "unknown action"),
            ("kill 2 @1s", "invalid node"),
            ("kill n0 @1s", "invalid node"),
            ("kill n2, start n2 @1s", "invalid node"),
            ("kill n1,n2 @1s", "one node"),
            ("cut @1s", "one node"),
            ("heal n1 @1s", "no node"),
            ("kill n2 @soon", "invalid time"),
        ] {
            let error = text.parse::<FaultSchedule>().unwrap_err();
            assert!(error.contains(problem), "{text:?}: {error}");
        }
    }
}
