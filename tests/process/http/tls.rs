//! HTTPS on the same port as plain HTTP.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    sync::Arc,
};

use quorate_client::transport::crypto_provider;
use quorate_harness::{DevCluster, http::HttpClient, signal, wait_until};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, pem::PemObject as _},
};

fn client_config_trusting(root: CertificateDer<'static>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(root).unwrap();
    let builder = ClientConfig::builder_with_provider(crypto_provider().into());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    builder.with_root_certificates(roots).with_no_client_auth().into()
}

/// Gives the first node a new certificate for `localhost`, in `NAME.pem` and `NAME.key`. Returns a client
/// configuration that trusts only that certificate.
pub(crate) fn install_certificate(dev: &DevCluster, name: &str) -> Arc<ClientConfig> {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = dev.path(&format!("node1/{name}.key"));
    fs::write(dev.path(&format!("node1/{name}.pem")), made.cert.pem()).unwrap();
    fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    fs::set_permissions(key, fs::Permissions::from_mode(0o600)).unwrap();
    client_config_trusting(made.cert.der().clone())
}

/// Reads the key `k` from the first node, whose certificate must have `name`. Returns the status line.
fn get(dev: &DevCluster, client: &Arc<ClientConfig>, name: &'static str) -> io::Result<String> {
    let tls = ClientConnection::new(client.clone(), name.try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(tls, TcpStream::connect(dev.ports.http(1))?);
    let token = dev.token();
    // Without TLS, the node would reject this host name.
    write!(
        stream,
        "GET /kv/default/k HTTP/1.1\r\nHost: db.example\r\nAuthorization: Bearer {token}\r\n\r\n"
    )?;
    BufReader::new(stream).lines().next().unwrap()
}

#[test]
fn one_port_serves_http_and_https_and_reloads_certificate() {
    let dev = DevCluster::with_nodes(1);
    let plain = HttpClient::new(&dev, 1);
    assert_eq!(plain.put("/kv/default/k", b"v", &[]).status, 200);
    let authority =
        client_config_trusting(CertificateDer::from_pem_file(dev.path("ca/ca.pem")).unwrap());
    assert_eq!(get(&dev, &authority, "127.0.0.1").unwrap(), "HTTP/1.1 200 OK");

    let other = install_certificate(&dev, "http");
    get(&dev, &other, "localhost").unwrap_err();
    let file = dev.path("node1/node.toml");
    let settings = fs::read_to_string(&file).unwrap();
    let setting = "http_tls = { cert = 'http.pem', key = 'http.key' }";
    fs::write(&file, format!("{setting}\n{settings}")).unwrap();
    signal(dev.pid(1).unwrap(), "HUP");
    wait_until("the node uses the new certificate", || get(&dev, &other, "localhost"));
    get(&dev, &authority, "127.0.0.1").unwrap_err();
    assert_eq!(plain.get("/kv/default/k", &[]).body, b"v");
}
