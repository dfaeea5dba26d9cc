//! Help texts, man pages and shell completions.

mod command_groups;
pub(super) mod manual;
mod other_systems;
