//! Help texts, examples, man pages and shell completions.

pub(super) mod examples;
mod groups;
pub(super) mod manual;
