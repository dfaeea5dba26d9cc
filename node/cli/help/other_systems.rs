//! Maps the command names of Cassandra, Riak, etcd, Consul and Redis to Quorate's commands.

/// Words that only introduce a command, as in `nodetool decommission` and `member add`.
const PREFIXES: &[&str] =
    &["nodetool", "admin", "operator", "node", "member", "endpoint", "cluster", "ring", "stage"];

/// Each group of names, in lower case and without punctuation, with the commands that do their work here.
const EQUIVALENTS: &[(&[&str], &[&str])] = &[
    (&["decommission", "leave", "shrink", "delnode"], &["ring stage leave NODE"]),
    (&["remove", "removenode"], &["ring stage leave NODE", "ring stage remove NODE --dead"]),
    (&["assassinate", "forceremove", "forceleave", "forget"], &["ring stage remove NODE --dead"]),
    (
        &["add", "addnode", "join", "meet", "grow", "scale", "expand", "bootstrap"],
        &["init --add HOST", "ring stage join NODE"],
    ),
    (&["replace", "replacenode", "forcereplace"], &["ring stage replace OLD NEW"]),
    (&["rebalance", "reshard", "reweight", "move"], &["ring stage weight NODE WEIGHT"]),
    (&["status", "ringstatus", "memberstatus", "ringready"], &["cluster status", "ring transfers"]),
    (&["members", "nodes", "info", "health", "describecluster", "gossipinfo"], &["cluster status"]),
    (&["netstats", "transfers", "handoff", "progress"], &["ring transfers", "hints"]),
    (&["describering", "partitions", "slots", "ownership"], &["ring show"]),
    (&["getendpoints", "keyslot"], &["ring show --key BUCKET KEY"]),
    (&["plan"], &["ring plan"]),
    (&["commit", "apply"], &["ring commit DIGEST"]),
    (&["clear"], &["ring unstage"]),
    (&["cancel"], &["ring abort", "ring unstage"]),
    (&["cleanup"], &["ring wait", "compact"]),
    (&["compact", "defrag"], &["compact"]),
    (&["repair"], &["repair"]),
    (&["snapshot", "bgsave"], &["backup DIR"]),
    (&["drain", "cordon"], &["drain NODE"]),
    (&["uncordon"], &["drain NODE --undo"]),
    (&["transferlimit", "setstreamthroughput"], &["ring transfer-share PERCENT"]),
];

/// Returns the commands that do what `words` would do in another system. `words` exclude the program's name.
pub(super) fn equivalent_commands<'a>(
    words: impl IntoIterator<Item = &'a str>,
) -> Option<&'static [&'static str]> {
    let names = words.into_iter().map(|word| word.to_lowercase().replace(['-', '_'], ""));
    let mut names = names.filter(|name| name != "help").peekable();
    let mut is_about_nodes = false;
    while names.next_if(|name| PREFIXES.contains(&name.as_str())).is_some() {
        is_about_nodes = true;
    }
    let name = names.next()?;
    let name = if is_about_nodes && name == "list" { "members" } else { &name };
    let found = EQUIVALENTS.iter().find(|(names, _)| names.contains(&name));
    found.map(|(_, commands)| *commands)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::arguments::{Cli, Command};

    #[test]
    fn every_equivalent_is_a_command() {
        for command in EQUIVALENTS.iter().flat_map(|(_, commands)| *commands) {
            let line = format!("quorate {command}").replace("WEIGHT", "2").replace("PERCENT", "50");
            let cli =
                Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{error}"));
            assert!(!matches!(cli.command, Command::Other(_)), "{line}");
        }
    }
}
