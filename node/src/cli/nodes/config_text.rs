//! The parts of `node.toml` and of a client's profile that both `quorate init` and `quorate dev` write.
//!
//! Names and addresses must have been checked: nothing is escaped here.

use std::fmt::Display;

use quorate_ring::MAIN_SITE;
use quorate_server::config::MemberConfig;

/// The section of a configuration whose certificates are in the directory `tls` beside it.
pub(crate) const TLS_SECTION: &str = "\n[tls]\nca = \"tls/ca.pem\"\ncert = \"tls/node.pem\"\n\
    key = \"tls/node.key\"\ncluster_key = \"tls/cluster.key\"\n";

/// Returns the line that names a site. A cluster without sites needs none.
pub(crate) fn site_setting(site: &str) -> String {
    if site == MAIN_SITE {
        String::new()
    } else {
        format!("site = \"{site}\"\n")
    }
}

/// Returns the entry of one founder.
pub(crate) fn member(member: &MemberConfig) -> String {
    let MemberConfig {
        name,
        address,
        site,
        zone,
        weight,
    } = member;
    let site = site_setting(site);
    format!(
        "\n[[members]]\nname = \"{name}\"\naddress = \"{address}\"\n{site}zone = \"{zone}\"\n\
         weight = {weight}\n"
    )
}

/// Returns a list of strings.
pub(crate) fn list(items: impl Iterator<Item = impl Display>) -> String {
    let items: Vec<_> = items.map(|item| format!("\"{item}\"")).collect();
    format!("[{}]", items.join(", "))
}

/// Returns a profile whose certificates are in the directory `client` beside it.
pub(crate) fn profile(addresses: impl Iterator<Item = impl Display>) -> String {
    format!(
        "nodes = {}\nca = \"client/ca.pem\"\ncert = \"client/client.pem\"\nkey = \"client/client.key\"\n",
        list(addresses)
    )
}
