//! Injects scheduled faults into the nodes of a `quorate dev` cluster while the load runs.
//!
//! Times count from the start of the measurement. `quorate dev node` carries out each fault, so a
//! restarted node keeps its identity.

use std::{
    os::unix::process::CommandExt as _, path::Path, process::Command, str::FromStr, time::Duration,
};

use crate::system_stats::quorate_binary;

/// The subcommands of `quorate dev node`, which are also the actions that a fault may name.
const ACTIONS: [&str; 5] = ["kill", "start", "stop", "pause", "resume"];

/// The faults of a run, ordered by time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FaultSchedule(Vec<NodeFault>);

/// One action on one node, such as `kill n2 @10s`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeFault {
    pub(crate) at: Duration,
    action: String,
    node: u32,
}

impl FaultSchedule {
    pub(crate) fn last_fault_at(&self) -> Option<Duration> {
        self.0.last().map(|fault| fault.at)
    }

    pub(crate) fn faults(&self) -> &[NodeFault] {
        &self.0
    }
}

impl FromStr for FaultSchedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut faults = text
            .split(',')
            .map(|part| part.trim().parse())
            .collect::<Result<Vec<NodeFault>, _>>()?;
        faults.sort_by_key(|fault| fault.at);
        Ok(Self(faults))
    }
}

impl FromStr for NodeFault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |problem: &str| {
            Err(format!(
                "{problem} in {text:?}; write a fault like \"kill n2 @10s\", where the action is one \
                 of {}",
                ACTIONS.join(", ")
            ))
        };
        let [action, node, at] = text.split_whitespace().collect::<Vec<_>>()[..] else {
            return invalid("expected three words");
        };
        if !ACTIONS.contains(&action) {
            return invalid("unknown action");
        }
        let number = node.strip_prefix('n').and_then(|number| number.parse().ok());
        let Some(node) = number.filter(|number| *number > 0) else {
            return invalid("invalid node name");
        };
        let Some(Ok(at)) = at.strip_prefix('@').map(humantime::parse_duration) else {
            return invalid("invalid time");
        };
        Ok(Self { at, action: action.to_owned(), node })
    }
}

impl NodeFault {
    /// Returns the action and the node, as on the command line.
    pub(crate) fn name(&self) -> String {
        format!("{} n{}", self.action, self.node)
    }

    /// Runs `quorate dev node` for this fault, and blocks until that command ends.
    pub(crate) fn inject(&self, dir: &Path) -> Result<(), String> {
        let program = quorate_binary();
        let output = Command::new(&program)
            .args(["dev", "node", &self.action, &self.node.to_string(), "--dir"])
            .arg(dir)
            // Use a separate process group, so that Ctrl-C cannot interrupt the action.
            .process_group(0)
            .output()
            .map_err(|error| format!("{} cannot be run: {error}", program.display()))?;
        if output.status.success() {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&output.stderr);
        Err(text.lines().last().unwrap_or("it failed").to_owned())
    }
}

/// Returns the actions that bring back the nodes that the `injected` faults have left stopped or paused.
pub(crate) fn recovery_actions<'a>(
    injected: impl IntoIterator<Item = &'a NodeFault>,
) -> Vec<NodeFault> {
    let mut actions: Vec<NodeFault> = Vec::new();
    for fault in injected {
        actions.retain(|action| action.name() != fault.name());
        let action = match &*fault.action {
            "kill" | "stop" => "start".to_owned(),
            "pause" => "resume".to_owned(),
            _ => continue,
        };
        actions.retain(|action| action.node != fault.node);
        actions.push(NodeFault { action, ..*fault });
    }
    actions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_schedule_is_sorted_by_time() {
        let schedule: FaultSchedule =
            "start n2 @20s, kill n2 @10s,pause n10 @500ms".parse().unwrap();
        let all: Vec<_> =
            schedule.faults().iter().map(|fault| (fault.name(), fault.at.as_millis())).collect();
        let expected = [("pause n10", 500), ("kill n2", 10_000), ("start n2", 20_000)];
        assert_eq!(all, expected.map(|(name, at)| (name.to_owned(), at)));
        assert_eq!(schedule.last_fault_at(), Some(Duration::from_secs(20)));
    }

    #[test]
    fn recovery_reverts_only_faults_still_active() {
        let text = "kill n1 @1s, pause n2 @2s, pause n3 @3s, start n1 @4s, kill n3 @5s";
        let actions = recovery_actions(text.parse::<FaultSchedule>().unwrap().faults());
        let names: Vec<_> = actions.iter().map(NodeFault::name).collect();
        assert_eq!(names, ["resume n2", "start n3"]);
    }

    #[test]
    fn invalid_fault_spec_reports_its_problem() {
        for (text, problem) in [
            ("", "three words"),
            ("kill n2", "three words"),
            ("kill n2 @1s,", "three words"),
            ("burn n2 @1s", "unknown action"),
            ("kill 2 @1s", "invalid node"),
            ("kill n0 @1s", "invalid node"),
            ("kill n2 1s", "invalid time"),
            ("kill n2 @soon", "invalid time"),
        ] {
            let error = text.parse::<FaultSchedule>().unwrap_err();
            assert!(error.contains(problem), "{text:?}: {error}");
        }
    }
}
