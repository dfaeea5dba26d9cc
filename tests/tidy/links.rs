//! Checks that links between documents lead to an existing file, and to a heading in it.

use std::{
    collections::BTreeSet,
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

/// Returns the lines outside of code blocks.
fn prose(text: &str) -> Vec<&str> {
    let mut fenced = false;
    let lines = text.lines().filter(|line| {
        let fence = line.starts_with("```");
        fenced ^= fence;
        !fence && !fenced
    });
    lines.collect()
}

/// Returns the anchors of headings, as repository browsers create them.
fn anchors(lines: &[&str]) -> BTreeSet<String> {
    let headings = lines.iter().filter(|line| line.starts_with('#'));
    let anchor = |line: &&str| -> String {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        let kept = title.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    headings.map(anchor).collect()
}

/// Returns the targets of the inline links and link definitions in a line.
fn targets(line: &str) -> Vec<&str> {
    let inline = line.split("](").skip(1);
    let inline = inline.filter_map(|rest| rest.split(')').next());
    let defined = line.strip_prefix('[').and_then(|rest| {
        let (name, target) = rest.split_once("]: ")?;
        (!name.contains(']')).then_some(target)
    });
    inline.chain(defined).collect()
}

/// Returns the names of links written as `[text][name]`.
fn reference_names(line: &str) -> impl Iterator<Item = &str> {
    let uses = line.split("][").skip(1);
    uses.filter_map(|rest| rest.split(']').next())
}

fn link_error(document: &Path, target: &str) -> Option<String> {
    if target.contains("://") {
        return None;
    }
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = match file {
        "" => document.to_owned(),
        file => document.parent().unwrap().join(file),
    };
    if !path.exists() {
        return Some(format!("there is no {file}"));
    }
    let is_known = anchor.is_empty() || {
        let text = fs::read_to_string(&path).unwrap();
        anchors(&prose(&text)).contains(anchor)
    };
    (!is_known).then(|| format!("{} has no heading #{anchor}", path.display()))
}

#[test]
fn markdown_links_and_anchors_resolve() {
    let mut found = Vec::new();
    find_markdown(&root(), &mut found);
    find_markdown(&root().join(".github"), &mut found);
    assert!(found.len() > 5, "{found:?}");
    let mut problems = Vec::new();
    for document in found {
        let text = fs::read_to_string(&document).unwrap();
        let lines = prose(&text);
        let wrong = lines.iter().flat_map(|line| {
            let targets = targets(line).into_iter();
            let wrong = targets.filter_map(|target| link_error(&document, target));
            let unknown =
                reference_names(line).filter(|name| !text.contains(&format!("\n[{name}]: ")));
            wrong.chain(unknown.map(|name| format!("nothing defines [{name}]")))
        });
        problems.extend(wrong.map(|wrong| format!("{}: {wrong}", document.display())));
    }
    assert_no_problems(&problems);
}

#[test]
fn table_of_contents_lists_every_page() {
    let docs = root().join("node/docs");
    let summary = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    let listed = summary.lines().flat_map(targets).chain(["SUMMARY.md"]);
    let listed: Vec<PathBuf> = listed.map(|page| docs.join(page)).collect();
    let mut unlisted = Vec::new();
    find_markdown(&docs, &mut unlisted);
    unlisted.retain(|page| !listed.contains(page));
    assert!(unlisted.is_empty(), "add to SUMMARY.md: {unlisted:#?}");
}

#[test]
fn heading_anchors_and_link_targets_parse_like_github() {
    let headings = anchors(&["## `bucket create`, *set* or drop", "# Stop, restart, upgrade"]);
    assert!(headings.contains("bucket-create-set-or-drop"));
    assert!(headings.contains("stop-restart-upgrade"));
    assert_eq!(targets("[a](b.md#c) and [d](e)"), vec!["b.md#c", "e"], "inline");
    assert_eq!(targets("[a]: b.md"), vec!["b.md"]);
}

#[test]
fn architecture_doc_mentions_only_existing_paths() {
    let map = fs::read_to_string(root().join("node/docs/internals/architecture.md")).unwrap();
    let is_path = |word: &&str| word.contains('/') && !word.contains([' ', '\n']);
    let bases = ["", "node/model/src", "node/runtime/src", "node/dynamo/src", "node/core/src"]
        .map(|base| root().join(base));
    let exists = |path: &str| bases.iter().any(|base| base.join(path).exists());
    let missing = map.split('`').filter(is_path).filter(|path| !exists(path));
    assert_no_problems(&missing.map(str::to_owned).collect::<Vec<_>>());
}
