//! Buckets whose values have a type of the application.

use std::{
    any::type_name,
    fmt,
    sync::{Arc, atomic::AtomicBool},
    time::SystemTime,
};

use bytes::Bytes;
use quorate_wire::Conflicts;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    api::{
        bucket::Bucket,
        format::{Codec, Format, ValueName, Verbatim, encode_json, unwritable},
        ops::{
            batch::Batch,
            decoder::Decoder,
            get::{Get, Got},
            list_keys::Keys,
            query::{Item, Query},
            scan::Scan,
            update::{Update, UpdateBuilder},
            watch::Watch,
            write::{Delete, Put},
        },
        session::Session,
        sibling::{Sibling, document_field_conflicts, latest_expiry},
        values::AsValue,
    },
    contexts_and_ids::Context,
    error::{BoxError, Error, Result},
};

/// A bucket whose values are of type `T`, from [`Bucket::json`], [`Bucket::msgpack`], [`Bucket::bytes`] or
/// [`Bucket::with_codec`]. Create it once and keep it; clones are cheap.
///
/// ```no_run
/// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
/// use quorate_client::Update;
///
/// let best = client.bucket("scores").json::<u32>().merge_with(u32::max);
/// best.update("anna", |score| Update::Put(score.unwrap_or(0).max(17))).await?;
/// let score: Option<u32> = best.get("anna").await?.value;
/// # Ok(())
/// # }
/// ```
///
/// # Errors of typed reads
///
/// Every read returns one value for a key. It fails, and an update then writes nothing, with:
///
/// - [`Undecodable`](crate::ErrorCode::Undecodable) if any sibling is not a `T`, or the merge function fails.
///   The error has the [key](Error::key), and the codec's error as its `source`.
/// - [`Conflict`](crate::ErrorCode::Conflict) if the key has siblings and there is no
///   [merge function](Self::merge_with). Only the default mode, `siblings`, needs one.
///
/// # Unknown fields
///
/// In JSON and MessagePack, an update keeps the fields that `T` does not know, and the digits of unchanged
/// numbers that `T` rounds. So does a put with a context or a version. An old release of an application
/// therefore does not erase the data of a new one. Such data goes only with the field or element that holds
/// it.
///
/// An element of an array is recognised if it is unchanged, or by its first string or number if that is
/// unchanged and unique. So declare an element's id or name first. The write fails with
/// [`InvalidArgument`](crate::ErrorCode::InvalidArgument) instead of guessing:
///
/// - if an element with unknown fields is gone and another is new, or if it is one of several equal elements
///   of which some are gone;
/// - if siblings have different values in an unknown field.
///
/// A struct avoids both if it keeps its unknown fields in a map with `#[serde(flatten)]`. To remove such
/// fields, write through [`untyped`](Self::untyped).
///
/// # Documents
///
/// A document bucket merges JSON field by field, so a document may end up with any subset of its fields. Give
/// its structs `#[serde(default)]`. Wrap each enum whose variants hold data in [`Whole`](crate::Whole), or a
/// merge could mix two variants; a write without it is rejected. That check cannot see `untagged` enums or
/// inside `flatten`ed fields.
pub struct TypedBucket<T> {
    bucket: Bucket,
    format: Format<T>,
    /// Set once a node has reported that the bucket's mode is not `document`.
    allows_enums: Arc<AtomicBool>,
}

/// The result of a typed read of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Versioned<T> {
    /// The value, merged from all siblings. `None` if the key does not exist.
    pub value: Option<T>,
    /// The context for a [put](TypedBucket::put) that replaces this value.
    pub context: Option<Context>,
    /// In strong buckets: the key's [version](Got::version).
    pub version: Option<u64>,
    /// When the last sibling expires, by the cluster's time; `None` if it does not.
    pub expires_at: Option<SystemTime>,
    /// In document buckets: the field values that [lost to a concurrent write](Got::conflicts).
    pub conflicts: Conflicts,
}

impl<T> Versioned<T> {
    /// Creates a result without a context, for an application's unit tests.
    pub const fn new(value: Option<T>) -> Self {
        Self { value, context: None, version: None, expires_at: None, conflicts: Conflicts::new() }
    }
}

/// One result of a typed scan or query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<T> {
    /// The key.
    pub key: Bytes,
    /// The sort key. It is empty unless the bucket is sorted.
    pub sort: Bytes,
    /// The value, merged from all siblings.
    pub value: T,
    /// The context for a [put](TypedBucket::put) that replaces this value.
    pub context: Context,
    /// In strong buckets: the key's [version](Got::version).
    pub version: Option<u64>,
}

impl Bucket {
    /// Returns a handle that stores values of type `T` as JSON. Indexes, patches and documents need JSON.
    pub fn json<T: Serialize + DeserializeOwned + Send + 'static>(&self) -> TypedBucket<T> {
        self.with_format(Format::json())
    }

    /// Returns a handle that stores values of type `T` as MessagePack, with the names of their fields. A
    /// value must be nested fewer than 32 levels deep.
    pub fn msgpack<T: Serialize + DeserializeOwned + Send + 'static>(&self) -> TypedBucket<T> {
        self.with_format(Format::message_pack())
    }

    /// Returns a handle that merges and updates values as plain bytes.
    pub fn bytes(&self) -> TypedBucket<Bytes> {
        self.with_codec(Verbatim)
    }

    /// Returns a handle that stores values in a format of your own.
    pub fn with_codec<T: Send + 'static>(&self, codec: impl Codec<T>) -> TypedBucket<T> {
        self.with_format(Format::new(codec))
    }

    fn with_format<T>(&self, format: Format<T>) -> TypedBucket<T> {
        TypedBucket { bucket: self.clone(), format, allows_enums: Arc::default() }
    }
}

impl<T: Send + 'static> TypedBucket<T> {
    /// Sets the function that merges two siblings. Reads call it with the older value first, by the nodes'
    /// clocks, until one value is left. A read writes nothing; the next update replaces the siblings.
    ///
    /// Siblings usually share a history, and the same change may be in both. So the function must be
    /// idempotent, like a union or a maximum: a sum would count the shared part twice.
    #[must_use]
    pub fn merge_with(self, merge: impl Fn(T, T) -> T + Send + Sync + 'static) -> Self {
        self.try_merge_with(move |older, newer| Ok::<_, BoxError>(merge(older, newer)))
    }

    /// As [`merge_with`](Self::merge_with), for a function that can fail. Its error becomes the source of an
    /// [`Undecodable`](crate::ErrorCode::Undecodable) error.
    #[must_use]
    pub fn try_merge_with<E: Into<BoxError>>(
        mut self,
        merge: impl Fn(T, T) -> Result<T, E> + Send + Sync + 'static,
    ) -> Self {
        let merge = move |older, newer| merge(older, newer).map_err(Into::into);
        self.format.merge = Some(Arc::new(merge));
        self
    }

    /// Returns the same typed bucket, with gets, writes and updates that belong to a session.
    #[must_use]
    pub fn in_session(&self, session: &Session) -> Self {
        Self { bucket: session.bucket(self.bucket.name()), ..self.clone() }
    }

    /// Returns the bucket without the type: for its feed, locks, increments and renewals, and to repair an
    /// undecodable value.
    pub const fn untyped(&self) -> &Bucket {
        &self.bucket
    }

    /// Reads a key, and merges its siblings. A missing key is not an error.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get<Versioned<T>> {
        self.bucket.get(key).decode_with(self.got_decoder())
    }

    /// Reads many keys, each with its own result.
    pub fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Batch<Get<Versioned<T>>> {
        keys.into_iter().map(|key| self.get(key)).collect()
    }

    /// Writes a value, as [`Bucket::put`] does. In a bucket with siblings, **a put
    /// without a [context](crate::Write::context) adds a sibling**, which reads merge with the old value. To
    /// replace the old value, use [`update`](Self::update).
    ///
    /// With a context or a version, the put keeps [unknown fields](Self#unknown-fields). For that it reads
    /// the key first, unless the context comes straight from a typed read or put.
    ///
    /// The write fails with [`InvalidArgument`](crate::ErrorCode::InvalidArgument) if the value cannot be
    /// encoded, as NaN in JSON, or could not be decoded again.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsValue<T>) -> Put {
        let put = self.empty_put(key.as_ref()).with_view(self.format.view);
        match value.with_value(|value| self.format.encode(value)) {
            Ok(encoded) => {
                let enum_error = self.format.reject_enum_object(&encoded);
                put.with_value(encoded).rejected_in_documents(enum_error, &self.allows_enums)
            }
            Err(error) => put.rejected(Some(error)),
        }
    }

    /// Writes many keys without contexts. If any write fails, so does the [batch](Batch).
    pub fn put_many(
        &self,
        items: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsValue<T>)>,
    ) -> Batch<Put> {
        items.into_iter().map(|(key, value)| self.put(key, value)).collect()
    }

    /// Sets and removes some fields of a JSON value without reading it, as [`Bucket::patch`] does. Serde
    /// writes `None` as `null`, which **removes** the field; use `skip_serializing_if` to leave it unchanged.
    ///
    /// The write fails with [`InvalidArgument`](crate::ErrorCode::InvalidArgument) unless this handle is from
    /// [`Bucket::json`], if a value does not fit its field in `T`, or if it sets an enum that needs
    /// [`Whole`](crate::Whole). Patch such a field with its wrapper: `json!({"power": Whole(power)})`. A
    /// patch with a context also fails if it would replace an array with [unknown
    /// fields](Self#unknown-fields).
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example(users: TypedBucket<serde_json::Value>) -> Result<()> {
    /// users.patch("anna", &serde_json::json!({"city": "Oslo", "phone": null})).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn patch(&self, key: impl AsRef<[u8]>, fields: &(impl Serialize + ?Sized)) -> Put {
        let patch = self.bucket.patch(key, Bytes::new()).with_view(self.format.view);
        match encode_json(fields) {
            _ if self.format.json.is_none() => patch.rejected(Some(Error::invalid_argument(
                "only JSON values can be patched; nothing was applied. Use an update",
            ))),
            Ok(json) => patch.rejected(self.format.reject_patch(&json)).with_value(json.into()),
            Err(source) => patch.rejected(Some(unwritable("cannot be encoded", source))),
        }
    }

    /// Deletes a key, as [`Bucket::delete`] does, without decoding its value.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        self.bucket.delete(key)
    }

    /// Reads a key, lets `change` decide what to do with its value, and returns the resulting value. `None`
    /// stands for a missing key. If another client writes in between, the update begins again, so **`change`
    /// may run several times**, and should have no other effects.
    ///
    /// This is a compare-and-swap loop. [`UpdateBuilder`] says when it is exact, and describes the options
    /// and the errors.
    ///
    /// ```no_run
    /// # async fn example(names: quorate_client::TypedBucket<Vec<String>>) -> quorate_client::Result<()> {
    /// use quorate_client::Update;
    ///
    /// let left = names.update("waiting", |names| match names {
    ///     None => Update::Keep,
    ///     Some(names) if names.len() < 2 => Update::Delete,
    ///     Some(names) => Update::Put(names[1..].to_vec()),
    /// });
    /// println!("{:?} are still waiting", left.await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn update<'a>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<T>) -> Update<T> + Send + 'a,
    ) -> UpdateBuilder<'a, T> {
        self.try_update(key, move |value| Ok(change(value)))
    }

    /// As [`update`](Self::update), for a `change` that can fail with the application's own error. Nothing is
    /// written then. The errors of the client are converted to the same type, so it needs `From<Error>`.
    ///
    /// ```no_run
    /// use quorate_client::{TypedBucket, Update};
    ///
    /// #[derive(Debug, thiserror::Error)]
    /// enum ShopError {
    ///     #[error("sold out")]
    ///     SoldOut,
    ///     #[error(transparent)]
    ///     Store(#[from] quorate_client::Error),
    /// }
    ///
    /// async fn take_one(stock: &TypedBucket<u32>, sku: &str) -> Result<Option<u32>, ShopError> {
    ///     stock
    ///         .try_update(sku, |count| match count {
    ///             Some(count @ 1..) => Ok(Update::Put(count - 1)),
    ///             _ => Err(ShopError::SoldOut),
    ///         })
    ///         .await
    /// }
    /// ```
    pub fn try_update<'a, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<T>) -> Result<Update<T>, E> + Send + 'a,
    ) -> UpdateBuilder<'a, T, E> {
        let (put, format) = (self.empty_put(key.as_ref()), self.format.clone());
        UpdateBuilder::new(put, format, self.allows_enums.clone(), Box::new(change))
    }

    /// Returns a stream of a key's merged value: first the present one, and then one after each change.
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Watch<Versioned<T>> {
        Watch::new(self.get(key))
    }

    /// Lists the keys of the bucket with their values, as [`Bucket::scan`] does.
    pub fn scan(&self) -> Scan<Entry<T>> {
        Scan::new(self.bucket.keys(), self.item_decoder())
    }

    /// Lists only the keys, as [`Bucket::keys`] does.
    pub fn keys(&self) -> Keys {
        self.bucket.keys()
    }

    /// Reads a range of a key's items in a sorted bucket, as [`Bucket::items`] does.
    pub fn items(&self, key: impl AsRef<[u8]>) -> Query<Entry<T>> {
        self.bucket.items(key).decode_with(self.item_decoder())
    }

    /// Finds keys by an indexed field, as [`Bucket::find`] does.
    pub fn find(&self, index: impl Into<String>) -> Query<Entry<T>> {
        self.bucket.find(index).decode_with(self.item_decoder())
    }

    /// Decodes and merges siblings that came from elsewhere, such as a [`Change`](crate::Change) in a feed.
    /// Returns `None` if there are none. The key is only for the error.
    ///
    /// # Errors
    ///
    /// Those of [typed reads](Self#errors-of-typed-reads).
    pub fn decode(&self, key: impl AsRef<[u8]>, siblings: &[Sibling]) -> Result<Option<T>> {
        let name = ValueName { bucket: self.bucket.name(), key: key.as_ref(), sort: &[] };
        self.format.decode(name, siblings)
    }

    fn empty_put(&self, key: &[u8]) -> Put {
        self.bucket.put(key, Bytes::new()).content_type(self.format.codec.content_type())
    }

    fn got_decoder(&self) -> Decoder<Got, Versioned<T>> {
        let format = self.format.clone();
        Decoder::typed(move |name, got: Got| {
            Ok(Versioned {
                value: format.decode(name, &got.siblings)?,
                context: got.context.map(|context| covering(context, &got.siblings)),
                version: got.version,
                expires_at: latest_expiry(&got.siblings),
                conflicts: document_field_conflicts(&got.siblings).clone(),
            })
        })
    }

    fn item_decoder(&self) -> Decoder<Item, Entry<T>> {
        let format = self.format.clone();
        Decoder::typed(move |name, item: Item| {
            let value = format.decode(name, &item.siblings)?.ok_or_else(|| {
                Error::new(crate::ErrorCode::Internal, "a node listed an item without a value")
            })?;
            let Item { key, sort, context, version, siblings } = item;
            Ok(Entry { key, sort, value, context: covering(context, &siblings), version })
        })
    }
}

fn covering(context: Context, siblings: &[Sibling]) -> Context {
    context.covering(siblings.iter().map(|sibling| sibling.value.clone()))
}

impl<T> Clone for TypedBucket<T> {
    fn clone(&self) -> Self {
        let Self { bucket, format, allows_enums } = self;
        Self { bucket: bucket.clone(), format: format.clone(), allows_enums: allows_enums.clone() }
    }
}

impl<T> fmt::Debug for TypedBucket<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TypedBucket<{}>({:?})", type_name::<T>(), self.bucket.name())
    }
}
