//! Certificates for tests.

#![allow(dead_code, unreachable_pub, reason = "each test program uses what it needs")]
#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]

pub mod mock_cluster;

use std::time::Duration;

use quorate_client::tls::{Credentials, Identity, Role};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    SanType,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::time::Instant;

/// The id of the cluster in most tests.
pub const CLUSTER_ID: u128 = 0xabcd;

/// Polls until `condition` holds. The deadline only ends a test that hangs.
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(1);
    while !condition().await {
        assert!(Instant::now() < deadline, "waited a minute until {description}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

pub struct CertificateAuthority(CertifiedIssuer<'static, KeyPair>);

impl CertificateAuthority {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    pub fn der(&self) -> CertificateDer<'static> {
        self.0.der().clone()
    }

    /// Issues a certificate with these URIs and usages. `change` can modify its parameters.
    pub fn issue(
        &self,
        uris: &[String],
        key_usages: &[ExtendedKeyUsagePurpose],
        change: impl FnOnce(&mut CertificateParams),
    ) -> (rcgen::Certificate, KeyPair) {
        let mut params = CertificateParams::default();
        for uri in uris {
            let uri = uri.as_str().try_into().unwrap();
            params.subject_alt_names.push(SanType::URI(uri));
        }
        params.extended_key_usages = key_usages.to_vec();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.0).unwrap(), key)
    }

    /// Credentials like those from `quorate tls`, which accept this CA.
    pub fn credentials(&self, cluster: u128, role: Role, name: &str) -> Credentials {
        self.custom_credentials(cluster, role, name, |_| {})
    }

    pub fn custom_credentials(
        &self,
        cluster: u128,
        role: Role,
        name: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Credentials {
        let name = name.to_owned();
        let uri = Identity { scoped: false, cluster, role, name }.to_uri();
        let (certificate, key) = self.issue(&[uri], key_usages(role), change);
        credentials_of(self, &certificate, &key)
    }
}

pub fn credentials_of(
    trusted: &CertificateAuthority,
    certificate: &rcgen::Certificate,
    key: &KeyPair,
) -> Credentials {
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    Credentials::new(vec![trusted.der()], vec![certificate.der().clone()], key).unwrap()
}

pub fn key_usages(role: Role) -> &'static [ExtendedKeyUsagePurpose] {
    match role {
        Role::Node => &[ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        Role::Read | Role::Write | Role::Admin => &[ExtendedKeyUsagePurpose::ClientAuth],
    }
}
