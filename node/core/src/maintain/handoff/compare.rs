//! The first step of a cleanup's handoff: finds out which records of a page the owners already have.
//!
//! Each owner receives one digest, the sum of the hashes of its records in the page, and scans their key
//! range. If its own digest differs, it replies with the hash of each record. A write since the ring change
//! therefore causes one record to be sent, and not the whole page.

use bytes::Bytes;
use litemap::LiteMap;
use quorate_ring::{NodeId, Token};

use crate::{
    message::{
        handoff::{HANDOFF_RECORDS_MAX, HandoffRecord},
        range::{PageAnnex, RangeKind, RangePage, ReadRange, page_digest},
    },
    model::key::successor,
    replica::{OpHandle, hash::Hasher},
    runtime::{context::Cx, gather::Gather, operation::Reply, resend::Resend},
    storage::scan::{StoreRange, bucket_of, token_of},
};

/// The most records that an owner scans for one request. Its range may have more records than the page.
const SCANNED_MAX: usize = 4 * HANDOFF_RECORDS_MAX;

/// A record that an owner has not compared yet.
#[derive(Clone, Debug)]
struct Offer {
    store_key: Bytes,
    hash: u64,
    /// The record's position in the page.
    position: usize,
}

/// What one reply has proved.
#[derive(Debug)]
pub(super) struct Confirmation {
    pub(super) owner: NodeId,
    /// The positions in the page of the records that the owner has on disk.
    pub(super) positions: Vec<usize>,
    /// The share of its time that the owner grants to handoffs, in thousandths.
    pub(super) share: u32,
}

/// The comparison of one page with all its owners.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) calls: Gather<ReadRange, ()>,
    /// In the order of their keys.
    offers: LiteMap<NodeId, Vec<Offer>>,
}

impl Comparison {
    pub(super) fn new(handle: OpHandle) -> Self {
        Self {
            calls: Gather::secondary(handle),
            offers: LiteMap::new(),
        }
    }

    /// Sends the digests. `page` has each record with its recipients.
    pub(super) fn begin<'a>(
        &mut self,
        cx: &mut Cx<'_>,
        page: impl Iterator<Item = (&'a HandoffRecord, &'a [NodeId])>,
    ) {
        let mut hasher = Hasher::new(&cx.cluster.context_key, cx.cluster.me);
        let mut by_owner: LiteMap<NodeId, Vec<Offer>> = LiteMap::new();
        for (position, (copy, owners)) in page.enumerate() {
            let store_key = copy.key.store_key();
            let hash = hasher.hash_without_vote(&store_key, &copy.record);
            let offer = Offer {
                store_key,
                hash,
                position,
            };
            for owner in owners {
                by_owner.entry(*owner).or_default().push(offer.clone());
            }
        }
        for (owner, mut offers) in by_owner {
            offers.sort_by(|left, right| left.store_key.cmp(&right.store_key));
            self.ask(cx, owner, offers);
        }
        self.calls
            .set_timer(cx, Resend::new(cx.limits.replica_limit_max / 2));
    }

    fn ask(&mut self, cx: &mut Cx<'_>, owner: NodeId, offers: Vec<Offer>) {
        let (Some(first), Some(last)) = (offers.first(), offers.last()) else {
            return;
        };
        let bucket = bucket_of(&first.store_key);
        let has_one_bucket = offers
            .iter()
            .all(|offer| bucket_of(&offer.store_key) == bucket);
        let kind = RangeKind::Digest {
            expected: digest(&offers),
            only: has_one_bucket.then_some(bucket),
        };
        let keys = StoreRange {
            start: first.store_key.clone(),
            end: successor(&last.store_key),
        };
        self.calls
            .ask(cx, owner, ReadRange::new(kind, keys, SCANNED_MAX));
        self.offers.insert(owner, offers);
    }

    /// Handles an owner's reply. A refusal confirms nothing, so that owner is sent all its records.
    pub(super) fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) -> Option<Confirmation> {
        let (owner, page) = self.calls.accept(cx, reply)?;
        self.calls.record(owner, ());
        let mut offers = self.offers.remove(&owner)?;
        let RangePage { stop, annex, .. } = page.ok()?;
        let PageAnnex::Digest { mut hashes, share } = annex? else {
            return None;
        };
        if hashes != [digest(&offers)] {
            // The scan may have spent its limit on partitions between those of the page. If it has not even
            // left the first partition, that has so many other records that sending is cheaper than scanning.
            if let Some(stop) = stop {
                let partitions = cx.cluster.ring.partitions();
                let partition = |key: &Bytes| partitions.of(Token::new(token_of(key))).0;
                let first = partition(&offers.first()?.store_key);
                let reached = offers.partition_point(|offer| {
                    offer.store_key <= stop || partition(&offer.store_key) == first
                });
                self.ask(cx, owner, offers.split_off(reached));
            }
            hashes.sort_unstable();
            offers.retain(|offer| hashes.binary_search(&offer.hash).is_ok());
        }
        Some(Confirmation {
            owner,
            positions: offers.iter().map(|offer| offer.position).collect(),
            share,
        })
    }
}

fn digest(offers: &[Offer]) -> u64 {
    page_digest(offers.iter().map(|offer| offer.hash))
}
