//! `quorate init`: writes all files of a new cluster into one directory.
//!
//! Every `node.toml` lists all initial members, so the cluster bootstraps without any further command. All
//! arguments are validated before the first file is written, and a non-empty directory is rejected.

use std::{
    collections::BTreeSet,
    fs, io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

use quorate_ring::DEFAULT_SITE_NAME;
use quorate_server::config::{MemberConfig, NodeConfig};
use rustls::pki_types::ServerName;
use serde_json::json;

use super::{pki, toml_snippets};
use crate::cli::{
    failure::Failure,
    terminal::output::{OutputFormat, print_line},
};

const DEFAULT_PORT: u16 = 7400;
/// By default, a node's HTTP port is this much higher than its QUIC port.
const HTTP_PORT_OFFSET: u16 = 1_000;
const PROFILE_FILE: &str = "client.toml";

#[derive(Debug, clap::Args)]
pub(crate) struct InitArgs {
    /// The initial nodes, each as HOST or HOST:PORT, optionally followed by ,name=N ,zone=Z ,site=S
    /// ,weight=W ,http=PORT.
    ///
    /// The port defaults to 7400, and the HTTP port to that port plus 1000. By default, a node is
    /// named after the first part of its host name, or n1, n2, ... if HOST is an IP address.
    #[arg(value_name = "NODE", required = true)]
    initial_members: Vec<String>,
    /// Directory to write to. It must be new or empty.
    #[arg(long, default_value = "cluster")]
    out: PathBuf,
    /// Name of the cluster, for display only.
    #[arg(long, default_value = "quorate")]
    cluster_name: String,
    /// An additional host name or address for all nodes, such as a load balancer's; may be given
    /// several times.
    #[arg(long, value_name = "HOST")]
    alias: Vec<String>,
    /// The data directory on each node's machine. A relative path is resolved from the directory of
    /// node.toml.
    #[arg(long, value_name = "DIR", default_value = "data")]
    data_dir: String,
    /// Number of partitions in the ring; must be a power of two.
    #[arg(long, default_value_t = 256)]
    partitions: u32,
}

/// One node of the new cluster.
#[derive(Debug)]
struct InitialMember {
    member: MemberConfig,
    host: String,
    listen: SocketAddr,
    http_port: u16,
}

impl InitialMember {
    /// Parses the argument that describes node `number`.
    fn parse(text: &str, number: usize) -> Result<Self, String> {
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
            host: host.to_owned(),
            listen,
            http_port: http_port
                .ok_or("the default HTTP port would exceed 65535: add ,http=PORT")?,
        })
    }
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

fn check_host(host: &str) -> Result<(), String> {
    let is_any = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    if is_any || ServerName::try_from(host).is_err() {
        return Err(format!("{host:?} is not a valid host name or IP address"));
    }
    Ok(())
}

impl InitArgs {
    pub(crate) fn run(self, format: OutputFormat) -> Result<(), Failure> {
        let initial_members = self.validate_and_parse_members();
        let initial_members =
            initial_members.map_err(|why| Failure::usage(format!("{why}. Nothing was written")))?;
        self.write_cluster_files(&initial_members).map_err(|mut failure| {
            let out = self.out.display();
            failure.advice = Some(format!("{out} is incomplete: remove it, and try again"));
            failure
        })?;
        self.print_summary(&initial_members, format)
    }

    /// Checks the arguments and the directory, and returns the nodes.
    fn validate_and_parse_members(&self) -> Result<Vec<InitialMember>, String> {
        pki::check_identity_name(&self.cluster_name).map_err(|failure| failure.message)?;
        self.alias.iter().try_for_each(|host| check_host(host))?;
        let mut initial_members: Vec<InitialMember> = Vec::new();
        for (number, text) in (1..).zip(&self.initial_members) {
            let new = InitialMember::parse(text, number).map_err(|why| format!("{text}: {why}"))?;
            let MemberConfig { name, address, .. } = &new.member;
            if initial_members.iter().any(|old| old.member.address == *address) {
                return Err(format!("two nodes have the address {address}"));
            }
            if initial_members.iter().any(|old| old.member.name == *name) {
                return Err(format!("two nodes are named {name}: add ,name=NAME to one"));
            }
            let shares_port = |old: &InitialMember| {
                let is_same_ip =
                    old.listen.ip() == new.listen.ip() && !new.listen.ip().is_unspecified();
                old.http_port == new.http_port
                    && (is_same_ip || old.host.eq_ignore_ascii_case(&new.host))
            };
            if initial_members.iter().any(shares_port) {
                let InitialMember { host, http_port, .. } = new;
                return Err(format!(
                    "two nodes on {host} have the HTTP port {http_port}: add ,http=PORT"
                ));
            }
            initial_members.push(new);
        }
        let has_site = |text: &String| text.contains(",site=");
        if let Some(text) = self.initial_members.iter().find(|text| !has_site(text))
            && self.initial_members.iter().any(has_site)
        {
            return Err(format!("{text} has no site, but other nodes have one: add ,site=SITE"));
        }
        for node in &initial_members {
            let config =
                NodeConfig::parse(&self.render_node_toml(node, &initial_members), &self.out);
            let config = config.map_err(|error| error.to_string())?;
            config.validate().map_err(|problems| problems.to_string())?;
        }
        let out = self.out.display();
        match fs::read_dir(&self.out).map(|mut entries| entries.next()) {
            Ok(Some(_)) => Err(format!(
                "{out} is not empty and may contain a cluster's private keys: use another --out"
            )),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(format!("{out}: {error}")),
            Ok(None) | Err(_) => Ok(initial_members),
        }
    }

    /// Returns the host names and addresses under which a node is reached.
    fn node_host_names(&self, node: &InitialMember) -> Vec<String> {
        [&node.host].into_iter().chain(&self.alias).cloned().collect()
    }

    /// Returns the `node.toml` of one node.
    fn render_node_toml(&self, node: &InitialMember, all: &[InitialMember]) -> String {
        let name = &node.member.name;
        let listen = node.listen;
        let http = SocketAddr::new(listen.ip(), node.http_port);
        let hosts = self.node_host_names(node).into_iter();
        let names =
            toml_snippets::string_array(hosts.filter(|host| host.parse::<IpAddr>().is_err()));
        let data_dir = toml::Value::from(self.data_dir.as_str());
        let members: String =
            all.iter().map(|other| toml_snippets::member_entry(&other.member)).collect();
        format!(
            "name = \"{name}\"\nlisten = \"{listen}\"\nhttp = \"{http}\"\nhttp_allowed_hosts = {names}\n\
             data_dir = {data_dir}\n{}\n\
             # The settings below describe the initial cluster, and must match on all its initial nodes.\n\
             # Do not edit them when you add or remove nodes.\n\
             [cluster]\nname = \"{}\"\npartitions = {}\n{members}",
            toml_snippets::TLS_SECTION,
            self.cluster_name,
            self.partitions,
        )
    }

    fn write_cluster_files(&self, initial_members: &[InitialMember]) -> Result<(), Failure> {
        let ca = self.out.join("ca");
        pki::create_ca(&ca, &self.cluster_name, None)?;
        for node in initial_members {
            let name = &node.member.name;
            let home = self.out.join(name);
            pki::issue_node_certificate(
                &ca,
                &self.node_host_names(node),
                &home.join("tls"),
                name,
                None,
            )?;
            pki::write_new_file(
                &home.join("node.toml"),
                &self.render_node_toml(node, initial_members),
                0o644,
            )?;
        }
        pki::issue_client_certificate(
            &ca,
            &pki::CredentialUserArgs::admin_user("admin"),
            &self.out.join("client"),
            None,
        )?;
        // The nodes of a profile must be in one site.
        let profile = |site: &str| {
            let own = initial_members.iter().filter(|node| node.member.site == site);
            toml_snippets::client_profile(own.map(|node| &node.member.address))
        };
        let sites: BTreeSet<_> = initial_members.iter().map(|node| &node.member.site).collect();
        for site in sites.iter().filter(|_| sites.len() > 1) {
            let text = format!("{}site = \"{site}\"\n", profile(site));
            pki::write_new_file(&self.out.join(format!("client-{site}.toml")), &text, 0o644)?;
        }
        pki::write_new_file(
            &self.out.join(PROFILE_FILE),
            &profile(&initial_members[0].member.site),
            0o644,
        )
    }

    fn print_summary(
        &self,
        initial_members: &[InitialMember],
        format: OutputFormat,
    ) -> Result<(), Failure> {
        let ca = self.out.join("ca");
        let profile = self.out.join(PROFILE_FILE);
        if format == OutputFormat::Json {
            let node = |InitialMember { member, .. }: &InitialMember| {
                let dir = self.out.join(&member.name);
                json!({
                    "name": member.name, "address": member.address, "site": member.site,
                    "zone": member.zone, "dir": dir.to_string_lossy(),
                })
            };
            let nodes: Vec<_> = initial_members.iter().map(node).collect();
            let ca = ca.to_string_lossy();
            let profile = profile.to_string_lossy();
            return print_line(
                &json!({ "ca": ca, "profile": profile, "nodes": nodes }).to_string(),
            );
        }
        print_line(
            "Copy each directory to its host, and run `quorate serve --config node.toml` in it:",
        )?;
        for InitialMember { member, .. } in initial_members {
            let home = self.out.join(&member.name);
            print_line(&format!("  {}  {}", home.display(), member.address))?;
        }
        print_line(&format!("Then try `quorate --profile {} status`.", profile.display()))?;
        print_line(&format!(
            "{} contains the keys that sign certificates and tokens: keep it safe, and do not \
             copy it to any node.",
            ca.display()
        ))
    }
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
            let node = InitialMember::parse(text, 2).unwrap();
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
            assert!(InitialMember::parse(text, 1).is_err(), "{text}");
        }
    }
}
