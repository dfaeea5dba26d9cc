//! Decides when a node may pause its store to reclaim space.
//!
//! A quorum tolerates one paused replica, but not two. Members therefore take turns based on the cluster
//! time. This needs no messages, and a member that is down delays no other. A shard shares its keys only with
//! the same shard of other nodes, so it takes turns only with those.

use quorate_ring::{MemberId, Ring};

/// The length of a turn, in milliseconds.
const PAUSE_TURN_MS: u64 = 20_000;
/// A pause may begin only in the first milliseconds of a turn, so that it ends within the turn.
const PAUSE_START_WINDOW_MS: u64 = 5_000;
/// The maximum number of turns per cycle. In larger sites, members share turns to keep the wait short.
const TURNS_PER_CYCLE_MAX: usize = 6;

/// True if the node `me` may begin a pause at `time_ms`, in Unix milliseconds.
pub(crate) fn is_turn_to_pause_store(ring: &Ring, me: MemberId, time_ms: u64) -> bool {
    let Some(own) = ring.member(me) else {
        return true;
    };
    let members = ring.members_in_site(&own.site).filter(|member| member.shard == own.shard);
    let turns = members.clone().count().min(TURNS_PER_CYCLE_MAX) as u64;
    let place = members.take_while(|member| member.id != me).count() as u64;
    turns == 1
        || (time_ms / PAUSE_TURN_MS % turns == place % turns
            && time_ms % PAUSE_TURN_MS < PAUSE_START_WINDOW_MS)
}

#[cfg(test)]
mod tests {
    use quorate_ring::{Member, PartitionCount};

    use super::*;

    #[test]
    fn members_take_turns_to_pause_their_stores_without_overlap() {
        let member = |name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap();
        let members = ["n1", "n2", "n3"].map(member).to_vec();
        let ring = Ring::initial(members, PartitionCount::new(16).unwrap(), 1, 3).unwrap();
        let seconds = |member: &Member| -> Vec<u64> {
            let is_its = |second: &u64| is_turn_to_pause_store(&ring, member.id, second * 1_000);
            (0..60).filter(is_its).collect()
        };
        let turns: Vec<_> = ring.members().iter().map(seconds).collect();
        assert_eq!(turns, [0..5, 20..25, 40..45].map(Vec::from_iter));
    }
}
