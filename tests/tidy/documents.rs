//! Checks the documents. The step `book` of `.ci/run` checks their links.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{assert_no_problems, root};

pub(super) fn find_markdown(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            let is_made = ["target", "quorate-dev", "node_modules"].contains(&name.as_str());
            if !name.starts_with('.') && !is_made {
                find_markdown(&path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
}

/// Text tends to accumulate in the README and in the guides. Words are counted as by `wc -w`.
const WORDS_MAX: [(&str, usize); 3] =
    [("README.md", 1_200), ("benches/README.md", 3_500), ("tests/README.md", 3_500)];

#[test]
fn readme_and_guides_stay_within_word_limits() {
    for (path, max) in WORDS_MAX {
        let words = fs::read_to_string(root().join(path)).unwrap().split_whitespace().count();
        assert!(words <= max, "{path} has {words} words; shorten it to {max}");
    }
}

#[test]
fn table_of_contents_lists_every_page() {
    let docs = root().join("node/docs");
    let summary = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    let listed =
        summary.split("](").skip(1).filter_map(|rest| rest.split(')').next()).chain(["SUMMARY.md"]);
    let listed: Vec<PathBuf> = listed.map(|page| docs.join(page)).collect();
    let mut unlisted = Vec::new();
    find_markdown(&docs, &mut unlisted);
    unlisted.retain(|page| !listed.contains(page));
    assert!(unlisted.is_empty(), "add to SUMMARY.md: {unlisted:#?}");
}

#[test]
fn maps_of_the_code_mention_only_existing_paths() {
    let read = |path| fs::read_to_string(root().join(path)).unwrap();
    let guide = read(".github/CONTRIBUTING.md");
    let map = read("node/docs/design.md") + guide.split_once("## Extending the code").unwrap().1;
    let is_path = |word: &&str| word.contains('/') && !word.contains([' ', '\n']);
    let bases = ["", "node/model/src", "node/runtime/src", "node/dynamo/src", "node/core/src"]
        .map(|base| root().join(base));
    let exists = |path: &str| bases.iter().any(|base| base.join(path).exists());
    let missing = map.split('`').filter(is_path).filter(|path| !exists(path));
    assert_no_problems(&missing.map(str::to_owned).collect::<Vec<_>>());
}
