//! Help texts, man pages and shell completions.

mod groups;
pub(super) mod manual;
