//! Reloads certificates and revoked tokens at SIGHUP.
//!
//! New connections, in both directions, use the new certificates. Existing ones last while their CA is
//! trusted. If a file is unusable, the error is logged and the old settings stay, because the file may be in
//! the middle of being replaced. New ids in `revoked_tokens` take effect whenever `node.toml` can be parsed.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use quorate_wire::CredentialId;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::run_shard::{RunningShard, ShardRunner};
use crate::{
    access::cluster_key::read_key_file,
    config::{
        error::ServeError,
        files::{ConfigFileError, FrontendTls, read_config, read_credentials},
    },
    quic::accept::server_config,
};

/// Reloads certificates and revoked tokens from the configuration file into the running server.
pub(super) struct Reloader {
    pub(super) file: PathBuf,
    pub(super) shards: Arc<ShardRunner>,
}

/// Why a reload has failed.
#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    ConfigFile(#[from] ConfigFileError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error(transparent)]
    Tls(#[from] quorate_client::tls::TlsError),
    #[error("the certificate belongs to another cluster")]
    OtherCluster,
}

impl Reloader {
    /// Reloads certificates and revoked tokens at every SIGHUP, until the node stops.
    /// `earlier` holds any SIGHUP that has arrived during startup.
    pub(super) async fn reload_on_sighup(self, earlier: Option<Signal>) {
        let Ok(mut hangup) = earlier.map_or_else(|| signal(SignalKind::hangup()), Ok) else {
            tracing::warn!("cannot handle SIGHUP: certificates are loaded only at startup");
            return;
        };
        let (ended, this) = (self.shards.process.ended.clone(), Arc::new(self));
        while let Some(Some(())) = ended.run_until_cancelled(hangup.recv()).await {
            let this = this.clone();
            let reloaded = tokio::task::spawn_blocking(move || this.reload()).await;
            match reloaded.expect("a panic ends the process") {
                Ok(()) => tracing::info!("certificates and revoked tokens were reloaded"),
                Err(error @ ReloadError::ConfigFile(_)) => tracing::error!(
                    %error,
                    "the reload failed, and nothing was revoked: correct the file, and send SIGHUP again"
                ),
                Err(error) => tracing::error!(
                    %error,
                    "the reload failed: the previous settings remain in effect, but any valid \
                     ids in revoked_tokens are revoked"
                ),
            }
        }
    }

    fn reload(&self) -> Result<(), ReloadError> {
        let mut config = read_config(&self.file)?;
        // Apply new revocations even if a value is invalid. Only a valid file can lift a revocation.
        let mut revoked = parse_credential_ids(&config.revoked_tokens);
        let process = &self.shards.process;
        revoked.extend(process.revoked_tokens.load().iter());
        process.set_revoked_tokens(revoked);

        // A reload ignores a changed name.
        config.name.clone_from(&process.name);
        config.validate().map_err(ServeError::from)?;
        let credentials = read_credentials(&config)?;
        if credentials.identity().cluster != process.credentials.load().identity().cluster {
            return Err(ReloadError::OtherCluster);
        }
        let mut keys = read_key_file(&config.tls.cluster_key)?;
        // All shards must keep accepting the same causal contexts.
        keys.secret = process.keys.load().secret;
        let public = FrontendTls::read(&config)?;
        let running = self.shards.running.blocking_lock();
        let Some(any) = running.first() else {
            return Ok(());
        };
        let server = server_config(&credentials, any.host.buffers.budget)?;
        process.set_credentials(credentials);
        process.keys.store(Arc::new(keys));
        for RunningShard { host, endpoint, .. } in &*running {
            host.renew_credentials()?;
            endpoint.set_server_config(Some(server.clone()));
        }
        self.shards.tls.send_replace(public);
        process.set_revoked_tokens(parse_credential_ids(&config.revoked_tokens));
        Ok(())
    }
}

/// Parses credential ids, skipping malformed ones.
pub(super) fn parse_credential_ids(texts: &[String]) -> BTreeSet<CredentialId> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}
