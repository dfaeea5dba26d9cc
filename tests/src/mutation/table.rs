//! The table of planted bugs in a Markdown file: one row for each bug, between two markers.
//!
//! A run replaces the rows of the bugs that it planted and keeps the others. Bugs that were never
//! planted have a row too, so that the table shows what is untested.

use std::{fs, io, path::Path};

use super::{StrengthError, Verdict, mutant, mutant::Mutant};

const BEGIN: &str = "<!-- written by `quorate-sim strength --table`: begin -->\n";
const END: &str = "<!-- end -->";
const HEAD: &str = "\n| planted bug | what it breaks | seeds | simulated | found by |\n\
    |---|---|---|---|---|\n";

/// Updates the table in `file`: with a result, or only with the list of bugs.
///
/// # Errors
///
/// If the file has no markers, or files cannot be read or written.
pub fn record(file: &Path, source: &Path, verdict: Option<&Verdict>) -> Result<(), StrengthError> {
    let text = fs::read_to_string(file)?;
    let new = updated(&text, &mutant::all(source)?, verdict).ok_or_else(|| {
        let message = format!("{} has no markers of a table", file.display());
        io::Error::new(io::ErrorKind::InvalidData, message)
    })?;
    if new != text {
        fs::write(file, new)?;
    }
    Ok(())
}

fn updated(text: &str, mutants: &[Mutant], verdict: Option<&Verdict>) -> Option<String> {
    let (before, rest) = text.split_once(BEGIN)?;
    let (old, after) = rest.split_once(END)?;
    let rows = mutants.iter().map(|mutant| {
        let fresh = verdict.filter(|verdict| verdict.mutant.name == mutant.name);
        let result = fresh
            .map(result)
            .or_else(|| kept(old, &mutant.name))
            .unwrap_or_else(|| "– | – | not tried yet".to_owned());
        format!("| `{}` | {} | {result} |\n", mutant.name, mutant.breaks)
    });
    let rows: String = rows.collect();
    Some(format!("{before}{BEGIN}{HEAD}{rows}\n{END}{after}"))
}

/// The last three cells of a row.
fn result(verdict: &Verdict) -> String {
    let ran = &verdict.ran;
    let by = match &verdict.test {
        _ if ran.caught => verdict.oracle().to_owned(),
        Some(test) => format!("**no seed**; the unit test `{test}`"),
        None => "**missed**".to_owned(),
    };
    let from = match verdict.mutant.seed {
        0 => String::new(),
        seed => format!(", from {seed}"),
    };
    format!("{}{from} | {} s | {by}", ran.seeds, ran.simulated)
}

/// The same cells from an earlier run.
fn kept(old: &str, name: &str) -> Option<String> {
    let start = format!("| `{name}` | ");
    let row = old.lines().find_map(|line| line.strip_prefix(&start))?;
    let (_, result) = row.strip_suffix(" |")?.split_once(" | ")?;
    Some(result.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation::scratch::Ran;

    fn bug(name: &str, breaks: &str) -> Mutant {
        Mutant {
            name: name.to_owned(),
            breaks: breaks.to_owned(),
            failures: String::new(),
            promise: String::new(),
            seed: 0,
            edits: Vec::new(),
        }
    }

    #[test]
    fn a_run_replaces_its_own_row_and_keeps_the_others() {
        let bugs = [bug("a", "new words"), bug("b", "bb"), bug("c", "cc")];
        let ran = Ran {
            caught: true,
            seeds: 2,
            simulated: 70,
            said: "durability (P1) broken at 3.5 s: gone".to_owned(),
        };
        let verdict = Verdict {
            mutant: bugs[1].clone(),
            ran,
            test: None,
        };
        let old = "| `a` | old words | 5 | 9 s | age |\n| `b` | bb | 7 | 8 s | x |\n\
            | `gone` | - | 1 | 1 s | y |\n";
        let text = format!("before\n{BEGIN}{old}{END}\nafter");
        let new = updated(&text, &bugs, Some(&verdict)).expect("there are markers");
        let rows = "| `a` | new words | 5 | 9 s | age |\n| `b` | bb | 2 | 70 s | durability (P1) |\n\
            | `c` | cc | – | – | not tried yet |\n";
        assert_eq!(new, format!("before\n{BEGIN}{HEAD}{rows}\n{END}\nafter"));
        assert_eq!(updated(&new, &bugs, None), Some(new.clone()));
        assert_eq!(updated("no table", &bugs, None), None);
    }
}
