//! The handle of a bucket, from which every operation on keys starts.

use bytes::Bytes;
use quorate_wire::QuerySource;

use crate::api::{
    client::Client,
    ops::{
        CommonOpFields,
        batch::Batch,
        decoder::Decoder,
        feed::Feed,
        get::Get,
        list_keys::Keys,
        lock::Lock,
        query::Query,
        scan::Scan,
        watch::Watch,
        write::{Delete, Put},
    },
    session::Session,
    values::IntoBytes,
};

/// A bucket: keys that share their settings, such as quorums and the handling of concurrent writes.
///
/// A key is 1 to 4,096 bytes. A value has at most the bucket's `value_bytes_max`, 1 MiB by default.
/// Handles are cheap to make and to clone.
///
/// This handle reads and writes bytes, and shows each sibling. Most applications turn it into a
/// [`TypedBucket`](crate::TypedBucket) with [`json`](Self::json), which also has updates.
#[derive(Clone, Debug)]
pub struct Bucket(CommonOpFields);

impl Client {
    /// Returns the handle of a bucket. This sends nothing: if there is no such bucket, its operations
    /// fail with [`UnknownBucket`](crate::ErrorCode::UnknownBucket).
    #[must_use]
    pub fn bucket(&self, name: impl Into<String>) -> Bucket {
        Bucket(CommonOpFields::new(self.clone(), name.into(), None))
    }
}

impl Session {
    /// Returns a handle whose gets, writes and updates belong to this session. Listings do not.
    #[must_use]
    pub fn bucket(&self, name: impl Into<String>) -> Bucket {
        Bucket(CommonOpFields::new(self.client.clone(), name.into(), Some(self.clone())))
    }
}

impl Bucket {
    /// Returns the name of the bucket.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.bucket
    }

    /// Reads a key: all its siblings, and a context for the next write. A missing key is not an error.
    ///
    /// ```no_run
    /// # async fn example(bucket: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// match bucket.get("greeting").r(2).await?.value() {
    ///     Ok(Some(value)) => println!("{value:?}"),
    ///     Ok(None) => println!("no such key"),
    ///     Err(conflict) => println!("{} values to merge", conflict.siblings.len()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get::new(self.0.clone(), key.as_ref())
    }

    /// Writes a value. In a bucket with siblings, the value replaces only what its
    /// [`context`](crate::Write::context) covers; without a context it becomes one more sibling.
    ///
    /// In a document bucket, a put with a context changes only the fields that differ from what was read,
    /// and keeps their [conflicts](crate::Got::conflicts). Without one, it replaces the whole document.
    ///
    /// ```no_run
    /// # async fn example(bucket: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let got = bucket.get("greeting").await?;
    /// bucket.put("greeting", "good morning").context(&got.context).w(2).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl IntoBytes) -> Put {
        Put::put(self.0.clone(), key.as_ref(), value.into_bytes())
    }

    /// Sets and removes fields of a JSON object, in a document bucket or a strong one. The patch is a JSON
    /// merge patch (RFC 7396): `null` removes a field, an object patches the nested object, and anything else
    /// replaces the field. A missing key counts as `{}`. All fields of a patch become visible together.
    ///
    /// Nodes reject a patch with [`InvalidArgument`](crate::ErrorCode::InvalidArgument) if it is not an
    /// object, repeats a name, or has more than 1,024 fields or 32 levels. If the value of a strong key is
    /// not such an object, the error is [`Conflict`](crate::ErrorCode::Conflict).
    ///
    /// ```no_run
    /// # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// users.patch("anna", r#"{"address":{"city":"Oslo"},"phone":null}"#).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn patch(&self, key: impl AsRef<[u8]>, patch: impl IntoBytes) -> Put {
        self.put(key, patch).with_update_kind(quorate_wire::UpdateKind::Patch)
    }

    /// Deletes a key. With a causal context or a condition, it deletes the versions that they select.
    /// Otherwise it reads the key first, and deletes what it has read. A value that is written meanwhile
    /// stays, unless the bucket keeps one value or document for each key. Deleting a missing key is not an
    /// error.
    ///
    /// In a sorted bucket, this deletes one item, and needs its [sort key](crate::Write::sort). To delete a
    /// collection, use [`items`](Self::items).
    ///
    /// ```no_run
    /// # async fn example(bucket: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// bucket.delete("greeting").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        Delete::delete(self.0.clone(), key.as_ref())
    }

    /// Reads a range of a key's items in a sorted bucket. The cost is proportional to the number of items
    /// read, including deleted items in the range.
    ///
    /// ```no_run
    /// # async fn example(orders: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// use futures_util::TryStreamExt;
    ///
    /// let newest: Vec<_> = orders.items("anna").reverse().limit(20).stream().try_collect().await?;
    /// let deleted = orders.items("anna").to("2025").delete().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn items(&self, key: impl AsRef<[u8]>) -> Query {
        let key = Bytes::copy_from_slice(key.as_ref());
        Query::new(self.0.clone(), QuerySource::Items(key))
    }

    /// Finds keys by an indexed field of their JSON values, ordered by that field. The query contacts every
    /// node, and rereads each hit to verify that it still matches. Create the index with
    /// [`Admin::create_index`](crate::admin::Admin::create_index).
    ///
    /// ```no_run
    /// # async fn example(users: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// if let Some(user) = users.find("by-email").eq("anna@example.org").next().await {
    ///     println!("{:?}", user?.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn find(&self, index: impl Into<String>) -> Query {
        Query::new(self.0.clone(), QuerySource::Index(index.into()))
    }

    /// Returns the bucket's change feed: a snapshot of all keys, followed by their changes. The feed must be
    /// [enabled](crate::admin::BucketSettings::feed).
    ///
    /// ```no_run
    /// # async fn example(orders: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let mut feed = orders.feed().from_now();
    /// loop {
    ///     for change in feed.next().await?.changes {
    ///         println!("{:?} has {} values", change.key, change.siblings.len());
    ///     }
    /// }
    /// # }
    /// ```
    pub fn feed(&self) -> Feed {
        Feed::new(self.0.clone())
    }

    /// Returns the lock with this key, in a strong bucket. In a sorted one, it is the item with the empty
    /// sort key.
    ///
    /// ```no_run
    /// # async fn report(token: u64) {}
    /// # async fn example(locks: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let lock = locks.lock("report").acquire().await?;
    /// tokio::select! {
    ///     () = report(lock.token()) => {}
    ///     () = lock.lost() => {}
    /// }
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, key: impl AsRef<[u8]>) -> Lock {
        Lock::new(self.0.clone(), key.as_ref())
    }

    /// Adds a member to the set of a key, in a sorted bucket. The member is the sort key of an empty value.
    /// This needs no read, and can be repeated without limit.
    ///
    /// ```no_run
    /// # async fn example(tags: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// tags.add("post1", "rust").await?;
    /// tags.remove("post1", "draft").await?;
    /// let count = tags.items("post1").count().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn add(&self, key: impl AsRef<[u8]>, member: impl AsRef<[u8]>) -> Put {
        let put = self.put(key, Bytes::new()).sort(member);
        put.with_update_kind(quorate_wire::UpdateKind::Add)
    }

    /// Resets a key's TTL without resending its value. Uses the bucket's TTL, unless you call
    /// [`ttl`](Put::ttl) or [`never_expires`](Put::never_expires). Fails with
    /// [`NotFound`](crate::ErrorCode::NotFound) if the key has no value.
    ///
    /// Renewal is atomic in a strong bucket. In a siblings bucket, a write with an earlier context still
    /// replaces the value, and differing siblings must be merged first. Counter and last-write-wins buckets
    /// reject renewals.
    pub fn renew(&self, key: impl AsRef<[u8]>) -> Put {
        // A session must not add its context, because the node would treat it as a precondition.
        let put = self.put(key, Bytes::new()).without_implicit_context();
        put.with_update_kind(quorate_wire::UpdateKind::Renew)
    }

    /// Removes a member from a set: [deletes](Self::delete) its item. With siblings, a concurrent add wins.
    pub fn remove(&self, key: impl AsRef<[u8]>, member: impl AsRef<[u8]>) -> Delete {
        self.delete(key).sort(member)
    }

    /// Adds to a number in a counter or strong bucket. The value is a 64-bit signed integer as decimal text,
    /// and a missing key counts as 0. An increment that would overflow is rejected. A strong bucket returns
    /// the exact result of each increment. A counter needs no majority, so concurrent increments can take its
    /// sum beyond 64 bits: a get then returns the exact text, which `json::<i128>()` decodes.
    ///
    /// ```no_run
    /// # async fn example(counters: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let written = counters.increment("visits", 1).await?;
    /// println!("{:?} visits", written.sum);
    /// # Ok(())
    /// # }
    /// ```
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Put {
        self.put(key, by.to_string()).with_update_kind(quorate_wire::UpdateKind::Increment)
    }

    /// Appends to a value in a strong bucket. A missing key counts as empty. The result must fit the
    /// bucket's limit for values.
    ///
    /// ```no_run
    /// # async fn example(logs: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// logs.append("today", "another line\n").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn append(&self, key: impl AsRef<[u8]>, value: impl IntoBytes) -> Put {
        self.put(key, value).with_update_kind(quorate_wire::UpdateKind::Append)
    }

    /// Returns a stream of a key's states: first the present one, and then one after each change.
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Watch {
        Watch::new(self.get(key))
    }

    /// Lists the keys of the bucket with their values, in the order of their hashes.
    ///
    /// ```no_run
    /// # async fn example(bucket: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let mut users = bucket.scan().prefix("user/");
    /// while let Some(user) = users.next().await {
    ///     let user = user?;
    ///     println!("{:?} is {:?}", user.key, user.value()?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self) -> Scan {
        Scan::new(self.keys(), Decoder::UNTYPED)
    }

    /// Lists the keys of the bucket, in the order of their hashes. A listing reads the whole bucket, also
    /// with a prefix.
    ///
    /// ```no_run
    /// # async fn example(bucket: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// use futures_util::TryStreamExt;
    ///
    /// let mut keys = bucket.keys().prefix("user/").stream();
    /// while let Some(key) = keys.try_next().await? {
    ///     println!("{key:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn keys(&self) -> Keys {
        Keys::new(self.0.clone())
    }

    /// Reads many keys, each with its own result. For other options, collect gets into a [`Batch`].
    ///
    /// ```no_run
    /// # async fn example(bucket: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// for got in bucket.get_many(["anna", "ben"]).await {
    ///     println!("{:?}", got?.value()?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn get_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Batch<Get> {
        keys.into_iter().map(|key| self.get(key)).collect()
    }

    /// Writes many keys without contexts, and fails with all results if any write does. For other options,
    /// collect puts into a [`Batch`].
    ///
    /// ```no_run
    /// # async fn example(bucket: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// bucket.put_many([("anna", "1"), ("ben", "2")]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_many(
        &self,
        items: impl IntoIterator<Item = (impl AsRef<[u8]>, impl IntoBytes)>,
    ) -> Batch<Put> {
        let puts = items.into_iter().map(|(key, value)| self.put(key, value));
        puts.collect()
    }

    /// [Patches](Self::patch) many keys, and fails with all results if any patch does. For other options,
    /// collect patches into a [`Batch`].
    pub fn patch_many(
        &self,
        items: impl IntoIterator<Item = (impl AsRef<[u8]>, impl IntoBytes)>,
    ) -> Batch<Put> {
        let patches = items.into_iter().map(|(key, patch)| self.patch(key, patch));
        patches.collect()
    }

    /// [Deletes](Self::delete) many keys, and fails with all results if any delete does. For other options,
    /// collect deletes into a [`Batch`].
    pub fn delete_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Batch<Delete> {
        keys.into_iter().map(|key| self.delete(key)).collect()
    }
}
