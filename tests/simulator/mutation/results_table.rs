//! The table in `tests/mutants/README.md`, which records the test that last detected each mutant.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs, io,
    path::{Path, PathBuf},
};

use super::mutant::Mutant;

const HEADER: &str = "| mutant | what it breaks | found by | failure |\n|---|---|---|---|\n";

/// The table, with a row for every mutant.
#[derive(Debug)]
pub(super) struct ResultsTable {
    file: PathBuf,
    /// The text above the table.
    introduction: String,
    /// The cells of each row after the first, by the name of the mutant.
    rows: BTreeMap<String, [String; 3]>,
}

impl ResultsTable {
    /// Reads the table of the workspace at `source`. Adds rows for new mutants, and drops those of mutants
    /// that are gone.
    pub(super) fn read(source: &Path, mutants: &[Mutant]) -> io::Result<Self> {
        let file = source.join("tests/mutants/README.md");
        let text = fs::read_to_string(&file)?;
        let (introduction, old) = text.split_once(HEADER).unwrap_or((&text, ""));
        let row = |mutant: &Mutant| {
            let start = format!("| `{}` | ", mutant.name);
            let cells = old.lines().find_map(|line| {
                let mut cells = line.strip_prefix(&start)?.strip_suffix(" |")?.rsplit(" | ");
                cells.next().zip(cells.next())
            });
            let (failure, detector) = cells.unwrap_or(("not tried yet", "–"));
            let cells = [mutant.description.as_str(), detector, failure];
            (mutant.name.clone(), cells.map(str::to_owned))
        };
        Ok(Self {
            file,
            introduction: introduction.to_owned(),
            rows: mutants.iter().map(row).collect(),
        })
    }

    /// Returns the name of the test or seed that last detected this mutant.
    pub(super) fn last_detector(&self, mutant_name: &str) -> String {
        let [_, detector, _] = &self.rows[mutant_name];
        detector.clone()
    }

    /// Replaces the result of one mutant, and writes the file.
    pub(super) fn record(
        &mut self,
        mutant_name: &str,
        detector: &str,
        failure: &str,
    ) -> io::Result<()> {
        if let Some([_, old_detector, old_failure]) = self.rows.get_mut(mutant_name) {
            detector.clone_into(old_detector);
            failure.clone_into(old_failure);
        }
        let mut text = format!("{}{HEADER}", self.introduction);
        for (name, cells) in &self.rows {
            let _ = writeln!(text, "| `{name}` | {} |", cells.join(" | "));
        }
        fs::write(&self.file, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recording_result_updates_only_its_row() {
        let source = tempfile::tempdir().unwrap();
        let file = source.path().join("tests/mutants/README.md");
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        let old =
            "| `a` | old | seed 5 | age |\n| `b` | old | seed 7 | x |\n| `gone` | - | - | - |\n";
        fs::write(&file, format!("Text\n{HEADER}{old}")).unwrap();
        let mutants = ["a", "b", "c"].map(|name| Mutant {
            name: name.to_owned(),
            description: "new".to_owned(),
            needs_sites: false,
            test: None,
            edits: Vec::new(),
        });
        let mut table = ResultsTable::read(source.path(), &mutants).unwrap();
        assert_eq!(table.last_detector("a"), "seed 5");
        table.record("b", "seed 2", "durability").unwrap();
        let new = "| `a` | new | seed 5 | age |\n| `b` | new | seed 2 | durability |\n\
            | `c` | new | – | not tried yet |\n";
        let written = fs::read_to_string(&file).unwrap();
        assert_eq!(written, format!("Text\n{HEADER}{new}"));
    }
}
