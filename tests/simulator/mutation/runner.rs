//! For each mutant in `tests/mutants`, searches for a *detector*: a scenario or simulator seed that fails
//! with it.
//!
//! The search starts with the detector recorded in the results table. If that is a seed, its variants come
//! next: code changes alter the course of a run, but the seed's options still suit the mutant. Then come the
//! seeds from 0 upwards, and finally the scenarios. A mutant that needs sites gets multi-site seeds instead,
//! and multi-site scenarios before the others. Each result is written to the table immediately.
//!
//! A mutant that names its own test command needs no search: that command must fail with it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
    process::Output,
    slice,
    sync::Mutex,
    thread,
    time::Duration,
};

use super::{
    MutationError,
    detecting_tests::{Detector, TestBinaries},
    mutant::{self, Mutant},
    results_table::ResultsTable,
    source_copy::ScratchWorkspace,
};
use crate::options::sites::FIRST_SEED_WITH_SITES;

/// How many variants of the seed that last found a mutant are tried. A variant keeps the seed's options, but
/// makes other random choices during the run.
const SEED_VARIANTS: u64 = 10;
/// The CPU time after which a test counts as failed, because a mutant may cause an endless loop.
const TIME_MAX: Duration = Duration::from_mins(1);
/// The file in the scratch directory that names the mutants found so far, one on each line.
const DETECTED_FILE: &str = "found";
const POISONED: &str = "no search panics";

/// Which mutants to insert, and how long to search for them.
#[derive(Clone, Debug)]
pub struct MutationOptions {
    /// The workspace whose sources are copied.
    pub source: PathBuf,
    /// Directory for the copy and its build. It is kept, so that the next build is faster.
    pub scratch: PathBuf,
    /// Names of the mutants to search for; all mutants if empty.
    pub only: Vec<String>,
    /// Whether to skip the mutants that the last run has found.
    pub resume: bool,
    /// How many simulator seeds, counting from 0, are tried on a mutant before the scenarios.
    pub seeds: u64,
    /// After this many seeds and tests, a mutant counts as missed.
    pub tries: usize,
    /// How many mutants are searched for at the same time.
    pub jobs: usize,
}

/// The state that the threads of one run share.
struct MutantSearch<'a, Print> {
    options: &'a MutationOptions,
    print: Print,
    programs: TestBinaries,
    tests: Vec<Detector>,
    table: Mutex<ResultsTable>,
    /// For each test that has failed with a mutant: whether that test passes with no mutant switched on.
    passes_unmutated: Mutex<BTreeMap<Detector, bool>>,
    /// The tests that have detected a mutant so far.
    detectors: Mutex<Vec<Detector>>,
}

/// Inserts the mutants and searches for a detector of each, calling `print` with each result. Returns true if
/// all mutants were detected, and no test failed without a mutant.
///
/// # Errors
///
/// If a mutant cannot be inserted or built, or a file cannot be read or written.
pub fn run_mutants(
    options: &MutationOptions,
    print: impl Fn(&str) + Sync,
) -> Result<bool, MutationError> {
    let mutants = mutant::all(&options.source)?;
    for name in &options.only {
        if !mutants.iter().any(|mutant| mutant.name == *name) {
            return Err(MutationError::UnknownMutant(name.clone()));
        }
    }
    let mut table = ResultsTable::read(&options.source, &mutants)?;
    let (tested, simulated): (Vec<_>, Vec<_>) =
        select(mutants.clone(), options)?.into_iter().partition(|mutant| mutant.test.is_some());
    let all_failed = run_named_tests(&tested, &mut table, options, &print)?;
    if simulated.is_empty() {
        return Ok(all_failed);
    }
    let programs = TestBinaries::build(&write_mutated_copy(options, &[])?)?;
    Ok(search_with(programs, table, &simulated, options, print)? && all_failed)
}

/// Writes the mutated copy of the sources. It includes all switchable mutants, so that selecting others needs
/// no rebuild. Of the others, which are always active, it includes those named in `unswitched`.
///
/// # Errors
///
/// If a mutant does not match its lines, or a file cannot be read or written.
pub fn write_mutated_copy(
    options: &MutationOptions,
    unswitched: &[String],
) -> Result<ScratchWorkspace, MutationError> {
    let mut mutants = mutant::all(&options.source)?;
    mutants.retain(|mutant| mutant.has_switch() || unswitched.contains(&mutant.name));
    let mutated = mutant::mutate(&mutants, &options.source)?;
    Ok(ScratchWorkspace::new(&options.source, &options.scratch, mutated)?)
}

/// Runs the test command of each mutant, first without the mutant. Returns true if each command fails with
/// its mutant.
fn run_named_tests(
    mutants: &[Mutant],
    table: &mut ResultsTable,
    options: &MutationOptions,
    print: impl Fn(&str),
) -> Result<bool, MutationError> {
    let mut all_failed = true;
    for mutant in mutants {
        let Some(test) = &mutant.test else { continue };
        let mutant_name = &mutant.name;
        if !write_mutated_copy(options, &[])?.passes(test, "")? {
            return Err(MutationError::FailsWithoutMutant(test.clone()));
        }
        let detector = format!("`{test}`");
        if write_mutated_copy(options, slice::from_ref(mutant_name))?.passes(test, mutant_name)? {
            print(&format!("{mutant_name}: MISSED"));
            table.record(mutant_name, &detector, "**missed**")?;
            all_failed = false;
        } else {
            print(&format!("{mutant_name}: found by {detector}"));
            table.record(mutant_name, &detector, "an assertion")?;
            record_detected(mutant_name, options)?;
        }
    }
    Ok(all_failed)
}

fn record_detected(mutant_name: &str, options: &MutationOptions) -> io::Result<()> {
    let file = options.scratch.join(DETECTED_FILE);
    fs::write(&file, fs::read_to_string(&file)? + mutant_name + "\n")
}

/// Returns the mutants that this run must find.
fn select(mut mutants: Vec<Mutant>, options: &MutationOptions) -> io::Result<Vec<Mutant>> {
    fs::create_dir_all(&options.scratch)?;
    let found_file = options.scratch.join(DETECTED_FILE);
    if !options.resume || !found_file.exists() {
        fs::write(&found_file, "")?;
    }
    let found = fs::read_to_string(&found_file)?;
    let found: BTreeSet<&str> = found.lines().collect();
    mutants.retain(|mutant| !found.contains(mutant.name.as_str()));
    mutants.retain(|mutant| options.only.is_empty() || options.only.contains(&mutant.name));
    Ok(mutants)
}

fn search_with(
    programs: TestBinaries,
    table: ResultsTable,
    mutants: &[Mutant],
    options: &MutationOptions,
    print: impl Fn(&str) + Sync,
) -> Result<bool, MutationError> {
    let search = MutantSearch {
        options,
        print: &print,
        tests: programs.tests()?,
        programs,
        table: Mutex::new(table),
        passes_unmutated: Mutex::default(),
        detectors: Mutex::default(),
    };
    search.search_all(mutants)?;
    let detectors = search.detectors.into_inner().expect(POISONED);
    let is_seed = |detector: &&Detector| matches!(detector, Detector::Seed { .. });
    let seeds = detectors.iter().filter(is_seed).count();
    let scenarios = detectors.len() - seeds;
    let missed = mutants.len() - detectors.len();
    print(&format!(
        "of {} mutants, seeds found {seeds} and scenarios {scenarios}; {missed} were missed",
        mutants.len()
    ));
    let baseline = search.passes_unmutated.into_inner().expect(POISONED);
    Ok(missed == 0 && baseline.values().all(|passes| *passes))
}

impl<Print: Fn(&str) + Sync> MutantSearch<'_, Print> {
    fn search_all(&self, mutants: &[Mutant]) -> io::Result<()> {
        let queue = Mutex::new(mutants.iter());
        let next = || queue.lock().expect(POISONED).next();
        let work = || std::iter::from_fn(next).try_for_each(|mutant| self.search(mutant));
        thread::scope(|scope| {
            let threads: Vec<_> = (0..self.options.jobs).map(|_| scope.spawn(work)).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect(POISONED))
        })
    }

    fn search(&self, mutant: &Mutant) -> io::Result<()> {
        let mutant_name = &mutant.name;
        let last = self.table.lock().expect(POISONED).last_detector(mutant_name);
        let detectors =
            ordered_detectors(&last, self.options.seeds, mutant.needs_sites, &self.tests);
        for (tries, detector) in (1..).zip(detectors).take(self.options.tries) {
            let output = self.programs.run(&detector, mutant_name, TIME_MAX)?;
            if output.status.success() || !self.passes_without_mutant(&detector)? {
                continue;
            }
            let failure = describe_failure(&output);
            (self.print)(&format!("{mutant_name}: found in try {tries} by {detector}: {failure}"));
            return self.record(mutant_name, detector, &failure);
        }
        (self.print)(&format!("{mutant_name}: MISSED"));
        // Mark the mutant as missed, but keep the test that last found it: the next search tries that test
        // first.
        let mut table = self.table.lock().expect(POISONED);
        table.record(mutant_name, &last, "**missed**")
    }

    fn record(&self, mutant_name: &str, detector: Detector, failure: &str) -> io::Result<()> {
        // The table's lock also guards the file of found mutants.
        let mut table = self.table.lock().expect(POISONED);
        table.record(mutant_name, &detector.to_string(), failure)?;
        self.detectors.lock().expect(POISONED).push(detector);
        record_detected(mutant_name, self.options)
    }

    /// Returns true if the test `detector` passes with no mutant. Otherwise its failure with a mutant proves
    /// nothing.
    fn passes_without_mutant(&self, detector: &Detector) -> io::Result<bool> {
        if let Some(passes) = self.passes_unmutated.lock().expect(POISONED).get(detector) {
            return Ok(*passes);
        }
        let passes = self.programs.run(detector, "", TIME_MAX)?.status.success();
        if !passes {
            (self.print)(&MutationError::FailsWithoutMutant(detector.to_string()).to_string());
        }
        let mut baseline = self.passes_unmutated.lock().expect(POISONED);
        baseline.insert(detector.clone(), passes);
        Ok(passes)
    }
}

/// Returns the tests to run against one mutant, in the order in which they are tried. `last` is the name
/// of the test that found the mutant last time.
fn ordered_detectors(
    last: &str,
    seeds: u64,
    needs_sites: bool,
    tests: &[Detector],
) -> Vec<Detector> {
    let seed = last.strip_prefix("seed ").and_then(|rest| {
        let number = rest.split(',').next()?;
        number.parse::<u64>().ok()
    });
    let variants = seed
        .into_iter()
        .flat_map(|seed| (0..=SEED_VARIANTS).map(move |variant| Detector::Seed { seed, variant }));
    let first = if needs_sites { FIRST_SEED_WITH_SITES } else { 0 };
    let others = (first..first + seeds).filter(|other| Some(*other) != seed);
    let (early, late): (Vec<_>, Vec<_>) = tests.iter().cloned().partition(|test| {
        needs_sites && matches!(test, Detector::Scenario(path) if path.starts_with("sites::"))
    });
    let mut detectors: Vec<Detector> =
        variants.chain(others.map(Detector::seed)).chain(early).chain(late).collect();
    detectors.sort_by_cached_key(|detector| detector.to_string() != last);
    detectors
}

/// Summarizes why a test failed: the violated guarantee in its output, or else how the process ended.
fn describe_failure(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout);
    let violation = text.lines().find_map(|line| line.split_once(" broken at "));
    match (violation, output.status.code()) {
        (Some((guarantee, _)), _) => guarantee.to_owned(),
        (None, Some(_)) => "an assertion".to_owned(),
        (None, None) => "the limit of time or memory".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// A script that stands in for the scenarios and the simulator. Seed 0 fails even
    /// without a mutant.
    const FAKE_TEST_SCRIPT: &str = r#"#!/bin/sh
case "$QUORATE_MUTANT $*" in
  *--list) echo "module::check: test" ;;
  *"--seed 0 "* | "a "*"--seed 1 "*) echo "durability broken at 1.5: gone"; exit 1 ;;
  "b --exact module::check") exit 101 ;;
esac
"#;

    #[test]
    fn mutation_run_saves_results_and_resume_skips_detected() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let program = dir.path().join("program");
        let readme = root.join("tests/mutants/README.md");
        fs::create_dir_all(readme.parent().unwrap()).unwrap();
        fs::write(&readme, "").unwrap();
        fs::write(&program, FAKE_TEST_SCRIPT).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let mutants = ["a", "b", "c"].map(|name| Mutant {
            name: name.to_owned(),
            description: "all".to_owned(),
            needs_sites: false,
            test: None,
            edits: Vec::new(),
        });
        let run = |resume| {
            let options = MutationOptions {
                source: root.to_owned(),
                scratch: root.to_owned(),
                only: Vec::new(),
                resume,
                seeds: 3,
                tries: 4,
                jobs: 2,
            };
            let programs = TestBinaries { scenarios: program.clone(), simulator: program.clone() };
            let table = ResultsTable::read(root, &mutants).unwrap();
            let text = Mutex::new(Vec::new());
            let print = |line: &str| text.lock().unwrap().push(line.to_owned());
            let mutants = select(mutants.to_vec(), &options).unwrap();
            assert!(!search_with(programs, table, &mutants, &options, print).unwrap());
            text.into_inner().unwrap()
        };
        assert!(run(false).contains(&"seed 0 fails without a mutant".to_owned()));
        let rows = "| `a` | all | seed 1 | durability |\n\
            | `b` | all | scenario `check` | an assertion |\n\
            | `c` | all | – | **missed** |\n";
        assert!(fs::read_to_string(&readme).unwrap().ends_with(rows));
        assert!(run(true).last().unwrap().starts_with("of 1 mutants"));
    }

    #[test]
    fn test_command_must_fail_with_mutant_and_pass_without() {
        let dir = tempfile::tempdir().unwrap();
        let mutants = dir.path().join("tests/mutants");
        fs::create_dir_all(&mutants).unwrap();
        fs::write(mutants.join("README.md"), "").unwrap();
        fs::write(dir.path().join("tests/program"), "exit 0\n").unwrap();
        let options = MutationOptions {
            source: dir.path().to_owned(),
            scratch: dir.path().join("scratch"),
            only: Vec::new(),
            resume: false,
            seeds: 0,
            tries: 0,
            jobs: 1,
        };
        let run = |test: &str| {
            let edit = "FILE tests/program\nFIND\nexit 0\nREPLACE\nexit 1\nEND\n";
            fs::write(mutants.join("a.patch"), format!("# Breaks: all\n# Test: {test}\n{edit}"))
                .unwrap();
            run_mutants(&options, |_| ())
        };
        assert!(run("sh tests/program").unwrap());
        assert!(!run("true").unwrap());
        assert!(matches!(run("false"), Err(MutationError::FailsWithoutMutant(_))));
    }

    fn order(last: &str) -> Vec<String> {
        let tests = [Detector::Scenario("a::b".into()), Detector::Scenario("c".into())];
        let detectors = ordered_detectors(last, 2, false, &tests);
        detectors.iter().map(Detector::to_string).collect()
    }

    #[test]
    fn multi_site_mutant_tries_site_seeds_and_scenarios_first() {
        let [other, site] = ["gc::a", "sites::b"].map(|path| Detector::Scenario(path.into()));
        let detectors = ordered_detectors("", 1, true, &[other.clone(), site.clone()]);
        assert_eq!(detectors, [Detector::seed(FIRST_SEED_WITH_SITES), site, other]);
    }

    #[test]
    fn mutant_search_starts_with_last_detecting_test() {
        let usual = ["seed 0", "seed 1", "scenario `b`", "scenario `c`"];
        assert_eq!(order(""), usual);
        assert_eq!(order("scenario `gone`"), usual);
        assert_eq!(order("scenario `b`")[..2], ["scenario `b`", "seed 0"]);
        let order = order("seed 1, variant 2");
        assert_eq!(order[..3], ["seed 1, variant 2", "seed 1", "seed 1, variant 1"]);
        assert_eq!(order[11..], ["seed 0", "scenario `b`", "scenario `c`"]);
    }
}
