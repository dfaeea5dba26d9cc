//! Connects to the cluster, and runs a parsed command.
//!
//! A command in a shell may name other nodes or another profile. Each such target is connected
//! once, and its connection is kept.

use std::{path::PathBuf, time::Duration};

use clap::{ArgMatches, parser::ValueSource};
use quorate_client::{Client, ConnectError, Error, Profile, ProfileError};
use quorate_wire::{Cause, ErrorCode};

use crate::{
    arguments::{Cli, Command},
    cluster::{ClusterCommand, ClusterSubcommand},
    failure::Failure,
    help::manual,
    terminal::{output::CommandOutput, program::program_path},
};

/// The nodes to connect to, and the timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionSettings {
    pub(crate) profile: Option<PathBuf>,
    nodes: Vec<String>,
    pin: bool,
    timeout: Option<Duration>,
}

impl From<&Cli> for ConnectionSettings {
    fn from(cli: &Cli) -> Self {
        Self {
            profile: cli.profile.clone(),
            nodes: cli.nodes.clone(),
            pin: cli.pin,
            timeout: cli.timeout,
        }
    }
}

impl ConnectionSettings {
    /// Returns these connection settings, overridden by the options given on one line of `quorate shell`.
    pub(crate) fn with_overrides(&self, cli: &Cli, matches: &ArgMatches) -> Self {
        let is_given = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let line = Self::from(cli);
        let mut target = self.clone();
        if is_given("profile") {
            target.profile = line.profile;
        }
        if is_given("address") {
            target.nodes = line.nodes;
        }
        if is_given("pin") {
            target.pin = line.pin;
        }
        if is_given("timeout") {
            target.timeout = line.timeout;
        }
        target
    }

    async fn connect(&self) -> Result<Client, Failure> {
        let profile = match &self.profile {
            Some(path) => Profile::load(path),
            None => Profile::find(),
        };
        let mut profile = profile.map_err(|error| {
            let advice = if matches!(error, ProfileError::NotFound { .. }) {
                let program = program_path();
                format!(
                    ", or use --profile; `{program} dev` starts a local cluster and writes a \
                     profile"
                )
            } else {
                String::new()
            };
            Failure::usage(format!("{error}{advice}"))
        })?;
        if !self.nodes.is_empty() {
            profile.nodes.clone_from(&self.nodes);
        }
        // Disable the client's in-flight limit, because each command limits its own concurrency.
        let mut builder = Client::builder(&profile)
            .runtime(tokio::runtime::Handle::current())
            .short_lived()
            .max_in_flight(usize::MAX);
        if let Some(timeout) = self.timeout {
            builder = builder.timeout(timeout);
        }
        if self.pin {
            if self.nodes.len() > 1 {
                let message =
                    format!("--pin needs exactly one --node, but {} were given", self.nodes.len());
                return Err(Failure::usage(message));
            }
            builder = builder.pin(&profile.nodes[0]);
        }
        builder.connect().await.map_err(|error| {
            let is_unreachable = matches!(error, ConnectError::Unreachable { .. });
            let mut failure = Failure::from(Error::from(error));
            if is_unreachable {
                let advice = "check that the nodes are running and that these addresses are \
                    correct; if DNS or the nodes are slow, raise --timeout";
                failure.advice = Some(advice.to_owned());
            }
            failure
        })
    }
}

/// The connections of one command or one shell. Each is opened when it is first needed.
#[derive(Debug)]
pub(crate) struct ClusterConnections {
    pub(crate) target: ConnectionSettings,
    clients: Vec<(ConnectionSettings, Client)>,
}

impl ClusterConnections {
    pub(crate) fn new(cli: &Cli) -> Self {
        Self { target: ConnectionSettings::from(cli), clients: Vec::new() }
    }

    /// Closes all connections.
    pub(crate) async fn close(self) {
        for (_, client) in self.clients {
            client.close().await;
        }
    }

    /// The connection to `target`, opened if necessary.
    async fn get_or_connect(&mut self, target: &ConnectionSettings) -> Result<Client, Failure> {
        if let Some((_, client)) = self.clients.iter().find(|(known, _)| known == target) {
            return Ok(client.clone());
        }
        let client = target.connect().await?;
        self.clients.push((target.clone(), client.clone()));
        Ok(client)
    }

    /// Runs a command that needs a connection.
    pub(crate) async fn execute(
        &mut self,
        command: &Command,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let target = self.target.clone();
        self.execute_on_target(&target, command, out).await
    }

    /// Runs a command against `target` instead of the default target.
    pub(crate) async fn execute_on_target(
        &mut self,
        target: &ConnectionSettings,
        command: &Command,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        if let Some(failure) = manual::unknown_command_error(command) {
            return Err(failure);
        }
        let timeout = target.timeout;
        let ended = match command {
            Command::Data(command) => command.run(&self.get_or_connect(target).await?, out).await,
            Command::Bulk(command) => {
                command.run(&self.get_or_connect(target).await?, timeout, out).await
            }
            Command::Cluster(command) => {
                command.run(&self.get_or_connect(target).await?, timeout, out).await
            }
            Command::Maintenance(command) => {
                command.run(&self.get_or_connect(target).await?, timeout, out).await
            }
            Command::Node(_) | Command::Tool(_) | Command::Other(_) => Err(Failure::usage(
                "this command is not available inside `quorate shell` or at the `dev` prompt",
            )),
        };
        ended.map_err(|failure| suggest_cluster_status(failure, command))
    }
}

/// Adds the advice to run `cluster status` to an `unavailable` error, unless the message already states which
/// nodes are up, or that a bulk load is the cause.
fn suggest_cluster_status(mut failure: Failure, command: &Command) -> Failure {
    let status = matches!(
        command,
        Command::Cluster(
            ClusterCommand::Status(_) | ClusterCommand::Cluster(ClusterSubcommand::Status(_))
        )
    );
    let is_explained = matches!(failure.cause, Some(Cause::NoMajority | Cause::BulkLoad));
    if failure.code == ErrorCode::Unavailable && !is_explained && !status {
        let program = program_path();
        failure.advice = Some(format!("`{program} cluster status` shows which nodes are up"));
    }
    failure
}
