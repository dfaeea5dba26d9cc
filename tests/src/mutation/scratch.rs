//! The copy of the sources in which bugs are planted, built and run.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use super::{
    StrengthError,
    mutant::{self, Mutant},
};

/// The parts of the workspace that a build needs.
const PARTS: [&str; 10] = [
    "Cargo.toml",
    "Cargo.lock",
    "rust-toolchain.toml",
    ".cargo",
    "ring",
    "gossip",
    "client",
    "node",
    "tests",
    "benches",
];

/// The copy.
#[derive(Debug)]
pub struct Scratch {
    root: PathBuf,
}

/// The result of the runs of one build.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ran {
    /// Whether a promise was broken.
    pub caught: bool,
    /// Seeds run.
    pub seeds: u64,
    /// Simulated seconds.
    pub simulated: u64,
    /// The broken promise.
    pub said: String,
}

impl Scratch {
    /// Makes the copy, or updates an old one, with the `planted` texts instead of their files.
    ///
    /// # Errors
    ///
    /// If files cannot be read or written.
    pub fn new(source: &Path, root: &Path, planted: BTreeMap<String, String>) -> io::Result<Self> {
        let planted = planted
            .into_iter()
            .map(|(file, text)| (source.join(file), text))
            .collect();
        for part in PARTS {
            if source.join(part).exists() {
                copy(&source.join(part), &root.join(part), &planted)?;
            }
        }
        let root = root.to_owned();
        Ok(Self { root })
    }

    fn target(&self) -> PathBuf {
        self.root.join("target")
    }

    fn cargo(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("cargo");
        command
            .args(arguments)
            .args(["--locked", "--target-dir"])
            .arg(self.target())
            .current_dir(&self.root)
            .env_remove("CARGO_TARGET_DIR")
            .stdin(Stdio::null());
        command
    }

    /// Runs a command of cargo that builds one program. Returns the path of that program.
    ///
    /// # Errors
    ///
    /// If it does not compile.
    pub fn build(&self, command: &str) -> Result<PathBuf, StrengthError> {
        let mut cargo = self.cargo(&command.split(' ').collect::<Vec<_>>());
        let output = cargo
            .arg("--message-format=json-render-diagnostics")
            .output()?;
        // A test of a package comes with the package's programs, and is the one that is meant.
        let is_test = command.starts_with("test");
        let built = String::from_utf8_lossy(&output.stdout);
        let program = built.lines().find_map(|line| {
            let artifact: serde_json::Value = serde_json::from_str(line).ok()?;
            let program = artifact["executable"].as_str().map(PathBuf::from);
            program.filter(|_| artifact["profile"]["test"] == is_test)
        });
        if let Some(program) = program.filter(|_| output.status.success()) {
            return Ok(program);
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let errors: Vec<&str> = said
            .lines()
            .skip_while(|l| !l.starts_with("error"))
            .collect();
        Err(StrengthError::Build(errors.join("\n")))
    }

    /// Runs seeds with one bug switched on, or none, until a promise breaks.
    ///
    /// # Errors
    ///
    /// If the simulator cannot be started.
    pub fn run(
        &self,
        bug: Option<&Mutant>,
        seeds: u64,
        jobs: usize,
        most: Duration,
    ) -> Result<Ran, StrengthError> {
        let log = self.root.join("target/strength.log");
        let (name, seed) = bug.map_or(("", 0), |bug| (&bug.name, bug.seed));
        let started = Instant::now();
        let mut child = Command::new(self.target().join("release/quorate-sim"))
            .args(["soak", "--no-shrink", "--seed", &seed.to_string()])
            .env(mutant::SWITCH, name)
            .args(["--seeds", &seeds.to_string()])
            .args(["--jobs", &jobs.to_string()])
            .stdin(Stdio::null())
            .stdout(fs::File::create(&log)?)
            .stderr(Stdio::null())
            .spawn()?;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break Some(status);
            }
            if most < started.elapsed() {
                child.kill()?;
                child.wait()?;
                break None;
            }
            thread::sleep(Duration::from_millis(50));
        };
        let mut ran = Ran::read(&fs::read_to_string(&log)?);
        ran.caught = status.is_none_or(|status| !status.success());
        if status.is_none() {
            ran.said = "no run that does not end".into();
        } else if ran.caught && ran.said.is_empty() {
            ran.said = "no death of the simulator".into();
        }
        Ok(ran)
    }

    /// The name of a unit test of the core that fails with this bug, if there is one.
    ///
    /// # Errors
    ///
    /// If the tests cannot be started.
    pub fn failing_test(&self, bug: &Mutant) -> Result<Option<String>, StrengthError> {
        let mut tests = self.cargo(&["test", "-p", "quorate-core", "--lib"]);
        let output = tests.env(mutant::SWITCH, &bug.name).output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        let failed = said
            .lines()
            .filter_map(|line| line.strip_suffix(" ... FAILED"))
            .min();
        Ok(failed
            .and_then(|path| path.rsplit("::").next())
            .map(str::to_owned))
    }
}

impl Ran {
    /// Parses the output of `soak`.
    fn read(text: &str) -> Self {
        let number = |after: &str| {
            let summary = text.lines().find(|line| line.starts_with("seeds "))?;
            let rest = &summary[summary.find(after)? + after.len()..];
            rest.split(|c: char| !c.is_ascii_digit())
                .next()?
                .parse()
                .ok()
        };
        let said = text.lines().find(|line| line.contains(" broken at "));
        Self {
            caught: false,
            seeds: number("seeds ").unwrap_or(0),
            simulated: number("simulated ").unwrap_or(0),
            said: said.unwrap_or_default().to_owned(),
        }
    }
}

/// Copies a file or a directory, with the `planted` texts instead of their files. Equal files are not
/// written, so that they are not compiled again. Files that no longer exist are deleted.
fn copy(from: &Path, to: &Path, planted: &BTreeMap<PathBuf, String>) -> io::Result<()> {
    if from.is_file() {
        let text = match planted.get(from) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(from)?,
        };
        if fs::read(to).is_ok_and(|old| old == text) {
            return Ok(());
        }
        if let Some(parent) = to.parent() {
            fs::create_dir_all(parent)?;
        }
        return fs::write(to, text);
    }
    fs::create_dir_all(to)?;
    let names = |dir: &Path| -> io::Result<Vec<_>> {
        let entries = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.file_name()));
        entries.collect()
    };
    let wanted = names(from)?;
    for name in names(to)? {
        let path = to.join(&name);
        if !wanted.contains(&name) && path.is_file() {
            fs::remove_file(path)?;
        }
    }
    for name in wanted.iter().filter(|name| *name != "target") {
        copy(&from.join(name), &to.join(name), planted)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::soak::Summary;

    #[test]
    fn the_summary_of_a_soak_is_understood() {
        let mut summary = Summary::default();
        (summary.seeds, summary.simulated) = (12, 345_000_000_000);
        let ran = Ran::read(&format!("P1 broken at 3.5: gone\n{summary}\nreplay"));
        assert_eq!((ran.seeds, ran.simulated), (12, 345));
        assert_eq!(ran.said, "P1 broken at 3.5: gone");
    }
}
