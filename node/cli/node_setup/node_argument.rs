//! The description of a node on the command line of `quorate init`, and the files that it leads to.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::{self, Path},
};

use quorate_ring::{DEFAULT_SITE_NAME, ShardCount};
use quorate_server::config::{MemberConfig, NodeConfig};
use quorate_view::quoting::quote_shell_argument;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};

use super::{pki, toml_snippets};
use crate::failure::Failure;

const DEFAULT_PORT: u16 = 7400;
/// By default, a node's HTTP port is this much higher than its QUIC port.
const HTTP_PORT_OFFSET: u16 = 1_000;
pub(super) const PROFILE_FILE: &str = "client.toml";
pub(super) const DEFAULT_DATA_DIR: &str = "data";

/// A node to prepare.
#[derive(Debug)]
pub(super) struct NodeArgument {
    pub(super) member: MemberConfig,
    text: String,
    host: String,
    listen: SocketAddr,
    http_port: u16,
}

impl NodeArgument {
    /// Parses the argument that describes node `number`.
    pub(super) fn parse(text: &str, number: usize) -> Result<Self, String> {
        let mut parts = text.split(',');
        let (host, port) = host_and_port(parts.next().unwrap_or_default())?;
        let ip = host.parse::<IpAddr>().ok();
        // A host name may resolve to a non-local address, so listen on all interfaces. `[::]` includes IPv4.
        let listen = SocketAddr::new(ip.unwrap_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED)), port);
        let (name, address) = if ip.is_some() {
            (format!("n{number}"), listen.to_string())
        } else {
            let first = host.split('.').next().unwrap_or_default();
            (first.to_owned(), format!("{host}:{port}"))
        };
        let mut member = MemberConfig {
            name,
            address,
            site: DEFAULT_SITE_NAME.to_owned(),
            zone: "default".to_owned(),
            weight: 1,
        };
        let mut http_port = port.checked_add(HTTP_PORT_OFFSET);
        for part in parts {
            match part.split_once('=') {
                Some(("name", name)) => name.clone_into(&mut member.name),
                Some(("zone", zone)) => zone.clone_into(&mut member.zone),
                Some(("site", site)) => site.clone_into(&mut member.site),
                Some(("weight", weight)) => {
                    member.weight =
                        weight.parse().map_err(|_| format!("{weight:?} is not a valid weight"))?;
                }
                Some(("http", port)) => http_port = Some(parse_port(port)?),
                _ => {
                    return Err(format!(
                        "unknown option {part:?}; expected name=, zone=, site=, weight= or http="
                    ));
                }
            }
        }
        member.to_ring_member().map_err(|error| error.to_string())?;
        pki::check_identity_name(&member.name).map_err(|failure| failure.message)?;
        // The name becomes the node's directory, so it must not collide with the other generated files.
        let name = Path::new(&member.name);
        let is_profile = name.extension().is_some_and(|end| end == "toml");
        if is_profile || member.name.starts_with('.') || ["ca", "client"].contains(&&*member.name) {
            return Err(format!("a node cannot be named {:?}: add ,name=NAME", member.name));
        }
        Ok(Self {
            member,
            text: text.to_owned(),
            host: host.to_owned(),
            listen,
            http_port: http_port
                .ok_or("the default HTTP port would exceed 65535: add ,http=PORT")?,
        })
    }

    /// Describes a node that has been prepared earlier. `None` if its configuration is incomplete.
    pub(super) fn from_config(config: &NodeConfig) -> Option<Self> {
        let own = config.own_ring_member().ok()?;
        let http_port = config.http.parse::<SocketAddr>().ok()?.port();
        Some(Self {
            host: host_and_port(&own.address).ok()?.0.to_owned(),
            text: own.address.clone(),
            listen: config.listen.parse().ok()?,
            http_port,
            member: MemberConfig {
                name: own.name,
                address: own.address,
                site: own.site,
                zone: own.zone,
                weight: own.weight,
            },
        })
    }

    /// True if the argument contains this option, such as `zone`.
    pub(super) fn states(&self, option: &str) -> bool {
        self.text.contains(&format!(",{option}="))
    }

    pub(super) const fn listens_on_all_addresses(&self) -> bool {
        self.listen.ip().is_unspecified()
    }

    /// Fails if this node cannot run beside `other`.
    pub(super) fn check_distinct_from(
        &self,
        other: &Self,
        shards: ShardCount,
    ) -> Result<(), String> {
        let Self { member: MemberConfig { name, address, .. }, host, http_port, .. } = self;
        if other.member.address == *address {
            return Err(format!("two nodes have the address {address}"));
        }
        if other.member.name == *name {
            return Err(format!("two nodes are named {name}: add ,name=NAME to one"));
        }
        let is_same_ip =
            other.listen.ip() == self.listen.ip() && !self.listen.ip().is_unspecified();
        let is_same_host = is_same_ip || other.host.eq_ignore_ascii_case(host);
        if is_same_host && other.listen.port().abs_diff(self.listen.port()) < shards.get().into() {
            return Err(format!(
                "the UDP ports of {} and {address} overlap, because each shard needs one: choose \
                 ports that are at least {shards} apart",
                other.member.address
            ));
        }
        if is_same_host && other.http_port == *http_port {
            return Err(format!(
                "two nodes on {host} have the HTTP port {http_port}: add ,http=PORT"
            ));
        }
        Ok(())
    }

    /// Returns the host names and addresses under which the node is reached.
    pub(super) fn host_names(&self, aliases: &[String]) -> Vec<String> {
        [&self.host].into_iter().chain(aliases).cloned().collect()
    }

    /// Returns the URL of the node's dashboard.
    pub(super) fn dashboard_url(&self) -> String {
        let host = self.member.address.rsplit_once(':').map_or("", |(host, _)| host);
        format!("https://{host}:{}/", self.http_port)
    }

    /// Returns the first settings of the node's `node.toml`.
    pub(super) fn basic_settings(
        &self,
        aliases: &[String],
        data_dir: &str,
        shards: ShardCount,
    ) -> String {
        let (name, listen) = (&self.member.name, self.listen);
        let http = SocketAddr::new(listen.ip(), self.http_port);
        let hosts = self.host_names(aliases).into_iter();
        let names =
            toml_snippets::string_array(hosts.filter(|host| host.parse::<IpAddr>().is_err()));
        let shards =
            if shards == ShardCount::ONE { String::new() } else { format!("shards = {shards}\n") };
        format!(
            "name = \"{name}\"\nlisten = \"{listen}\"\nhttp = \"{http}\"\nhttp_allowed_hosts = {names}\n\
             data_dir = {}\n{shards}",
            toml::Value::from(data_dir)
        )
    }

    /// Writes the node's certificate and `node.toml` below `out`, the directory of the cluster's files.
    pub(super) fn write_files(
        &self,
        out: &Path,
        aliases: &[String],
        config: &str,
    ) -> Result<(), Failure> {
        let name = &self.member.name;
        let (home, hosts) = (out.join(name), self.host_names(aliases));
        pki::issue_node_certificate(&out.join("ca"), &hosts, &home.join("tls"), name, None)?;
        pki::write_new_file(&home.join("node.toml"), config, 0o644)
    }

    pub(super) fn to_json(&self, out: &Path) -> Value {
        let MemberConfig { name, address, site, zone, .. } = &self.member;
        let dir = out.join(name);
        json!({
            "name": name, "address": address, "site": site, "zone": zone,
            "dir": dir.to_string_lossy(),
        })
    }
}

/// Checks the text of a `node.toml` as a node would.
pub(super) fn check_config(text: &str) -> Result<(), String> {
    let config = NodeConfig::parse(text, Path::new("")).map_err(|error| error.to_string())?;
    config.validate().map_err(|problems| problems.to_string())
}

/// Returns the lines that tell how to start the nodes whose directories are below `out`.
pub(super) fn start_instructions(
    out: &Path,
    nodes: &[NodeArgument],
    shards: ShardCount,
) -> Vec<String> {
    let first =
        "Copy each directory to its host, and run `quorate serve --config node.toml` in it:";
    let (is_sharded, count) = (shards > ShardCount::ONE, u16::from(shards.get()));
    let rows = nodes.iter().map(|NodeArgument { member, listen, .. }| {
        let row = format!("  {}  {}", out.join(&member.name).display(), member.address);
        let (first, last) = (listen.port(), listen.port().saturating_add(count - 1));
        if is_sharded { format!("{row}  UDP ports {first} to {last}") } else { row }
    });
    let needs = is_sharded.then(|| {
        format!(
            "Open these ports to nodes and clients. With {shards} shards, `memory` must be at least {} \
             GiB; by default, it is half of the machine's memory.",
            count / 2
        )
    });
    [first.to_owned()].into_iter().chain(rows).chain(needs).collect()
}

/// Returns the shell command after which all commands use the profile below `out`.
pub(super) fn export_profile_command(out: &Path) -> String {
    let profile = out.join(PROFILE_FILE);
    format!("export QUORATE_PROFILE={}", quote_path(&path::absolute(&profile).unwrap_or(profile)))
}

pub(super) fn quote_path(path: &Path) -> String {
    quote_shell_argument(path.as_os_str().as_encoded_bytes())
}

fn host_and_port(text: &str) -> Result<(&str, u16), String> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if text.parse::<IpAddr>().is_err() && !text.ends_with(']') => {
            (host, parse_port(port)?)
        }
        _ => (text, DEFAULT_PORT),
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    check_host(host)?;
    Ok((host, port))
}

fn parse_port(text: &str) -> Result<u16, String> {
    let port = text.parse().ok().filter(|port| *port > 0);
    port.ok_or_else(|| format!("{text:?} is not a valid port"))
}

pub(super) fn check_host(host: &str) -> Result<(), String> {
    let is_any = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    if is_any || ServerName::try_from(host).is_err() {
        return Err(format!("{host:?} is not a valid host name or IP address"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_argument_parses_host_port_and_settings() {
        for (text, name, address, listen, http_port) in [
            ("10.0.0.1", "n2", "10.0.0.1:7400", "10.0.0.1:7400", 8400),
            ("fd00::1", "n2", "[fd00::1]:7400", "[fd00::1]:7400", 8400),
            ("[fd00::1]:70,http=80", "n2", "[fd00::1]:70", "[fd00::1]:70", 80),
            ("db.example:7500", "db", "db.example:7500", "[::]:7500", 8500),
            ("db,zone=a,name=x", "x", "db:7400", "[::]:7400", 8400),
        ] {
            let node = NodeArgument::parse(text, 2).unwrap();
            assert_eq!((&*node.member.name, &*node.member.address), (name, address));
            assert_eq!((&*node.listen.to_string(), node.http_port), (listen, http_port));
        }
        for text in [
            "",
            "0.0.0.0",
            "http://db",
            "db:0",
            "db:65000",
            "db,rack=1",
            "db,zone=\"",
            "ca.example",
            "db,name=..",
            "db,weight=0",
        ] {
            assert!(NodeArgument::parse(text, 1).is_err(), "{text}");
        }
    }
}
