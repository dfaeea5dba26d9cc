//! `quorate shell`: runs many commands over one connection.
//!
//! On a terminal, there is a prompt and the usual output. Otherwise the shell assumes that a program drives
//! it, and prints exactly one line of JSON per command, in order. The line contains the command's result or
//! error, and the field `exit`. Streamed output is collected into one list of items.

pub(crate) mod prompt;
pub(crate) mod tab_completion;

use std::collections::BTreeMap;

use clap::{Command as Grammar, CommandFactory as _, FromArgMatches as _};
use nix::libc::SIGINT;
use quorate_view::{json_text, quoting};
use serde_json::{json, value::RawValue};

use self::{
    prompt::{CtrlCAction, PromptLineReader},
    tab_completion::LineCompleter,
};
use crate::{
    arguments::{Cli, Command},
    bulk::BulkCommand,
    data::DataCommand,
    dispatch::{ClusterConnections, ConnectionSettings},
    failure::Failure,
    help::manual,
    terminal::{
        output::{
            CommandOutput, OutputFormat, print_failure, print_line, print_to_stderr,
            usage_failure_from_clap,
        },
        program::is_program_name,
        signals::{SignalClaim, SignalListener},
    },
};

/// Runs commands until the input ends.
pub(crate) async fn run(
    connections: ClusterConnections,
    format: OutputFormat,
) -> Result<(), Failure> {
    let mut shell = Shell::new(connections, format);
    let completer = LineCompleter::new(Cli::command(), &[("exit", &[]), ("quit", &[])]);
    let mut prompt =
        PromptLineReader::spawn_stdin_reader("quorate> ", CtrlCAction::ClearLine, completer);
    if prompt.is_terminal() {
        print_to_stderr(
            "type any command without the leading `quorate`; use Tab to complete, `help` to list \
             commands and `exit` to quit",
        );
    }
    // On a terminal, Ctrl-C never ends the shell.
    let _ctrl_c = prompt.is_terminal().then(|| SignalClaim::new(&[SIGINT]));
    while let Some(text) = prompt.next_line().await {
        if !prompt.is_terminal() {
            if let Some(response) = shell.run_line_as_json(&text).await {
                CommandOutput::stdout(OutputFormat::Json).print(response, Vec::new)?;
            }
        } else if matches!(text.trim_ascii(), b"exit" | b"quit") {
            break;
        } else {
            let mut interrupts = SignalListener::for_signals(&[SIGINT])?;
            // Biased: Ctrl-C interrupts the running command, not the shell.
            tokio::select! {
                biased;
                _ = interrupts.wait_for_signal() => print_to_stderr("interrupted"),
                () = shell.run_line_and_print(&text) => {}
            }
        }
    }
    shell.connections.close().await;
    Ok(())
}

/// Parses and runs single lines.
pub(crate) struct Shell {
    grammar: Grammar,
    pub(crate) connections: ClusterConnections,
    format: OutputFormat,
}

/// A parsed line of shell input.
enum ShellLine {
    Empty,
    Help(String),
    Run(Box<ParsedCommand>),
}

struct ParsedCommand {
    command: Command,
    target: ConnectionSettings,
    format: OutputFormat,
}

fn reads_stdin(command: &Command) -> bool {
    matches!(command, Command::Data(DataCommand::Put(put)) if put.reads_stdin())
        || matches!(command, Command::Data(DataCommand::Patch(patch)) if patch.reads_stdin())
        || matches!(command, Command::Data(DataCommand::Append(append)) if append.reads_stdin())
        || matches!(command, Command::Bulk(BulkCommand::Import(import)) if import.reads_stdin())
}

impl Shell {
    pub(crate) fn new(connections: ClusterConnections, format: OutputFormat) -> Self {
        Self { grammar: manual::build_clap_command().no_binary_name(true), connections, format }
    }

    /// Runs a command for a program that drives the shell, and returns its JSON. `None` for an empty line.
    async fn run_line_as_json(&mut self, text: &[u8]) -> Option<Box<RawValue>> {
        let mut out = CommandOutput::capturing();
        let result = match self.parse(text) {
            Ok(ShellLine::Empty) => return None,
            Ok(ShellLine::Help(help)) => Ok((json_text(json!({ "help": help })), 0)),
            Ok(ShellLine::Run(parsed)) => {
                let target = &parsed.target;
                let run = self.connections.execute_on_target(target, &parsed.command, &mut out);
                Box::pin(run).await.map(|exit| (out.into_captured(), exit))
            }
            Err(failure) => Err(failure),
        };
        let (response, exit) = result
            .unwrap_or_else(|failure| (json_text(failure.to_json()), failure.code.exit_code()));
        let mut fields: BTreeMap<String, Box<RawValue>> =
            serde_json::from_str(response.get()).expect("every response is a JSON object");
        fields.insert("exit".to_owned(), json_text(exit));
        Some(json_text(fields))
    }

    /// Runs a command typed at the terminal, and prints its output.
    pub(crate) async fn run_line_and_print(&mut self, text: &[u8]) {
        let (result, format) = match self.parse(text) {
            Ok(ShellLine::Empty) => return,
            Ok(ShellLine::Help(help)) => (print_line(&help), self.format),
            Ok(ShellLine::Run(parsed)) => {
                let mut out = CommandOutput::stdout(parsed.format);
                let target = &parsed.target;
                let run = self.connections.execute_on_target(target, &parsed.command, &mut out);
                (Box::pin(run).await.map(drop), parsed.format)
            }
            Err(failure) => (Err(failure), self.format),
        };
        if let Err(failure) = result {
            print_failure(&failure, format);
        }
    }

    fn parse(&mut self, text: &[u8]) -> Result<ShellLine, Failure> {
        let words = quoting::split_words(text);
        let words = words.ok_or_else(|| Failure::usage("a quote is not closed"))?;
        let words = match &words[..] {
            [] => return Ok(ShellLine::Empty),
            [first, rest @ ..] if is_program_name(first) => rest,
            all => all,
        };
        let matches = match self.grammar.try_get_matches_from_mut(words) {
            Ok(matches) => matches,
            Err(error) if error.use_stderr() => {
                let failure = manual::other_systems_command_error(&error, words);
                return Err(failure.unwrap_or_else(|| usage_failure_from_clap(&error)));
            }
            Err(help) => return Ok(ShellLine::Help(help.to_string())),
        };
        let cli =
            Cli::from_arg_matches(&matches).map_err(|error| usage_failure_from_clap(&error))?;
        if reads_stdin(&cli.command) {
            let message = "the shell reads its commands from stdin, so `-` cannot be used here; \
                specify a file name";
            return Err(Failure::usage(message));
        }
        let is_given =
            matches.value_source("output") == Some(clap::parser::ValueSource::CommandLine);
        Ok(ShellLine::Run(Box::new(ParsedCommand {
            target: self.connections.target.with_overrides(&cli, &matches),
            format: if is_given { cli.output } else { self.format },
            command: cli.command,
        })))
    }
}
