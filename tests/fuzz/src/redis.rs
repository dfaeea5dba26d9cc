//! Fuzzes Redis commands, Lua scripts and RDB snapshots.

use std::{fs, io::BufReader, sync::Arc};

use bytes::{Bytes, BytesMut};
use quorate_harness::workspace;
use quorate_redis::{
    CommandEnv,
    command::{COMMANDS, lookup_and_check_arity},
    rdb::{RdbImportSettings, SnapshotEntry, SnapshotReader},
    resp::{Argv, Encoder, Parser, Reply},
    script::{Script, ScriptCall},
    value::{KeyState, Value},
};

use crate::seed_requests::NOW_MS;

/// The size limit of values and replies. Larger ones would only slow the fuzzer down.
const BYTES_MAX: usize = 10_000;

/// Checks that parsing is independent of read boundaries, and that every resulting value round-trips.
pub(crate) fn resp(input: &[u8]) -> Option<()> {
    let whole = parse(input, usize::MAX);
    assert_eq!(whole, parse(input, 7));
    let mut state = KeyState::default();
    for args in whole.0 {
        let Ok(command) = lookup_and_check_arity(&args) else {
            continue;
        };
        let Some(step) = args.get(2..).and_then(|rest| command.to_key_command(rest)) else {
            continue;
        };
        encode(step.run(&mut state, &mut env()));
        check_storable(&state)?;
    }
    whole.1.is_none().then_some(())
}

/// Returns a seed for each combination of command and value type.
pub(crate) fn resp_seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![b"*3\r\n$3\r\nset\r\n$1\r\nk\r\n$1\r\n1\r\n".to_vec()];
    for command in COMMANDS {
        let arguments = " 1".repeat(command.arity.unsigned_abs() as usize - 1);
        for first in ["set", "sadd", "rpush", "hset k", "zadd k"] {
            seeds.push(format!("{first} 1 1\n{}{arguments}\n", command.name).into_bytes());
        }
    }
    seeds
}

/// Checks that a script terminates, leaves an encodable value, and changes nothing if it is read-only.
pub(crate) fn lua(input: &[u8]) -> Option<()> {
    let call = ScriptCall {
        script: Arc::new(Script::compile(Bytes::copy_from_slice(input)).ok()?),
        keys: vec!["k".into()],
        args: vec!["1".into(), "text".into()],
        read_only: input.ends_with(b";"),
    };
    let mut state = KeyState::default();
    encode(call.run(&mut state, &mut env()));
    assert!(call.may_write() || state == KeyState::default());
    check_storable(&state)
}

/// Checks that a snapshot converts to decodable values, for plain and sorted buckets. The checksum is
/// verified last, so it needs no fixing up.
pub(crate) fn rdb(input: &[u8]) -> Option<()> {
    let [plain, sorted] = [false, true].map(|is_sorted| {
        let target = RdbImportSettings {
            database: 0,
            is_sorted,
            is_document: false,
            value_bytes_max: BYTES_MAX,
            now_ms: NOW_MS,
        };
        convert(input, target)
    });
    assert_eq!(plain, sorted);
    plain
}

pub(crate) fn rdb_seeds() -> Vec<Vec<u8>> {
    let files = fs::read_dir(workspace().join("node/redis/snapshots")).unwrap();
    files
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "rdb"))
        .map(|path| fs::read(path).unwrap())
        .collect()
}

fn convert(snapshot: &[u8], target: RdbImportSettings) -> Option<()> {
    let mut reader = SnapshotReader::new(BufReader::with_capacity(61, snapshot)).ok()?;
    while let Some(entry) = reader.next_entry().ok()? {
        if let SnapshotEntry::Key(key) = entry {
            let converted = target.key_to_records(&mut reader, &key, |record| {
                assert!(record.value.len() <= target.value_bytes_max);
                assert!(Value::decode(&record.value).is_some());
            });
            converted.ok()?;
        }
    }
    Some(())
}

/// Parses a stream in chunks of this size. Returns the commands, and any error that ends the connection.
fn parse(input: &[u8], chunk_bytes: usize) -> (Vec<Argv>, Option<String>) {
    let mut parser = Parser::default();
    parser.authenticated = input.len().is_multiple_of(2);
    let mut commands = Vec::new();
    for chunk in input.chunks(chunk_bytes) {
        parser.buffer().extend_from_slice(chunk);
        while let Some(command) = parser.next_command().transpose() {
            match command {
                Ok(args) => commands.push(args),
                Err(error) => return (commands, Some(error)),
            }
        }
    }
    (commands, None)
}

fn env() -> CommandEnv {
    let mut env = CommandEnv::new(1);
    env.time_ms = Some(NOW_MS);
    env
}

fn encode(reply: Reply) {
    for version in [2, 3] {
        Encoder::new(reply.clone(), version).encode_next_chunk(&mut BytesMut::new(), BYTES_MAX);
    }
}

/// Checks that the value round-trips. Returns `None` if it exceeds [`BYTES_MAX`].
fn check_storable(state: &KeyState) -> Option<()> {
    if let Some(value) = &state.value {
        let stored = Some(value.encode()).filter(|stored| stored.len() <= BYTES_MAX)?;
        assert_eq!(Value::decode(&stored).as_ref(), Some(value));
    }
    Some(())
}
