//! A documentation sentence about "a client" applies to every library, so it needs a conformance case.

use std::{fs, path::Path};

use quorate_harness::{conformance_cases, workspace};

/// Adds the sentences of all Markdown files under `path`, without their full stops. A heading, an item of a
/// list and a cell of a table each end a sentence.
fn collect_sentences(path: &Path, sentences: &mut Vec<String>) {
    let foreign = [".git", ".venv", "node_modules", "quorate-dev", "target"];
    if path.is_dir() && !foreign.iter().any(|name| path.ends_with(name)) {
        for entry in fs::read_dir(path).unwrap() {
            collect_sentences(&entry.unwrap().path(), sentences);
        }
    } else if path.extension().is_some_and(|extension| extension == "md") {
        let mut text = fs::read_to_string(path).unwrap();
        for end in [".\n", ". ", ".** ", "\n\n", "\n- ", "# "] {
            text = text.replace(end, "|\n");
        }
        for sentence in text.split('|') {
            sentences.push(sentence.split_whitespace().collect::<Vec<_>>().join(" "));
        }
    }
}

fn mentions_a_client(sentence: &str) -> bool {
    let sentence = sentence.to_lowercase();
    let words: Vec<&str> = sentence.split(|it: char| !it.is_alphanumeric()).collect();
    words.windows(2).any(|pair| pair == ["a", "client"])
}

#[test]
fn documented_client_behaviour_has_conformance_cases() {
    let mut sentences = Vec::new();
    collect_sentences(workspace(), &mut sentences);
    let quotes = conformance_cases::all().into_iter().flat_map(|case| case.doc_quotes);
    let mut quotes: Vec<String> =
        quotes.map(|quote| quote.trim_end_matches('.').to_owned()).collect();
    let mut unproven = sentences.clone();
    unproven.retain(|sentence| mentions_a_client(sentence) && !quotes.contains(sentence));
    quotes.retain(|quote| !sentences.contains(quote));
    assert!(
        unproven.is_empty() && quotes.is_empty(),
        "Quote these sentences in cases of tests/conformance/cases.txt, or name their real subject if they \
         are not about all libraries: {unproven:#?}\nThese quotes are in no document: {quotes:#?}"
    );
}
