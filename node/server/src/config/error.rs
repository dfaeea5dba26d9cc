//! Why a node does not start, or stopped. Each message also says what to do.

use std::{
    io,
    path::{Path, PathBuf},
};

use quorate_client::tls::{Role, TlsError};
use quorate_model::storage::data_dir_identity::IdentityError;
use quorate_store::{DiskEngine, OpenError};

use super::ValidationErrors;

/// Why a node does not start, or stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The configuration has problems.
    #[error("the configuration cannot be used: {0}")]
    Config(#[from] ValidationErrors),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate belongs to another node, or to a client.
    #[error(
        "{} is the certificate of {role} {found:?}, but the configuration is for node {name:?}: \
         correct `name`, or use the files that were issued for {name}. To prepare a new node, run \
         `quorate init --add HOST` instead of copying another node's files",
        path.display()
    )]
    WrongCertificate {
        /// The certificate's file.
        path: PathBuf,
        /// The role in the certificate.
        role: Role,
        /// The name in the certificate.
        found: String,
        /// The node name in the configuration file.
        name: String,
    },
    /// Other users may read a secret file.
    #[error(
        "{} is accessible to other users (mode {mode:03o}): run chmod 600 on it",
        path.display()
    )]
    InsecureKeyFile {
        /// The file.
        path: PathBuf,
        /// The file's Unix permission bits.
        mode: u32,
    },
    /// A file cannot be used.
    #[error("cannot use {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The other members use a configuration that this node cannot decode.
    #[error(
        "this node has stopped because it cannot read the current cluster configuration ({0}), and would \
         miss changes of buckets and access. Its data is intact. Install the release that the other nodes run"
    )]
    UnreadableConfig(String),
    /// The data directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The data directory does not belong to this node.
    #[error("{}: {source}", dir.display())]
    Identity {
        /// The data directory.
        dir: PathBuf,
        /// The error.
        source: IdentityError,
    },
    /// The data directory belongs to another member of the cluster.
    #[error(
        "{} is the data directory of node {owner}, but the configuration is for node {name}; no data was \
         changed. If volumes were mixed up, attach the one of {name}. If this machine should run {owner}, \
         use that node's configuration and certificates; a node cannot be renamed. If the directory is only \
         a copy, start {name} on an empty one",
        dir.display()
    )]
    ForeignDataDir {
        /// The data directory.
        dir: PathBuf,
        /// The name of the member that owns the directory, or its id if the name is unknown.
        owner: String,
        /// The node name in the configuration file.
        name: String,
    },
    /// The stored ring differs from the configuration.
    #[error(
        "the ring in {} differs from the configuration in: {}. The members of a running cluster \
         cannot be changed by editing configuration files: restore the earlier settings. To add a node, run \
         `quorate init --add HOST`",
        dir.display(),
        differences.join(", ")
    )]
    RingMismatch {
        /// The data directory.
        dir: PathBuf,
        /// The settings in which the configuration differs from the stored ring.
        differences: Vec<String>,
    },
    /// The node would run fewer shards than the ring has.
    #[error(
        "shards = {setting}, but the ring needs {needed} shards on every node; nothing was changed. Set \
         shards = {needed}. To use fewer, first change the ring with `quorate ring stage shards {setting}`, \
         and wait until that change is complete"
    )]
    TooFewShards {
        /// The setting `shards`.
        setting: u8,
        /// The number of shards in the ring.
        needed: u8,
    },
    /// The configuration lists other initial members than the running cluster had.
    #[error("{0}")]
    WrongInitialMembers(String),
    /// The node was in another site when its data directory was made.
    #[error(
        "{} belongs to site {stored}, but the configuration says site {configured}; nothing was changed. \
         Set site = {stored:?} again. To move a node to another site, remove it from the ring and \
         join it with a new name and an empty directory",
        dir.display()
    )]
    SiteMismatch {
        /// The data directory.
        dir: PathBuf,
        /// The site stored in the data directory.
        stored: String,
        /// The site in the configuration file.
        configured: String,
    },
    /// The store has failed.
    #[error(
        "the store in {} failed: {reason}. No write was acknowledged after the failure; check \
         the disk, then start the node again",
        dir.display()
    )]
    Store {
        /// The data directory.
        dir: PathBuf,
        /// The error.
        reason: String,
    },
    /// The store has detected corruption that it cannot repair. The next start verifies the corruption.
    #[error(
        "the store in {} is corrupt: {reason}. No corrupt data was served. At its next start, the node \
         recovers without an operator if it has other replicas",
        dir.display()
    )]
    CorruptStore {
        /// The data directory.
        dir: PathBuf,
        /// The error.
        reason: String,
    },
    /// Neither the data directory nor the configuration names a cluster.
    #[error(
        "{} belongs to no cluster yet: join one with --join HOST:PORT of any of its nodes, or \
         create a new one with --bootstrap",
        dir.display()
    )]
    NoCluster {
        /// The data directory.
        dir: PathBuf,
    },
    /// The data directory of a member is empty, and no other member knows the cluster.
    #[error(
        "{} has no store, but this node is a member of a cluster: {cause} No other \
         member responded with the ring{}. {remedy} the members that have their \
         data, or name one with --join HOST:PORT. If the data of all members is permanently \
         lost, remove {} on one of them: that node then creates a new cluster",
        dir.display(),
        format_problems(problems),
        record.display()
    )]
    MissingStore {
        /// The data directory.
        dir: PathBuf,
        /// The likely reason, as the end of a sentence.
        cause: &'static str,
        /// The first words of the advice.
        remedy: &'static str,
        /// The file that records that the node is a member.
        record: PathBuf,
        /// For each member that was asked: its rejection, or why it could not be reached.
        problems: Vec<String>,
    },
    /// Another process is running as this node, and is still reachable from a member.
    #[error(
        "{reason}, so this data directory is a clone and will not be served. To move the node, stop \
         the other process, then delete {}. To add a node, give it its own name, certificate and an \
         empty data directory: `quorate init --add HOST` prepares one",
        file.display()
    )]
    DuplicateNode {
        /// Which member reaches the other process, and where.
        reason: String,
        /// The file that keeps this node from starting.
        file: PathBuf,
    },
    /// The node has bootstrapped a second cluster, and rejoins the original one at its next start.
    #[error("this node has created a second cluster: start it again to rejoin the original one")]
    MustRejoin,
    /// A further shard cannot tell by itself that it is a member of the node's cluster.
    #[error("it is not known to be a member of the ring, and waits for shard 0")]
    NeedsFirstShard,
    /// Another node claims that this one has bootstrapped a second cluster, and an operator must decide.
    #[error(
        "{0} claims that this node belongs to an earlier cluster, so this node has stopped serving; \
         its data is unchanged. To quarantine that data and rejoin, start it with --join HOST:PORT, \
         naming a member that you trust. To keep its present cluster, start it once with --keep-cluster"
    )]
    SecondCluster(String),
    /// No member admitted this node.
    #[error("cannot join the cluster: {}", problems.join("; "))]
    JoinFailed {
        /// For each member that was asked to admit this node: its rejection, or why it could not be reached.
        problems: Vec<String>,
    },
    /// The node cannot listen on an address.
    #[error(
        "cannot listen on {address}: {source}. Stop the process that uses this address, or \
         change `{key}` in the configuration"
    )]
    Bind {
        /// The address.
        address: String,
        /// The name of the setting that contains the address.
        key: &'static str,
        /// The error.
        source: io::Error,
    },
    /// The port of a further shard is in use.
    #[error(
        "cannot listen on {address}: {source}. With shards = {shards}, a node needs {shards} consecutive UDP \
         ports from `listen` upwards: stop the process that uses this one, or change `listen`"
    )]
    BindShard {
        /// The address.
        address: String,
        /// The setting `shards`.
        shards: u8,
        /// The error.
        source: io::Error,
    },
    /// The limit of open files is too low.
    #[error(
        "this process may open {limit} files, but a node needs {needed}: raise the limit \
         (`ulimit -Hn`, LimitNOFILE= of a systemd unit, --ulimit nofile= of a container)"
    )]
    FileLimitTooLow {
        /// The process's hard limit of open files.
        limit: u64,
        /// The number of open files that a node needs.
        needed: u64,
    },
    /// The limit of processes, which counts threads too, is too low.
    #[error(
        "a node needs at least {needed} threads, but this process cannot start that many ({source}): raise \
         the limit of processes to 256 per shard (`ulimit -u`, TasksMax= of a systemd unit, --pids-limit of \
         a container, podPidsLimit of a kubelet)"
    )]
    ThreadLimitTooLow {
        /// The number of threads that a node needs.
        needed: usize,
        /// Why a thread could not be started.
        source: io::Error,
    },
    /// A thread or the runtime cannot be started.
    #[error("cannot start: {0}")]
    Start(io::Error),
    /// The system provides no random numbers.
    #[error("the system's random number generator is unavailable")]
    NoRandomness,
}

impl ServeError {
    pub(crate) fn store_failure(dir: &Path, error: &impl std::fmt::Display) -> Self {
        let (dir, reason) = (dir.to_owned(), error.to_string());
        Self::Store { dir, reason }
    }

    /// Converts a `Store` error to `CorruptStore` if the data directory is marked as corrupt.
    pub(crate) fn reclassify_if_corrupt(self) -> Self {
        if let Self::Store { dir, reason } = &self
            && DiskEngine::is_marked_corrupt(dir)
        {
            let (dir, reason) = (dir.clone(), reason.clone());
            return Self::CorruptStore { dir, reason };
        }
        self
    }

    /// True if a store is corrupt beyond repair, and still in place.
    pub(crate) const fn is_unopenable_store(&self) -> bool {
        matches!(self, Self::Open(OpenError::Corrupt { .. }))
    }

    /// True if a shard's start has failed because of its own files, so that other shards can serve. All other
    /// errors suggest that the whole node is set up wrongly.
    pub(crate) const fn concerns_one_shard(&self) -> bool {
        use OpenError::{Corrupt, Io, NotDataDirectory};
        matches!(
            self,
            Self::Open(Corrupt { .. } | Io { .. } | NotDataDirectory { .. })
                | Self::Io { .. }
                | Self::Store { .. }
                | Self::MissingStore { .. }
                | Self::NeedsFirstShard
        )
    }

    /// True if the node recovers by itself when it starts again.
    #[must_use]
    pub const fn is_fixed_by_restart(&self) -> bool {
        matches!(self, Self::MustRejoin | Self::CorruptStore { .. })
    }

    /// Creates the error for a configuration with a single problem.
    pub(crate) fn invalid_config(error: &dyn std::fmt::Display) -> Self {
        ValidationErrors(vec![error.to_string()]).into()
    }

    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }

    /// The exit code of the process: 2 if the configuration has to be changed, else 1.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_)
            | Self::NoCluster { .. }
            | Self::TooFewShards { .. }
            | Self::Tls(_)
            | Self::Open(
                OpenError::EngineMismatch { .. }
                | OpenError::MissingEngine { .. }
                | OpenError::NotFinalized { .. },
            )
            | Self::WrongCertificate { .. }
            | Self::InsecureKeyFile { .. }
            | Self::DuplicateNode { .. }
            | Self::SecondCluster(_)
            | Self::ForeignDataDir { .. }
            | Self::SiteMismatch { .. }
            | Self::WrongInitialMembers(_)
            | Self::RingMismatch { .. } => 2,
            Self::Io { .. }
            | Self::Open(_)
            | Self::Identity { .. }
            | Self::MissingStore { .. }
            | Self::NeedsFirstShard
            | Self::MustRejoin
            | Self::JoinFailed { .. }
            | Self::UnreadableConfig(_)
            | Self::Store { .. }
            | Self::CorruptStore { .. }
            | Self::Bind { .. }
            | Self::BindShard { .. }
            | Self::FileLimitTooLow { .. }
            | Self::ThreadLimitTooLow { .. }
            | Self::Start(_)
            | Self::NoRandomness => 1,
        }
    }
}

/// Tells the operator of a new node how to correct a configuration that has `[[members]]`. `member` is the
/// address of any member.
pub(crate) fn join_advice(member: &str) -> String {
    format!(
        "[[members]] lists only the nodes with which the cluster was created, and never grows. To add \
         this node, remove [cluster] and all [[members]] from its configuration, and put join = \
         [{member:?}] and its zone, site and weight, if any, at the top. `quorate init --add HOST` \
         writes such a configuration"
    )
}

fn format_problems(problems: &[String]) -> String {
    if problems.is_empty() {
        return String::new();
    }
    format!(" ({})", problems.join("; "))
}
