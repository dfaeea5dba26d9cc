//! Remembers the last context of each key between runs, in the user's state directory.
//!
//! `--context last` needs the context of the last answer about a key. Each answer appends one line
//! to a file, and the newest line of a key counts. Concurrent commands need no lock: an append is a
//! single write, and a file that has grown too large is replaced as a whole. If such a race loses a
//! line, an older context remains, and a write with it replaces fewer versions, never more. Keys
//! are hashed, because they may be secret.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use quorate_client::{Client, Context};
use quorate_server::text::hex;
use quorate_wire::ErrorCode;

use crate::cli::{
    failure::Failure,
    terminal::quoting::{program, quote, show_key},
};

/// The size at which the file is rewritten. Half of it is kept.
const CONTEXTS_BYTES_MAX: usize = 64 << 10;

/// What the last answer about a key contained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// All values that this context covers.
    All(Context),
    /// No value.
    Nothing,
    /// Only some of the values that its context covers.
    Part,
}

/// The state directory, which is created if necessary.
pub(crate) fn dir() -> Option<PathBuf> {
    let state = env::var_os("XDG_STATE_HOME").filter(|path| !path.is_empty());
    let state = state.map(PathBuf::from);
    let state = state.or_else(|| Some(env::home_dir()?.join(".local/state")))?;
    let dir = state.join("quorate");
    fs::create_dir_all(&dir).ok()?;
    Some(dir)
}

/// Remembers the last answer about a key.
pub(crate) fn remember(client: &Client, bucket: &str, key: &[u8], seen: &Seen) {
    if let Some(dir) = dir() {
        let name = name(bucket, key);
        // Ignore errors: the command itself has succeeded, and `--context last` reports a missing
        // context.
        let _ = append(&dir.join("contexts"), client.cluster(), &name, seen);
    }
}

/// The context of the last answer about a key. None if the key had no value.
pub(crate) fn last(client: &Client, bucket: &str, key: &[u8]) -> Result<Option<Context>, Failure> {
    let path = dir().map(|dir| dir.join("contexts"));
    let text = path.and_then(|path| fs::read_to_string(path).ok());
    let found = find(
        text.as_deref().unwrap_or_default(),
        client.cluster(),
        &name(bucket, key),
    );
    let shown = show_key(key);
    let why = match found {
        Ok(Seen::All(context)) => return Ok(Some(context)),
        Ok(Seen::Nothing) => return Ok(None),
        Ok(Seen::Part) => format!("key {shown} has values that you have not read yet"),
        Err(Missing::Unknown) => format!("there is no last context of key {shown}"),
        Err(Missing::Foreign) => format!("the last context of key {shown} is of another cluster"),
    };
    let (bucket, key) = (quote(bucket.as_bytes()), quote(key));
    let message = format!(
        "{why}: read it first, with {} get {bucket} {key}",
        program()
    );
    Err(Failure::new(ErrorCode::BadContext, message))
}

/// Why there is no last context.
#[derive(Debug, PartialEq, Eq)]
enum Missing {
    Unknown,
    Foreign,
}

fn name(bucket: &str, key: &[u8]) -> String {
    let mut hasher = blake3::Hasher::new_derive_key("quorate 2026 last context");
    hasher.update(&(bucket.len() as u64).to_le_bytes());
    hasher.update(bucket.as_bytes());
    hasher.update(key);
    hex(&hasher.finalize().as_bytes()[..16])
}

/// Finds the newest line for a key. A line has the cluster, the hash of the key, and what was seen.
fn find(text: &str, cluster: u128, name: &str) -> Result<Seen, Missing> {
    let cluster = format!("{cluster:032x}");
    let mut missing = Missing::Unknown;
    for line in text.lines().rev() {
        let mut words = line.split(' ');
        let (of, key, seen) = (words.next(), words.next(), words.next());
        if key != Some(name) {
            continue;
        }
        if of != Some(&cluster) {
            missing = Missing::Foreign;
            continue;
        }
        return match seen {
            Some("nothing") => Ok(Seen::Nothing),
            Some("part") => Ok(Seen::Part),
            text => {
                let context = text.and_then(|text| Context::from_text(text).ok());
                context.map(Seen::All).ok_or(Missing::Unknown)
            }
        };
    }
    Err(missing)
}

fn append(path: &Path, cluster: u128, name: &str, seen: &Seen) -> io::Result<()> {
    let seen = match seen {
        Seen::All(context) => context.to_text(),
        Seen::Nothing => "nothing".to_owned(),
        Seen::Part => "part".to_owned(),
    };
    let line = format!("{cluster:032x} {name} {seen}\n");
    let mut file = OpenOptions::new();
    let file = file.create(true).append(true).mode(0o600).open(path);
    let mut file = file?;
    file.write_all(line.as_bytes())?;
    if file.metadata()?.len() <= CONTEXTS_BYTES_MAX as u64 {
        return Ok(());
    }
    let kept = newest(&fs::read_to_string(path)?, CONTEXTS_BYTES_MAX / 2);
    let next = path.with_extension(std::process::id().to_string());
    let mut file = OpenOptions::new();
    let file = file.create_new(true).write(true).mode(0o600).open(&next);
    file?.write_all(kept.as_bytes())?;
    fs::rename(next, path)
}

/// The newest line of each key, as many as fit into `bytes_max`.
fn newest(text: &str, bytes_max: usize) -> String {
    let (mut known, mut bytes) = (BTreeSet::new(), 0);
    let lines = text.lines().rev();
    let lines = lines.filter(|line| known.insert(line.rsplit_once(' ').map(|(key, _)| key)));
    let fits = |line: &&str| {
        bytes += line.len() + 1;
        bytes <= bytes_max
    };
    let mut kept: Vec<&str> = lines.take_while(fits).collect();
    kept.reverse();
    // So that the last line ends with a newline, too.
    kept.push("");
    kept.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(text: &str) -> Seen {
        Seen::All(Context::from_text(text).unwrap())
    }

    #[test]
    fn the_last_answer_about_a_key_counts_and_other_clusters_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contexts");
        let (k, l) = (name("b", b"k"), name("b", b"l"));
        assert_ne!(k, name("bk", b""));
        for (cluster, key, seen) in [
            (1, &k, seen("AAAA")),
            (1, &l, Seen::Part),
            (1, &k, seen("BBBB")),
            (2, &k, Seen::Nothing),
        ] {
            append(&path, cluster, key, &seen).unwrap();
        }
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(find(&text, 1, &k), Ok(seen("BBBB")));
        assert_eq!(find(&text, 1, &l), Ok(Seen::Part));
        assert_eq!(find(&text, 2, &k), Ok(Seen::Nothing));
        assert_eq!(find(&text, 3, &k), Err(Missing::Foreign));
        assert_eq!(find(&text, 1, &name("b", b"m")), Err(Missing::Unknown));
    }

    #[test]
    fn the_file_stays_small_private_and_whole_while_many_write_it() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contexts");
        let context = seen(&"A".repeat(400));
        std::thread::scope(|scope| {
            for writer in 0..4_u8 {
                let (path, context) = (&path, &context);
                scope.spawn(move || {
                    for key in 0..200_u8 {
                        // Two threads may replace the file at the same time; then one of them finds
                        // it missing.
                        let _ = append(path, 1, &name("b", &[writer, key]), context);
                    }
                });
            }
        });
        let last = name("b", b"last");
        append(&path, 1, &last, &context).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.len() <= CONTEXTS_BYTES_MAX, "{}", text.len());
        assert!(text.lines().all(|line| line.split(' ').count() == 3));
        assert_eq!(find(&text, 1, &last), Ok(context));
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
