//! Decides how many replicas make a quorum while a ring has fewer nodes than a bucket's n.
//!
//! A quorum counts the replicas that a key has in a ring. Nodes that are down or were given up are
//! among them until a ring without them is in force. During a ring change, each of the two rings is
//! counted by its own size.
//!
//! Quorums of consecutive rings still meet. A ring that grows fills its new replicas from all old
//! ones. In a ring that shrinks, the remaining replicas may be exactly those that missed a write, so
//! they pull from all old ones too (`rebalance::transfers`).

use quorate_wire::{BucketInfo, Mode};

/// How many of a key's replicas a request needs that asks for `wanted`. Zero only if it asks for
/// none: a key without replicas has no quorum.
#[must_use]
pub fn needed(wanted: u8, replicas: usize) -> u8 {
    wanted.min(u8::try_from(replicas.max(1)).unwrap_or(u8::MAX))
}

/// How many of a strong key's replicas have to agree.
#[must_use]
pub const fn majority(replicas: usize) -> usize {
    replicas / 2 + 1
}

/// How many of a key's replicas a read with the bucket's settings needs, without fallbacks.
#[must_use]
pub fn of_reads(bucket: &BucketInfo, replicas: usize) -> usize {
    of(bucket, bucket.r.max(bucket.pr), replicas)
}

/// How many of a key's replicas a write with the bucket's settings needs, without fallbacks.
#[must_use]
pub fn of_writes(bucket: &BucketInfo, replicas: usize) -> usize {
    of(bucket, bucket.w.max(bucket.pw), replicas)
}

fn of(bucket: &BucketInfo, wanted: u8, replicas: usize) -> usize {
    if bucket.mode == Mode::Strong {
        majority(replicas)
    } else {
        needed(wanted, replicas).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorums_that_meet_among_n_replicas_meet_among_fewer() {
        for n in 1..=7_u8 {
            for (r, replicas) in (1..=n).flat_map(|r| (1..=n).map(move |count| (r, count))) {
                let [r, w] = [r, n + 1 - r].map(|wanted| needed(wanted, replicas.into()));
                assert!(r + w > replicas && r.max(w) <= replicas);
            }
        }
        assert_eq!((needed(2, 0), needed(0, 3)), (1, 0));
    }
}
