//! Writes records into a bucket, so that each key has exactly the values of its record.

use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_client::{Client, Context, OpId, Put, tools};
use quorate_core::{cluster::buckets::SIBLINGS_MAX, runtime::limits::Limits};
use quorate_wire::{BucketInfo, ErrorCode, GetReply, Mode};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::line::{Record, Sibling};
use crate::cli::{
    bulk::tally::{Tally, Tries},
    failure::Failure,
};

/// An operation id keeps 42 random bits beside its mark and its millisecond.
const MARK_BYTES: usize = 4;
/// How far the clock of another client may be off.
const SKEW_MAX_MS: u64 = 60_000;
/// How long a restore waits for the cluster's time, unless `--timeout` is given.
const WAIT_FOR_TIME: Duration = Duration::from_secs(30);

/// What happens to a key that has other values than its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    /// It keeps them.
    Keep,
    /// They are replaced.
    Replace,
}

/// What became of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The key had no value, or a part of the values. It has all now.
    Added,
    /// The key had other values. They were replaced.
    Replaced,
    /// The key has exactly these values already.
    Same,
    /// The key has other values, and keeps them.
    Kept,
    /// All values of the record have expired, so the key was left as it is.
    Expired,
}

/// The start of a restore, in the cluster's time. The clock of this machine may be wrong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Began {
    /// Unix milliseconds.
    ms: u64,
    at: Instant,
}

impl Began {
    /// Finds the cluster's time at the moment `at`. Nodes that have just started do not know the
    /// time, so this waits for them, at most for `patience`.
    pub(crate) async fn ask(
        client: &Client,
        at: Instant,
        patience: Option<Duration>,
    ) -> Result<Self, Failure> {
        let tally = Tally::default();
        let mut tries = Tries::new(&tally, patience.or(Some(WAIT_FOR_TIME)));
        loop {
            if let Err(error) = tools::ring(client).await {
                tries.again(error.into()).await?;
            } else if let now_ms @ 1.. = tools::time_ms(client) {
                let ms = now_ms.saturating_sub(elapsed_ms(at));
                return Ok(Self { ms, at });
            } else {
                let message = "the cluster does not know its time yet; nothing was restored. A \
                    majority of the nodes must be up: see quorate cluster status, then try again";
                let failure = Failure::new(ErrorCode::Unavailable, message);
                tries.pause(failure).await?;
                // A node that is asked for the status reads the clocks of all members.
                let _ = client.admin().status().await;
            }
        }
    }

    /// A version above all that a cluster can have given out before: the time in microseconds. No
    /// key is written once a microsecond, and the number is still exact in JavaScript.
    pub(crate) const fn version_floor(self) -> u64 {
        self.ms.saturating_mul(1_000)
    }
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Writes records into a bucket.
#[derive(Clone, Debug)]
pub(crate) struct Apply {
    pub(crate) client: Client,
    pub(crate) bucket: BucketInfo,
    pub(crate) policy: Policy,
    /// Values that clients write from this time on stay under either policy.
    pub(crate) began: Option<Began>,
    /// Only reads, and tells what would be done.
    pub(crate) dry_run: bool,
    /// The maximum time for one key; without it there is no limit.
    pub(crate) patience: Option<Duration>,
}

/// Sends a write until its outcome is known. All attempts have the same operation id, so it is
/// applied once.
macro_rules! send {
    ($id:expr, $tries:expr, $write:expr) => {{
        let id = $id;
        let mut result = tools::first_attempt($write, id).send().await;
        loop {
            match result {
                Ok(_) => break Ok(()),
                Err(error) => {
                    let failure = Failure::from(error);
                    if let Err(failure) = $tries.again(failure).await {
                        break Err(failure);
                    }
                }
            }
            result = $write.op_id(id).send().await;
        }
    }};
}

impl Apply {
    /// Writes a record. A value that a client writes at the same time stays as a sibling. In a strong
    /// bucket, the key is looked at again. Where the last write wins, the value wins if `began` is set.
    pub(crate) async fn run(&self, record: &Record, tally: &Tally) -> Result<Outcome, Failure> {
        if record.siblings.len() > 1 && self.bucket.mode != Mode::Siblings {
            return Err(Failure::usage(format!(
                "there are {} siblings, and a key of bucket {} has one value",
                record.siblings.len(),
                self.bucket.name
            )));
        }
        let now_ms = tools::time_ms(&self.client);
        let expired = |sibling: &Sibling| sibling.expires_at_ms.is_some_and(|at| at <= now_ms);
        if !record.siblings.is_empty() && record.siblings.iter().all(expired) {
            return Ok(Outcome::Expired);
        }
        let mut tries = Tries::new(tally, self.patience);
        // Most keys have no value yet, so a write with that condition saves a read.
        // A write that is dated back needs the context of a tombstone to replace it.
        if !self.dry_run
            && self.dated_ms().is_none()
            && check_limits(&self.bucket, record).is_ok()
            && let [first, others @ ..] = &record.siblings[..]
            && self.begin(record, first, &mut tries).await?
        {
            self.add(record, others, &mut tries).await?;
            return Ok(Outcome::Added);
        }
        loop {
            let got = self.read(record, &mut tries).await?;
            let (missing, others) = compare(&got, &record.siblings);
            let keeps = self.policy == Policy::Keep || self.was_written_meanwhile(&got);
            let outcome = match (missing.len(), others) {
                (0, 0) => return Ok(Outcome::Same),
                (_, 0) if !keeps || is_unfinished(&got, record) => Outcome::Added,
                _ if keeps => return Ok(Outcome::Kept),
                _ => Outcome::Replaced,
            };
            check_limits(&self.bucket, record)?;
            if self.dry_run {
                return Ok(outcome);
            }
            if others == 0 && !got.siblings.is_empty() {
                self.add(record, missing, &mut tries).await?;
                return Ok(outcome);
            }
            if self.replace(record, &got, &mut tries).await? {
                let others = record.siblings.iter().skip(1);
                self.add(record, others, &mut tries).await?;
                return Ok(outcome);
            }
        }
    }

    fn was_written_meanwhile(&self, got: &GetReply) -> bool {
        self.began.is_some_and(|began| {
            // The client forgets the time after some minutes without a write.
            let now_ms = tools::time_ms(&self.client).max(began.ms + elapsed_ms(began.at));
            // A later time is from a wrong clock, and would protect its value from every restore.
            let meanwhile = began.ms..=now_ms + SKEW_MAX_MS;
            got.siblings
                .iter()
                .any(|live| meanwhile.contains(&live.written_at_ms))
        })
    }

    /// The time to which writes are dated back where the last write wins. Conditions are not exact there.
    fn dated_ms(&self) -> Option<u64> {
        let began = self.began.filter(|_| self.bucket.mode == Mode::Lww)?;
        Some(began.ms.saturating_sub(SKEW_MAX_MS))
    }

    /// A new id for a write of this record.
    fn op_id(&self, record: &Record) -> OpId {
        let id = self.client.op_id();
        if record.siblings.len() < 2 {
            return id;
        }
        let random = xxh3_128(id.as_bytes()).to_be_bytes();
        let mut bytes = *OpId::from_parts(tools::time_ms(&self.client), random).as_bytes();
        bytes[16 - MARK_BYTES..].copy_from_slice(&mark(record));
        OpId::from_bytes(bytes)
    }

    fn put(&self, record: &Record, sibling: &Sibling) -> Put {
        let bucket = self.bucket.name.as_str();
        let put = self.client.put(bucket, &record.key, sibling.value.clone());
        // A fallback does not know which values the replicas have.
        let put = if self.is_strong() {
            put
        } else {
            put.sloppy(false)
        };
        let put = match self.dated_ms() {
            Some(at) => tools::dated(put, at),
            None => put,
        };
        match sibling.expires_at_ms {
            Some(at) => put.expires_at(UNIX_EPOCH + Duration::from_millis(at)),
            None => put.never_expires(),
        }
    }

    fn is_strong(&self) -> bool {
        self.bucket.mode == Mode::Strong
    }

    async fn read(&self, record: &Record, tries: &mut Tries<'_>) -> Result<GetReply, Failure> {
        loop {
            let get = self.client.get(self.bucket.name.as_str(), &record.key);
            let get = if self.is_strong() {
                get
            } else {
                get.pr(self.bucket.r)
            };
            match tools::get(get).await {
                Ok(got) => return Ok(got),
                Err(error) => tries.again(error.into()).await?,
            }
        }
    }

    /// Writes a value if the key has none. Returns false if it has one.
    async fn begin(
        &self,
        record: &Record,
        sibling: &Sibling,
        tries: &mut Tries<'_>,
    ) -> Result<bool, Failure> {
        let written = send!(
            self.op_id(record),
            tries,
            self.put(record, sibling).if_absent()
        );
        match written {
            // Those are values, too.
            Err(failure) if failure.code == ErrorCode::TooManySiblings => Ok(false),
            written => settled(written),
        }
    }

    /// Replaces what was read with the first value, or deletes it if there is none. Returns false
    /// if somebody came between.
    async fn replace(
        &self,
        record: &Record,
        got: &GetReply,
        tries: &mut Tries<'_>,
    ) -> Result<bool, Failure> {
        macro_rules! after {
            ($write:expr) => {{
                let write = $write;
                match (&got.context, got.version) {
                    (_, Some(version)) => write.if_version(version),
                    (context, None) => write.context(&context.clone().map(Context::from_bytes)),
                }
            }};
        }
        let (bucket, key) = (self.bucket.name.as_str(), &record.key);
        settled(match record.siblings.first() {
            Some(first) => send!(self.op_id(record), tries, after!(self.put(record, first))),
            None => send!(
                self.op_id(record),
                tries,
                after!(self.client.delete(bucket, key))
            ),
        })
    }

    /// Adds values as siblings.
    async fn add<'a>(
        &self,
        record: &Record,
        siblings: impl IntoIterator<Item = &'a Sibling>,
        tries: &mut Tries<'_>,
    ) -> Result<(), Failure> {
        for sibling in siblings {
            send!(self.op_id(record), tries, self.put(record, sibling))?;
        }
        Ok(())
    }
}

/// Refuses a record beyond the bucket's limits. The nodes would refuse only a later sibling, after
/// the first one has replaced the key's values.
pub(crate) fn check_limits(bucket: &BucketInfo, record: &Record) -> Result<(), Failure> {
    let sizes = record.siblings.iter().map(|sibling| sibling.value.len());
    let (count, bytes) = (sizes.len(), sizes.clone().sum::<usize>());
    let largest = sizes.max().unwrap_or(0);
    let limits = Limits::default();
    let fits = |max: &u32| count <= *max as usize && bytes <= limits.siblings_bytes(*max);
    let name = &bucket.name;
    let needs = |option| format!("it needs: quorate bucket set {name} --{option}");
    let (code, why) = if (bucket.value_bytes_max as usize) < largest {
        let option = format!("value-bytes-max {largest}");
        (ErrorCode::InvalidArgument, needs(option))
    } else if fits(&bucket.siblings_max.max(1)) {
        return Ok(());
    } else if let Some(max) = (1..=SIBLINGS_MAX).find(fits) {
        let option = format!("siblings-max {max}");
        (ErrorCode::TooManySiblings, needs(option))
    } else {
        let why = format!("no bucket takes {count} siblings of {bytes} bytes together");
        (ErrorCode::TooManySiblings, why)
    };
    Err(Failure::new(
        code,
        format!("the key was not changed; {why}"),
    ))
}

/// The end of the operation ids with which the siblings of a record are written.
fn mark(record: &Record) -> [u8; MARK_BYTES] {
    let sum = xxh3_64(&record.key) ^ record.bytes();
    std::array::from_fn(|at| sum.to_le_bytes()[at])
}

/// True if all values of the key are from an interrupted attempt to write the record. A client that
/// has resolved the siblings by choosing one leaves the same values, but no mark.
fn is_unfinished(got: &GetReply, record: &Record) -> bool {
    let mark = mark(record);
    got.siblings.iter().all(|live| live.op_id.ends_with(&mark))
}

/// Whether a conditional write was applied.
fn settled(result: Result<(), Failure>) -> Result<bool, Failure> {
    match result {
        Ok(()) => Ok(true),
        Err(failure) if failure.code == ErrorCode::Conflict => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// The wanted values that the key does not have, and the number of its other values.
fn compare<'a>(got: &GetReply, wanted: &'a [Sibling]) -> (Vec<&'a Sibling>, usize) {
    let mut missing: Vec<_> = wanted.iter().collect();
    let mut others = 0;
    for live in &got.siblings {
        let same = missing.iter().position(|sibling| {
            Some(&sibling.value) == live.value.as_ref()
                && sibling.expires_at_ms == live.expires_at_ms
        });
        match same {
            Some(at) => drop(missing.remove(at)),
            None => others += 1,
        }
    }
    (missing, others)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_wire::Version;

    use super::*;

    #[test]
    fn equal_values_are_matched_one_by_one() {
        let sibling = |value: &'static str| Sibling {
            value: value.into(),
            expires_at_ms: None,
        };
        let live = |values: &[&'static str]| GetReply {
            siblings: values
                .iter()
                .map(|value| Version {
                    value: Some(Bytes::from_static(value.as_bytes())),
                    ..Version::default()
                })
                .collect(),
            context: None,
            asked: 3,
            answered: 3,
            fallbacks: 0,
            version: None,
            share: None,
        };
        let record = [sibling("a"), sibling("a"), sibling("b")];
        for (values, missing, others) in [
            (&["a", "a", "b"][..], 0, 0),
            (&["b", "a"], 1, 0),
            (&["a", "c"], 2, 1),
            (&[], 3, 0),
        ] {
            let (found, more) = compare(&live(values), &record);
            assert_eq!((found.len(), more), (missing, others), "{values:?}");
        }
    }
}
