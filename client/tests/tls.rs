//! Tests which combinations of certificates pass the mutual TLS handshake.

#![allow(clippy::unwrap_used, reason = "tests")]

mod support;

use std::net::SocketAddr;

use quinn::Endpoint;
use quorate_client::{
    tls::{self, Alpn, Credentials, Identity, IdentityError, Role, SERVER_NAME, TlsError},
    transport,
};
use rcgen::ExtendedKeyUsagePurpose;
use rustls::{NamedGroup, pki_types::PrivateKeyDer};

use support::{CLUSTER_ID, CertificateAuthority, credentials_of, key_usages, wait_until};

const LOOPBACK: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

fn server(credentials: &Credentials) -> (Endpoint, SocketAddr) {
    let keys = transport::EndpointKeys::random().unwrap();
    let endpoint = Endpoint::new(
        keys.endpoint_config(),
        Some(credentials.server_config().unwrap()),
        transport::bind(LOOPBACK).unwrap(),
        std::sync::Arc::new(quinn::TokioRuntime),
    )
    .unwrap();
    let address = endpoint.local_addr().unwrap();
    (endpoint, address)
}

/// The result of a connection attempt, as each side saw it. The dialler checks that a byte comes back.
struct HandshakeResult {
    dialled: Result<Identity, String>,
    accepted: Result<(Identity, Alpn), String>,
}

async fn handshake_with_config(node: &Credentials, config: quinn::ClientConfig) -> HandshakeResult {
    let (server, address) = server(node);
    let accept = async {
        let connecting = server.accept().await.unwrap();
        let connection = connecting.await.map_err(|error| error.to_string())?;
        let peer = match tls::peer_identity(&connection) {
            Ok(peer) => peer,
            Err(error) => {
                connection.close(transport::close::ROLE.into(), b"role");
                return Err(error.to_string());
            }
        };
        let mut stream = connection.open_uni().await.map_err(|e| e.to_string())?;
        stream.write_all(b"x").await.map_err(|e| e.to_string())?;
        connection.closed().await;
        Ok(peer)
    };
    let dial = async {
        let client = Endpoint::client(LOOPBACK).unwrap();
        let connection = client
            .connect_with(config, address, SERVER_NAME)
            .unwrap()
            .await
            .map_err(|error| format!("{error:?}"))?;
        let mut byte = [0];
        let mut stream = connection.accept_uni().await.map_err(|e| e.to_string())?;
        stream.read_exact(&mut byte).await.map_err(|e| e.to_string())?;
        let (identity, _) = tls::peer_identity(&connection).map_err(|e| e.to_string())?;
        connection.close(0_u32.into(), b"");
        Ok(identity)
    };
    let (accepted, dialled) = tokio::join!(accept, dial);
    HandshakeResult { dialled, accepted }
}

async fn handshake(node: &Credentials, client: &Credentials, alpn: Alpn) -> HandshakeResult {
    handshake_with_config(node, client.client_config(alpn, None).unwrap()).await
}

#[tokio::test]
async fn certificate_role_must_match_alpn_protocol() {
    let ca = CertificateAuthority::new();
    let node = ca.credentials(CLUSTER_ID, Role::Node, "n1");
    for role in [Role::Read, Role::Write, Role::Admin, Role::Node] {
        for alpn in [Alpn::Client, Alpn::Peer] {
            let client = ca.credentials(CLUSTER_ID, role, "other");
            let result = handshake(&node, &client, alpn).await;
            if (role == Role::Node) == (alpn == Alpn::Peer) {
                let (identity, negotiated) = result.accepted.unwrap();
                assert_eq!((identity.role, negotiated), (role, alpn));
                assert_eq!(result.dialled.unwrap().name, "n1");
            } else {
                assert!(result.accepted.unwrap_err().contains("may not use the protocol"));
                assert!(result.dialled.is_err());
            }
        }
    }
}

#[tokio::test]
async fn connect_any_skips_unreachable_addresses() {
    let ca = CertificateAuthority::new();
    let node = ca.credentials(CLUSTER_ID, Role::Node, "n1");
    let (server, address) = server(&node);
    tokio::spawn(async move {
        let connection = server.accept().await.unwrap().await.unwrap();
        connection.closed().await;
    });
    // One address that cannot be reached, and one that never responds.
    let unresponsive = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    let addresses = ["[::1]:1".parse().unwrap(), unresponsive.local_addr().unwrap()];
    let client = ca.credentials(CLUSTER_ID, Role::Read, "c");
    let config = client.client_config(Alpn::Client, None).unwrap();
    let dialler = Endpoint::client(LOOPBACK).unwrap();
    let all = addresses.into_iter().chain([address]);
    let connection = transport::connect_any(&dialler, &config, all).await;
    let connection = connection.unwrap().unwrap();
    assert_eq!(connection.remote_address(), address);
    let nowhere = transport::connect_any(&dialler, &config, std::iter::empty()).await;
    assert!(nowhere.is_none());
}

#[tokio::test]
async fn mtu_discovery_raises_packet_size() {
    let ca = CertificateAuthority::new();
    let (server, address) = server(&ca.credentials(CLUSTER_ID, Role::Node, "n1"));
    let client = ca.credentials(CLUSTER_ID, Role::Read, "me");
    let config = client.client_config(Alpn::Client, None).unwrap();
    let endpoint = transport::client_endpoint().unwrap();
    let dial = transport::connect_any(&endpoint, &config, std::iter::once(address));
    let accept = async { server.accept().await.unwrap().await.unwrap() };
    let (dialled, accepted) = tokio::join!(dial, accept);
    let both = [dialled.unwrap().unwrap(), accepted];
    let is_large = |connection: &quinn::Connection| {
        transport::PACKET_BYTES_MAX - 100 < connection.stats().path.current_mtu
    };
    wait_until("both ends send large packets", async || both.iter().all(is_large)).await;
}

#[tokio::test]
async fn certificate_from_other_ca_is_rejected_by_both_sides() {
    let ours = CertificateAuthority::new();
    let theirs = CertificateAuthority::new();
    let node = ours.credentials(CLUSTER_ID, Role::Node, "n1");
    let foreign = theirs.credentials(CLUSTER_ID, Role::Admin, "c");
    let result = handshake(&node, &foreign, Alpn::Client).await;
    assert!(result.dialled.unwrap_err().contains("invalid peer certificate"));

    // The client trusts the node's certificate authority, so any rejection must come from the node.
    let uri = foreign.identity().to_uri();
    let (certificate, key) = theirs.issue(&[uri], key_usages(Role::Admin), |_| {});
    let impostor = credentials_of(&ours, &certificate, &key);
    let result = handshake(&node, &impostor, Alpn::Client).await;
    assert!(result.accepted.is_err());
    assert!(result.dialled.is_err());
}

#[tokio::test]
async fn expired_or_not_yet_valid_certificate_is_rejected() {
    let ca = CertificateAuthority::new();
    let node = ca.credentials(CLUSTER_ID, Role::Node, "n1");
    let client = ca.credentials(CLUSTER_ID, Role::Admin, "c");
    for (from, until) in [(2000, 2001), (2900, 2901)] {
        let change = |params: &mut rcgen::CertificateParams| {
            params.not_before = rcgen::date_time_ymd(from, 1, 1);
            params.not_after = rcgen::date_time_ymd(until, 1, 1);
        };
        let bad = ca.custom_credentials(CLUSTER_ID, Role::Admin, "c", change);
        let result = handshake(&node, &bad, Alpn::Client).await;
        assert!(result.accepted.is_err() && result.dialled.is_err());
        let bad = ca.custom_credentials(CLUSTER_ID, Role::Node, "n1", change);
        let result = handshake(&bad, &client, Alpn::Client).await;
        assert!(result.accepted.is_err() && result.dialled.is_err());
    }
}

#[tokio::test]
async fn certificate_of_other_cluster_is_rejected_by_both_sides() {
    let ca = CertificateAuthority::new();
    let node = ca.credentials(CLUSTER_ID, Role::Node, "n1");
    for role in [Role::Admin, Role::Node] {
        let alpn = if role == Role::Node { Alpn::Peer } else { Alpn::Client };
        let other = ca.credentials(CLUSTER_ID + 1, role, "c");
        let result = handshake(&node, &other, alpn).await;
        assert!(result.dialled.unwrap_err().contains("belongs to another cluster"));
        assert!(result.accepted.is_err());
    }
}

#[tokio::test]
async fn client_without_certificate_is_rejected() {
    let ca = CertificateAuthority::new();
    let node = ca.credentials(CLUSTER_ID, Role::Node, "n1");
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.der()).unwrap();
    let provider = std::sync::Arc::new(transport::crypto_provider());
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.alpn_protocols = vec![Alpn::Client.name().to_vec()];
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let config = quinn::ClientConfig::new(std::sync::Arc::new(crypto));
    // The dialling side asks for a host name, which this certificate contains.
    let named = ca.custom_credentials(CLUSTER_ID, Role::Node, "n1", |params| {
        let name = SERVER_NAME.try_into().unwrap();
        params.subject_alt_names.push(rcgen::SanType::DnsName(name));
    });
    assert_eq!(named.identity(), node.identity());
    let result = handshake_with_config(&named, config).await;
    assert!(result.accepted.is_err());
    assert!(result.dialled.is_err());
}

/// A peer with only P-384, such as a client of release 0.6.0, and one with only the post-quantum exchange.
#[tokio::test]
async fn node_supports_old_and_post_quantum_key_exchange() {
    let ca = CertificateAuthority::new();
    let node = ca.custom_credentials(CLUSTER_ID, Role::Node, "n1", |params| {
        params.subject_alt_names.push(rcgen::SanType::DnsName(SERVER_NAME.try_into().unwrap()));
    });
    let uri = ca.credentials(CLUSTER_ID, Role::Read, "c").identity().to_uri();
    let (certificate, key) = ca.issue(&[uri], key_usages(Role::Read), |_| {});
    assert_eq!(transport::crypto_provider().kx_groups[0].name(), NamedGroup::X25519MLKEM768);
    for group in [NamedGroup::secp384r1, NamedGroup::X25519MLKEM768] {
        let mut provider = transport::crypto_provider();
        provider.kx_groups.retain(|known| known.name() == group);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca.der()).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let mut tls = rustls::ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate.der().clone()], key)
            .unwrap();
        tls.alpn_protocols = vec![Alpn::Client.name().to_vec()];
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        let config = quinn::ClientConfig::new(std::sync::Arc::new(crypto));
        assert_eq!(handshake_with_config(&node, config).await.dialled.unwrap().name, "n1");
    }
}

#[tokio::test]
async fn client_certificate_cannot_impersonate_node() {
    let ca = CertificateAuthority::new();
    let client = ca.credentials(CLUSTER_ID, Role::Admin, "c");
    let uri = ca.credentials(CLUSTER_ID, Role::Write, "n1").identity().to_uri();
    let (certificate, key) = ca.issue(&[uri], key_usages(Role::Node), |_| {});
    let impostor = credentials_of(&ca, &certificate, &key);
    let result = handshake(&impostor, &client, Alpn::Client).await;
    assert!(result.dialled.unwrap_err().contains("expected a node certificate"));
}

#[tokio::test]
async fn node_certificate_without_server_auth_usage_is_rejected() {
    let ca = CertificateAuthority::new();
    let client = ca.credentials(CLUSTER_ID, Role::Admin, "c");
    let uri = ca.credentials(CLUSTER_ID, Role::Node, "n1").identity().to_uri();
    let usage = [ExtendedKeyUsagePurpose::ClientAuth];
    let (certificate, key) = ca.issue(&[uri], &usage, |_| {});
    let node = credentials_of(&ca, &certificate, &key);
    let result = handshake(&node, &client, Alpn::Client).await;
    assert!(result.dialled.is_err());
}

#[tokio::test]
async fn node_with_unexpected_name_is_rejected() {
    let ca = CertificateAuthority::new();
    let node = ca.credentials(CLUSTER_ID, Role::Node, "n1");
    let peer = ca.credentials(CLUSTER_ID, Role::Node, "n2");
    for (expected, good) in [("n1", true), ("n3", false)] {
        let config = peer.client_config(Alpn::Peer, Some(expected)).unwrap();
        assert_eq!(handshake_with_config(&node, config).await.dialled.is_ok(), good);
    }
}

#[test]
fn certificate_must_contain_exactly_one_identity_uri() {
    let ca = CertificateAuthority::new();
    let node = ca.credentials(CLUSTER_ID, Role::Node, "n1").identity().clone();
    for (uris, count) in [
        (vec![], 0),
        (vec!["https://example.org/".to_owned()], 0),
        (vec![node.to_uri(), node.to_uri()], 2),
    ] {
        let (certificate, _) = ca.issue(&uris, &[], |_| {});
        assert_eq!(Identity::of(certificate.der()), Err(IdentityError::NotOne(count)));
    }
    let uris = [node.to_uri(), "https://example.org/".to_owned()];
    let (certificate, _) = ca.issue(&uris, &[], |_| {});
    assert_eq!(Identity::of(certificate.der()), Ok(node));
}

#[test]
fn credentials_require_valid_pem_files_and_private_key_mode() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let ca = CertificateAuthority::new();
    let node = ca.credentials(CLUSTER_ID, Role::Node, "n1").identity().clone();
    let (certificate, key) = ca.issue(&[node.to_uri()], key_usages(Role::Node), |_| {});
    std::fs::write(path("ca.pem"), ca.pem()).unwrap();
    std::fs::write(path("node.pem"), certificate.pem()).unwrap();
    std::fs::write(path("node.key"), key.serialize_pem()).unwrap();
    let mode = |mode| {
        let permissions = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(path("node.key"), permissions).unwrap();
    };
    let load = |ca: &str| Credentials::load(&path(ca), &path("node.pem"), &path("node.key"));

    mode(0o640);
    let error = load("ca.pem").unwrap_err();
    assert!(matches!(error, TlsError::KeyIsOpen { mode: 0o640, .. }));
    assert!(error.to_string().contains("node.key") && error.to_string().contains("chmod 600"));
    mode(0o600);
    assert_eq!(*load("ca.pem").unwrap().identity(), node);
    assert!(matches!(load("none.pem"), Err(TlsError::Read { .. })));
    assert!(matches!(load("node.key"), Err(TlsError::Pem { .. })));
}

#[test]
fn group_readable_key_must_be_root_owned_and_read_only() {
    use quorate_client::tls::has_private_permissions;

    assert!(
        has_private_permissions(0o600, 1000)
            && has_private_permissions(0o400, 1000)
            && has_private_permissions(0o440, 0)
    );
    for (mode, owner) in [(0o440, 1000), (0o444, 0), (0o460, 0), (0o640, 0), (0o604, 0)] {
        assert!(!has_private_permissions(mode, owner), "{mode:o} of user {owner}");
    }
}
