//! Determines the cluster time, which is used for last-write-wins timestamps and for the expiry of values.
//!
//! A single clock may be hours off, so no node trusts only its own. The time is the median of its
//! wall clock and the last known wall clocks of its peers, advanced by the monotonic clock. With an
//! even number of clocks, the lower of the two middle ones counts.
//!
//! The median of a few clocks may still be wrong, so it is used only when *confirmed*: a majority of all
//! clocks is at or above a lower bound, a majority is at or below an upper bound, and the bounds are close.
//! Every majority includes a correct clock, so the true time is between them (after Marzullo, 1984). If
//! clocks disagree later, the last confirmed time is extrapolated. A process that has never had a confirmed
//! time rejects requests that depend on it.
//!
//! The monotonic clock stops while the machine is suspended, so all samples are then behind by the same
//! amount, and would outvote a correct wall clock. At any sign of a suspend, the node therefore discards them
//! and confirms the time anew. A forward step of its wall clock is such a sign, although it may be only a
//! step. So the confirmed time stays in use meanwhile, unless such steps exceed the tolerance of a second.
//!
//! A new timestamp exceeds all that this node has issued or merged. It is also below a durable bound, and a
//! restarted node continues above that bound, whatever its clock shows. A timestamp too far in the future is
//! not merged, because it would win against every write of the coming hours.
//!
//! Even with correct clocks, last-write-wins loses acknowledged writes. This module only prevents one wrong
//! clock from causing the loss of all writes for hours.
//!
//! Callers decide which buckets use timestamps, and how to handle a record whose timestamp is rejected.

use std::cmp::Ordering;

use bytes::{Bytes, BytesMut};
use litemap::LiteMap;
use quorate_model::{
    storage::{IoId, Table, UnreadableError, Write, metadata_framing},
    versions::HlcTimestamp,
};
use quorate_ring::MemberId;
use quorate_wire::{ErrorBody, Limit};

use crate::effect::node_io::ClockReading;

/// The key in [`Table::Meta`] that stores an upper bound on all last-write-wins timestamps that
/// this node has issued.
pub(crate) const META_TIMESTAMP_BOUND_KEY: &[u8] = b"stamps";

/// The cluster's time counts as known once a majority of the clocks agrees to within this many milliseconds.
pub const CLOCK_AGREEMENT_TOLERANCE_MS: u64 = 1_000;
/// The assumed maximum difference between two nodes' estimates of the cluster's time, in milliseconds.
const SKEW_MAX_MS: u64 = 10_000;
/// If a peer's clock seems to have gone back by less than this, assume that the network has delayed
/// the peer's message.
const NETWORK_DELAY_MAX_MS: i64 = 500;
/// A wall clock that gains more than this on the monotonic clock suggests a suspend.
const WALL_CLOCK_GAIN_MAX_MS: i64 = 250;
/// A last-write-wins timestamp further ahead of the cluster's time than this comes from a wrong
/// clock. The limit allows for skew between correct clocks, and for `TIMESTAMP_BOUND_LEAD_MS`.
const TIMESTAMP_AHEAD_MAX_MS: u64 = 20_000;
/// The stored upper bound on this node's timestamps is set this many milliseconds ahead of the
/// cluster's time.
const TIMESTAMP_BOUND_LEAD_MS: u64 = 5_000;
/// The stored upper bound on timestamps is raised once the cluster's time is within this many milliseconds.
const BOUND_RENEWAL_MARGIN_MS: u64 = 3_000;
/// If this node's timestamps are already ahead of the cluster's time, their stored upper bound is
/// set only this many milliseconds above them. A restart continues from that bound, so a larger
/// margin would push timestamps further ahead each time.
const TIMESTAMP_BOUND_LEAD_MIN_MS: u64 = 200;

#[derive(Debug)]
enum TimestampBoundState {
    /// The stored upper bound on the timestamps that earlier processes issued has not been read yet.
    Unread(Option<IoId>),
    /// The upper bound on timestamps is on disk: this node may issue timestamps below `ms`.
    Known { ms: u64, writing: Option<PendingTimestampBoundWrite> },
}

#[derive(Debug)]
struct PendingTimestampBoundWrite {
    io_id: IoId,
    ms: u64,
}

const NO_CLUSTER_TIME_MESSAGE: &str = "this request needs cluster time, but this node has not synchronized \
     its clock with a majority of the nodes since it started, resumed or had its clock set: they are \
     unreachable, or their clocks differ by more than a second";

/// Returns the error for a request that needs the cluster's time while that is unknown.
pub fn cluster_time_unknown_error() -> ErrorBody {
    ErrorBody::overloaded(Limit::ClocksCompared, NO_CLUSTER_TIME_MESSAGE)
        .not_applied()
        .with_advice("Try another node, or correct the clocks")
}

/// Returns a message that explains why this node cannot issue a timestamp. `None` unless `limit` is an error
/// of `HybridClock::next_timestamp`.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other limits are not about time")]
pub const fn explain_clock_rejection(limit: Limit) -> Option<&'static str> {
    match limit {
        Limit::ClocksCompared => Some(NO_CLUSTER_TIME_MESSAGE),
        Limit::ClockSkew => Some(
            "this last-write-wins bucket needs synchronized clocks, but no majority of the nodes \
             agrees on the time",
        ),
        Limit::StampLease => {
            Some("this node is still reserving its next range of timestamps on disk")
        }
        _ => None,
    }
}

/// A node's estimate of the cluster's time, and its source of last-write-wins timestamps.
#[derive(Debug)]
pub struct HybridClock {
    /// The last known wall clock of each peer, minus this node's monotonic clock, in milliseconds.
    peer_offsets: LiteMap<MemberId, i64>,
    /// When each peer's clock was last sampled, in milliseconds of this node's monotonic clock.
    sampled_at: LiteMap<MemberId, i64>,
    /// The values of `peer_offsets` in ascending order. Kept sorted, because every request needs the time.
    offsets: Vec<i64>,
    /// The other members of the ring.
    members: Vec<MemberId>,
    /// The other members of this node's site. Empty unless the site can operate alone.
    site_members: Vec<MemberId>,
    /// The values of `peer_offsets` for `site_members`, in ascending order.
    site_offsets: Vec<i64>,
    /// How many of `members` have not reported their clock.
    unreported: usize,
    /// The last time that a majority of clocks agreed on, minus this node's monotonic clock, in milliseconds.
    confirmed_offset: Option<i64>,
    /// The `confirmed_offset` from before a suspected suspend, if there was one.
    doubted_offset: Option<i64>,
    /// The least that this node's wall clock, minus its monotonic clock, has been since the samples were last
    /// discarded. Comparing with the minimum lets several short suspends add up.
    own_offset_min: i64,
    /// The sum of the wall clock's gains for which samples were discarded since the last confirmation.
    unconfirmed_gain_ms: i64,
    last_timestamp: HlcTimestamp,
    bound: TimestampBoundState,
}

/// The node's monotonic time in milliseconds.
fn mono_ms(now: ClockReading) -> i64 {
    i64::try_from(now.mono.as_nanos() / 1_000_000).unwrap_or(i64::MAX)
}

fn offset_from_monotonic(wall_ms: u64, now: ClockReading) -> i64 {
    i64::try_from(wall_ms).unwrap_or(i64::MAX).saturating_sub(mono_ms(now))
}

fn wall_ms_from_offset(offset: i64, now: ClockReading) -> u64 {
    u64::try_from(offset.saturating_add(mono_ms(now))).unwrap_or(0)
}

/// Puts `new` into the ascending `offsets`, in place of `old`.
fn replace_in_sorted_offsets(offsets: &mut Vec<i64>, old: Option<i64>, new: i64) {
    if let Some(at) = old.and_then(|old| offsets.binary_search(&old).ok()) {
        offsets.remove(at);
    }
    offsets.insert(offsets.partition_point(|offset| *offset < new), new);
}

/// Returns the offset of each rank (from 0) among the peers' sorted `offsets` and this node's own.
fn nth_clock_offset(offsets: &[i64], now: ClockReading) -> impl Fn(usize) -> i64 + Copy {
    let own = offset_from_monotonic(now.wall_ms, now);
    let own_position = offsets.partition_point(|offset| *offset < own);
    move |position| match position.cmp(&own_position) {
        Ordering::Less => offsets[position],
        Ordering::Equal => own,
        Ordering::Greater => offsets[position - 1],
    }
}

/// Returns the median of this node's clock offset and the peers' sorted `offsets`, if a majority agrees. The
/// `unreported` clocks count as disagreeing.
fn median_offset_if_agreed(offsets: &[i64], unreported: usize, now: ClockReading) -> Option<i64> {
    let nth = nth_clock_offset(offsets, now);
    clocks_confirm_time(offsets.len() + 1, unreported, nth).then(|| nth(offsets.len() / 2))
}

/// True if `known` clocks confirm a time, although `unreported` others may show anything. `nth` returns the
/// known clocks in ascending order from position 0, in milliseconds from any common origin.
pub fn clocks_confirm_time(known: usize, unreported: usize, nth: impl Fn(usize) -> i64) -> bool {
    let majority = usize::midpoint(known, unreported) + 1;
    known >= majority
        && nth(majority - 1).abs_diff(nth(known - majority)) <= CLOCK_AGREEMENT_TOLERANCE_MS
}

impl HybridClock {
    pub(crate) fn new() -> Self {
        Self {
            peer_offsets: LiteMap::new(),
            sampled_at: LiteMap::new(),
            offsets: Vec::new(),
            members: Vec::new(),
            site_members: Vec::new(),
            site_offsets: Vec::new(),
            unreported: 0,
            confirmed_offset: None,
            doubted_offset: None,
            own_offset_min: i64::MAX,
            unconfirmed_gain_ms: 0,
            last_timestamp: HlcTimestamp::from_unix_ms(0),
            bound: TimestampBoundState::Unread(None),
        }
    }

    /// Takes the time of a new input. Returns true if the machine may have been suspended before it.
    pub(crate) fn detect_suspend(&mut self, now: ClockReading) -> bool {
        self.own_offset_min = self.own_offset_min.min(offset_from_monotonic(now.wall_ms, now));
        self.wall_clock_gain_ms(now) > WALL_CLOCK_GAIN_MAX_MS
            || self.has_wall_clock_gained_too_much(now)
    }

    fn wall_clock_gain_ms(&self, now: ClockReading) -> i64 {
        offset_from_monotonic(now.wall_ms, now).saturating_sub(self.own_offset_min).max(0)
    }

    /// True if the confirmed time is behind by more than the tolerance, should the wall clock's gains be
    /// suspends.
    fn has_wall_clock_gained_too_much(&self, now: ClockReading) -> bool {
        let gain_ms = self.unconfirmed_gain_ms.saturating_add(self.wall_clock_gain_ms(now));
        gain_ms.unsigned_abs() > CLOCK_AGREEMENT_TOLERANCE_MS
    }

    /// Forgets the peers' clocks, because the monotonic clock may have stood still. Also forgets the
    /// cluster's time if it may be too far behind.
    pub(crate) fn discard_samples(&mut self, now: ClockReading) {
        if self.has_wall_clock_gained_too_much(now) {
            self.doubt_confirmed_time();
        } else {
            self.unconfirmed_gain_ms += self.wall_clock_gain_ms(now);
        }
        self.own_offset_min = offset_from_monotonic(now.wall_ms, now);
        self.retain_peer_clocks(|_| false);
    }

    /// Stops using the confirmed time. The caller must discard the samples too.
    pub(crate) fn doubt_confirmed_time(&mut self) {
        self.doubted_offset = self.confirmed_offset.take().or(self.doubted_offset);
        self.unconfirmed_gain_ms = 0;
    }

    /// True if the time that was last doubted has been confirmed again, so there was no suspend.
    pub(crate) fn is_doubt_refuted(&self) -> bool {
        let offsets = self.confirmed_offset.zip(self.doubted_offset);
        offsets.is_some_and(|(new, old)| new.abs_diff(old) < NETWORK_DELAY_MAX_MS.unsigned_abs())
    }

    /// Returns the time from before a suspected suspend, if it has proved to be the best there is: the clocks
    /// of all members are known again, and one of them still shows that time. So clocks that step apart do
    /// not take the time from a running node. Fewer samples would not do, because they may come from machines
    /// that were suspended together with this one.
    fn corroborated_old_offset(&self) -> Option<i64> {
        let doubted = self.doubted_offset.filter(|_| self.unreported == 0)?;
        let agrees = |offset: &i64| offset.abs_diff(doubted) <= CLOCK_AGREEMENT_TOLERANCE_MS;
        self.offsets.iter().any(agrees).then_some(doubted)
    }

    /// Records what a peer's clock showed when it sent its message.
    ///
    /// Network delay can make a clock seem behind, but never ahead, so the highest of similar samples is the
    /// best. A lower sample reduces the estimate by at most 1 ms per second since the previous sample, which
    /// covers any real clock drift.
    pub fn record_peer_clock(&mut self, peer: MemberId, wall_ms: u64, now: ClockReading) {
        let read = offset_from_monotonic(wall_ms, now);
        let old = self.peer_offsets.get(&peer).copied();
        let is_delayed = |known: &i64| read < *known && *known - read < NETWORK_DELAY_MAX_MS;
        let since = self.sampled_at.insert(peer, mono_ms(now)).unwrap_or(0);
        let drift = ((mono_ms(now) - since) / 1_000).max(1);
        let new = old.filter(is_delayed).map_or(read, |known| read.max(known - drift));
        self.peer_offsets.insert(peer, new);
        replace_in_sorted_offsets(&mut self.offsets, old, new);
        if self.site_members.contains(&peer) {
            replace_in_sorted_offsets(&mut self.site_offsets, old, new);
        }
        self.unreported -= usize::from(old.is_none() && self.members.contains(&peer));
        let confirmed = self.majority_confirmed_clock_offset(now);
        if confirmed.is_some() {
            self.unconfirmed_gain_ms = 0;
        }
        self.confirmed_offset =
            confirmed.or(self.confirmed_offset).or_else(|| self.corroborated_old_offset());
    }

    /// True if a response that took `rtt_ms` is too slow to improve on the last sample, and does not
    /// contradict it. Recording it would make a busy node's clock seem ahead of all its peers.
    pub(crate) fn is_sample_merely_slow(
        &self,
        peer: MemberId,
        wall_ms: u64,
        rtt_ms: u64,
        now: ClockReading,
    ) -> bool {
        let read = offset_from_monotonic(wall_ms, now);
        let behind = self.peer_offsets.get(&peer).map_or(0, |known| known.saturating_sub(read));
        (NETWORK_DELAY_MAX_MS..=rtt_ms.cast_signed()).contains(&behind)
    }

    fn rebuild_sorted_peer_offsets(&mut self) {
        self.offsets.clear();
        self.offsets.extend(self.peer_offsets.values());
        self.offsets.sort_unstable();
        self.site_offsets.clear();
        self.site_offsets
            .extend(self.site_members.iter().filter_map(|peer| self.peer_offsets.get(peer)));
        self.site_offsets.sort_unstable();
        let is_unreported = |member: &&MemberId| !self.peer_offsets.contains_key(member);
        self.unreported = self.members.iter().filter(is_unreported).count();
    }

    /// Sets the other members of the ring. A majority of clocks is counted among all of them,
    /// including those that have not reported their time yet.
    pub(crate) fn set_ring_members(&mut self, members: Vec<MemberId>) {
        self.members = members;
        self.rebuild_sorted_peer_offsets();
    }

    /// Sets the other members of this node's site. A majority of the site's clocks confirms the time when no
    /// cluster-wide majority agrees.
    pub(crate) fn set_site_members(&mut self, members: Vec<MemberId>) {
        self.site_members = members;
        self.rebuild_sorted_peer_offsets();
    }

    /// Forgets the clocks of nodes that are no longer peers.
    pub(crate) fn retain_peer_clocks(&mut self, is_peer: impl Fn(MemberId) -> bool) {
        self.peer_offsets.retain(|peer, _| is_peer(*peer));
        if self.peer_offsets.len() < self.offsets.len() {
            self.sampled_at.retain(|peer, _| is_peer(*peer));
            self.rebuild_sorted_peer_offsets();
        }
    }

    fn median_clock_offset(&self, now: ClockReading) -> i64 {
        nth_clock_offset(&self.offsets, now)(self.offsets.len() / 2)
    }

    /// Returns how many milliseconds this node's wall clock is ahead of the median of the known clocks.
    /// Unlike cluster time, that median is the same in all sites.
    pub fn own_clock_lead_ms(&self, now: ClockReading) -> i64 {
        offset_from_monotonic(now.wall_ms, now).saturating_sub(self.median_clock_offset(now))
    }

    /// Like [`own_clock_lead_ms`](Self::own_clock_lead_ms), for the last sample of a peer's clock, if any.
    pub fn peer_clock_lead_ms(&self, peer: MemberId, now: ClockReading) -> Option<i64> {
        Some(self.peer_offsets.get(&peer)?.saturating_sub(self.median_clock_offset(now)))
    }

    /// True if a majority of all members' clocks confirms their median now, so that all nodes for which this
    /// holds have nearly the same median.
    pub fn is_median_confirmed(&self, now: ClockReading) -> bool {
        median_offset_if_agreed(&self.offsets, self.unreported, now).is_some()
    }

    /// True if the clocks of a majority are known, our own included.
    pub(crate) const fn knows_majority_of_clocks(&self) -> bool {
        self.offsets.len() >= self.unreported
            || (!self.site_members.is_empty()
                && 2 * self.site_offsets.len() >= self.site_members.len())
    }

    /// Returns the median wall clock as an offset from the monotonic clock, if a majority of all clocks, or
    /// else of this site's, confirms it now.
    fn majority_confirmed_clock_offset(&self, now: ClockReading) -> Option<i64> {
        let in_site = || {
            let unreported = self.site_members.len() - self.site_offsets.len();
            median_offset_if_agreed(&self.site_offsets, unreported, now)
        };
        median_offset_if_agreed(&self.offsets, self.unreported, now)
            .or_else(|| (!self.site_members.is_empty()).then(in_site)?)
    }

    /// Returns the cluster's time in unix milliseconds. None if no majority has confirmed it since
    /// the start, or since the last sign of a suspend of over a second.
    pub fn majority_confirmed_time_ms(&self, now: ClockReading) -> Option<u64> {
        // The server also asks between inputs, before the samples have been discarded.
        if self.has_wall_clock_gained_too_much(now) {
            return self.members.is_empty().then_some(now.wall_ms);
        }
        let offset = self.majority_confirmed_clock_offset(now).or(self.confirmed_offset)?;
        Some(wall_ms_from_offset(offset, now))
    }

    /// True if a majority of the clocks currently agrees. Otherwise each node extrapolates its last confirmed
    /// time, and the nodes' times may be far apart.
    pub(crate) fn majority_agrees_on_time(&self, now: ClockReading) -> bool {
        self.majority_confirmed_clock_offset(now).is_some()
    }

    /// True if the known clocks also agree across sites. If only a majority of the local site agrees, other
    /// sites may use a different time.
    pub(crate) fn all_sites_agree_on_time(&self, now: ClockReading) -> bool {
        self.majority_agrees_on_time(now)
            && median_offset_if_agreed(&self.offsets, 0, now).is_some()
    }

    /// Returns the cluster's time in unix milliseconds, as confirmed by a majority of the clocks.
    /// Without such a confirmation, returns the median of the known clocks.
    pub fn estimated_time_ms(&self, now: ClockReading) -> u64 {
        let median = || wall_ms_from_offset(self.median_clock_offset(now), now);
        self.majority_confirmed_time_ms(now).unwrap_or_else(median)
    }

    /// Like [`estimated_time_ms`](Self::estimated_time_ms), but until a time is confirmed anew, assumes that
    /// the wall clock has stepped rather than that the machine was suspended.
    pub fn earliest_estimate_ms(&self, now: ClockReading) -> u64 {
        let estimate_ms = self.estimated_time_ms(now);
        let doubted =
            self.doubted_offset.filter(|_| self.majority_confirmed_time_ms(now).is_none());
        doubted.map_or(estimate_ms, |offset| estimate_ms.min(wall_ms_from_offset(offset, now)))
    }

    /// Returns a unix time in milliseconds that has passed on every node. None until a majority of
    /// the clocks has agreed on the time.
    pub(crate) fn cluster_time_lower_bound_ms(&self, now: ClockReading) -> Option<u64> {
        Some(self.majority_confirmed_time_ms(now)?.saturating_sub(SKEW_MAX_MS))
    }

    /// True if the timestamp is so far ahead of the cluster's time that it must come from a wrong clock.
    fn is_too_far_ahead(&self, timestamp: HlcTimestamp, now: ClockReading) -> bool {
        self.estimated_time_ms(now).saturating_add(TIMESTAMP_AHEAD_MAX_MS) < timestamp.unix_ms()
    }

    /// Advances the clock past the timestamp of a merged record. Returns false, and stays as it is,
    /// if the timestamp is too far ahead of the time.
    pub(crate) fn advance_past_timestamp(
        &mut self,
        timestamp: HlcTimestamp,
        now: ClockReading,
    ) -> bool {
        let follows = !self.is_too_far_ahead(timestamp, now);
        if follows {
            self.last_timestamp = self.last_timestamp.max(timestamp);
        }
        follows
    }

    /// Moves this clock back if it ran ahead while most of the cluster's clocks were wrong, and
    /// they now agree on an earlier time. Returns by how many milliseconds its timestamps were
    /// ahead. None if there is nothing to correct, or if the clocks do not agree yet.
    pub(crate) fn rewind_if_ahead(&mut self, now: ClockReading) -> Option<u64> {
        let bound_ms = match self.bound {
            TimestampBoundState::Unread(_) => 0,
            TimestampBoundState::Known { ms, .. } => ms,
        };
        let latest_ms =
            self.last_timestamp.unix_ms().max(bound_ms.saturating_sub(TIMESTAMP_BOUND_LEAD_MS));
        if !self.is_too_far_ahead(HlcTimestamp::from_unix_ms(latest_ms), now)
            || !self.majority_agrees_on_time(now)
        {
            return None;
        }
        let time_ms = self.estimated_time_ms(now);
        // Stay above all timestamps that correct clocks may have issued.
        self.last_timestamp = HlcTimestamp::from_unix_ms(time_ms.saturating_add(SKEW_MAX_MS));
        if let TimestampBoundState::Known { ms, .. } = &mut self.bound {
            let least = self.last_timestamp.unix_ms().saturating_add(TIMESTAMP_BOUND_LEAD_MIN_MS);
            *ms = least.min(*ms);
        }
        Some(latest_ms - time_ms)
    }

    /// Returns the timestamp for a new write, above all earlier ones. `Err` says why none can be issued now.
    pub(crate) fn next_timestamp(&mut self, now: ClockReading) -> Result<HlcTimestamp, Limit> {
        let time_ms = self.majority_confirmed_time_ms(now).ok_or(Limit::ClocksCompared)?;
        let timestamp = HlcTimestamp::from_unix_ms(time_ms).max(self.last_timestamp.next());
        if self.is_too_far_ahead(timestamp, now) {
            return Err(Limit::ClockSkew);
        }
        let TimestampBoundState::Known { ms, .. } = self.bound else {
            return Err(Limit::StampLease);
        };
        if ms <= timestamp.unix_ms() {
            return Err(Limit::StampLease);
        }
        self.last_timestamp = timestamp;
        Ok(timestamp)
    }

    /// True if this node has not yet asked the store for the saved upper bound on its timestamps.
    /// [`begin_timestamp_bound_read`](Self::begin_timestamp_bound_read) records that request.
    pub(crate) const fn must_read_timestamp_bound(&self) -> bool {
        matches!(self.bound, TimestampBoundState::Unread(None))
    }

    /// True while the store reads or raises the upper bound on timestamps.
    pub(crate) const fn is_renewing_timestamp_bound(&self) -> bool {
        match &self.bound {
            TimestampBoundState::Unread(reading) => reading.is_some(),
            TimestampBoundState::Known { writing, .. } => writing.is_some(),
        }
    }

    /// Records the id of the store command that reads the saved upper bound on timestamps.
    pub(crate) fn begin_timestamp_bound_read(&mut self, io_id: IoId) {
        self.bound = TimestampBoundState::Unread(Some(io_id));
    }

    /// Takes the bound on timestamps that the store has read. False if `io_id` belongs to another
    /// store command. An unreadable bound is assumed to be `TIMESTAMP_BOUND_LEAD_MS` ahead of the time.
    pub fn on_timestamp_bound_read(
        &mut self,
        io_id: IoId,
        value: &Result<Option<Bytes>, UnreadableError>,
        now: ClockReading,
    ) -> bool {
        if !matches!(self.bound, TimestampBoundState::Unread(Some(reading)) if reading == io_id) {
            return false;
        }
        let ms = match value {
            Ok(None) => 0,
            Ok(Some(bytes)) => decode_timestamp_bound(bytes)
                .unwrap_or_else(|| self.estimated_time_ms(now) + TIMESTAMP_BOUND_LEAD_MS),
            Err(_) => self.estimated_time_ms(now) + TIMESTAMP_BOUND_LEAD_MS,
        };
        self.last_timestamp = self.last_timestamp.max(HlcTimestamp::from_unix_ms(ms));
        self.bound = TimestampBoundState::Known { ms, writing: None };
        true
    }

    /// Returns the store write that raises the bound on timestamps, if the time is about to reach it.
    pub(crate) fn extend_timestamp_bound(
        &mut self,
        now: ClockReading,
        io_id: IoId,
    ) -> Option<Write> {
        let time = self.earliest_estimate_ms(now);
        let issued_ms = self.last_timestamp.unix_ms();
        let TimestampBoundState::Known { ms, writing } = &mut self.bound else {
            return None;
        };
        let least = issued_ms.saturating_add(TIMESTAMP_BOUND_LEAD_MIN_MS / 2);
        if writing.is_some() || time.saturating_add(BOUND_RENEWAL_MARGIN_MS).max(least) < *ms {
            return None;
        }
        let least = issued_ms.saturating_add(TIMESTAMP_BOUND_LEAD_MIN_MS);
        let ms = time.saturating_add(TIMESTAMP_BOUND_LEAD_MS).max(least);
        *writing = Some(PendingTimestampBoundWrite { io_id, ms });
        Some(Write::Put {
            table: Table::Meta,
            key: Bytes::from_static(META_TIMESTAMP_BOUND_KEY),
            value: encode_timestamp_bound(ms),
        })
    }

    /// Handles the store's result of writing a new bound on timestamps; `stored` is false if the
    /// disk was full. Returns false if `io_id` belongs to another store command.
    pub fn on_timestamp_bound_written(&mut self, io_id: IoId, stored: bool) -> bool {
        let TimestampBoundState::Known { ms, writing } = &mut self.bound else {
            return false;
        };
        let Some(done) = writing.take_if(|writing| writing.io_id == io_id) else {
            return false;
        };
        if stored {
            *ms = done.ms.max(*ms);
        }
        true
    }
}

/// Encodes the bound on timestamps for the store: magic and version, milliseconds, checksum.
fn encode_timestamp_bound(ms: u64) -> Bytes {
    let mut out = BytesMut::from(&b"QSB\x01"[..]);
    out.extend_from_slice(&ms.to_le_bytes());
    metadata_framing::with_checksum(out)
}

fn decode_timestamp_bound(bytes: &[u8]) -> Option<u64> {
    let ms = metadata_framing::verify_checksum(bytes)?.strip_prefix(b"QSB\x01")?;
    ms.try_into().ok().map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests;
