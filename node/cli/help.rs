//! Help texts, man pages and shell completions.

mod command_groups;
pub(crate) mod manual;
mod other_systems;
