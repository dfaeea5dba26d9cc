//! Verifiers: decide whether the certificate of the other side belongs to this cluster.
//!
//! Webpki checks the chain, the validity and the key usage. The verifiers here also check the
//! cluster id, the role and, if the dialling side expects a certain node, the name. Host names are
//! ignored: only the URI in the certificate counts, so a node may have any address.

use std::sync::Arc;

use quorate_ring::Shard;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use super::{
    TlsError,
    identity::{Identity, IdentityError, Role},
};

/// Why a certificate from the right CA is rejected.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
enum CertificateRejection {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the certificate belongs to another cluster")]
    Cluster,
    #[error("expected a node certificate, but its role is {0}")]
    NotANode(Role),
    #[error("expected node {expected}, but the certificate belongs to {found}")]
    Name { expected: String, found: String },
}

/// rustls puts this form into its own message, and offers no other way to get the text.
impl std::fmt::Debug for CertificateRejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl From<CertificateRejection> for Error {
    fn from(why: CertificateRejection) -> Self {
        CertificateError::Other(OtherError(Arc::new(why))).into()
    }
}

/// Accepts the nodes of one cluster, or only one of them.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    cluster: u128,
    expected_name: Option<String>,
}

impl ServerVerifier {
    pub(super) fn new(
        roots: Arc<RootCertStore>,
        provider: Arc<CryptoProvider>,
        cluster: u128,
        expected_name: Option<&str>,
    ) -> Self {
        // All shards of a node show the node's certificate.
        let expected_name = expected_name.map(|name| Shard::split_member_name(name).0.to_owned());
        Self { roots, provider, cluster, expected_name }
    }

    fn check_server_identity(&self, identity: Identity) -> Result<(), CertificateRejection> {
        if identity.cluster != self.cluster {
            return Err(CertificateRejection::Cluster);
        }
        if identity.role != Role::Node {
            return Err(CertificateRejection::NotANode(identity.role));
        }
        match &self.expected_name {
            Some(expected) if *expected != identity.name => {
                Err(CertificateRejection::Name { expected: expected.clone(), found: identity.name })
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &self.roots,
            intermediates,
            now,
            self.provider.signature_verification_algorithms.all,
        )?;
        let identity = Identity::of(end_entity).map_err(CertificateRejection::from)?;
        self.check_server_identity(identity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts every certificate of one cluster. The protocol (ALPN) is not known yet at this point, so
/// [`peer_identity`](super::peer_identity) checks after the handshake whether the role permits it.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    webpki: Arc<dyn ClientCertVerifier>,
    cluster: u128,
}

impl ClientVerifier {
    pub(super) fn new(
        roots: Arc<RootCertStore>,
        provider: Arc<CryptoProvider>,
        cluster: u128,
    ) -> Result<Self, TlsError> {
        let webpki = WebPkiClientVerifier::builder_with_provider(roots, provider).build()?;
        Ok(Self { webpki, cluster })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.webpki.verify_client_cert(end_entity, intermediates, now)?;
        let identity = Identity::of(end_entity).map_err(CertificateRejection::from)?;
        if identity.cluster != self.cluster {
            return Err(CertificateRejection::Cluster.into());
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}
