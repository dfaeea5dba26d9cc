//! Remembers the last causal context of each key between runs, in the user's state directory.
//!
//! `--context last` needs the context of the last response for a key. Each response appends one line to a
//! file, and a key's newest line wins. Concurrent commands need no lock: an append is a single write, and an
//! oversized file is replaced atomically. If a race loses a line, an older context is used, which is safe
//! because it replaces fewer versions, never more. Keys are hashed, because they may be secret.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use quorate_bulk::files::replace_file;
use quorate_client::{Client, Context};
use quorate_view::{
    quoting::{format_key_and_sort, quote_shell_argument},
    text_formats::hex,
};
use quorate_wire::{ErrorCode, Name};

use super::key_args::Target;
use crate::{failure::Failure, files::state_dir, terminal::program::program_path};

/// When the file of remembered causal contexts reaches this many bytes, it is rewritten and cut to half.
const CONTEXT_FILE_BYTES_MAX: usize = 64 << 10;

/// The saved result of the user's last read or write of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SavedContext {
    /// The user saw or wrote all values that this causal context covers, so a write with it is safe.
    Complete(Context),
    /// The key did not exist.
    KeyAbsent,
    /// The user saw only some siblings, so reusing the response's context would overwrite unseen values.
    UnseenSiblings,
}

/// Saves a key's causal context for a later `--context last`.
pub(super) fn save_context(client: &Client, target: &Target<'_>, seen: &SavedContext) {
    if let Some(dir) = state_dir() {
        let name = key_hash(target.bucket, &target.name);
        // Ignore errors: the command itself has succeeded, and `--context last` reports a missing
        // context.
        let _ = append_context_line(&dir.join("contexts"), client.cluster(), &name, seen);
    }
}

/// Returns a key's saved context, or `None` if the key did not exist. Fails if no usable context is saved.
fn read_saved_context(client: &Client, target: &Target<'_>) -> Result<Option<Context>, Failure> {
    let (bucket, key) = (target.bucket, &target.name);
    let path = state_dir().map(|dir| dir.join("contexts"));
    let text = path.and_then(|path| fs::read_to_string(path).ok());
    let found = find_saved_context(
        text.as_deref().unwrap_or_default(),
        client.cluster(),
        &key_hash(bucket, key),
    );
    let shown = format_key_and_sort(key);
    let why = match found {
        Ok(SavedContext::Complete(context)) => return Ok(Some(context)),
        Ok(SavedContext::KeyAbsent) => return Ok(None),
        Ok(SavedContext::UnseenSiblings) => {
            format!("key {shown} has values that you have not read yet")
        }
        Err(MissingContextReason::NotSaved) => format!("no context is saved for key {shown}"),
        Err(MissingContextReason::OtherCluster) => {
            format!("the saved context for key {shown} belongs to another cluster")
        }
    };
    let sort = target.has_sort.then(|| format!(" --sort {}", quote_shell_argument(&key.sort)));
    let bucket = quote_shell_argument(bucket.as_bytes());
    let key = quote_shell_argument(&key.key) + &sort.unwrap_or_default();
    let message = format!("{why}: read it first, with {} get {bucket} {key}", program_path());
    Err(Failure {
        advice: Some(
            "you can also print a context with get --show-context, and pass it to --context \
             instead of `last`"
                .to_owned(),
        ),
        ..Failure::new(ErrorCode::BadContext, message)
    })
}

/// Why `--context last` finds no usable causal context for a key.
#[derive(Debug, PartialEq, Eq)]
enum MissingContextReason {
    NotSaved,
    OtherCluster,
}

fn key_hash(bucket: &str, key: &Name) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("quorate 2026 last context");
    hasher.update(&(bucket.len() as u64).to_le_bytes());
    hasher.update(bucket.as_bytes());
    hasher.update(&quorate_wire::record_name::encode_key_and_sort(&key.key, &key.sort));
    hex(&hasher.finalize().as_bytes()[..16])
}

/// Finds the newest line for a key. Each line has the form `CLUSTER_ID KEY_HASH CONTEXT`.
fn find_saved_context(
    text: &str,
    cluster: u128,
    name: &str,
) -> Result<SavedContext, MissingContextReason> {
    let cluster = format!("{cluster:032x}");
    let mut missing = MissingContextReason::NotSaved;
    for line in text.lines().rev() {
        let mut words = line.split(' ');
        let of = words.next();
        let key = words.next();
        let seen = words.next();
        if key != Some(name) {
            continue;
        }
        if of != Some(&cluster) {
            missing = MissingContextReason::OtherCluster;
            continue;
        }
        return match seen {
            Some("nothing") => Ok(SavedContext::KeyAbsent),
            Some("part") => Ok(SavedContext::UnseenSiblings),
            text => {
                let context = text.and_then(|text| Context::from_text(text).ok());
                context.map(SavedContext::Complete).ok_or(MissingContextReason::NotSaved)
            }
        };
    }
    Err(missing)
}

fn append_context_line(
    path: &Path,
    cluster: u128,
    name: &str,
    seen: &SavedContext,
) -> io::Result<()> {
    let seen = match seen {
        SavedContext::Complete(context) => context.to_text(),
        SavedContext::KeyAbsent => "nothing".to_owned(),
        SavedContext::UnseenSiblings => "part".to_owned(),
    };
    let line = format!("{cluster:032x} {name} {seen}\n");
    let mut file = OpenOptions::new();
    let file = file.create(true).append(true).mode(0o600).open(path);
    let mut file = file?;
    file.write_all(line.as_bytes())?;
    if file.metadata()?.len() <= CONTEXT_FILE_BYTES_MAX as u64 {
        return Ok(());
    }
    let kept = keep_newest_line_per_key(&fs::read_to_string(path)?, CONTEXT_FILE_BYTES_MAX / 2);
    replace_file(path, kept.as_bytes(), 0o600)
}

/// Compacts the file's text: keeps only the newest line for each key, and drops the oldest of these
/// until the rest fits into `bytes_max`.
fn keep_newest_line_per_key(text: &str, bytes_max: usize) -> String {
    let mut known = BTreeSet::new();
    let mut bytes = 0;
    let lines = text.lines().rev();
    let lines = lines.filter(|line| known.insert(line.rsplit_once(' ').map(|(key, _)| key)));
    let fits = |line: &&str| {
        bytes += line.len() + 1;
        bytes <= bytes_max
    };
    let mut kept: Vec<&str> = lines.take_while(fits).collect();
    kept.reverse();
    // The empty element makes the last line end with a newline, too.
    kept.push("");
    kept.join("\n")
}

/// Parses the argument of `--context`. For `last`, returns `None` if the key did not exist.
pub(super) fn parse_context(
    text: &str,
    client: &Client,
    target: &Target<'_>,
) -> Result<Option<Context>, Failure> {
    if text == "last" {
        return read_saved_context(client, target);
    }
    let context = Context::from_text(text);
    context.map(Some).map_err(|error| Failure::new(ErrorCode::BadContext, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete(text: &str) -> SavedContext {
        SavedContext::Complete(Context::from_text(text).unwrap())
    }

    #[test]
    fn newest_context_wins_per_key_and_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contexts");
        let k = key_hash("b", &"k".into());
        let l = key_hash("b", &"l".into());
        assert_ne!(k, key_hash("bk", &"".into()));
        for (cluster, key, seen) in [
            (1, &k, complete("AAAA")),
            (1, &l, SavedContext::UnseenSiblings),
            (1, &k, complete("BBBB")),
            (2, &k, SavedContext::KeyAbsent),
        ] {
            append_context_line(&path, cluster, key, &seen).unwrap();
        }
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(find_saved_context(&text, 1, &k), Ok(complete("BBBB")));
        assert_eq!(find_saved_context(&text, 1, &l), Ok(SavedContext::UnseenSiblings));
        assert_eq!(find_saved_context(&text, 2, &k), Ok(SavedContext::KeyAbsent));
        assert_eq!(find_saved_context(&text, 3, &k), Err(MissingContextReason::OtherCluster));
        assert_eq!(
            find_saved_context(&text, 1, &key_hash("b", &"m".into())),
            Err(MissingContextReason::NotSaved)
        );
    }

    #[test]
    fn context_file_stays_bounded_and_valid_under_concurrency() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contexts");
        let context = complete(&"A".repeat(400));
        std::thread::scope(|scope| {
            for writer in 0..4_u8 {
                let path = &path;
                let context = &context;
                scope.spawn(move || {
                    for key in 0..200_u8 {
                        append_context_line(
                            path,
                            1,
                            &key_hash("b", &Name::from_key(vec![writer, key])),
                            context,
                        )
                        .unwrap();
                    }
                });
            }
        });
        let last = key_hash("b", &"last".into());
        append_context_line(&path, 1, &last, &context).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.len() <= CONTEXT_FILE_BYTES_MAX, "{}", text.len());
        assert!(text.lines().all(|line| line.split(' ').count() == 3));
        assert_eq!(find_saved_context(&text, 1, &last), Ok(context));
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
