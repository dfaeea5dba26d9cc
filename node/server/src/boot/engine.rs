//! Chooses the storage engine.
//!
//! A data directory keeps its engine. A new one gets RocksDB if this binary has it, unless the cluster can
//! still be rolled back to a release without it. So the node asks a member before it creates the directory.

use quorate_core::{cluster::pending::Welcome, model::gate::ROCKSDB};
use quorate_ring::{ClusterConfig, ClusterVersion, Ring};
use quorate_store::EngineKind;

use super::{bootstrap, record::MembershipFile};
use crate::{
    config::{NodeConfig, error::ServeError},
    quic::join::Joiner,
};

/// Returns the engine, and the response to this node's join request if it had to send one. Writes nothing.
/// The store itself rejects an engine that is missing, or that conflicts with the setting.
pub(super) fn choose(
    config: &NodeConfig,
    joiner: &Joiner,
    record: &MembershipFile,
) -> Result<(EngineKind, Option<Welcome>), ServeError> {
    if let Some(existing) = EngineKind::of_directory(&config.data_dir)? {
        return Ok((existing, None));
    }
    let setting = config.engine.map(|setting| setting.0);
    if setting == Some(EngineKind::Fjall) || !EngineKind::RocksDb.is_built() {
        return Ok((setting.unwrap_or(EngineKind::Fjall), None));
    }
    let welcome = bootstrap::join_unless_founding(config, joiner, record)?;
    let version = match &welcome {
        Some(welcome) => agreed_version(welcome),
        // A founder that has lost all its files cannot tell by itself that its cluster exists already.
        None => joiner.ask_running_members(None, drop, |_, welcome| agreed_version(welcome))?,
    };
    if ROCKSDB.is_open(version.unwrap_or(ClusterVersion::NEWEST)) {
        return Ok((EngineKind::RocksDb, welcome));
    }
    if setting.is_some() {
        return Err(ServeError::config(
            &"engine = \"rocksdb\" would prevent a rollback of this cluster's upgrade; no data directory \
              was created. Run `quorate cluster finalize` first, or remove the setting to use fjall",
        ));
    }
    tracing::info!("the new data directory uses fjall, because the upgrade is not finalized");
    Ok((EngineKind::Fjall, welcome))
}

/// Returns the cluster version, or `None` while the founders have not agreed on their first configuration.
fn agreed_version(welcome: &Welcome) -> Option<ClusterVersion> {
    let founding = Ring::from_bytes(&welcome.ring).ok()?;
    let config = ClusterConfig::from_bytes(&welcome.config).ok()?;
    (config.epoch != founding.epoch()).then_some(config.version)
}
