//! The `quorate` command. `quorate serve` runs `quorate-server`, and every other command is a client.
//!
//! Exit codes: 0 ok, 1 other failure, 2 usage, 3 not found, 4 outcome unknown, 5 nothing applied, 6
//! conflict, 7 access denied. Results go to stdout, as do errors in JSON format.
//!
//! The modules are layers. Each imports only from the modules that are listed before it.
//!
//! | modules | role |
//! |---|---|
//! | `failure`, `files`, `help_examples`, `terminal` | errors, input and output that all commands share |
//! | `bulk`, `data`, `maintenance`, `cluster`, `node_setup` | groups of commands and their arguments |
//! | `arguments`, `help` | the complete command line, and the help that is generated from it |
//! | `dispatch` | connects to the cluster and runs a parsed command |
//! | `shell` | the interactive prompt |
//! | `dev` | runs a local cluster, with a shell attached |

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the CLI is not simulated, so it may read clocks, start processes and create files"
)]

mod arguments;
mod bulk;
mod cluster;
mod data;
mod dev;
mod dispatch;
mod failure;
mod files;
mod help;
mod help_examples;
mod maintenance;
mod node_setup;
mod shell;
mod terminal;

use std::{env, ffi::OsString};

use clap::FromArgMatches as _;
use quorate_server::observe::logging;
use quorate_view::escape::needs_escape;

use self::{
    arguments::{Cli, Command, ShellOrManualCommand},
    bulk::BulkCommand,
    dispatch::ClusterConnections,
    failure::Failure,
    help::manual,
    node_setup::NodeSetupCommand,
    terminal::{
        output::{self, CommandOutput, OutputFormat, print_failure},
        signals,
    },
};

/// Runs the command line of this process; returns the exit code.
#[must_use]
pub fn main() -> u8 {
    if let Some(exit) = data::lock::watchdog::run_if_watchdog() {
        return exit;
    }
    if let Err(error) = signals::end_on_signals_as_first_process() {
        return print_failure(&error.into(), output_format_from_args(env::args_os()));
    }
    let parsed = manual::build_clap_command().try_get_matches();
    match parsed.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => {
            // clap treats everything after an unknown command as its arguments, so find the output
            // format by hand.
            let format = match manual::unknown_command_error(&cli.command) {
                Some(_) => output_format_from_args(env::args_os()),
                None => cli.output,
            };
            let result = run(cli);
            logging::flush();
            result.unwrap_or_else(|failure| print_failure(&failure, format))
        }
        Err(error) => {
            let format = output_format_from_args(env::args_os());
            let words: Vec<_> = env::args_os().skip(1).collect();
            if let Some(failure) = manual::other_systems_command_error(&error, &words) {
                return print_failure(&failure, format);
            }
            if error.use_stderr() && format == OutputFormat::Json {
                return print_failure(&output::usage_failure_from_clap(&error), format);
            }
            // clap also reports `--help` and `--version` as errors. These print to stdout and exit with 0.
            // Its errors quote arguments, and a shell may have taken those from the names of files.
            let is_plain = |arg: OsString| !arg.to_string_lossy().contains(needs_escape);
            if error.use_stderr() && !env::args_os().all(is_plain) {
                output::print_to_stderr(error.to_string().trim_end());
            } else {
                let _ = error.print();
            }
            u8::try_from(error.exit_code()).unwrap_or(2)
        }
    }
}

/// The output format in the arguments, even if they cannot be parsed.
fn output_format_from_args(args: impl Iterator<Item = OsString>) -> OutputFormat {
    let args = args.map(|arg| arg.to_string_lossy().into_owned());
    let args: Vec<String> = args.take_while(|arg| arg != "--").collect();
    let separate = args.windows(2).filter(|pair| pair[0] == "--output" || pair[0] == "-o");
    let separate = separate.map(|pair| pair[1].as_str());
    let joined = args.iter().filter_map(|arg| {
        let short = || Some(arg.strip_prefix("-o")?.trim_start_matches('='));
        let value = arg.strip_prefix("--output=").or_else(short);
        value.filter(|value| !value.is_empty())
    });
    let environment = env::var("QUORATE_OUTPUT").unwrap_or_default();
    match separate.chain(joined).last().unwrap_or(&environment) {
        "json" => OutputFormat::Json,
        _ => OutputFormat::Table,
    }
}

fn run(cli: Cli) -> Result<u8, Failure> {
    if let Some(failure) = manual::unknown_command_error(&cli.command) {
        return Err(failure);
    }
    let format = cli.output;
    let cli = match cli {
        Cli { command: Command::Node(NodeSetupCommand::Serve(serve)), verbose, .. } => {
            return serve.run(verbose);
        }
        Cli { command: Command::Node(NodeSetupCommand::Tls(tls)), .. } => {
            return tls.run(format).map(|()| 0);
        }
        Cli { command: Command::Node(NodeSetupCommand::Init(init)), .. } => {
            return init.run(format).map(|()| 0);
        }
        Cli { command: Command::Tool(ShellOrManualCommand::Manual(manual)), .. } => {
            return manual.run(&mut CommandOutput::stdout(format)).map(|()| 0);
        }
        Cli { command: Command::Bulk(BulkCommand::Backup(backup)), timeout, .. }
            if backup.needs_no_cluster() =>
        {
            return backup.run_subcommand(timeout, &mut CommandOutput::stdout(format));
        }
        cli => cli,
    };
    if cli.verbose {
        logging::init("warn,quorate_client=trace,quorate_node=trace");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut connections = ClusterConnections::new(&cli);
        if let Command::Node(NodeSetupCommand::Dev(dev)) = &cli.command {
            return dev.run(connections, format).await.map(|()| 0);
        }
        if matches!(cli.command, Command::Tool(ShellOrManualCommand::Shell)) {
            return shell::run(connections, format).await.map(|()| 0);
        }
        let mut out = CommandOutput::stdout(format);
        let exit = connections.execute(&cli.command, &mut out).await;
        connections.close().await;
        exit
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn output_format_is_detected_in_unparsable_arguments() {
        let format_of = |text: &str| output_format_from_args(text.split(' ').map(OsString::from));
        assert_eq!(format_of("frobnicate --output json"), OutputFormat::Json);
        assert_eq!(format_of("ring plan --output=json"), OutputFormat::Json);
        assert_eq!(format_of("ring plan -o json"), OutputFormat::Json);
        assert_eq!(format_of("ring plan -ojson"), OutputFormat::Json);
        assert_eq!(format_of("put b k -- --output=json"), OutputFormat::Table);
        assert_eq!(format_of("--output json --output table"), OutputFormat::Table);
    }
}
