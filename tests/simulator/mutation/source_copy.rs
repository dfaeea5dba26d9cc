//! The copy of the sources in which mutants are inserted and built.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::{MutationError, mutant::MUTANT_ENV_VAR};

/// The parts of the workspace that builds and tests need.
const COPIED_PATHS: [&str; 13] = [
    "Cargo.toml",
    "Cargo.lock",
    "rust-toolchain.toml",
    "README.md",
    ".cargo",
    ".ci",
    ".github",
    "ring",
    "gossip",
    "client",
    "node",
    "tests",
    "benches",
];

/// A copy of the workspace's sources, with mutants.
#[derive(Debug)]
pub struct ScratchWorkspace {
    root: PathBuf,
}

impl ScratchWorkspace {
    /// Copies the sources to `root`, or updates an old copy. Files named in `mutated` get the text
    /// given there.
    ///
    /// # Errors
    ///
    /// If files cannot be read or written.
    pub fn new(source: &Path, root: &Path, mutated: BTreeMap<String, String>) -> io::Result<Self> {
        let mutated = mutated.into_iter().map(|(file, text)| (source.join(file), text)).collect();
        for part in COPIED_PATHS {
            if source.join(part).exists() {
                copy(&source.join(part), &root.join(part), &mutated)?;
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
            .env("CARGO_PROFILE_DEV_OPT_LEVEL", "1") // unoptimised seeds could exceed the CPU time limit
            .stdin(Stdio::null());
        command
    }

    /// Runs a shell command with the named mutant switched on; an empty name switches none on. Returns true
    /// if the command succeeds.
    ///
    /// # Errors
    ///
    /// If Rust or TypeScript compilation fails, which must not count as detecting the mutant.
    pub fn passes(&self, command: &str, mutant_name: &str) -> Result<bool, MutationError> {
        let output = Command::new("sh")
            .args(["-c", &format!("exec 2>&1; {command}")])
            .current_dir(&self.root)
            .env_remove("CARGO_TARGET_DIR")
            .env("CARGO_PROFILE_DEV_OPT_LEVEL", "1") // the command may name a test of the second tier
            .env(MUTANT_ENV_VAR, mutant_name)
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        if text.contains("error: could not compile") || text.contains(": error TS") {
            return Err(MutationError::Build(text.into_owned()));
        }
        Ok(output.status.success())
    }

    /// Runs a cargo command that builds one executable, and returns the executable's path.
    ///
    /// # Errors
    ///
    /// If the program does not compile.
    pub fn build(&self, command: &str) -> Result<PathBuf, MutationError> {
        let mut cargo = self.cargo(&command.split(' ').collect::<Vec<_>>());
        let output = cargo.arg("--message-format=json-render-diagnostics").output()?;
        // `cargo test` also builds the package's binaries, which must not be taken for the test.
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
        let text = String::from_utf8_lossy(&output.stderr);
        let errors: Vec<&str> = text.lines().skip_while(|l| !l.starts_with("error")).collect();
        Err(MutationError::Build(errors.join("\n")))
    }
}

/// Copies a file or a directory. Files named in `mutated` get the text given there. Unchanged files are
/// not written, so that they are not compiled again. Files that no longer exist are deleted.
fn copy(from: &Path, to: &Path, mutated: &BTreeMap<PathBuf, String>) -> io::Result<()> {
    if from.is_file() {
        let text = match mutated.get(from) {
            Some(text) => text.clone().into_bytes(),
            None => fs::read(from)?,
        };
        if fs::read(to).is_ok_and(|old| old == text) {
            return Ok(());
        }
        if let Some(parent) = to.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(to, text)?;
        return fs::set_permissions(to, fs::metadata(from)?.permissions());
    }
    fs::create_dir_all(to)?;
    let names = |dir: &Path| -> io::Result<Vec<_>> {
        let entries = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.file_name()));
        entries.collect()
    };
    let source_names = names(from)?;
    for name in names(to)? {
        let path = to.join(&name);
        if !source_names.contains(&name) && path.is_file() {
            fs::remove_file(path)?;
        }
    }
    for name in source_names.iter().filter(|name| *name != "target" && *name != "node_modules") {
        copy(&from.join(name), &to.join(name), mutated)?;
    }
    Ok(())
}
