//! Builds the programs under test, and finds them.
//!
//! Cargo builds a package's programs only for the tests of that same package. The harness therefore
//! runs `cargo build` itself, once per test process, so that no test can run a stale program.
//!
//! To test a release instead, set `RELEASE_CANDIDATE` to a directory with `quorate` and `quorate-bench`.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
};

use serde_json::Value;

static PROGRAMS: LazyLock<Vec<PathBuf>> = LazyLock::new(build);
static RELEASE_CANDIDATE: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
    let programs = |dir| ["quorate", "quorate-bench"].map(|name| Path::new(&dir).join(name));
    let dir = env::var_os("RELEASE_CANDIDATE");
    dir.into_iter().flat_map(programs).collect()
});

/// Returns the root directory of the repository.
pub fn workspace() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap()
}

/// Returns the path of `quorate`.
pub fn quorate() -> &'static Path {
    find("quorate")
}

/// Returns the path of the load generator, `quorate-bench`.
pub fn quorate_bench() -> &'static Path {
    find("quorate-bench")
}

/// Returns the path of an example program, such as `cart` for `client/examples/cart.rs`.
pub fn example(name: &str) -> &'static Path {
    find(&format!("examples/{name}"))
}

fn find(name: &str) -> &'static Path {
    let is_wanted = |path: &&PathBuf| path.ends_with(name);
    let released = RELEASE_CANDIDATE.iter().find(is_wanted);
    let found = released.or_else(|| PROGRAMS.iter().find(is_wanted));
    found.unwrap_or_else(|| panic!("{name} is not among the programs: {:?}", *PROGRAMS))
}

/// Builds the programs with the profile and the features of the running test, and returns their paths.
fn build() -> Vec<PathBuf> {
    // The running test is below TARGET/PROFILE, at a depth that depends on the version of Cargo.
    let executable = env::current_exe().unwrap();
    let directory = executable.ancestors().find(|path| path.join(".cargo-lock").exists()).unwrap();
    let profile = match directory.file_name().unwrap().to_str().unwrap() {
        "debug" => "dev",
        other => other,
    };
    let mut cargo = Command::new(env!("CARGO"));
    // With `--workspace --examples`, dependencies get the same features as in
    // `cargo test --workspace`, so Cargo does not compile them a second time.
    cargo
        .current_dir(workspace())
        .args(["build", "--quiet", "--workspace", "--examples"])
        .args(["--bin", "quorate", "--bin", "quorate-bench"])
        .args(["--message-format", "json-render-diagnostics"])
        .args(["--profile", profile, "--target-dir"])
        .arg(directory.parent().unwrap());
    if cfg!(feature = "encryption") {
        cargo.args(["--features", "encryption"]);
    }
    if cfg!(feature = "object-store") {
        cargo.args(["--features", "object-store"]);
    }
    if cfg!(feature = "otlp") {
        cargo.args(["--features", "otlp"]);
    }
    if cfg!(feature = "rocksdb") {
        cargo.args(["--features", "rocksdb"]);
    }
    // Remove the package variables that Cargo set for this test. A build script that watches them
    // would trigger a rebuild.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    let output = cargo.stderr(Stdio::inherit()).output().expect("cargo runs");
    assert!(output.status.success(), "the programs do not build");
    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    messages
        .filter_map(|message| message.unwrap()["executable"].as_str().map(PathBuf::from))
        .collect()
}
