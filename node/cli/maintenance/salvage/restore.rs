//! Writes a salvaged version back to its bucket.
//!
//! The operation id is derived from the version, so that a repeated command neither duplicates a value nor
//! undoes its deletion. The replicas acknowledge such a repeat without applying it.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use quorate_bulk::record::{BulkRecord, build_restore_request, parse_counter};
use quorate_client::{Client, Context, OpId, raw};
use quorate_model::{json::ConflictTree, limits::RestoreLimits};
use quorate_wire::{BucketInfo, ErrorBody, ErrorCode, Mode, Name, QuarantineRow, Version};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// The operation ids of all restores of one version share this many leading bytes.
const OP_ID_PREFIX_BYTES: usize = 8;

fn derive_restore_op_id(row: &QuarantineRow, version: &Version, salt: u64) -> OpId {
    let seed = [&row.id[..], version.dot.as_bytes()].concat();
    OpId::from_hash((xxh3_128(&seed) ^ u128::from(salt)).to_be_bytes())
}

/// True if `stored` is a value that an earlier restore of `version` has written.
pub(super) fn is_restored_copy(stored: &Version, row: &QuarantineRow, version: &Version) -> bool {
    let id = derive_restore_op_id(row, version, 0);
    !stored.tombstone && stored.op_id.starts_with(&id.as_bytes()[..OP_ID_PREFIX_BYTES])
}

/// The restore of one salvaged version that no replica holds.
pub(super) struct SalvagedVersionWriter<'a> {
    pub(super) bucket: &'a str,
    pub(super) row: &'a QuarantineRow,
    pub(super) version: &'a Version,
    pub(super) value: &'a Bytes,
    pub(super) ttl_ms: Option<u64>,
    /// Whether the replicas know that the version was replaced or deleted.
    pub(super) is_replaced: bool,
    /// Whether the operator specified this key, in which case even a deleted value is restored.
    pub(super) is_key_specified: bool,
}

impl SalvagedVersionWriter<'_> {
    /// Writes the version as a new value. Returns false if it is skipped, because it was restored before and
    /// has since been replaced or deleted.
    pub(super) async fn run(&self, client: &Client) -> Result<bool, ErrorBody> {
        let row = self.row;
        let info = client.admin().bucket(self.bucket).await.map_err(raw::error_body)?;
        let (client, mode) = (&raw::with_bucket_guard(client, &info), info.mode);
        if mode == Mode::Document {
            return merge_salvaged_document(client, self.bucket, &info, row, self.version)
                .await
                .map(|()| true);
        }
        // A counter's response has no operation ids, so a deduplicated write would look like a success.
        let may_hide_repeat = mode == Mode::Counter && self.is_replaced;
        if !may_hide_repeat && self.write(client, mode, 0).await? {
            return Ok(true);
        }
        if !self.is_key_specified {
            return Ok(false);
        }
        // Salt the id with the context: it is new after each change of the key, but stable across retries.
        let get = client.bucket(self.bucket).get(&row.key).sort(&row.sort);
        let context = raw::get(get).await.map_err(raw::error_body)?.context;
        if self.write(client, mode, xxh3_64(&context.unwrap_or_default())).await? {
            return Ok(true);
        }
        let message = "another write has replaced or deleted the value; repeat the command";
        Err(ErrorBody::new(ErrorCode::Conflict, message))
    }

    /// Sends one write, and returns whether the key holds the restored value afterwards.
    async fn write(&self, client: &Client, mode: Mode, salt: u64) -> Result<bool, ErrorBody> {
        let Self { row, version, value, .. } = *self;
        let put = if mode == Mode::Counter {
            client.bucket(self.bucket).increment(&row.key, parse_counter(value)?)
        } else {
            client
                .bucket(self.bucket)
                .put(&row.key, value.clone())
                .content_type(version.content_type.clone())
        };
        let mut put = put.sort(&row.sort).op_id(derive_restore_op_id(row, version, salt));
        if let Some(ttl) = self.ttl_ms {
            put = put.ttl(Duration::from_millis(ttl.max(1)));
        }
        // Without siblings, the write would change the current value, so write only if the key is absent.
        if mode != Mode::Siblings {
            put = put.if_absent();
        }
        let is_written = |stored: &Version| {
            is_restored_copy(stored, row, version) || mode == Mode::Counter && !stored.tombstone
        };
        match raw::write(put).await.map_err(raw::error_body) {
            Ok(reply) => Ok(reply.siblings.iter().any(is_written)),
            // An earlier restore used this operation id, with a longer remaining TTL.
            Err(error) if error.code == ErrorCode::OpIdReused => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Merges a quarantined document into the current one, without replacing any value. Safe to repeat.
async fn merge_salvaged_document(
    client: &Client,
    bucket: &str,
    info: &BucketInfo,
    row: &QuarantineRow,
    version: &Version,
) -> Result<(), ErrorBody> {
    let layers = ConflictTree::new(&version.conflicts, RestoreLimits::HIGHEST)?.layer_documents();
    let documents: Vec<_> = version.value.iter().cloned().chain(layers).collect();
    let present = raw::get(client.bucket(bucket).get(&row.key).sort(&row.sort))
        .await
        .map_err(raw::error_body)?;
    let record =
        BulkRecord::new(Name::new(row.key.clone(), row.sort.clone()), vec![version.clone()]);
    if present.siblings.is_empty()
        && record.is_oversized_document(info)
        && let Ok(restore) = build_restore_request(client, info, &record, None)
    {
        let restore = restore.context(&present.context.map(Context::from_bytes));
        return raw::write(restore).await.map(drop).map_err(raw::error_body);
    }
    // An existing document keeps its expiry. Use the lowest timestamps, so that its own values win conflicts.
    let (expires_at_ms, at_ms) = match present.siblings.first() {
        Some(present) => (present.expires_at_ms, documents.len() as u64),
        None => (version.expires_at_ms, version.written_at_ms.max(documents.len() as u64)),
    };
    let put = |document: Bytes| {
        let put = raw::blind(client.bucket(bucket).put(&row.key, document)).sort(&row.sort);
        match expires_at_ms {
            Some(at) => put.expires_at(UNIX_EPOCH + Duration::from_millis(at)),
            None => put.never_expires(),
        }
    };
    let mut dated: Vec<_> = documents.into_iter().zip((0..=at_ms).rev()).collect();
    // Write the conflicts oldest first, because a document keeps a history of writes with falling dates.
    if let Some(conflicts) = dated.get_mut(1..) {
        conflicts.reverse();
    }
    for (document, at_ms) in dated {
        raw::write(raw::backdated(put(document), at_ms)).await.map_err(raw::error_body)?;
    }
    // Finish with an empty write, so that readers see a real modification time instead of a backdated one.
    raw::write(put("{}".into())).await.map_err(raw::error_body)?;
    Ok(())
}
