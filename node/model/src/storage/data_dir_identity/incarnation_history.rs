//! Decides whether a data directory continues from a known checkpoint of its history (an *incarnation*),
//! or was rolled back or copied.
//!
//! Each incarnation has a number, starting from one, and a random nonce. Two copies of a directory
//! share the nonces from before the copy, and no later ones. So a member that knows one incarnation
//! can tell whether a directory continues from it. A directory remembers only the last few. That is
//! enough, because an unregistered directory begins a new incarnation only when it is started.

use bytes::{BufMut as _, BytesMut};
use serde::{Deserialize, Serialize};

/// How many checkpoints of its history (incarnations) a data directory remembers.
pub const INCARNATIONS_MAX: usize = 8;

/// The latest checkpoints of a data directory's history. Each has a number and a random nonce, by which
/// peers detect that the directory was rolled back or copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationHistory {
    number: u64,
    /// The random id of each checkpoint (incarnation), newest first. Only the first `number` are valid.
    #[serde(rename = "marks")]
    nonces: [u64; INCARNATIONS_MAX],
}

impl IncarnationHistory {
    /// Builds the list of a data directory's checkpoints from the newest one's `number` and the
    /// random ids (nonces) of the latest ones. None if there are too many or too few ids.
    #[must_use]
    pub fn from_nonces(number: u64, newest_first: &[u64]) -> Option<Self> {
        let mut nonces = [0; INCARNATIONS_MAX];
        nonces.get_mut(..newest_first.len())?.copy_from_slice(newest_first);
        let incarnations = Self { number, nonces };
        (incarnations.nonces().len() == newest_first.len()).then_some(incarnations)
    }

    /// Returns this list of checkpoints (incarnations) with a new one added, whose random id is `nonce`.
    #[must_use]
    pub fn with_next_incarnation(self, nonce: u64) -> Self {
        let mut nonces = [nonce; INCARNATIONS_MAX];
        nonces[1..].copy_from_slice(&self.nonces[..INCARNATIONS_MAX - 1]);
        Self { number: self.number + 1, nonces }
    }

    /// Returns the number and random id of the data directory's newest checkpoint; zeros if there is none.
    #[must_use]
    pub const fn newest(&self) -> (u64, u64) {
        (self.number, self.nonces[0])
    }

    /// Returns the random ids (nonces) of the data directory's remembered checkpoints, newest first.
    #[must_use]
    pub fn nonces(&self) -> &[u64] {
        let count = usize::try_from(self.number).unwrap_or(INCARNATIONS_MAX);
        &self.nonces[..count.min(INCARNATIONS_MAX)]
    }

    /// Returns whether the data directory's history includes the checkpoint with this `number` and
    /// random id (`nonce`), or `None` if it no longer remembers that number.
    #[must_use]
    pub fn contains(&self, number: u64, nonce: u64) -> Option<bool> {
        let Some(ago) = self.number.checked_sub(number) else {
            return Some(false);
        };
        let ago = usize::try_from(ago).unwrap_or(INCARNATIONS_MAX);
        self.nonces().get(ago).map(|known| *known == nonce)
    }

    pub(super) fn encode_into(&self, out: &mut BytesMut) {
        out.put_u64_le(self.number);
        for nonce in self.nonces() {
            out.put_u64_le(*nonce);
        }
    }

    /// Decodes what [`encode_into`](Self::encode_into) wrote, from the front of `rest`. None if bytes are
    /// missing.
    pub(super) fn decode_from(rest: &mut &[u8]) -> Option<Self> {
        let mut word = || {
            let (head, tail) = rest.split_first_chunk()?;
            *rest = tail;
            Some(u64::from_le_bytes(*head))
        };
        let number = word()?;
        let count = usize::try_from(number).unwrap_or(INCARNATIONS_MAX).min(INCARNATIONS_MAX);
        let nonces: Option<Vec<u64>> = (0..count).map(|_| word()).collect();
        Self::from_nonces(number, &nonces?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cloned_data_dirs_share_only_history_from_before_cloning() {
        let common =
            (1..=20).fold(IncarnationHistory::default(), IncarnationHistory::with_next_incarnation);
        let one = common.with_next_incarnation(100).with_next_incarnation(101);
        let two = common.with_next_incarnation(200);
        assert_eq!(one.contains(20, 20), Some(true));
        assert_eq!(two.contains(20, 20), Some(true));
        assert_eq!(one.contains(21, 200), Some(false));
        assert_eq!(two.contains(22, 101), Some(false), "not reached yet");
        assert_eq!(one.contains(3, 7), None, "long ago");
        assert_eq!(IncarnationHistory::default().contains(1, 7), Some(false));
    }

    #[test]
    fn incarnations_round_trip() {
        let mut incarnations = IncarnationHistory::default();
        for nonce in 0..20 {
            let mut out = BytesMut::new();
            incarnations.encode_into(&mut out);
            let mut rest = &out[..];
            assert_eq!(IncarnationHistory::decode_from(&mut rest), Some(incarnations));
            assert!(rest.is_empty());
            assert_eq!(IncarnationHistory::decode_from(&mut &out[..out.len() - 1]), None);
            incarnations = incarnations.with_next_incarnation(nonce);
        }
    }
}
