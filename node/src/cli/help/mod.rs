//! Help texts, examples, man pages and shell completions.

pub(super) mod examples;
pub(super) mod manual;
