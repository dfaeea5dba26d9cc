//! The retry status of a write.

/// How likely a write is to be a retry. Each level also implies the precautions of the lower levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetryStatus {
    /// This is the first attempt.
    #[default]
    No,
    /// The caller chose the operation id, and may have used it before.
    Possible,
    /// Another attempt with the same send time may exist, for example because this one was delayed.
    SameDate,
    /// A client or a forwarding node has sent the write before, and does not know the outcome.
    Resent,
}

impl RetryStatus {
    /// Whether the write may have been applied already.
    pub fn may_be_retry(self) -> bool {
        self >= Self::Possible
    }

    /// Whether the write's timestamp must not be raised, because other attempts have the same send time.
    pub(crate) fn must_keep_timestamp(self) -> bool {
        self >= Self::SameDate
    }

    /// True if the write is known to have been sent before, with an unknown outcome.
    pub fn is_resent(self) -> bool {
        self == Self::Resent
    }
}
