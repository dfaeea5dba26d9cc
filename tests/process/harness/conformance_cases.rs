//! Parses `tests/conformance/cases.txt`, whose header describes the format.

use std::fs;

use serde_json::{Map, Value, json};

use crate::workspace;

/// One case of the conformance suite.
#[derive(Default)]
pub struct Case {
    /// The first line of the case.
    pub title: String,
    /// The documentation sentences that this case verifies.
    pub doc_quotes: Vec<String>,
    /// A library that skips this case, because its API cannot express it.
    pub skipped_library: Option<String>,
    /// Each step with its line number.
    pub steps: Vec<(usize, String)>,
}

/// Returns all cases, in the order of the file.
pub fn all() -> Vec<Case> {
    let text = fs::read_to_string(workspace().join("tests/conformance/cases.txt")).unwrap();
    let mut cases = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        if line.is_empty() || line.trim().starts_with('#') {
            continue;
        }
        let Some(line) = line.strip_prefix("  ") else {
            cases.push(Case { title: line.to_owned(), ..Case::default() });
            continue;
        };
        let case = cases.last_mut().unwrap();
        match line.split_once(' ') {
            Some((">", quote)) => case.doc_quotes.push(quote.to_owned()),
            Some(("except", library)) => case.skipped_library = Some(library.to_owned()),
            _ => case.steps.push((number, line.to_owned())),
        }
    }
    cases
}

/// One side of a step `CALL -> RESPONSE`: the call's arguments, or the expected response.
#[derive(Clone, Default)]
pub struct StepArgs {
    /// The arguments without a name.
    pub positional: Vec<Value>,
    /// The arguments of the form `name=value`.
    pub options: Map<String, Value>,
    /// The entries of a batch, each of which follows a `|`.
    pub batch_entries: Vec<Self>,
}

impl StepArgs {
    /// Parses the text on one side of a step's `->`.
    pub fn parse(text: &str) -> Self {
        let value =
            |word: &str| serde_json::from_str::<Value>(word).unwrap_or_else(|_| json!(word));
        let mut args = Self::default();
        let mut parts = text.split('|');
        for word in parts.next().unwrap().split_whitespace() {
            if let Some((name, word)) = word.split_once('=') {
                args.options.insert(name.to_owned(), value(word));
            } else {
                args.positional.push(value(word));
            }
        }
        for part in parts {
            let (times, entry) = part.trim().split_once(" times ").unwrap_or(("1", part));
            for number in 0..times.parse::<usize>().unwrap() {
                args.batch_entries.push(Self::parse(&entry.replace('%', &number.to_string())));
            }
        }
        args
    }

    /// Returns the form that the drivers for Python and JavaScript read.
    pub fn to_json(&self) -> Value {
        let batch_entries: Vec<Value> = self.batch_entries.iter().map(Self::to_json).collect();
        json!({ "words": self.positional, "options": self.options, "entries": batch_entries })
    }

    /// Whether `response` has the outcome, fields and batch entries that `self` expects.
    pub fn matches(&self, response: &Value) -> bool {
        let outcome = response["error"].as_str().unwrap_or("ok");
        let batch_entries = response["entries"].as_array().map_or(&[][..], Vec::as_slice);
        outcome == self.positional.first().and_then(Value::as_str).unwrap_or("ok")
            && (response["maybe_applied"] == true) == (outcome == "unknown_outcome")
            && self.options.iter().all(|(name, expected)| {
                response.get(name).is_some_and(|actual| value_matches(expected, actual))
            })
            && self.batch_entries.len() == batch_entries.len()
            && self.batch_entries.iter().zip(batch_entries).all(|(args, entry)| args.matches(entry))
    }
}

fn value_matches(expected: &Value, actual: &Value) -> bool {
    let Some((low, high)) = expected.as_str().and_then(|text| text.split_once("..")) else {
        return expected == actual;
    };
    let range = low.parse::<u64>().map_or(0, |low| low + 1)..high.parse().unwrap_or(u64::MAX);
    actual.as_u64().is_some_and(|number| range.contains(&number))
}
