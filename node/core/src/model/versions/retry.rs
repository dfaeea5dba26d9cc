//! The retry status of a write.

/// What is known about other attempts of a write. Each level calls for the precautions of the lower ones too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetryStatus {
    /// This is the first attempt.
    #[default]
    No,
    /// The caller chose the operation id, and may have used it before.
    Possible,
    /// Another attempt with the same date may exist, for example because this one was delayed.
    SameDate,
    /// A client or a forwarding node has sent the write before, and does not know the outcome.
    Resent,
}

impl RetryStatus {
    /// Whether the write may have been applied already.
    pub(crate) fn is_possible(self) -> bool {
        self >= Self::Possible
    }

    /// Whether the write must not get a higher timestamp than another attempt with its date.
    pub(crate) fn keeps_timestamp(self) -> bool {
        self >= Self::SameDate
    }

    pub(crate) fn is_resent(self) -> bool {
        self == Self::Resent
    }
}
