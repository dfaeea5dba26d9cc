//! `quorate dev`: runs a cluster of real processes on this machine.
//!
//! Creates certificates and configurations once, then starts one `quorate serve` per node, and
//! waits until each is ready. In an existing directory the cluster keeps its data, and running
//! nodes are not restarted. If the start fails, all new processes and files are removed.

mod cluster_files;
mod directory;
mod free_ports;
mod network_partition;
mod node;

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use clap::CommandFactory as _;
use nix::libc::{SIGHUP, SIGINT, SIGTERM};
use quorate_client::Profile;
use quorate_view::quoting::quote_shell_argument;
use serde_json::json;

use self::{
    cluster_files::{PROFILE_FILE, site_profile_file_name},
    directory::{DevDirectory, DevDirectoryLock},
    network_partition::DevNetwork,
    node::{DevNode, group_by_site},
};
use crate::{
    arguments::Cli,
    dispatch::ClusterConnections,
    failure::Failure,
    node_setup::dev_options::{DevArgs, DevCommand, parse_node_number},
    shell::{
        Shell,
        prompt::{CtrlCAction, PromptLineReader},
        tab_completion::LineCompleter,
    },
    terminal::{
        output::{OutputFormat, exit_if_pipe_closed, print_line, print_to_stderr, write_stdout},
        program::program_path,
        signals::SignalListener,
    },
};

/// The commands that only the prompt of `quorate dev` has, with their possible arguments.
const PROMPT_COMMANDS: &[(&str, &[&str])] = &[
    (":kill", NODE_NAMES),
    (":start", NODE_NAMES),
    (":stop", NODE_NAMES),
    (":pause", NODE_NAMES),
    (":resume", NODE_NAMES),
    (":cut", NODE_NAMES),
    (":heal", &[]),
    (":quit", &[]),
];
const NODE_NAMES: &[&str] = &["n1", "n2", "n3", "n4", "n5"];

/// The files and processes that starting the dev cluster has created so far, to remove after a failure.
#[derive(Default)]
struct StartupRollback {
    created_dir: Option<DevDirectory>,
    started: Vec<DevNode>,
}

impl StartupRollback {
    /// Kills the processes and removes the files. Ignores errors, because the original failure
    /// matters more.
    fn roll_back_startup(self) {
        for node in &self.started {
            let _ = node.terminate("KILL");
        }
        if let Some(directory) = self.created_dir {
            let _ = directory.remove();
        }
    }
}

/// A cluster that is ready.
struct ReadyCluster {
    nodes: Vec<DevNode>,
    took: Duration,
    /// Whether some nodes were running before this program started.
    was_running: bool,
}

impl DevArgs {
    pub(crate) async fn run(
        &self,
        connections: ClusterConnections,
        format: OutputFormat,
    ) -> Result<(), Failure> {
        match &self.subcommand {
            None => self.run_cluster(connections, format).await,
            Some(DevCommand::Stop) => {
                let stopped = stop_all_nodes(&self.dir)?;
                let text = match stopped {
                    1 => "stopped 1 node".to_owned(),
                    _ => format!("stopped {stopped} nodes"),
                };
                print_result(format, &json!({ "stopped": stopped }), &text)
            }
            Some(DevCommand::Add { site }) => self.add_node(site.as_deref(), format).await,
            Some(DevCommand::Node { action, number }) => {
                let node = DevNode::by_number(&self.dir, *number)?;
                node.apply_process_action(action).await?;
                let json = json!({ "node": node.name, "done": action });
                print_result(format, &json, &format!("{action} {}", node.name))
            }
            Some(DevCommand::Cut { site: Some(site), .. }) => {
                self.apply_network_partition(&DevNetwork::isolate_site(&self.dir, site)?, format)
                    .await
            }
            Some(DevCommand::Cut { numbers, .. }) => {
                self.apply_network_partition(
                    &DevNetwork::isolate_nodes(&self.dir, numbers)?,
                    format,
                )
                .await
            }
            Some(DevCommand::Heal) => {
                self.apply_network_partition(&DevNetwork::fully_connected(&self.dir)?, format).await
            }
        }
    }

    async fn apply_network_partition(
        &self,
        network: &DevNetwork,
        format: OutputFormat,
    ) -> Result<(), Failure> {
        network.save_and_await_reload().await?;
        let json = json!({ "sides": network.node_names_by_partition_side() });
        print_result(format, &json, &self.describe_network_partition(network))
    }

    fn describe_network_partition(&self, network: &DevNetwork) -> String {
        network.describe(&format!("{} dev heal{}", program_path(), self.dir_flag_text()))
    }

    async fn add_node(&self, site: Option<&str>, format: OutputFormat) -> Result<(), Failure> {
        let _lock = DevDirectoryLock::acquire(&self.dir)?;
        let directory = DevDirectory::open(&self.dir)?;
        let node = directory.add_node(site)?;
        let started = async {
            node.check_ports_free()?;
            // Put the new node on one side of any simulated network partition before it starts, or it
            // would bridge the sides.
            DevNetwork::read_network_state(&self.dir)?.save_and_await_reload().await?;
            node.spawn()?;
            node.wait_ready(0).await
        };
        if let Err(failure) = started.await {
            // Ignore cleanup errors, and report the original failure.
            let _ = node.terminate("KILL");
            let _ = directory.undo_add_node();
            return Err(failure);
        }
        let name = &node.name;
        let mut json = json!({
            "node": name, "address": node.quic.to_string(), "http": node.http.to_string(),
            "zone": node.zone,
        });
        if site.is_some() {
            json["site"] = json!(node.site);
        }
        let text = format!(
            "{name} has joined at {} and holds nothing yet\n  next      {program} ring stage join \
             {name}\n            {program} ring plan",
            node.quic,
            program = program_path()
        );
        print_result(format, &json, &text)
    }

    async fn run_cluster(
        &self,
        connections: ClusterConnections,
        format: OutputFormat,
    ) -> Result<(), Failure> {
        let mut signals = SignalListener::for_signals(&[SIGINT, SIGTERM, SIGHUP])?;
        let mut rollback = StartupRollback::default();
        // `biased` gives signals priority over the startup.
        let up = tokio::select! {
            biased;
            _ = signals.wait_for_signal() => Err(Failure::usage("interrupted before the cluster was ready")),
            up = self.start_nodes(&mut rollback) => up,
        };
        let cluster = match up {
            Ok(cluster) => cluster,
            Err(failure) => {
                rollback.roll_back_startup();
                return Err(failure);
            }
        };
        if let Some(warning) = quorate_server::config::build_info::UNOPTIMISED_WARNING {
            print_to_stderr(&format!("warning: {warning}"));
        }
        let text = self.startup_banner(format, &cluster)?;
        if let Err(error) = write_stdout(text.as_bytes()) {
            // Printing the banner failed, so nobody knows that the cluster is running. Stop it,
            // unless it is meant to outlive this command.
            if !self.detach && !cluster.was_running {
                stop_all_nodes(&self.dir)?;
            }
            exit_if_pipe_closed(&error);
            return Err(error.into());
        }
        if self.detach {
            return Ok(());
        }
        let prompted = self.run_prompt(connections, format, &mut signals).await;
        if cluster.was_running {
            let program = program_path();
            let at = self.dir_flag_text();
            print_to_stderr(&format!(
                "the nodes were already running and are left running; stop them with {program} \
                 dev stop{at}"
            ));
            return prompted;
        }
        stop_all_nodes(&self.dir).and(prompted)
    }

    async fn start_nodes(&self, rollback: &mut StartupRollback) -> Result<ReadyCluster, Failure> {
        let began = Instant::now();
        let _lock = DevDirectoryLock::acquire(&self.dir)?;
        let exists = DevDirectory::exists(&self.dir);
        let mut topology = self.topology.clone();
        if exists && self.fresh {
            topology = topology.with_defaults_from_existing(&DevNode::read_all_nodes(&self.dir)?);
        } else if exists {
            topology.check_matches_existing(&DevNode::read_all_nodes(&self.dir)?)?;
        }
        let is_new = self.fresh || !exists;
        let reservation =
            (is_new && self.free_ports).then(|| free_ports::assign_free_ports(&mut topology));
        let _reservation = reservation.transpose()?;
        if exists && self.fresh {
            let directory = DevDirectory::open(&self.dir)?;
            directory.check_replaceable_by(&topology)?;
            stop_all_nodes(&self.dir)?;
            directory.remove()?;
        }
        if is_new {
            rollback.created_dir = Some(DevDirectory::create(&self.dir, &topology)?);
        }
        let network = DevNetwork::read_network_state(&self.dir)?;
        if network.is_partitioned() {
            print_to_stderr(&self.describe_network_partition(&network));
        }
        let nodes = DevNode::read_all_nodes(&self.dir)?;
        let idle = || nodes.iter().filter(|node| node.pid().is_none());
        for node in idle() {
            node.check_ports_free()?;
        }
        let idle: Vec<&DevNode> = idle().collect();
        let was_running = idle.len() < nodes.len();
        for node in idle {
            node.spawn()?;
            rollback.started.push(node.clone());
        }
        for node in &nodes {
            node.wait_ready(nodes.len() - 1).await?;
        }
        Ok(ReadyCluster { nodes, took: began.elapsed(), was_running })
    }

    /// Returns the `--dir` option for printed commands. It is empty for the default directory.
    fn dir_flag_text(&self) -> String {
        match self.dir.as_path() {
            dir if dir == Path::new("quorate-dev") => String::new(),
            dir => format!(" --dir {}", quote_shell_argument(dir.as_os_str().as_encoded_bytes())),
        }
    }

    /// Returns the text that tells the user how to use the running cluster.
    fn startup_banner(
        &self,
        format: OutputFormat,
        cluster: &ReadyCluster,
    ) -> Result<String, Failure> {
        let nodes = &cluster.nodes;
        let dir = &self.dir;
        let token = DevDirectory::read_or_create_token(dir)?;
        let sites = group_by_site(nodes);
        if format == OutputFormat::Json {
            let nodes = nodes.iter().map(|node| {
                let mut json = json!({
                    "name": node.name, "address": node.quic.to_string(),
                    "http": node.http.to_string(), "zone": node.zone,
                    "redis": node.redis.to_string(),
                });
                if sites.len() > 1 {
                    json["site"] = json!(node.site);
                    json["profile"] = json!(dir.join(site_profile_file_name(&node.site)));
                }
                json
            });
            let json = json!({
                "ready": true, "nodes": nodes.collect::<Vec<_>>(), "token": token,
                "profile": dir.join("client.toml"), "seconds": cluster.took.as_secs_f64(),
            });
            return Ok(format!("{json}\n"));
        }
        let program = program_path();
        let at = self.dir_flag_text();
        let shown = quote_shell_argument(dir.as_os_str().as_encoded_bytes());
        let is_default = Profile::find().ok() == Profile::load(dir.join(PROFILE_FILE)).ok();
        let profile =
            if is_default { String::new() } else { format!(" --profile {shown}/client.toml") };
        let rows = nodes.iter().map(|node| {
            let quic = node.quic.to_string();
            let http = format!("http://{}/", node.http);
            format!("  {:<5} {quic:<17} {http:<25} {}", node.name, node.zone)
        });
        let of_sites = sites.iter().filter(|_| sites.len() > 1).map(|(site, own)| {
            let names: Vec<&str> = own.iter().map(|node| node.name.as_str()).collect();
            let file = site_profile_file_name(site);
            format!("  site {site}: {}   --profile {shown}/{file}", names.join(" "))
        });
        let rows = rows.chain(of_sites).collect::<Vec<_>>().join("\n");
        let http = nodes[0].http;
        let side = match &sites[..] {
            [_, .., (site, _)] => format!("--site {site}"),
            _ => format!("n{}", nodes.len()),
        };
        let stop = if self.detach {
            format!("  stop it   {program} dev stop{at}\n")
        } else {
            String::new()
        };
        let redis = nodes[0].redis.port();
        // The token is in the fragment of the URL, which browsers do not send, so it appears in no
        // log.
        Ok(format!(
            "quorate {}  dev cluster: {} node processes, data in {shown}

  node  quic              http                      zone
{rows}
  ready in {:.2} s   TLS on (throw-away CA)

  try       {program}{profile} put default hello world
            {program}{profile} get default hello
            {program}{profile} put default hello again --context last
            curl -H \"Authorization: Bearer $(cat {shown}/http.token)\" \
             http://{http}/kv/default/hello
            REDISCLI_AUTH=$(cat {shown}/http.token) redis-cli -p {redis} incr visits
  look      http://{http}/#token={token}
  break it  {program} dev node kill n2{at}     (start, stop, pause, resume)
            {program} dev cut {side}{at}     (dev heal ends it)
{stop}",
            env!("CARGO_PKG_VERSION"),
            nodes.len(),
            cluster.took.as_secs_f64(),
        ))
    }

    /// Runs the commands typed at the prompt, until the input ends or a signal arrives.
    async fn run_prompt(
        &self,
        mut connections: ClusterConnections,
        format: OutputFormat,
        signals: &mut SignalListener,
    ) -> Result<(), Failure> {
        print_to_stderr(
            "  :kill n2  :start n2  :pause n2  :resume n2  :cut n3  :heal  :quit   put, get, ... too",
        );
        connections.target.profile = Some(self.dir.join("client.toml"));
        let mut shell = Shell::new(connections, format);
        let completer = LineCompleter::new(Cli::command(), PROMPT_COMMANDS);
        let mut prompt =
            PromptLineReader::spawn_stdin_reader("dev> ", CtrlCAction::EndInput, completer);
        let terminal = prompt.is_terminal();
        let commands = async {
            while let Some(text) = prompt.next_line().await {
                let text = text.trim_ascii();
                match text.strip_prefix(b":") {
                    Some(b"quit") => return,
                    Some(verb) => {
                        match run_prompt_command(&self.dir, &String::from_utf8_lossy(verb)).await {
                            Ok(output) => print_to_stderr(&output),
                            Err(failure) => print_to_stderr(&format!("error: {failure}")),
                        }
                    }
                    None if matches!(text, b"exit" | b"quit") => return,
                    None => shell.run_line_and_print(text).await,
                }
            }
            if !terminal {
                // The input has ended. Keep the cluster running until a signal stops it.
                std::future::pending::<()>().await;
            }
        };
        // `biased` gives signals priority over commands.
        tokio::select! {
            biased;
            _ = signals.wait_for_signal() => {
                if terminal {
                    // The line editor is still waiting for a key and cannot reset the terminal, so
                    // reset it with `stty`.
                    let _ = Command::new("stty").arg("sane").status();
                }
            }
            () = commands => {}
        }
        Ok(())
    }
}

fn stop_all_nodes(dir: &Path) -> Result<usize, Failure> {
    let nodes = DevNode::read_all_nodes(dir)?;
    let running: Vec<&DevNode> = nodes.iter().filter(|node| node.request_stop()).collect();
    for node in &running {
        node.terminate("TERM")?;
    }
    Ok(running.len())
}

/// Runs a command that only the dev prompt has, such as `:kill`, and returns its output.
async fn run_prompt_command(dir: &Path, text: &str) -> Result<String, Failure> {
    let (action, nodes) = text.split_once(' ').unwrap_or((text, ""));
    let words = nodes.split([' ', ',']).filter(|word| !word.is_empty());
    let numbers: Result<Vec<u16>, String> = words.map(parse_node_number).collect();
    let network = match (action, &numbers.map_err(Failure::usage)?[..]) {
        ("heal", []) => DevNetwork::fully_connected(dir)?,
        ("heal", _) => {
            return Err(Failure::usage(
                ":heal takes no arguments; it heals all network partitions",
            ));
        }
        ("cut", numbers @ [_, ..]) => DevNetwork::isolate_nodes(dir, numbers)?,
        (_, [number]) => {
            DevNode::by_number(dir, *number)?.apply_process_action(action).await?;
            return Ok("ok".to_owned());
        }
        _ => return Err(Failure::usage("name one node, for example :kill n2")),
    };
    network.save_and_await_reload().await?;
    Ok(network.describe(":heal"))
}

fn print_result(format: OutputFormat, json: &serde_json::Value, text: &str) -> Result<(), Failure> {
    match format {
        OutputFormat::Json => print_line(&json.to_string()),
        OutputFormat::Table => print_line(text),
    }
}
