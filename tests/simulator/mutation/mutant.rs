//! The file format of mutants: what a mutant breaks, and which source lines it replaces with what.
//!
//! ```text
//! # Breaks: a node reuses an actor epoch of an earlier process
//! # Promise: P1
//! FILE node/model/src/versions/new_actor_rules.rs
//! FIND in fn restart
//! local.0 > 0 && local.0 < boot_epoch
//! REPLACE
//! let _ = boot_epoch; local.0 > local.0
//! END
//! ```
//!
//! The lines to find must occur exactly once in the function, ignoring formatting. Unlike a diff, this
//! survives most refactorings, and a test reports the mutants that no longer apply. These header lines are
//! recognized:
//!
//! - `# Breaks: TEXT` goes into the table of results.
//! - `# Needs: sites` marks a mutant that shows only with several sites.
//! - `# Test: COMMAND` names the shell command that must fail with a mutant that the simulator cannot see.
//!   Such a mutant may be in Python or JavaScript. There, a bare `FIND` searches the whole file.

use std::{collections::BTreeMap, fmt::Write as _, fs, io, ops::Range, path::Path};

/// The environment variable that names the mutant to enable.
pub const MUTANT_ENV_VAR: &str = "QUORATE_MUTANT";

/// A hand-written bug that is inserted into a copy of the sources, to check that the tests find it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutant {
    /// The name of the mutant's file.
    pub name: String,
    /// What the mutant breaks, in a few words.
    pub description: String,
    /// True if only multi-site runs can detect the mutant.
    pub needs_sites: bool,
    /// The shell command that must fail with the mutant; `None` if the simulator runs the faulty code.
    pub test: Option<String>,
    /// The source lines that the mutant replaces.
    pub edits: Vec<Edit>,
}

/// Lines of one file, and their replacement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edit {
    /// The path of the source file to edit, relative to the workspace root.
    pub file: String,
    /// The name of the function that contains the lines to find; none for the whole file.
    pub function: Option<String>,
    /// The lines to find.
    pub find: Vec<String>,
    /// The lines that replace those in `find`.
    pub replace: Vec<String>,
}

/// Why a mutant cannot be inserted.
#[derive(Debug, thiserror::Error)]
pub enum MutantError {
    /// A file cannot be read.
    #[error("{0}: {1}")]
    Io(String, io::Error),
    /// The mutant's file does not have the format that the module's documentation shows.
    #[error("{0}: {1}")]
    Malformed(String, &'static str),
    /// The lines to replace do not occur exactly once.
    #[error("{name}: the lines to replace are in {file} {times} times:\n{lines}")]
    NotUnique {
        /// The name of the mutant.
        name: String,
        /// The file to change.
        file: String,
        /// How often the lines occur.
        times: usize,
        /// The lines to find.
        lines: String,
    },
}

/// Returns all mutants of a workspace, sorted by name.
///
/// # Errors
///
/// If a mutant's file cannot be read.
pub fn all(source: &Path) -> Result<Vec<Mutant>, MutantError> {
    let dir = source.join("tests/mutants");
    let fail = |error| MutantError::Io(dir.display().to_string(), error);
    let mut mutants = Vec::new();
    for entry in fs::read_dir(&dir).map_err(fail)? {
        let path = entry.map_err(fail)?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        if path.extension().is_some_and(|extension| extension == "patch") {
            let text = fs::read_to_string(&path).map_err(fail)?;
            mutants.push(Mutant::parse(&name, &text)?);
        }
    }
    mutants.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(mutants)
}

impl Mutant {
    /// Parses a mutant.
    ///
    /// # Errors
    ///
    /// If the text does not have the format that the module's documentation shows.
    pub fn parse(name: &str, text: &str) -> Result<Self, MutantError> {
        let wrong = |problem| MutantError::Malformed(name.to_owned(), problem);
        let header = |title: &str| {
            let start = format!("# {title}: ");
            let line = text.lines().find_map(|line| line.strip_prefix(&start));
            line.map(str::to_owned)
        };
        let mut edits: Vec<Edit> = Vec::new();
        let mut file = None;
        let mut part = PatchSection::Outside;
        for line in text.lines() {
            let edit = edits.last_mut();
            match (part, line) {
                (PatchSection::Outside, _) if line.starts_with('#') || line.is_empty() => {}
                (PatchSection::Outside, _) if line.starts_with("FILE ") => file = Some(&line[5..]),
                (PatchSection::Outside, _) if line == "FIND" || line.starts_with("FIND in ") => {
                    let file = file.ok_or_else(|| wrong("FIND before FILE"))?;
                    let function = line.strip_prefix("FIND in ").map(str::to_owned);
                    edits.push(Edit { file: file.to_owned(), function, ..Edit::default() });
                    part = PatchSection::Find;
                }
                (PatchSection::Find, "REPLACE") => part = PatchSection::Replace,
                (PatchSection::Replace, "END") => part = PatchSection::Outside,
                (PatchSection::Find, _) => edit.expect("begun").find.push(line.trim().to_owned()),
                (PatchSection::Replace, _) => edit.expect("begun").replace.push(line.to_owned()),
                (PatchSection::Outside, _) => {
                    return Err(wrong("a line outside of FIND and REPLACE"));
                }
            }
        }
        if part != PatchSection::Outside || edits.is_empty() {
            return Err(wrong("an edit is missing or does not end"));
        }
        if edits.iter().any(|edit| edit.find.is_empty()) {
            return Err(wrong("nothing to find"));
        }
        let mutant = Self {
            name: name.to_owned(),
            description: header("Breaks").ok_or_else(|| wrong("no line `# Breaks: `"))?,
            needs_sites: header("Needs").is_some_and(|needs| needs == "sites"),
            test: header("Test"),
            edits,
        };
        if !mutant.has_switch() && mutant.test.is_none() {
            return Err(wrong("a bare FIND needs a line `# Test: `"));
        }
        Ok(mutant)
    }

    /// Returns whether [`MUTANT_ENV_VAR`] controls the mutant. Other mutants are always active once inserted.
    #[must_use]
    pub fn has_switch(&self) -> bool {
        self.edits.iter().all(|edit| edit.function.is_some())
    }

    fn not_unique(&self, edit: &Edit, times: usize) -> MutantError {
        MutantError::NotUnique {
            name: self.name.clone(),
            file: edit.file.clone(),
            times,
            lines: edit.find.join("\n"),
        }
    }

    /// Returns the bodies of the functions that this mutant changes in a file, by the line at which they
    /// begin.
    fn mutated_bodies(
        &self,
        file: &str,
        lines: &[&str],
    ) -> Result<BTreeMap<usize, String>, MutantError> {
        let mut bodies = BTreeMap::new();
        for edit in self.edits.iter().filter(|edit| edit.file == file) {
            let lost = |times| self.not_unique(edit, times);
            let Some(function) = &edit.function else {
                continue;
            };
            let range = function_body(lines, function).ok_or_else(|| lost(0))?;
            if lines[range.start - 1].contains("-> impl ") {
                let why = "two bodies cannot return one `impl Trait`; change another function";
                return Err(MutantError::Malformed(self.name.clone(), why));
            }
            let text = bodies.entry(range.start).or_insert_with(|| lines[range].join("\n"));
            *text = edit.apply(text).map_err(lost)?;
        }
        Ok(bodies)
    }
}

/// Inserts all mutants at once, so that one build is enough (mutant schemata: Untch, Offutt and Harrold,
/// 1993). Returns the new text of each file under `root` that they change.
///
/// # Errors
///
/// If the lines to replace do not occur exactly once.
pub fn mutate(mutants: &[Mutant], root: &Path) -> Result<BTreeMap<String, String>, MutantError> {
    let mut files = BTreeMap::new();
    for Edit { file, .. } in mutants.iter().flat_map(|mutant| &mutant.edits) {
        if !files.contains_key(file) {
            let text = fs::read_to_string(root.join(file))
                .map_err(|error| MutantError::Io(file.clone(), error))?;
            files.insert(file.clone(), mutate_file(mutants, file, &text)?);
        }
    }
    Ok(files)
}

/// Returns the file's text with the mutants inserted: each affected function begins with its faulty bodies,
/// each behind a run-time switch. The lines of a bare `FIND` are simply replaced.
fn mutate_file(mutants: &[Mutant], file: &str, text: &str) -> Result<String, MutantError> {
    let mut text = text.to_owned();
    for mutant in mutants {
        for edit in &mutant.edits {
            if edit.file == file && edit.function.is_none() {
                text = edit.apply(&text).map_err(|times| mutant.not_unique(edit, times))?;
            }
        }
    }
    let lines: Vec<&str> = text.lines().collect();
    let mut new: Vec<String> = text.lines().map(str::to_owned).collect();
    for mutant in mutants {
        for (first, body) in mutant.mutated_bodies(file, &lines)? {
            let name = &mutant.name;
            let head = &mut new[first - 1];
            *head = head.replacen("const fn", "fn", 1);
            let _ = write!(
                head,
                "\n{{ static ON: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| \
                 std::env::var({MUTANT_ENV_VAR:?}).is_ok_and(|name| name == {name:?}));\n\
                 if *ON {{ return {{\n{body}}}; }} }}"
            );
        }
    }
    Ok(new.join("\n"))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PatchSection {
    Outside,
    Find,
    Replace,
}

impl Edit {
    /// Returns the text with the lines replaced; or the number of matches, if the lines do not occur
    /// exactly once.
    fn apply(&self, text: &str) -> Result<String, usize> {
        let lines: Vec<&str> = text.lines().collect();
        let pattern = strip_formatting(&self.find);
        let found: Vec<(usize, usize)> = (0..lines.len())
            .filter(|at| !lines[*at].trim().is_empty())
            .filter_map(|at| {
                let mut ends = at + 1..=lines.len();
                ends.find(|last| pattern.len() <= strip_formatting(&lines[at..*last]).len())
                    .filter(|last| pattern == strip_formatting(&lines[at..*last]))
                    .map(|last| (at, last))
            })
            .collect();
        let [(at, last)] = found[..] else {
            return Err(found.len());
        };
        let before = lines[..at].iter().copied();
        let after = lines[last..].iter().copied();
        let new = self.replace.iter().map(String::as_str);
        let all: Vec<&str> = before.chain(new).chain(after).collect();
        Ok(all.join("\n") + "\n")
    }
}

/// Returns the code without what a formatter changes: white space, and commas before a closing bracket.
fn strip_formatting(lines: &[impl AsRef<str>]) -> String {
    let mut text = String::new();
    for char in lines.iter().flat_map(|line| line.as_ref().chars()) {
        if [')', ']', '}'].contains(&char) && text.ends_with(',') {
            text.pop();
        }
        if !char.is_whitespace() {
            text.push(char);
        }
    }
    text
}

/// Returns the lines between the braces of a formatted function: the body ends at the closing brace
/// with the function's own indentation.
fn function_body(lines: &[&str], name: &str) -> Option<Range<usize>> {
    let starts = |line: &&str| {
        line.find(name).is_some_and(|at| {
            let rest = &line[at + name.len()..];
            rest.starts_with('(') || rest.starts_with('<')
        })
    };
    let first = lines.iter().position(starts)?;
    let indent = lines[first].len() - lines[first].trim_start().len();
    let close = format!("{}}}", " ".repeat(indent));
    let length = lines[first..].iter().position(|line| *line == close)?;
    let head = lines[first..].iter().position(|line| line.ends_with('{'))?;
    Some(first + head + 1..first + length)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Breaks: all\n# Promise: P1\nFILE a.rs\nFIND in fn two\n\
        return 1;\nREPLACE\n    return 2;\nEND\n";
    const CODE: &str = "fn one() {\n    return 1;\n}\nfn two() {\n    return 1;\n}\n";

    #[test]
    fn mutant_edits_only_named_function() {
        let mutant = Mutant::parse("all", TEXT).expect("it has the form");
        assert_eq!(mutant.edits[0].apply(CODE), Err(2));
        let mutants = [mutant];
        let text = mutate_file(&mutants, "a.rs", CODE).expect("the lines are there");
        assert!(text.starts_with("fn one() {\n    return 1;\n}\nfn two() {\n{ static ON"));
        assert!(text.ends_with("if *ON { return {\n    return 2;\n}; } }\n    return 1;\n}"));
        assert!(mutate_file(&mutants, "a.rs", "fn two() {}").is_err());
        assert!(
            mutate_file(&mutants, "a.rs", &CODE.replace("two()", "two() -> impl Copy")).is_err()
        );
    }

    #[test]
    fn malformed_mutant_file_is_rejected() {
        assert!(Mutant::parse("x", "").is_err());
        assert!(Mutant::parse("x", &TEXT.replace(" in fn two", "")).is_err());
        assert!(Mutant::parse("x", &TEXT.replace("# Breaks: all\n", "")).is_err());
        assert!(Mutant::parse("x", &TEXT.replace("END\n", "")).is_err());
    }
}
