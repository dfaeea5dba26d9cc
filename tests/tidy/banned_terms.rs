//! Keeps out private words for which `node/docs/reference/glossary.md`, or the field, has a term.

use std::fs;

use super::{assert_no_problems, links::find_markdown, root, sources};

/// Each word or phrase, and what to write instead. Plurals count too.
const RETIRED: &[(&str, &str)] = &[
    ("abroad", "in a remote site"),
    ("keeper", "maintenance thread"),
    ("mend", "repair"),
    ("mended", "repaired"),
    ("parcel", "batch"),
    ("patience", "timeout"),
    ("planted bug", "mutant"),
    ("processor time", "CPU time"),
    ("rang", "notified"),
    ("ration", "quota"),
    ("ringer", "notifier"),
    ("stranger", "unauthenticated client"),
    ("surroundings", "host status"),
    ("write generation", "GC epoch"),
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
    let words = split_words(text);
    let occurs =
        |word| words.contains(&format!(" {word} ")) || words.contains(&format!(" {word}s "));
    RETIRED
        .iter()
        .filter(|(word, _)| occurs(word))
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
        "a range of operations is recommended",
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
