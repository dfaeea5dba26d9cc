//! Keys, values and versions as JSON, and the responses to reads, writes and `explain`.

use std::{borrow::Cow, collections::BTreeMap, ops::Not};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use quorate_client::Context;
use quorate_wire::{
    AgreementReport, Conflicts, ContentType, Explanation, GetReply, Name, QueryItem, QuerySource,
    Version, WriteReply, by_node::node_names,
};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, value::RawValue};

use super::text_formats::{hex, rfc3339};

/// A key: the field `key` if it is UTF-8, else `key_base64`.
#[derive(Debug, Serialize, JsonSchema)]
enum KeyView<'a> {
    #[serde(rename = "key")]
    Text(&'a str),
    #[serde(rename = "key_base64")]
    Base64(String),
}

impl<'a> KeyView<'a> {
    fn new(key: &'a [u8]) -> Self {
        match std::str::from_utf8(key) {
            Ok(text) => Self::Text(text),
            Err(_) => Self::Base64(STANDARD.encode(key)),
        }
    }
}

/// A sort key: the field `sort` if it is UTF-8, else `sort_base64`.
#[derive(Debug, Serialize, JsonSchema)]
enum SortView<'a> {
    #[serde(rename = "sort")]
    Text(&'a str),
    #[serde(rename = "sort_base64")]
    Base64(String),
}

impl<'a> SortView<'a> {
    fn new(sort: &'a [u8]) -> Self {
        std::str::from_utf8(sort).map_or_else(|_| Self::Base64(STANDARD.encode(sort)), Self::Text)
    }
}

/// A key, and its sort key. An empty sort key is omitted, except in the listing of a sorted bucket.
#[derive(Debug, Serialize, JsonSchema)]
pub struct NameView<'a> {
    #[serde(flatten)]
    key: KeyView<'a>,
    #[serde(flatten)]
    sort: Option<SortView<'a>>,
}

impl<'a> NameView<'a> {
    /// Encodes each part in base64 unless it is UTF-8.
    pub fn new(name: &'a Name) -> Self {
        Self::from_key_and_sort(&name.key, &name.sort)
    }

    /// Creates the view from the parts of a name.
    pub fn from_key_and_sort(key: &'a [u8], sort: &'a [u8]) -> Self {
        Self::from_listed(key, sort, false)
    }

    /// Creates the view of a listed name. In a sorted bucket, it shows even an empty sort key.
    pub fn from_listed(key: &'a [u8], sort: &'a [u8], is_sorted: bool) -> Self {
        let has_sort = is_sorted || !sort.is_empty();
        Self { key: KeyView::new(key), sort: has_sort.then(|| SortView::new(sort)) }
    }
}

/// A value: the field `value` if it is UTF-8, else `value_base64`.
#[derive(Debug, Serialize, JsonSchema)]
pub enum ValueView<'a> {
    /// A value that is valid UTF-8.
    #[serde(rename = "value")]
    Text(&'a str),
    /// Any other value, in base64.
    #[serde(rename = "value_base64")]
    Base64(String),
}

impl<'a> ValueView<'a> {
    /// Encodes the value in base64 unless it is UTF-8.
    pub fn new(value: &'a [u8]) -> Self {
        match std::str::from_utf8(value) {
            Ok(text) => Self::Text(text),
            Err(_) => Self::Base64(STANDARD.encode(value)),
        }
    }
}

/// The fields that name a key in its bucket.
#[derive(Debug, Serialize, JsonSchema)]
pub struct BucketKeyView<'a> {
    bucket: &'a str,
    #[serde(flatten)]
    key: NameView<'a>,
}

impl<'a> BucketKeyView<'a> {
    /// Creates the view of `key` in `bucket`.
    pub fn new(bucket: &'a str, key: &'a Name) -> Self {
        Self { bucket, key: NameView::new(key) }
    }
}

/// One version of a key.
#[derive(Debug, Serialize, JsonSchema)]
pub struct VersionView<'a> {
    dot: &'a str,
    written_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    op_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(flatten)]
    value: Option<ValueView<'a>>,
    #[serde(skip_serializing_if = "Not::not")]
    tombstone: bool,
    /// The number of conflicting fields that `conflicts` omits, because their pointers are too long.
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted_conflicts: Option<u32>,
}

impl<'a> VersionView<'a> {
    /// Creates the view, with times in RFC 3339 and the operation id in hex.
    pub fn new(version: &'a Version) -> Self {
        Self {
            dot: &version.dot,
            written_at: rfc3339(version.written_at_ms),
            expires_at: version.expires_at_ms.map(rfc3339),
            op_id: hex(&version.op_id),
            content_type: version.content_type.as_ref().map(ContentType::as_str),
            value: version.value.as_deref().map(ValueView::new),
            tombstone: version.tombstone,
            omitted_conflicts: Some(version.omitted_conflicts).filter(|count| *count > 0),
        }
    }

    fn from_versions(versions: &'a [Version]) -> Vec<Self> {
        versions.iter().map(Self::new).collect()
    }
}

/// The concurrent values that a document does not show, by the JSON pointer of their field.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ConflictsView<'a>(
    #[schemars(with = "BTreeMap<String, Vec<Value>>")] BTreeMap<&'a str, Vec<&'a RawValue>>,
);

impl<'a> ConflictsView<'a> {
    /// Returns `None` if there are no conflicts.
    pub fn new(conflicts: &'a Conflicts) -> Option<Self> {
        let fields = conflicts.iter().map(|(pointer, values)| {
            let values = values.iter().filter_map(|text| serde_json::from_slice(text).ok());
            (pointer.as_str(), values.collect())
        });
        (!conflicts.is_empty()).then(|| Self(fields.collect()))
    }

    /// Returns the conflicts of a key. A document is the only version of its key.
    pub fn from_siblings(versions: &'a [Version]) -> Option<Self> {
        Self::new(&versions.first()?.conflicts)
    }
}

#[derive(Debug, Serialize, JsonSchema)]
struct Replicas {
    #[serde(rename = "asked")]
    contacted: u8,
    #[serde(rename = "answered")]
    responded: u8,
    #[serde(skip_serializing_if = "is_zero")]
    fallbacks: u8,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
const fn is_zero(count: &u8) -> bool {
    *count == 0
}

/// The response to a read.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ReadView<'a> {
    #[serde(flatten)]
    key: BucketKeyView<'a>,
    found: bool,
    siblings: Vec<VersionView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<ConflictsView<'a>>,
    replicas: Replicas,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
}

impl<'a> ReadView<'a> {
    /// Creates the view of a read of `key` in `bucket`.
    pub fn new(bucket: &'a str, key: &'a Name, got: &'a GetReply) -> Self {
        Self {
            key: BucketKeyView::new(bucket, key),
            found: !got.siblings.is_empty(),
            siblings: VersionView::from_versions(&got.siblings),
            conflicts: ConflictsView::from_siblings(&got.siblings),
            replicas: Replicas {
                contacted: got.contacted,
                responded: got.responded,
                fallbacks: got.fallbacks,
            },
            version: got.version,
            context: got.context.clone().map(|bytes| Context::from_bytes(bytes).to_text()),
        }
    }
}

/// An item of a collection, or a hit in an index.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ItemView<'a> {
    #[serde(flatten)]
    key: Option<KeyView<'a>>,
    #[serde(flatten)]
    sort: Option<SortView<'a>>,
    context: String,
    siblings: Vec<VersionView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<ConflictsView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
}

impl<'a> ItemView<'a> {
    /// Creates the view of a change in a feed, which looks like a hit in an index.
    pub fn from_feed_item(item: &'a QueryItem, is_sorted: bool) -> Self {
        Self::new(&QuerySource::Index(String::new()), item, is_sorted)
    }

    /// Creates the view of a query result. A sorted bucket shows the sort key, and an index the key.
    pub fn new(source: &QuerySource, item: &'a QueryItem, is_sorted: bool) -> Self {
        let is_hit = matches!(source, QuerySource::Index(_));
        Self {
            key: is_hit.then(|| KeyView::new(&item.key)),
            sort: (is_sorted || !item.sort.is_empty()).then(|| SortView::new(&item.sort)),
            context: Context::from_bytes(item.context.clone()).to_text(),
            siblings: VersionView::from_versions(&item.siblings),
            conflicts: ConflictsView::from_siblings(&item.siblings),
            version: item.version,
        }
    }
}

/// The response to a write.
#[derive(Debug, Serialize, JsonSchema)]
pub struct WriteView<'a> {
    #[serde(flatten)]
    key: BucketKeyView<'a>,
    /// The context for the next write. It covers only what the writer has read or written.
    context: String,
    /// The context for a write that merges `siblings`, if they include more than `context` covers.
    #[serde(skip_serializing_if = "Option::is_none")]
    merge_context: Option<String>,
    durable_on: Cow<'a, [String]>,
    stored_on: Cow<'a, [String]>,
    primaries: u8,
    hinted: u8,
    op_id: String,
    siblings: Vec<VersionView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<ConflictsView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    /// The sum after an increment.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<i64>,
    /// True if the write succeeded, but the response had no space for the key's values. Read the key before
    /// replacing them.
    #[serde(skip_serializing_if = "Not::not")]
    values_omitted: bool,
}

impl<'a> WriteView<'a> {
    /// Creates the view of an acknowledged write of `key` in `bucket`.
    pub fn new(bucket: &'a str, key: &'a Name, reply: &'a WriteReply) -> Self {
        // For a document patch, `number` is a field count for Redis, so do not show it as a counter value.
        let first_value = reply.siblings.first().and_then(|first| first.value.as_ref());
        let is_document = first_value.is_some_and(|value| value.starts_with(b"{"));
        let text = |context: &Bytes| Context::from_bytes(context.clone()).to_text();
        // Until an upgrade is finalized, nodes issue only the context of all siblings.
        let context = reply.own_context.as_ref().unwrap_or(&reply.context);
        let covers_more = *context != reply.context && reply.unread_context.is_none();
        Self {
            key: BucketKeyView::new(bucket, key),
            context: text(context),
            merge_context: covers_more.then(|| text(&reply.context)),
            durable_on: node_names(&reply.durable_on),
            stored_on: node_names(&reply.stored_on),
            primaries: reply.primaries,
            hinted: reply.hinted,
            op_id: hex(&reply.op_id),
            siblings: VersionView::from_versions(&reply.siblings),
            conflicts: ConflictsView::from_siblings(&reply.siblings),
            version: reply.version,
            value: reply.number.filter(|_| !is_document),
            values_omitted: reply.unread_context.is_some(),
        }
    }
}

/// The version vector of one replica's copy of a key: a counter for each actor.
type VersionVectorView<'a> = BTreeMap<&'a str, u64>;

fn version_vector_view(entries: &[(String, u64)]) -> VersionVectorView<'_> {
    let entries = entries.iter().map(|(actor, n)| (actor.as_str(), *n));
    entries.collect()
}

#[derive(Debug, Serialize, JsonSchema)]
struct ReplicaView<'a> {
    node: &'a str,
    role: &'a str,
    state: &'a str,
    versions: Vec<VersionView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<ConflictsView<'a>>,
    clock: VersionVectorView<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    agreement: Option<&'a AgreementReport>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct HintView<'a> {
    holder: &'a str,
    owner: &'a str,
    versions: Vec<VersionView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<ConflictsView<'a>>,
    clock: VersionVectorView<'a>,
}

/// The response to `explain`: where a key lives, and what each replica holds.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ExplainView<'a> {
    #[serde(flatten)]
    key: BucketKeyView<'a>,
    token: String,
    partition: u32,
    replicas: Vec<ReplicaView<'a>>,
    fallbacks: &'a [String],
    hints: Vec<HintView<'a>>,
}

impl<'a> ExplainView<'a> {
    /// Creates the view of what the replicas hold of `key` in `bucket`.
    pub fn new(bucket: &'a str, key: &'a Name, reply: &'a Explanation) -> Self {
        let replicas = reply.replicas.iter().map(|replica| ReplicaView {
            node: &replica.node,
            role: "primary",
            state: replica.state.as_str(),
            versions: VersionView::from_versions(&replica.versions),
            conflicts: ConflictsView::from_siblings(&replica.versions),
            clock: version_vector_view(&replica.clock),
            agreement: replica.agreement.as_ref(),
        });
        let hints = reply.hints.iter().map(|hint| HintView {
            holder: &hint.holder,
            owner: &hint.owner,
            versions: VersionView::from_versions(&hint.versions),
            conflicts: ConflictsView::from_siblings(&hint.versions),
            clock: version_vector_view(&hint.clock),
        });
        Self {
            key: BucketKeyView::new(bucket, key),
            token: format!("0x{:016x}", reply.token),
            partition: reply.partition,
            replicas: replicas.collect(),
            fallbacks: &reply.fallbacks,
            hints: hints.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn read_json_uses_text_or_base64_and_omits_empty_fields() {
        let version = |value: Option<&'static [u8]>| Version {
            dot: "a:1".to_owned(),
            value: value.map(Into::into),
            tombstone: value.is_none(),
            ..Version::default()
        };
        let got = GetReply {
            siblings: vec![
                Version { expires_at_ms: Some(1_000), ..version(Some(b"v")) },
                version(Some(b"\xff")),
                version(None),
            ],
            context: None,
            contacted: 3,
            responded: 2,
            fallbacks: 0,
            replicas: None,
            version: None,
            background_share: None,
            digest: None,
        };
        let at = "1970-01-01T00:00:00.000Z";
        let expected = json!({
            "bucket": "b", "key_base64": "/w==", "found": true,
            "siblings": [
                {
                    "dot": "a:1", "written_at": at, "expires_at": "1970-01-01T00:00:01.000Z",
                    "op_id": "", "value": "v",
                },
                { "dot": "a:1", "written_at": at, "op_id": "", "value_base64": "/w==" },
                { "dot": "a:1", "written_at": at, "op_id": "", "tombstone": true },
            ],
            "replicas": { "asked": 3, "answered": 2 },
        });
        assert_eq!(
            crate::to_json_value(ReadView::new("b", &Name::from_key(vec![0xff]), &got)),
            expected
        );
    }
}
