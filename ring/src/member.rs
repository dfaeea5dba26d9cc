//! A ring member's name, address, site, zone and weight, and their validation.

use crate::{ids::MemberId, shard::Shard};

/// The default site name.
pub const DEFAULT_SITE_NAME: &str = "main";
/// Longest name of a node, zone, site or placement in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum length of a member's address in bytes.
pub(crate) const ADDRESS_BYTES_MAX: usize = 255;
/// The maximum number of members in a ring.
pub const MEMBERS_MAX: usize = 1_000;
/// Maximum weight of a member.
pub const WEIGHT_MAX: u32 = 1_000;

/// A shard of a node, which owns or may own partitions. The first shard also stands for its whole node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's id, derived from its name.
    pub id: MemberId,
    /// The name in the node's certificate. All shards but the first append their number, as in `db1/3`.
    pub name: String,
    /// Which shard of its node the member is, derived from its name.
    pub shard: Shard,
    /// The address that the member listens on, as host:port.
    pub address: String,
    /// The member's data centre, which never changes. Quorums are counted per site.
    pub site: String,
    /// The member's failure domain: nodes of one zone may fail together.
    pub zone: String,
    /// The member's share of the data relative to the others, 1 to 1,000.
    pub weight: u32,
}

/// Why the description of a member is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// An invalid name, zone or site.
    #[error(
        "{0:?} is not a valid name: use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'"
    )]
    Name(String),
    /// An invalid address.
    #[error("{0:?} is not an address of the form host:port")]
    Address(String),
    /// A weight out of range.
    #[error("a weight must be 1 to {WEIGHT_MAX}, not {0}")]
    Weight(u32),
}

impl Member {
    /// Validates a node's name, address, zone and weight, and returns its first shard. Its site is `main`.
    ///
    /// # Errors
    ///
    /// If an argument is malformed or out of range.
    pub fn new(name: &str, address: &str, zone: &str, weight: u32) -> Result<Self, MemberError> {
        check_name(name)?;
        Self::of_any_shard(name, address, zone, weight)
    }

    /// Like [`new`](Self::new), but also accepts the name of a further shard, such as `db1/3`.
    ///
    /// # Errors
    ///
    /// If an argument is malformed or out of range.
    pub fn of_any_shard(
        name: &str,
        address: &str,
        zone: &str,
        weight: u32,
    ) -> Result<Self, MemberError> {
        let (node, shard) = Shard::split_member_name(name);
        check_name(node)?;
        check_name(zone)?;
        // Accept any host: a ring with a mistyped one works, because peers also dial the address from which a
        // node has connected. Such a ring must stay readable. For a new address, see `check_address`.
        check_host_and_port(address, |_| true)?;
        if weight == 0 || weight > WEIGHT_MAX {
            return Err(MemberError::Weight(weight));
        }
        Ok(Self {
            id: MemberId::from_name(name),
            name: name.to_owned(),
            shard,
            address: address.to_owned(),
            site: DEFAULT_SITE_NAME.to_owned(),
            zone: zone.to_owned(),
            weight,
        })
    }

    /// Sets the member's site.
    ///
    /// # Errors
    ///
    /// If `site` is not 1 to 64 ASCII letters, digits, `.`, `_` or `-`.
    pub fn with_site(mut self, site: &str) -> Result<Self, MemberError> {
        check_name(site)?;
        site.clone_into(&mut self.site);
        Ok(self)
    }

    /// Returns the name of the member's node.
    #[must_use]
    pub fn node_name(&self) -> &str {
        Shard::split_member_name(&self.name).0
    }

    /// Returns the id of a shard of the member's node.
    #[must_use]
    pub const fn id_of_shard(&self, shard: Shard) -> MemberId {
        self.id.toggle_shard(self.shard).toggle_shard(shard)
    }

    /// Returns a shard of the member's node. The ports of a node's shards are consecutive.
    ///
    /// # Errors
    ///
    /// If the shard's port would be out of range.
    pub fn to_shard(&self, shard: Shard) -> Result<Self, MemberError> {
        if shard == self.shard {
            return Ok(self.clone());
        }
        let (host, port) = self.address.rsplit_once(':').unwrap_or_default();
        let port = port.parse::<u16>().map_or(-1, i32::from);
        let address =
            format!("{host}:{}", port + i32::from(shard.get()) - i32::from(self.shard.get()));
        let name = shard.member_name(self.node_name());
        Self::of_any_shard(&name, &address, &self.zone, self.weight)?.with_site(&self.site)
    }
}

/// Checks an address that another node announces: a host name or an IP address, a colon and a port.
///
/// # Errors
///
/// If the address has another form, or more than 255 bytes.
pub fn check_address(address: &str) -> Result<(), MemberError> {
    let is_allowed = |char: char| char.is_alphanumeric() || "._-:[]%".contains(char);
    check_host_and_port(address, |host| !host.is_empty() && host.chars().all(is_allowed))
}

fn check_host_and_port(address: &str, is_host: impl Fn(&str) -> bool) -> Result<(), MemberError> {
    let parts = address.rsplit_once(':').filter(|_| address.len() <= ADDRESS_BYTES_MAX);
    if parts.is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok()) {
        return Ok(());
    }
    Err(MemberError::Address(address.chars().take(80).collect()))
}

pub(crate) fn check_name(text: &str) -> Result<(), MemberError> {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if text.is_empty() || text.len() > NAME_BYTES_MAX || !text.bytes().all(is_allowed) {
        return Err(MemberError::Name(text.chars().take(NAME_BYTES_MAX).collect()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_cannot_carry_commands_or_control_characters() {
        for address in ["db-1.example:7400", "büro:1", "10.0.0.1:1", "[fe80::1%2]:7400"] {
            assert_eq!(check_address(address), Ok(()));
        }
        for address in [":1", "a b:1", "$(id):1", "a\n:1", "a", "a:65536"] {
            assert!(check_address(address).is_err(), "{address:?}");
        }
        assert!(Member::new("n1", "${HOST}\t:1", "z", 1).is_ok(), "a stored ring may have it");
    }
}
