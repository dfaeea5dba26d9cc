//! Help, manual pages and other output that needs no cluster.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
};

use quorate_harness::{quorate, run_in, words};

/// The output of a command that must succeed.
fn stdout_of(args: &[&str]) -> String {
    let output = Command::new(quorate()).args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn man_pages_completions_and_help_cover_all_commands() {
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("man1");
    stdout_of(&["man", pages.to_str().unwrap()]);
    let page = fs::read_to_string(pages.join("quorate-ring-stage-join.1")).unwrap();
    assert!(page.contains("quorate ring stage join n4"), "{page}");
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = stdout_of(&["completions", shell]);
        assert!(script.contains("wait-converged"), "{shell}: {script}");
    }
    let cheat = stdout_of(&["cheat"]);
    assert!(cheat.contains("quorate put default cart milk"), "{cheat}");
    let mut titles: Vec<&str> = cheat.lines().filter(|l| !l.starts_with(' ')).collect();
    let all = titles.len();
    titles.sort_unstable();
    titles.dedup();
    assert_eq!(titles.len(), all, "each title is there once: {cheat}");
    for args in [["--help"], ["help"]] {
        let help = stdout_of(&args);
        assert!(help.contains("\nMaintenance:\n  repair "), "{help}");
    }
    assert!(stdout_of(&["import", "--help"]).contains("If an import is interrupted"));
    let help = stdout_of(&["get", "--help"]);
    assert!(help.contains("Examples:\n  quorate get default cart\n"), "{help}");
}

#[test]
fn man_fails_on_unwritable_directory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    let mut command = Command::new(quorate());
    let output = command.arg("man").arg(&file).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

#[test]
fn closed_stdout_exits_without_error() {
    // The output exceeds the buffer of a pipe, and the reader takes only one line.
    let mut child = Command::new(quorate())
        .args(["completions", "zsh"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    let mut out = BufReader::with_capacity(16, child.stdout.take().unwrap());
    out.read_line(&mut line).unwrap();
    drop(out);
    let result = child.wait_with_output().unwrap();
    assert_eq!(result.status.code(), Some(0), "{result:?}");
    assert_eq!(String::from_utf8_lossy(&result.stderr), "");
}

#[test]
fn usage_errors_suggest_next_command() {
    let dir = tempfile::tempdir().unwrap();
    for (args, advice) in [
        (&["get", "default", "k"][..], "dev` starts a local cluster"),
        (&["dlete", "default", "k"], "did you mean `delete`?"),
        (&["ring", "comit", "x"], "did you mean `ring commit`?"),
        (&["plan"], "did you mean `ring plan`?"),
        (&["status"], "dev` starts a local cluster"),
        (&["nodes"], "dev` starts a local cluster"),
        (&["dev", "node", "kill", "n2"], "there is no dev cluster in quorate-dev"),
        (
            &["tls", "node", "--ca", "none", "--host", "h", "--out", "o"],
            "to create a CA, run `quorate tls ca`",
        ),
    ] {
        let output = Command::new(quorate())
            .args(args)
            .current_dir(&dir)
            .env("XDG_CONFIG_HOME", dir.path())
            .env_remove("QUORATE_PROFILE")
            .output()
            .unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{message}");
        assert!(message.contains(advice), "{args:?}: {message}");
    }
}

#[test]
fn usage_errors_honour_json_output() {
    for args in [
        &["frobnicate", "-o", "json"][..],
        &["-ojson", "ring", "comit"],
        &["keys", "--output=json"],
    ] {
        let mut command = Command::new(quorate());
        let output = command.args(args).output().unwrap();
        let message = String::from_utf8(output.stdout).unwrap();
        assert!(message.starts_with("{\"error\":"), "{args:?}: {message}");
    }
}

#[test]
fn tls_commands_add_keys_to_gitignore() {
    let dir = tempfile::tempdir().unwrap();
    let make = |command: &str| {
        let output =
            Command::new(quorate()).args(command.split(' ')).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let rules = |path: &str| fs::read_to_string(dir.path().join(path).join(".gitignore")).unwrap();
    make("tls ca --out pki");
    make("tls node --ca pki --host h --out n1/tls");
    assert_eq!((rules("pki"), rules("n1/tls")), ("*\n".into(), "*\n".into()));
    fs::remove_file(dir.path().join("n1/tls/ca.pem")).unwrap();
    let again = run_in(dir.path(), &words("tls node --ca pki --host h --out n1/tls"));
    assert!(again.json.to_string().contains("tls renew"), "{again:?}");
    assert!(!dir.path().join("n1/tls/ca.pem").exists());
    // An existing directory may be a whole repository, so only the new files are ignored.
    make("tls client --ca pki --role read --out .");
    assert_eq!(rules("."), "/*.key\n/*.pem\n");
}

#[test]
fn help_shows_own_options_before_one_line_of_global_ones() {
    for command in ["put", "ring stage join", "init"] {
        for flag in ["-h", "--help"] {
            let help = stdout_of(&words(&format!("{command} {flag}")));
            let global: Vec<_> = help.lines().filter(|line| line.contains("--profile")).collect();
            assert_eq!(global.len(), 1, "{help}");
            assert!(global[0].contains("--timeout") && global[0].contains("--output"), "{help}");
            let (own, rest) = help.split_once(global[0]).unwrap();
            assert!(
                own.contains("\nOptions:") && rest.trim_start().starts_with("Examples:"),
                "{help}"
            );
        }
    }
    assert!(stdout_of(&["--help"]).contains("QUORATE_PROFILE"));
}

#[test]
fn commands_of_other_systems_lead_to_ours() {
    for (typed, ours) in [
        ("decommission n3", "ring stage leave NODE"),
        ("nodetool decommission", "ring stage leave NODE"),
        ("help decommission", "ring stage leave NODE"),
        ("ring stage decommission n3", "ring stage leave NODE"),
        ("ring status", "cluster status"),
        ("ring help status", "cluster status"),
        ("nodetool drain", "drain NODE"),
        ("member list", "cluster status"),
        ("--timeout 1s cluster join n4", "init --add HOST"),
        ("cluster force-remove n3", "ring stage remove NODE --dead"),
        ("bucket remove b", "unrecognized subcommand"),
    ] {
        let output = Command::new(quorate()).args(words(typed)).output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && message.contains(ours), "{typed}: {message}");
    }
}
