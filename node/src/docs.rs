//! The chapters of the documentation: operations, reference, consistency, modelling data, feeds,
//! sites, protocols, limits, releases, architecture and transcripts.
//!
//! The texts are the files in `node/docs`. Tests compare them with the code: commands, HTTP
//! requests, metrics, configuration and bytes. Links between chapters have two targets, files in a
//! repository browser and modules here: the first definition of a link counts.

#![allow(
    clippy::doc_markdown,
    reason = "the chapters are texts for people, and link definitions"
)]

pub mod operations {
    //! Running a cluster.
    //!
    //! [http]: super::http
    //! [limits]: super::limits
    //! [reference]: super::reference
    //!
    #![doc = include_str!("../docs/operations.md")]
}

pub mod reference {
    //! Exit codes, settings, metrics and refusals.
    //!
    //! [operations]: super::operations
    //!
    #![doc = include_str!("../docs/reference.md")]
}

/// Each term, and what Riak, Cassandra and DynamoDB call it.
pub mod glossary {
    #![doc = include_str!("../docs/glossary.md")]
}

/// Whom a cluster trusts, and what to do after a theft.
pub mod security {
    #![doc = include_str!("../docs/security.md")]
}

/// Grants, tokens and revocation.
pub mod access {
    #![doc = include_str!("../docs/access.md")]
}

/// What reads and writes guarantee.
pub mod consistency {
    #![doc = include_str!("../docs/consistency.md")]
}

/// Collections, sets, counters and indexes.
pub mod data {
    #![doc = include_str!("../docs/data.md")]
}

/// Waiting for a change, the feed of a bucket, and locks.
pub mod feed {
    #![doc = include_str!("../docs/feed.md")]
}

/// Several sites, placements, and changing n.
pub mod sites {
    #![doc = include_str!("../docs/sites.md")]
}

/// Requests over HTTP.
pub mod http {
    #![doc = include_str!("../docs/http.md")]
}

pub mod limits {
    //! Known limits: symptom, when, what to do.
    //!
    //! [operations]: super::operations
    //!
    #![doc = include_str!("../docs/limits.md")]
}

/// The wire protocol, byte by byte.
pub mod protocol {
    #![doc = include_str!("../docs/protocol.md")]
}

/// The compatibility promises of each release, and what has changed.
pub mod releases {
    #![doc = include_str!("../docs/releases.md")]
}

pub mod architecture {
    //! How Quorate is built.
    //!
    //! [transcripts]: super::transcripts
    //!
    #![doc = include_str!("../docs/architecture.md")]
}

/// How each protocol works.
pub mod algorithms {
    #![doc = include_str!("../docs/algorithms.md")]
}

pub mod transcripts {
    //! A put, a hint and a ring change, message by message.
    //!
    //! [architecture]: super::architecture
    //!
    #![doc = include_str!("../docs/transcripts.md")]
}
