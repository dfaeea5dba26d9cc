//! Remembers the user names and token ids that were issued on this machine, one per line.
//!
//! The cluster does not know a credential until it is used. `access revoke` needs this list to tell an idle
//! user from a mistyped name.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::PathBuf,
};

use quorate_wire::{CredentialId, Subject};

use crate::{files::state_dir, terminal::output::print_to_stderr};

fn list_path() -> Option<PathBuf> {
    Some(state_dir()?.join("issued-credentials"))
}

/// Records a new credential, and says how far it reaches. The CA cannot know whether `user` has a grant.
pub(crate) fn record_and_describe(user: &str, is_scoped: bool, token: Option<CredentialId>) {
    let subjects = [Some(Subject::User(user.to_owned())), token.map(Subject::Credential)];
    let lines: Vec<_> = subjects.iter().flatten().map(|subject| format!("{subject}\n")).collect();
    // Without the entry, the credential still works, and `access revoke` may ask for --yes.
    let _ = list_path().map(|path| {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path);
        file?.write_all(lines.concat().as_bytes())
    });
    if !is_scoped {
        print_to_stderr(&format!(
            "this credential reaches every bucket, unless `quorate access grant {user}` confines its user"
        ));
    }
}

pub(super) fn was_issued_here(subject: &Subject) -> bool {
    let list = list_path().and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    let entry = subject.to_string();
    list.lines().any(|line| line == entry)
}
