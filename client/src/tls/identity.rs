//! The identity in a certificate: a cluster, a role and a name.
//!
//! A certificate contains exactly one URI `quorate://<cluster id>/<role>/<name>`, with `/scoped` at its end
//! if grants limit its owner. This module only parses it. The verifiers check the certificate before that.

use std::fmt;

use quorate_ring::NAME_BYTES_MAX;
use rustls::pki_types::CertificateDer;
use x509_parser::{
    extensions::GeneralName,
    oid_registry::OID_SIG_ED25519,
    prelude::{FromDer, X509Certificate},
    public_key::PublicKey,
};

const IDENTITY_URI_SCHEME: &str = "quorate://";
/// The size of an RSA key that is as strong as a P-384 key: 192 bits of security.
const RSA_BITS_LIKE_P384: usize = 7_680;

/// What the owner of a certificate may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Read keys.
    Read,
    /// Read and write keys.
    Write,
    /// Every operation of a client.
    Admin,
    /// Act as a member of the cluster.
    Node,
}

impl Role {
    /// The name of the role in the certificate.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
            Self::Node => "node",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        [Self::Read, Self::Write, Self::Admin, Self::Node]
            .into_iter()
            .find(|role| role.as_str() == name)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The cluster, role and name in a certificate's `quorate://` URI.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The id of the cluster.
    pub cluster: u128,
    /// The role of the owner.
    pub role: Role,
    /// The name of the owner; for a node, its name in the ring.
    pub name: String,
    /// True if access is limited to the buckets granted to `name`. Only for the roles read and write.
    pub scoped: bool,
}

/// Why a certificate contains no valid identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The certificate cannot be parsed.
    #[error("the certificate cannot be read")]
    Unreadable,
    /// The certificate contains no `quorate://` URI, or several.
    #[error("the certificate must contain exactly one quorate:// identity, but has {0}")]
    NotOne(usize),
    /// The URI is malformed.
    #[error("{0:?} is not of the form quorate://<32 hex digits>/<role>/<name>")]
    Malformed(String),
}

impl Identity {
    /// Reads the identity in a certificate.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_| IdentityError::Unreadable)?;
        let names = parsed.subject_alternative_name().map_err(|_| IdentityError::Unreadable)?;
        let ours: Vec<&str> = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(|name| {
                let GeneralName::URI(uri) = name else {
                    return None;
                };
                uri.starts_with(IDENTITY_URI_SCHEME).then_some(*uri)
            })
            .collect();
        match ours[..] {
            [uri] => Self::from_uri(uri),
            _ => Err(IdentityError::NotOne(ours.len())),
        }
    }

    /// When the certificate expires, in Unix seconds.
    pub fn expiry(certificate: &CertificateDer<'_>) -> Result<u64, IdentityError> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_| IdentityError::Unreadable)?;
        let seconds = parsed.validity().not_after.timestamp();
        Ok(u64::try_from(seconds).unwrap_or(0))
    }

    /// The algorithm of the certificate's key, if that key is weaker than a P-384 key.
    #[must_use]
    pub fn weak_key_algorithm(certificate: &CertificateDer<'_>) -> Option<&'static str> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let key = parsed.public_key();
        match key.parsed() {
            Ok(PublicKey::EC(point)) if point.key_size() < 384 => Some("P-256"),
            Ok(PublicKey::RSA(rsa)) if rsa.key_size() < RSA_BITS_LIKE_P384 => Some("RSA"),
            _ => (key.algorithm.algorithm == OID_SIG_ED25519).then_some("Ed25519"),
        }
    }

    /// The name of the CA that has signed the certificate.
    pub fn issuer(certificate: &CertificateDer<'_>) -> Result<String, IdentityError> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_| IdentityError::Unreadable)?;
        Ok(parsed.issuer().to_string())
    }

    /// Parses a URI of the form `quorate://<cluster id>/<role>/<name>`.
    pub fn from_uri(uri: &str) -> Result<Self, IdentityError> {
        let malformed = || IdentityError::Malformed(uri.chars().take(120).collect());
        let rest = uri.strip_prefix(IDENTITY_URI_SCHEME).ok_or_else(malformed)?;
        let mut parts = rest.splitn(4, '/');
        let (Some(cluster), Some(role), Some(name), scope @ (None | Some("scoped"))) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(malformed());
        };
        let lower_hex = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        if cluster.len() != 32 || !cluster.bytes().all(lower_hex) || !is_valid_name(name) {
            return Err(malformed());
        }
        let role = Role::from_name(role).filter(|role| scope.is_none() || *role <= Role::Write);
        Ok(Self {
            scoped: scope.is_some(),
            cluster: u128::from_str_radix(cluster, 16).map_err(|_| malformed())?,
            role: role.ok_or_else(malformed)?,
            name: name.to_owned(),
        })
    }

    /// Formats this identity as the URI to put in a certificate.
    #[must_use]
    pub fn to_uri(&self) -> String {
        let scope = if self.scoped { "/scoped" } else { "" };
        format!("{IDENTITY_URI_SCHEME}{:032x}/{}/{}{scope}", self.cluster, self.role, self.name)
    }
}

/// Returns whether `name` is valid in a certificate. The same rule applies as for names of ring members.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_uri_round_trips() {
        for role in [Role::Read, Role::Write, Role::Admin, Role::Node] {
            let identity = Identity {
                cluster: 0xabc,
                role,
                name: "n1".to_owned(),
                scoped: role == Role::Write,
            };
            assert_eq!(Identity::from_uri(&identity.to_uri()), Ok(identity));
        }
    }

    #[test]
    fn malformed_identity_uris_are_rejected() {
        let id = "00000000000000000000000000000abc";
        for uri in [
            format!("quorate://{id}/node"),
            format!("quorate://{id}/node/"),
            format!("quorate://{id}/node/n1/x"),
            format!("quorate://{id}/admin/n1/scoped"),
            format!("quorate://{id}/read/n1/scoped/x"),
            format!("quorate://{id}/owner/n1"),
            format!("quorate://{id}/node/*"),
            format!("quorate://{id}/node/{}", "n".repeat(65)),
            format!("quorate://{}/node/n1", &id[1..]),
            format!("quorate://+{}/node/n1", &id[1..]),
            format!("quorate://{}/node/n1", id.to_uppercase()),
            format!("other://{id}/node/n1"),
        ] {
            assert!(matches!(Identity::from_uri(&uri), Err(IdentityError::Malformed(_))), "{uri}");
        }
    }

    #[test]
    fn unparsable_certificate_has_no_identity() {
        let none = CertificateDer::from(vec![1, 2, 3]);
        assert_eq!(Identity::of(&none), Err(IdentityError::Unreadable));
    }
}
