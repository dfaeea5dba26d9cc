//! The bodies of messages whose fields differ from those of their variants.

use bytes::Bytes;
use quorate_ring::NodeUuid;
use quorate_wire::{Condition, Update, WriteRequest};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use super::{
    basics::{ReplicaState, RpcId},
    fields::{is_default, slice},
};
use crate::identity::{
    Incarnations,
    table::{Announcement, KnownIncarnation},
};

/// The fields of a write in [`Message::Forward`](super::Message::Forward). Clients write absent
/// fields as nil, nodes leave them out.
#[derive(Serialize, Deserialize)]
#[serde(remote = "WriteRequest")]
pub(super) struct WriteFields {
    bucket: String,
    #[serde(with = "slice")]
    key: Bytes,
    #[serde(default, skip_serializing_if = "is_default", with = "slice")]
    value: Option<Bytes>,
    #[serde(default, skip_serializing_if = "is_default", with = "slice")]
    context: Option<Bytes>,
    #[serde(skip_serializing_if = "is_default")]
    w: Option<u8>,
    #[serde(skip_serializing_if = "is_default")]
    pw: Option<u8>,
    #[serde(skip_serializing_if = "is_default")]
    sloppy: Option<bool>,
    #[serde(with = "slice")]
    op_id: Bytes,
    #[serde(default, skip_serializing_if = "is_default")]
    retry: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    issued_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    ttl_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    expires_at_ms: Option<u64>,
    #[serde(default)]
    condition: Condition,
    #[serde(default, skip_serializing_if = "is_default")]
    update: Update,
    #[serde(default, skip_serializing_if = "is_default")]
    if_version: Option<u64>,
    timeout_ms: u32,
}

/// A message with only one field, whose fields are those of the message.
pub(super) mod alone {
    use super::{Deserialize, Deserializer, RpcId, Serialize, Serializer};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
    pub(crate) fn serialize<T: Serialize, S: Serializer>(
        _: &RpcId,
        field: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        field.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<(RpcId, T), D::Error> {
        Ok((RpcId::received(), T::deserialize(deserializer)?))
    }
}

/// The state of a replica, and whether it is a digest, are one code.
pub(super) mod fetched {
    use super::{
        Deserialize, Deserializer, ReplicaState, RpcId, Serialize, Serializer, is_default,
    };

    /// The fields of a `Fetched`.
    type Fields = (RpcId, ReplicaState, bool, bool, u64, bool);

    /// Only sent to readers that asked for a digest: others do not know this code.
    const DIGEST: u8 = 4;

    #[derive(Serialize, Deserialize)]
    struct Body<'a> {
        s: u8,
        #[serde(
            borrow,
            default,
            skip_serializing_if = "<[u8]>::is_empty",
            with = "serde_bytes"
        )]
        r: &'a [u8],
        #[serde(default, skip_serializing_if = "is_default")]
        x: bool,
        #[serde(default, skip_serializing_if = "is_default")]
        g: u64,
        #[serde(default, skip_serializing_if = "is_default")]
        a: bool,
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
    pub(crate) fn serialize<S: Serializer>(
        _: &RpcId,
        state: &ReplicaState,
        suspect: &bool,
        digest: &bool,
        generation: &u64,
        accepted: &bool,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let (code, r) = state.to_code();
        let digest = *digest && code == ReplicaState::PRESENT;
        let body = Body {
            s: if digest { DIGEST } else { code },
            r,
            x: *suspect,
            g: *generation,
            a: *accepted,
        };
        body.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Fields, D::Error> {
        let body = Body::deserialize(deserializer)?;
        let digest = body.s == DIGEST;
        let code = if digest {
            ReplicaState::PRESENT
        } else {
            body.s
        };
        let state = ReplicaState::from_code(code, body.r)?;
        Ok((RpcId::received(), state, body.x, digest, body.g, body.a))
    }
}

/// An announcement has the fields of the announced directory.
pub(super) mod announce {
    use super::{
        Announcement, Deserialize, Deserializer, Error as _, Incarnations, KnownIncarnation,
        NodeUuid, RpcId, Serialize, Serializer, is_default,
    };

    #[derive(Serialize, Deserialize)]
    struct Body {
        uuid: NodeUuid,
        boot: u64,
        number: u64,
        marks: Vec<u64>,
        #[serde(skip_serializing_if = "is_default")]
        left: Option<NodeUuid>,
        #[serde(default, skip_serializing_if = "is_default")]
        heard: Vec<KnownIncarnation>,
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
    #[expect(clippy::ref_option, reason = "serde passes references")]
    pub(crate) fn serialize<S: Serializer>(
        _: &RpcId,
        who: &Announcement,
        left: &Option<NodeUuid>,
        heard: &[KnownIncarnation],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let body = Body {
            uuid: who.uuid,
            boot: who.boot,
            number: who.incarnations.newest().0,
            marks: who.incarnations.marks().to_vec(),
            left: *left,
            heard: heard.to_vec(),
        };
        body.serialize(serializer)
    }

    type Fields = (RpcId, Announcement, Option<NodeUuid>, Vec<KnownIncarnation>);

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Fields, D::Error> {
        let body = Body::deserialize(deserializer)?;
        let incarnations = Incarnations::of(body.number, &body.marks);
        let who = Announcement {
            uuid: body.uuid,
            boot: body.boot,
            incarnations: incarnations
                .ok_or_else(|| D::Error::custom("the marks do not fit the incarnation"))?,
        };
        Ok((RpcId::received(), who, body.left, body.heard))
    }
}
