//! Clients and nodes of release 0.4.0 interpret some phrases of errors, so their wording must not change.

use super::{assert_no_problems, sources};

/// Each phrase, and a path whose sources produce it. `quorate_wire::compat` matches these phrases too.
const PINNED: &[(&str, &str)] = &[
    ("\"; nothing was applied\"", "client/wire/src/error"),
    ("ask for fewer with a lower r\"", "dynamo/src/get"),
    ("ask for fewer with a lower {option}\"", "runtime/src/cluster"),
    ("ask for fewer sites", "runtime/src/cluster"),
    ("\"Retry with the same", "dynamo/src/put"),
    ("\"Retry with the same", "core/src/strong"),
    ("members are up, but a majority", "core/src"),
    ("ring are up, but a majority", "core/src"),
    ("bucket cancel-load", "runtime/src/cluster"),
    ("cancelled by its client", "runtime/src"),
    ("cancelled by its client", "dynamo/src/put"),
    ("has no value to renew", "dynamo/src/put"),
    ("has no value to renew", "core/src/strong"),
    ("has siblings\"", "dynamo/src/put"),
    ("\"; nothing was renewed", "dynamo/src/put"),
    ("that the context has seen\"", "dynamo/src/put"),
    ("that the context has seen have changed", "dynamo/src/put"),
    ("was compacted since", "dynamo/src/put"),
    ("node's certificate", "client/src/transport"),
    ("DNS cannot", "client/src/transport"),
    ("DNS lookup", "client/src/transport"),
    ("enable IPv6", "client/src/transport"),
    ("UDP is blocked", "client/src/transport"),
];

#[test]
fn errors_keep_the_phrases_that_release_0_4_matches() {
    let sources = sources();
    let is_produced = |phrase: &str, path: &str| {
        sources
            .iter()
            .filter(|source| source.path.contains(path) && !source.path.contains("tests"))
            .flat_map(|source| source.text.lines().take_while(|line| *line != "mod tests {"))
            .any(|line| line.contains(phrase) && !line.trim_start().starts_with("//"))
    };
    let missing: Vec<String> = PINNED
        .iter()
        .filter(|(phrase, path)| !is_produced(phrase, path))
        .map(|(phrase, path)| format!("{path}: no message contains `{phrase}`"))
        .collect();
    assert_no_problems(&missing);
}
