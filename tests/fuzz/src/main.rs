//! Runs the target that `QUORATE_FUZZ` names under libFuzzer. If `QUORATE_SEEDS` names a directory, the
//! target's first inputs are written there.

#![no_main]

use std::{env, fs, ops::Range, path::Path, sync::LazyLock};

use bytes::Bytes;
use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use quorate_fuzz::{FuzzTarget, TARGETS};
use serde::de::IgnoredAny;

/// The targets whose inputs are sequences of MessagePack values.
const MSGPACK_TARGETS: [&str; 3] = ["client", "peer", "cursor"];

static TARGET: LazyLock<&FuzzTarget> = LazyLock::new(|| {
    let name = env::var("QUORATE_FUZZ").unwrap_or_default();
    let target = TARGETS.iter().find(|target| target.name == name);
    target.expect("QUORATE_FUZZ names a target")
});

fuzz_target!(init: write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});

fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    if MSGPACK_TARGETS.contains(&TARGET.name)
        && seed.is_multiple_of(2)
        && let Some(changed) = mutate_msgpack_value(&data[..size], seed as usize / 2)
        && changed.len() <= size_max
    {
        data[..changed.len()].copy_from_slice(&changed);
        changed.len()
    } else {
        fuzzer_mutate(data, size, size_max)
    }
});

fn write_seeds() {
    let Some(dir) = env::var_os("QUORATE_SEEDS") else {
        return;
    };
    fs::create_dir_all(&dir).expect("the directory can be made");
    for (number, input) in TARGET.inputs().iter().enumerate() {
        let path = Path::new(&dir).join(format!("seed-{number}"));
        fs::write(path, input).expect("the directory can be written");
    }
}

/// Replaces one MessagePack value. libFuzzer's own mutations rarely keep the encoding valid when resizing.
fn mutate_msgpack_value(input: &[u8], random: usize) -> Option<Vec<u8>> {
    let values = value_ranges(input)?;
    let range = values[random.checked_rem(values.len())?].clone();
    let random = random / values.len();
    let value = match input[range.start] {
        marker @ (0xc2 | 0xc3) => vec![marker ^ 1], // false and true
        0xc4..=0xc6 => {
            let mut bytes = rmp_serde::from_slice::<Bytes>(&input[range.clone()]).ok()?.to_vec();
            let size = bytes.len();
            bytes.resize(size + 32, 0);
            let size = fuzzer_mutate(&mut bytes, size, size + 32);
            rmp_serde::to_vec(&Bytes::copy_from_slice(&bytes[..size])).ok()?
        }
        _ => {
            let numbers = [0, 1, 2, 3, 0xff, 0xffff, 0xffff_ffff, 1 << 48, 1 << 63, u64::MAX];
            rmp_serde::to_vec(&numbers[random % numbers.len()]).ok()?
        }
    };
    Some([&input[..range.start], &value, &input[range.end..]].concat())
}

/// Returns the byte ranges of all scalar values except strings, which are mostly field names.
fn value_ranges(input: &[u8]) -> Option<Vec<Range<usize>>> {
    let mut values = Vec::new();
    let mut rest = input;
    while let Some(&marker) = rest.first() {
        let start = input.len() - rest.len();
        match marker {
            // Skip the header of a map or an array.
            0x80..=0x9f => rest = &rest[1..],
            0xdc | 0xde => rest = rest.get(3..)?,
            _ => {
                rmp_serde::from_read::<_, IgnoredAny>(&mut rest).ok()?;
                if !matches!(marker, 0xa0..=0xbf | 0xd9) {
                    values.push(start..input.len() - rest.len());
                }
            }
        }
    }
    Some(values)
}
