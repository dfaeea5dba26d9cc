//! Checks that the systemd unit, the Debian package and the container use existing options, paths,
//! users and ports, and agree with each other.

use std::{collections::BTreeMap, path::Path, process::Command};

use quorate_harness::quorate;
use quorate_server::config::NodeConfig;

const SYSTEMD_UNIT: &str = include_str!("../../node/packaging/quorate.service");
const CONTAINERFILE: &str = include_str!("../../node/packaging/Containerfile");
const POSTINST: &str = include_str!("../../node/packaging/debian/postinst");
const RELEASE_SCRIPT: &str = include_str!("../../node/packaging/release");
const COMPOSE: &str = include_str!("../../node/packaging/compose/compose.yaml");
const COMPOSE_NODE: &str = include_str!("../../node/packaging/compose/node.toml");
const HELM_CHART: &str = include_str!("../../node/packaging/helm/Chart.yaml");
const EXAMPLE_CONFIG: &str = include_str!("../../node/packaging/node.toml");
const CARGO_MANIFEST: &str = include_str!("../../node/Cargo.toml");
const DEPLOY_DOC: &str = include_str!("../../node/docs/how-to/deploy.md");
const RELEASE_NOTES: &str = include_str!("../../node/docs/reference/releases.md");

/// The configuration file of a packaged node.
const CONFIG_PATH: &str = "/etc/quorate/node.toml";

/// Returns the directives of the systemd unit. If one is repeated, the last counts.
fn unit_directives() -> BTreeMap<&'static str, &'static str> {
    let lines = SYSTEMD_UNIT.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once('=')).collect()
}

fn help(args: &[&str]) -> String {
    let output = Command::new(quorate()).args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Checks that `command` has every long option in `words`.
fn check_options(command: &str, words: &[&str]) {
    let help = help(&[command, "--help"]);
    let options: Vec<&&str> = words.iter().filter(|word| word.starts_with("--")).collect();
    assert!(!options.is_empty());
    for option in options {
        assert!(help.contains(&format!("{option} ")), "{command} has no {option}");
    }
}

fn deb_metadata() -> toml::Table {
    let manifest: toml::Table = toml::from_str(CARGO_MANIFEST).unwrap();
    manifest["package"]["metadata"]["deb"].as_table().unwrap().clone()
}

#[test]
fn systemd_unit_starts_packaged_binary() {
    let unit = unit_directives();
    let words: Vec<&str> = unit["ExecStart"].split(' ').collect();
    let [binary, command, ..] = words[..] else {
        panic!("{words:?}");
    };
    check_options(command, &words);
    assert_eq!(words.last(), Some(&CONFIG_PATH));
    assert_eq!(unit["ConditionPathExists"], CONFIG_PATH);
    let installed = deb_metadata();
    let installed = installed["assets"].as_array().unwrap()[0].as_array().unwrap();
    assert_eq!(binary, format!("/{}quorate", installed[1].as_str().unwrap()));
    assert_eq!(unit["RestartPreventExitStatus"], "2", "the exit code of a bad configuration");
    let mut bad = Command::new(quorate());
    let status = bad.args([command, "--config", "/nowhere/node.toml"]).status().unwrap();
    assert_eq!(status.code(), Some(2));
}

#[test]
fn packaging_files_agree_on_data_dir_user_and_ports() {
    let unit = unit_directives();
    let user = unit["User"];
    assert_eq!(unit["Group"], user);
    assert!(POSTINST.contains(&format!("getent passwd {user}")));
    let state = format!("/var/lib/{}", unit["StateDirectory"]);
    assert!(POSTINST.contains(&format!("--home {state} {user}")));
    assert!(CONTAINERFILE.contains(&format!("VOLUME {state}\n")));

    let config =
        NodeConfig::parse(EXAMPLE_CONFIG, Path::new(CONFIG_PATH).parent().unwrap()).unwrap();
    config.validate().unwrap();
    assert_eq!(config.data_dir, Path::new(&state));
    assert!(config.tls.key.starts_with(format!("/etc/{}", unit["ConfigurationDirectory"])));
    let port = |address: &str| address.rsplit_once(':').unwrap().1.to_owned();
    let quic = port(&config.listen);
    let http = port(&config.http);
    let last = quic.parse::<u16>().unwrap() + u16::from(quorate_ring::SHARDS_MAX) - 1;
    assert!(CONTAINERFILE.contains(&format!("EXPOSE {quic}-{last}/udp {http}/tcp\n")));
    let defaults = help(&["dev", "--help"]);
    assert!(defaults.contains(&format!("{quic} if not given")), "{defaults}");
}

#[test]
fn deployment_doc_config_is_valid() {
    let text = DEPLOY_DOC.split("```toml\n").nth(1).unwrap();
    let text = text.split("```").next().unwrap();
    let config = NodeConfig::parse(text, Path::new("/etc/quorate")).unwrap();
    config.validate().unwrap();
    let known = [
        "advertise = \"10.0.0.9:7400\"\ndurability = \"interval\"\nsync_interval = \"5ms\"\n",
        "disk_free_min = \"1GiB\"\n",
    ];
    let more = format!("{}{text}", known.concat());
    NodeConfig::parse(&more, Path::new("/etc/quorate")).unwrap().validate().unwrap();
}

#[test]
fn containerfile_uses_valid_options_and_paths() {
    let line = |start: &str| {
        let line = CONTAINERFILE.lines().find(|line| line.starts_with(start));
        line.unwrap_or_else(|| panic!("there is no {start}")).to_owned()
    };
    let command = line("CMD ");
    let words: Vec<&str> = command.split('"').filter(|word| word.len() > 2).collect();
    check_options(words[1], &words);
    assert_eq!(words.last(), Some(&CONFIG_PATH));
    assert_eq!(line("ENTRYPOINT "), "ENTRYPOINT [\"/usr/bin/quorate\"]");
    assert!(RELEASE_SCRIPT.contains("Containerfile"));
}

#[test]
fn compose_file_uses_current_version() {
    let image = format!("image: quorate:{}\n", env!("CARGO_PKG_VERSION"));
    assert!(COMPOSE.contains(&image), "{image}");
    let node = NodeConfig::parse(COMPOSE_NODE, Path::new(CONFIG_PATH).parent().unwrap()).unwrap();
    for member in &node.members {
        let name = &member.name;
        let command = format!("--name, {name}, --advertise, \"{name}:7400\"]");
        assert!(COMPOSE.contains(&command), "{command}");
    }
    assert_eq!(node.members.len(), 3);
}

#[test]
fn helm_chart_uses_current_version() {
    let version = env!("CARGO_PKG_VERSION");
    assert!(HELM_CHART.contains(&format!("version: {version}\nappVersion: \"{version}\"\n")));
}

#[test]
fn release_notes_list_current_release_and_format_versions() {
    let version = env!("CARGO_PKG_VERSION");
    let version = if version.ends_with("-dev") { "Unreleased" } else { version };
    assert!(RELEASE_NOTES.contains(&format!("\n## {version}\n")), "{version}");
    let workspace = quorate_harness::workspace();
    let rows = RELEASE_NOTES.lines().filter(|line| line.ends_with(".rs` |"));
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [_, what, version, file, _] = cells[..] else {
            panic!("{row}");
        };
        let source = std::fs::read_to_string(workspace.join(file.trim_matches('`'))).unwrap();
        let defined = source.lines().any(|line| {
            let is_constant = line.contains("FORMAT: u") || line.contains("VERSION: u");
            is_constant && !line.contains("OLDEST") && line.ends_with(&format!(" = {version};"))
        });
        assert!(defined, "{what}: {file} has another version than {version}");
    }
}

#[test]
fn debian_package_assets_exist() {
    let deb = deb_metadata();
    let home = quorate_harness::workspace().join("node");
    for asset in deb["assets"].as_array().unwrap() {
        let path = asset[0].as_str().unwrap();
        if let Some(made) = path.strip_prefix("target/release/") {
            // Cargo builds the programs; the `release` script creates all other files.
            let dir = made.split('/').next().unwrap();
            assert!(
                RELEASE_SCRIPT.contains(&format!("--bin {dir} "))
                    || RELEASE_SCRIPT.contains(&format!("$manual/{dir}")),
                "{path}"
            );
            continue;
        }
        let path = path.trim_end_matches("*.md");
        assert!(home.join(path).exists(), "{path}");
    }
    let unit = deb["systemd-units"].as_table().unwrap();
    let dir = unit["unit-scripts"].as_str();
    let name = unit["unit-name"].as_str();
    let unit = format!("{}/{}.service", dir.unwrap(), name.unwrap());
    assert!(home.join(unit).exists());
    assert!(home.join(deb["maintainer-scripts"].as_str().unwrap()).join("postinst").exists());
    // The `release` script runs `quorate completions` for each shell.
    check_completions();
}

fn check_completions() {
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            RELEASE_SCRIPT.contains(shell) && CARGO_MANIFEST.contains(&format!("quorate.{shell}"))
        );
        assert!(help(&["completions", shell]).contains("quorate"));
    }
}
