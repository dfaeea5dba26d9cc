//! Authenticated users, and the reasons for rejecting a token or certificate.

use std::fmt;

use quinn::Connection;
use quorate_client::tls::{Identity, Role as CertificateRole, TlsError};
use quorate_ring::Shard;
use quorate_runtime::message::{Principal, Role};
use quorate_wire::CredentialId;
use rustls::{pki_types::CertificateDer, server::ParsedCertificate};

/// An authenticated user, with the kind and expiry time of its credential.
#[derive(Debug)]
pub struct User {
    /// Who the user is, and its role.
    pub principal: Principal,
    pub(crate) auth_method: AuthMethod,
    /// When the credential expires, in Unix seconds.
    pub(crate) expires: Option<u64>,
    /// The issuer of each certificate that the user has presented. One of them is the CA that vouches for it.
    pub(crate) issuers: Vec<String>,
}

/// The kind of credential that a user presented.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AuthMethod {
    /// A bearer token, verified with the public key `signer`.
    Token {
        signer: [u8; 32],
    },
    ClientCertificate,
    NodeCertificate,
}

/// Why a credential is rejected. Reveals no more than its holder may know.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadCredential {
    /// The token is malformed, forged, or signed with a key that this node does not trust.
    #[error("the token is not valid for this cluster")]
    Invalid,
    /// The named credential is past its expiry time.
    #[error("the {0} has expired")]
    Expired(String),
    /// The named credential, or its user, is revoked.
    #[error("the {0} has been revoked")]
    Revoked(String),
    /// A reload has retired the CA of the named certificate.
    #[error("the {0} was issued by a CA that is no longer trusted")]
    RetiredCa(String),
}

impl User {
    /// Reads the user from the peer certificate of a QUIC connection, which the handshake has verified.
    pub(crate) fn from_connection(connection: &Connection) -> Result<Self, TlsError> {
        let chain = connection.peer_identity().ok_or(TlsError::Nobody)?;
        let chain = chain.downcast_ref::<Vec<CertificateDer<'static>>>().ok_or(TlsError::Nobody)?;
        let certificate = chain.first().ok_or(TlsError::Nobody)?;
        let identity = Identity::of(certificate)?;
        let (role, auth_method) = match identity.role {
            CertificateRole::Read => (Role::Read, AuthMethod::ClientCertificate),
            CertificateRole::Write => (Role::Write, AuthMethod::ClientCertificate),
            CertificateRole::Admin => (Role::Admin, AuthMethod::ClientCertificate),
            // This role is never used: the handshake rejects node certificates for the client protocol.
            CertificateRole::Node => (Role::Read, AuthMethod::NodeCertificate),
        };
        Ok(Self {
            principal: Principal {
                name: identity.name,
                role,
                scoped: identity.scoped,
                credential: certificate_id(certificate).ok_or(TlsError::Nobody)?,
            },
            auth_method,
            expires: Some(Identity::expiry(certificate)?),
            issuers: chain.iter().map(Identity::issuer).collect::<Result<_, _>>()?,
        })
    }

    /// Returns the member as which this node's certificate acts, given the name that it `claims` in a
    /// handshake. The certificate of `db1` is valid for `db1` and `db1/N`, and for nothing else.
    pub(crate) fn member_name<'a>(&'a self, claims: &'a str) -> &'a str {
        let node = &self.principal.name;
        if Shard::split_member_name(claims).0 == node { claims } else { node }
    }
}

/// Returns the id of a certificate: a hash of its public key, which renewals keep. `None` if it is malformed.
pub fn certificate_id(certificate: &CertificateDer<'_>) -> Option<CredentialId> {
    let key = ParsedCertificate::try_from(certificate).ok()?.subject_public_key_info();
    let hash = blake3::hash(key.as_ref());
    Some(CredentialId::Certificate(u128::from_be_bytes(*hash.as_bytes().first_chunk()?)))
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.auth_method {
            AuthMethod::Token { .. } => "token",
            AuthMethod::ClientCertificate | AuthMethod::NodeCertificate => "certificate",
        };
        write!(f, "{kind} of {}", self.principal.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_certificate_acts_only_as_shards_of_its_node() {
        let principal = Principal {
            name: "db1".to_owned(),
            role: Role::Read,
            scoped: false,
            credential: CredentialId::Certificate(1),
        };
        let auth_method = AuthMethod::NodeCertificate;
        let user = User { principal, auth_method, expires: None, issuers: Vec::new() };
        assert_eq!(user.member_name("db1/3"), "db1/3");
        for other in ["db1", "db2", "db2/3", "db10/3", "db1/0", "db1/03", "db1/16", "db1/3/1", ""] {
            assert_eq!(user.member_name(other), "db1");
        }
    }
}
