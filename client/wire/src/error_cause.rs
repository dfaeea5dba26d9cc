//! Typed causes, for programs that must distinguish failures without reading their messages.

use super::string_enum::string_enum;

string_enum! {
    /// Why a request failed, where its error code and limit are not specific enough.
    #[non_exhaustive]
    pub enum Cause {
        /// The client cancelled the request.
        Cancelled = "cancelled",
        /// Fewer than `r` replicas responded. A lower `r` may succeed.
        ReadQuorum = "read_quorum",
        /// Too few replicas are reachable for another option, such as `w` or `sites`.
        Quorum = "quorum",
        /// A change of the cluster configuration needs a majority of the members.
        NoMajority = "no_majority",
        /// The bucket rejects writes during a bulk load.
        BulkLoad = "bulk_load",
        /// The key has no value to renew.
        NothingToRenew = "nothing_to_renew",
        /// The key cannot be renewed, because it has siblings.
        RenewalOfSiblings = "renewal_of_siblings",
        /// No reachable replica has all versions that the context of a write has seen.
        BehindContext = "behind_context",
        /// Fields of a document have changed or expired since the context was read.
        FieldsChanged = "fields_changed",
        /// A counter was compacted since the context was read.
        CounterCompacted = "counter_compacted",
        /// A cause that this release does not know, sent by a newer node.
        #[serde(other)]
        Other = "other",
    }
}

string_enum! {
    /// Why a node cannot connect to a peer. Causes that need an operator most urgently sort first.
    #[non_exhaustive]
    pub enum ConnectCause {
        /// One of the nodes rejects the certificate of the other.
        Certificate = "certificate",
        /// The peer's host name cannot be resolved.
        Dns = "dns",
        /// The peer has an IPv6 address, and the node has an IPv4 socket.
        NoIpv6 = "no_ipv6",
        /// No packet came back.
        NoResponse = "no_response",
        /// Any other cause, such as a closed port.
        #[serde(other)]
        Other = "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_cause_decodes_as_other() {
        let cause: Cause = crate::decode_body(b"\xa3new").unwrap();
        assert_eq!(cause, Cause::Other);
    }
}
