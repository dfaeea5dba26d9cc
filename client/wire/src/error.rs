//! Errors, as nodes send them.
//!
//! The code says whether a write was applied: for a put or delete, every code but `unknown_outcome`
//! means that it certainly was not.

use std::fmt::{self, Display, Write as _};

use serde::{Deserialize, Serialize};

use super::{error_cause::Cause, resource_limit::Limit, string_enum::string_enum};

string_enum! {
    /// The machine-readable kind of an error.
    #[non_exhaustive]
    pub enum ErrorCode {
        /// The request is invalid, and will always fail.
        InvalidArgument = "invalid_argument",
        /// No such bucket.
        UnknownBucket = "unknown_bucket",
        /// No such index.
        UnknownIndex = "unknown_index",
        /// Too few nodes have built the index yet.
        IndexBuilding = "index_building",
        /// The context is forged or corrupt, or belongs to another key or cluster.
        BadContext = "bad_context",
        /// No such key.
        NotFound = "not_found",
        /// The write may or may not have been applied.
        UnknownOutcome = "unknown_outcome",
        /// Too few replicas were reachable; nothing was applied.
        Unavailable = "unavailable",
        /// A resource limit was reached; nothing was applied.
        Overloaded = "overloaded",
        /// No reachable replica has all versions that the reader has already seen.
        Stale = "stale",
        /// A precondition failed.
        Conflict = "conflict",
        /// A write without a causal context was rejected, because the key has too many siblings.
        TooManySiblings = "too_many_siblings",
        /// A counter has too many subtotals or duplicates, and must be compacted first; nothing was applied.
        CounterFull = "counter_full",
        /// The consumer of a feed may have missed changes. It must discard its cursor, and begin again.
        Resync = "resync",
        /// The operation id was used before for another operation.
        OpIdReused = "op_id_reused",
        /// The credential's role or grant does not permit this, or it is revoked.
        Denied = "denied",
        /// A bug, or a failing node.
        Internal = "internal",
        /// A stored value cannot be decoded or merged. Only the Rust library reports this, never a node.
        Undecodable = "undecodable",
        /// The client was closed. Only the Rust library reports this, never a node.
        Closed = "closed",
    }
}

impl ErrorCode {
    /// True for the errors that are the cluster's fault, and not the caller's.
    #[must_use]
    pub const fn is_failure(self) -> bool {
        matches!(self, Self::UnknownOutcome | Self::Unavailable | Self::Overloaded | Self::Internal)
    }

    /// Returns the exit code with which the command line reports this error.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::InvalidArgument | Self::UnknownBucket | Self::UnknownIndex | Self::BadContext => {
                2
            }
            Self::NotFound => 3,
            Self::UnknownOutcome => 4,
            Self::Unavailable | Self::Overloaded | Self::Stale | Self::IndexBuilding => 5,
            Self::Conflict
            | Self::TooManySiblings
            | Self::OpIdReused
            | Self::CounterFull
            | Self::Resync => 6,
            Self::Denied => 7,
            Self::Internal | Self::Undecodable | Self::Closed => 1,
        }
    }
}

/// The maximum length of a text in an error that leaves a node.
pub const TEXT_BYTES_MAX: usize = 640;

/// Formats `text`, and replaces its middle by `...` if it exceeds [`TEXT_BYTES_MAX`]. An error that quotes a
/// long input thus keeps its beginning and its conclusion. The whole text is never in memory.
#[must_use]
pub fn shorten(text: impl Display) -> String {
    let mut ends = TextEnds(String::new());
    // `TextEnds` never fails.
    let _ = write!(ends, "{text}");
    without_middle(&ends.0).concat()
}

fn without_middle(text: &str) -> [&str; 3] {
    const END_BYTES: usize = TEXT_BYTES_MAX / 3;
    if text.len() <= TEXT_BYTES_MAX {
        return [text, "", ""];
    }
    let start = &text[..text.floor_char_boundary(TEXT_BYTES_MAX - END_BYTES - "...".len())];
    [start, "...", &text[text.ceil_char_boundary(text.len() - END_BYTES)..]]
}

/// Keeps the beginning and the end of what is written to it.
struct TextEnds(String);

impl fmt::Write for TextEnds {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.extend(without_middle(text));
        if 4 * TEXT_BYTES_MAX < self.0.len() {
            self.0 = without_middle(&self.0).concat();
        }
        Ok(())
    }
}

/// The body of an error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ErrorBody {
    /// What went wrong.
    pub code: ErrorCode,
    /// A human-readable description: what happened, to which node and key, and what to do next. HTTP, the
    /// libraries and the CLI all show it unchanged, so it names parameters by field name (`r`), and mentions
    /// CLI flags only within complete commands. Programs must not parse it.
    pub message: String,
    /// The limit that caused the error. Always set when `code` is `overloaded`.
    #[serde(default)]
    pub limit: Option<Limit>,
    /// Names of the nodes known to have the write, when `code` is `unknown_outcome`.
    #[serde(default)]
    pub stored_on: Vec<String>,
    /// True if no attempt of this write was applied or ever will be, including earlier attempts. Only strong
    /// buckets can guarantee this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub definite: bool,
    /// Why the request failed, where `code` and `limit` are not specific enough.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// What happened, without the outcome and the advice that `message` adds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<Box<str>>,
    /// What to do next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<Box<str>>,
}

impl ErrorBody {
    /// Returns an error with only a code and a message.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            limit: None,
            stored_on: Vec::new(),
            definite: false,
            cause: None,
            problem: None,
            advice: None,
        }
    }

    /// Sets the cause.
    #[must_use]
    pub const fn with_cause(mut self, cause: Cause) -> Self {
        self.cause = Some(cause);
        self
    }

    /// Adds to the message that nothing was applied.
    #[must_use]
    pub fn not_applied(self) -> Self {
        self.with_outcome_text("; nothing was applied")
    }

    /// Appends `outcome` to `message`, but not to `problem`. It must start with a separator such as `; `.
    #[must_use]
    pub fn with_outcome_text(mut self, outcome: &str) -> Self {
        self.append_to_message(outcome);
        self
    }

    /// Sets the advice, and appends it to the message as a new sentence.
    #[must_use]
    pub fn with_advice(mut self, advice: &str) -> Self {
        self.append_to_message(&format!(". {advice}"));
        self.advice = Some(advice.into());
        self
    }

    fn append_to_message(&mut self, text: &str) {
        self.problem.get_or_insert_with(|| self.message.as_str().into());
        self.message.push_str(text);
    }

    /// Returns what happened, for a caller that states its own outcome or advice.
    #[must_use]
    pub fn problem(&self) -> &str {
        self.problem.as_deref().unwrap_or(&self.message)
    }

    /// [Shortens](shorten) the problem, and separately the outcome and the advice that follow it.
    pub fn shorten(&mut self) {
        if self.message.len() <= TEXT_BYTES_MAX {
            return;
        }
        let problem = self.problem.as_deref().filter(|problem| self.message.starts_with(problem));
        let (problem, rest) = self.message.split_at(problem.map_or(0, str::len));
        self.message = [shorten(problem), shorten(rest)].concat();
        for text in [&mut self.problem, &mut self.advice].into_iter().flatten() {
            *text = shorten(&text).into();
        }
    }

    /// Returns an `overloaded` error that names the limit.
    #[must_use]
    pub fn overloaded(limit: Limit, message: impl Into<String>) -> Self {
        Self { limit: Some(limit), ..Self::new(ErrorCode::Overloaded, message) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortened_error_keeps_its_conclusion_outcome_and_advice() {
        let problem = format!("bucket {} does not exist", "é".repeat(1 << 20));
        let mut error = ErrorBody::new(ErrorCode::UnknownBucket, problem)
            .not_applied()
            .with_advice("Create it");
        error.shorten();
        assert!(error.problem().len() <= TEXT_BYTES_MAX);
        assert!(error.problem().starts_with("bucket é"));
        assert!(error.problem().ends_with("é does not exist"));
        assert_eq!(error.message, format!("{}; nothing was applied. Create it", error.problem()));
    }

    #[test]
    fn text_is_shortened_alike_in_one_chunk_or_in_many() {
        for length in [0, 100, 110, 10_000] {
            let input = "\x7f".repeat(length);
            let whole = format!("{input:?} is invalid");
            assert_eq!(shorten(format_args!("{input:?} is invalid")), shorten(&whole));
            assert_eq!(shorten(&whole) == whole, whole.len() <= TEXT_BYTES_MAX);
        }
    }
}
