//! The connections of one command, or of all commands of a shell.
//!
//! A command in a shell may name other nodes or another profile. The session connects to each such
//! target once, and keeps the connection.

use std::{path::PathBuf, time::Duration};

use clap::{ArgMatches, parser::ValueSource};
use quorate_client::{Client, ConnectError, Error, Profile, ProfileError};
use quorate_wire::{ErrorCode, RingRequest};

use crate::cli::{
    cluster::ring,
    failure::Failure,
    grammar::{Cli, Cluster, Command, RingCommand},
    help::manual,
    maintenance::repair,
    terminal::{output::Out, quoting},
};

/// The nodes to connect to, and the timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) profile: Option<PathBuf>,
    nodes: Vec<String>,
    pin: bool,
    timeout: Option<Duration>,
}

impl From<&Cli> for Target {
    fn from(cli: &Cli) -> Self {
        Self {
            profile: cli.profile.clone(),
            nodes: cli.nodes.clone(),
            pin: cli.pin,
            timeout: cli.timeout,
        }
    }
}

impl Target {
    /// This target, with the options that are set on another command line.
    pub(crate) fn overridden(&self, cli: &Cli, matches: &ArgMatches) -> Self {
        let said = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let line = Self::from(cli);
        let mut target = self.clone();
        if said("profile") {
            target.profile = line.profile;
        }
        if said("address") {
            target.nodes = line.nodes;
        }
        if said("pin") {
            target.pin = line.pin;
        }
        if said("timeout") {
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
                let program = quoting::program();
                format!(
                    ", or use --profile; `{program} dev` starts a cluster here and writes a profile"
                )
            } else {
                String::new()
            };
            Failure::usage(format!("{error}{advice}"))
        })?;
        if !self.nodes.is_empty() {
            profile.nodes.clone_from(&self.nodes);
        }
        let mut builder = Client::builder(&profile);
        if let Some(timeout) = self.timeout {
            builder = builder.timeout(timeout);
        }
        if self.pin {
            if self.nodes.len() > 1 {
                let message = format!("--pin needs one --node, not {}", self.nodes.len());
                return Err(Failure::usage(message));
            }
            builder = builder.pin(&profile.nodes[0]);
        }
        builder.connect().await.map_err(|error| {
            let is_unreachable = matches!(error, ConnectError::Unreachable { .. });
            let mut failure = Failure::from(Error::from(error));
            if is_unreachable {
                let advice = "are the nodes running, and are these their addresses?";
                failure.advice = Some(advice.to_owned());
            }
            failure
        })
    }
}

/// Connections, opened when they are needed.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) target: Target,
    clients: Vec<(Target, Client)>,
}

impl Session {
    pub(crate) fn new(cli: &Cli) -> Self {
        Self {
            target: Target::from(cli),
            clients: Vec::new(),
        }
    }

    /// Closes all connections.
    pub(crate) async fn close(self) {
        for (_, client) in self.clients {
            client.close().await;
        }
    }

    /// The connection to `target`, opened if necessary.
    async fn client(&mut self, target: &Target) -> Result<Client, Failure> {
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
        out: &mut Out,
    ) -> Result<u8, Failure> {
        let target = self.target.clone();
        self.execute_at(&target, command, out).await
    }

    /// Runs a command that needs a connection, on that target.
    pub(crate) async fn execute_at(
        &mut self,
        target: &Target,
        command: &Command,
        out: &mut Out,
    ) -> Result<u8, Failure> {
        if let Some(failure) = manual::unknown(command) {
            return Err(failure);
        }
        if matches!(
            command,
            Command::Serve(_)
                | Command::Dev(_)
                | Command::Tls(_)
                | Command::Shell
                | Command::Manual(_)
        ) {
            return Err(Failure::usage("this command does not work in a shell"));
        }
        let client = self.client(target).await?;
        let ended = match command {
            Command::Put(put) => put.run(&client, out).await.map(|()| 0),
            Command::Get(get) => get.run(&client, out).await,
            Command::Delete(delete) => delete.run(&client, out).await.map(|()| 0),
            Command::Increment(add) => add.run(&client, out).await.map(|()| 0),
            Command::Append(append) => append.run(&client, out).await.map(|()| 0),
            Command::Keys(keys) => keys.run(&client, out).await.map(|()| 0),
            Command::Explain(explain) => explain.run(&client, out).await.map(|()| 0),
            Command::Import(import) => import.run(&client, target.timeout, out).await,
            Command::Export(export) => export.run(&client, target.timeout, out).await,
            Command::Backup(backup) => backup.run(&client, target.timeout, out).await,
            Command::Restore(restore) => restore.run(&client, target.timeout, out).await,
            Command::Bucket(bucket) => bucket.run(&client, out).await.map(|()| 0),
            Command::Status(status) | Command::Cluster(Cluster::Status(status)) => {
                status.run(&client, out).await.map(|()| 0)
            }
            Command::Maintenance(command) => command.run(&client, target.timeout, out).await,
            Command::Cluster(Cluster::Check(check)) => check.run(&client, out).await.map(|()| 0),
            Command::Cluster(Cluster::WaitConverged) => {
                let waited = repair::wait_converged(&client, target.timeout, out).await;
                waited.map(|()| 0)
            }
            Command::Ring(command) => ring(command, &client, target.timeout, out)
                .await
                .map(|()| 0),
            Command::Serve(_)
            | Command::Dev(_)
            | Command::Tls(_)
            | Command::Shell
            | Command::Manual(_)
            | Command::Other(_) => Ok(0),
        };
        ended.map_err(|failure| advised(failure, command))
    }
}

/// If too few nodes answered, suggests `cluster status`, unless the message already tells which
/// nodes are up.
fn advised(mut failure: Failure, command: &Command) -> Failure {
    let status = matches!(
        command,
        Command::Status(_) | Command::Cluster(Cluster::Status(_))
    );
    let told = failure.message.contains("are up");
    if failure.code == ErrorCode::Unavailable && !told && !status {
        let program = quoting::program();
        failure.advice = Some(format!(
            "`{program} cluster status` shows which nodes are up"
        ));
    }
    failure
}

async fn ring(
    command: &RingCommand,
    client: &Client,
    timeout: Option<Duration>,
    out: &mut Out,
) -> Result<(), Failure> {
    match command {
        RingCommand::Show(show) => show.run(client, out).await,
        RingCommand::Stage(stage) => stage.run(client, out).await,
        RingCommand::Plan => ring::plan(client, out).await,
        RingCommand::Commit(commit) => commit.run(client, out).await,
        RingCommand::Unstage => ring::word(client, RingRequest::Unstage, out).await,
        RingCommand::Abort => ring::word(client, RingRequest::Abort, out).await,
        RingCommand::Transfers(transfers) => transfers.run(client, out).await,
        RingCommand::Wait => ring::wait(client, timeout, out).await,
        RingCommand::Other(_) => Ok(()),
    }
}
