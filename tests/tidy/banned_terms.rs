//! Keeps out private words for which the glossary in `node/docs/design.md`, or the field, has a term.

use std::fs;

use super::{assert_no_problems, documents::find_markdown, root, sources};

/// Each word or phrase, and what to write instead. Plurals count too.
const RETIRED: &[(&str, &str)] = &[
    ("abroad", "in a remote site"),
    ("answer", "response"),
    ("answered", "responded"),
    ("answering", "responding"),
    ("damage", "corruption"),
    ("damaged", "corrupt"),
    ("excuse", "exemption"),
    ("excused", "exempted"),
    ("founder", "initial member"),
    ("founding", "initial"),
    ("keeper", "maintenance thread"),
    ("lane", "connection"),
    ("mend", "repair"),
    ("mended", "repaired"),
    ("mint", "allocate"),
    ("minted", "allocated"),
    ("minter", "dot allocator"),
    ("out of reach", "unreachable"),
    ("outline", "metadata-only record"),
    ("parcel", "batch"),
    ("patience", "timeout"),
    ("piece", "chunk"),
    ("planted bug", "mutant"),
    ("processor time", "CPU time"),
    ("rang", "notified"),
    ("ration", "quota"),
    ("refusal", "rejection"),
    ("refuse", "reject"),
    ("refused", "rejected"),
    ("refusing", "rejecting"),
    ("ringer", "notifier"),
    ("stamp", "timestamp"),
    ("stamped", "timestamped"),
    ("story", "test cluster"),
    ("stranger", "unauthenticated client"),
    ("surroundings", "host status"),
    ("trouble", "last error"),
    ("unanswered", "outstanding"),
    ("undamaged", "intact"),
    ("within reach", "reachable"),
    ("write generation", "GC epoch"),
];

/// Names that programs depend on, and the standard term for a closed port. A retired word may also stand
/// alone in quotes or backticks, as the name of a serialized field does.
const KEPT: &[&str] = &[
    "answer_bytes",
    "AnswerBytes",
    "tree_answers",
    "TreeAnswers",
    "has_answered",
    "answered_by",
    "answered:",
    ".answered",
    "BadAnswer",
    "HeartbeatAnswer",
    "\"founding.",
    ".damaged",
    "damaged:",
    "damaged_",
    "messages_damaged",
    "QuorateDiskDamagesData",
    "lane_bytes",
    "LaneBytes",
    "lane_requests",
    "LaneRequests",
    "dots_minted",
    "pieces.hex",
    "engine.refused-",
    "refused-clone",
    "refusals_total",
    "refusals suppressed",
    "connection refused",
    "connection_refused",
    "Refused",
    "stamp_lease",
    "StampLease",
    "stamps_ahead",
    ".trouble",
    "trouble:",
];

/// Returns the words of prose and identifiers in lower case, with one space around each.
fn split_words(text: &str) -> String {
    let mut words = String::from(" ");
    let mut previous = ' ';
    for next in text.chars().chain([' ']) {
        let is_boundary = !next.is_alphabetic() || (previous.is_lowercase() && next.is_uppercase());
        if is_boundary && previous.is_alphabetic() {
            words.push(' ');
        }
        if next.is_alphabetic() {
            words.push(next.to_ascii_lowercase());
        }
        previous = next;
    }
    words
}

fn find_retired_words(path: &str, text: &str) -> Vec<String> {
    let text = KEPT.iter().fold(text.to_owned(), |text, name| text.replace(name, " "));
    let words = split_words(&text);
    let is_unquoted = |word: &str| {
        let pattern = format!(" {word} ");
        let quoted = |mark| text.matches(&format!("{mark}{word}{mark}")).count();
        words.contains(&pattern) && words.matches(&pattern).count() > quoted('"') + quoted('`')
    };
    RETIRED
        .iter()
        .filter(|(word, _)| is_unquoted(word) || is_unquoted(&format!("{word}s")))
        .map(|(word, term)| format!("{path} says {word:?}; write {term:?}"))
        .collect()
}

#[test]
fn retired_words_are_found_in_identifiers_and_across_lines() {
    for text in ["KeeperThread", "PARCELS_MAX", "/// a write\n/// generation"] {
        assert_eq!(find_retired_words("", text).len(), 1, "{text}");
    }
    assert_no_problems(&find_retired_words(
        "",
        "a range of operations is recommended, `damaged`, Limit::AnswerBytes",
    ));
}

#[test]
fn sources_and_documents_use_no_retired_words() {
    let mut found = Vec::new();
    for source in sources() {
        if source.path != "tests/tidy/banned_terms.rs" {
            found.extend(find_retired_words(&source.path, &source.text));
        }
    }
    let mut paths = Vec::new();
    find_markdown(&root(), &mut paths);
    for path in paths {
        let text = fs::read_to_string(&path).unwrap();
        found.extend(find_retired_words(&path.to_string_lossy(), &text));
    }
    assert_no_problems(&found);
}
