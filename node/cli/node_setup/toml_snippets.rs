//! The parts of `node.toml` and of a client's profile that both `quorate init` and `quorate dev` write.
//!
//! Names and addresses must have been checked: nothing is escaped here.

use std::fmt::Display;

use quorate_ring::{DEFAULT_SITE_NAME, ShardCount};
use quorate_server::config::MemberConfig;

/// The `[tls]` section of a `node.toml` whose certificates are in the adjacent directory `tls`.
pub(crate) const TLS_SECTION: &str = "\n[tls]\nca = \"tls/ca.pem\"\ncert = \"tls/node.pem\"\n\
    key = \"tls/node.key\"\ncluster_key = \"tls/cluster.key\"\n";

/// Returns the `site` setting, or an empty string for the default site.
pub(crate) fn site_setting(site: &str) -> String {
    if site == DEFAULT_SITE_NAME { String::new() } else { format!("site = \"{site}\"\n") }
}

/// Returns the default number of partitions, which gives every shard as many as an unsharded node has.
pub(crate) fn default_partitions(shards: ShardCount) -> u32 {
    256 * u32::from(shards.get())
}

/// Returns the `[[members]]` entry of one initial member.
pub(crate) fn member_entry(member: &MemberConfig) -> String {
    let MemberConfig { name, address, site, zone, weight } = member;
    let site = site_setting(site);
    format!(
        "\n[[members]]\nname = \"{name}\"\naddress = \"{address}\"\n{site}zone = \"{zone}\"\n\
         weight = {weight}\n"
    )
}

/// Formats the items as a TOML array of strings.
pub(crate) fn string_array(items: impl Iterator<Item = impl Display>) -> String {
    let items: Vec<_> = items.map(|item| format!("\"{item}\"")).collect();
    format!("[{}]", items.join(", "))
}

/// Returns a profile whose certificates are in the directory `client` beside it.
pub(crate) fn client_profile(addresses: impl Iterator<Item = impl Display>) -> String {
    format!(
        "nodes = {}\nca = \"client/ca.pem\"\ncert = \"client/client.pem\"\nkey = \"client/client.key\"\n",
        string_array(addresses)
    )
}
