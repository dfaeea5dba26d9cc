//! Fuzzes the files that a user may get from somebody else: backups, and each format of `import`.
//!
//! The first byte of an input says what the rest is:
//!
//! | byte | rest |
//! |---|---|
//! | `m` | a manifest, without its optional checksum |
//! | `b` | the text of a backup's record file, a zero byte, and the text of its index |
//! | `c`, `i` | the same, but the record file or the index does not have the hash in the manifest |
//! | `z` | like `c`, but the record file is taken as compressed already |
//! | any other | a file to import; the byte selects the options, and whether to compress the file |

use std::{fs, io::Write as _, path::Path};

use flate2::{Compression, write::GzEncoder};
use quorate_bulk::{
    backup::read_backup_offline,
    import::{InputOptions, LineFormat, offline_read::read_import_offline},
};

use crate::redis;

/// The format, the key's field, the sort key's field, and the width of sort keys.
type ImportOptions = (Option<LineFormat>, Option<&'static str>, Option<&'static str>, Option<u8>);

const IMPORT_OPTIONS: [ImportOptions; 8] = [
    (None, None, None, None),
    (None, Some("id"), None, None),
    (None, Some("/a/0/b"), Some("s"), Some(4)),
    (Some(LineFormat::Jsonl), None, None, None),
    (Some(LineFormat::Tsv), None, None, None),
    (Some(LineFormat::Tsv), Some("id"), Some("s"), None),
    (Some(LineFormat::Csv), Some("id"), None, None),
    (Some(LineFormat::Csv), Some("id"), Some("s"), Some(4)),
];
const COMPRESSED: u8 = 8;

const RECORDS: &str = concat!(
    r#"{"key":"k","sort":"s","siblings":[{"value":"v","expires_at_ms":7},{"value_base64":"/w=="}]}"#,
    "\n",
    r#"{"key":"d","siblings":[{"value":"{\"a\":0}","content_type":"a/b"}],"conflicts":{"/a":[1,[2]]}}"#,
    "\n",
    r#"{"key_base64":"/w==","siblings":[]}"#,
    "\n",
);
const INDEX: &str = concat!(
    r#"{"at":0,"keys":[{"key":"k","sort":"s","hash":1},{"key":"d","hash":2},"#,
    r#"{"key_base64":"/w==","hash":0}]}"#,
    "\n",
    r#"{"at":999,"keys":[]}"#,
    "\n",
);

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let (&kind, rest) = input.split_first()?;
    let records = match kind {
        b'm' => return read_backup(&[("backup.json", rest)]).map(drop),
        b'b' | b'c' | b'i' | b'z' => read_record_file(kind, rest)?,
        _ => {
            let (format, key, sort, sort_width) =
                IMPORT_OPTIONS[usize::from(kind) % IMPORT_OPTIONS.len()];
            let has_numbers = format == Some(LineFormat::Csv) && sort.is_some();
            let options = InputOptions {
                format,
                key: key.map(str::to_owned),
                sort: sort.map(str::to_owned),
                sort_width,
                number_columns: has_numbers.then(|| "n".to_owned()).into_iter().collect(),
                database: None,
            };
            let file = if kind & COMPRESSED == 0 { rest.to_vec() } else { compress(rest) };
            read_import_offline(options, file)?
        }
    };
    (records > 0).then_some(())
}

/// Returns the number of intact records. Checks that the manifest names no file outside its directory.
fn read_backup(files: &[(&str, &[u8])]) -> Option<usize> {
    // A manifest can name a base beside its own directory, which must not be another run's backup.
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("backup");
    fs::create_dir(&directory).unwrap();
    for (name, content) in files {
        fs::write(directory.join(name), content).unwrap();
    }
    let (listed, intact) = read_backup_offline(&directory)?;
    for file in listed {
        assert!(Path::new(&file).file_name().is_some_and(|name| name == file.as_str()), "{file:?}");
    }
    Some(intact)
}

fn read_record_file(kind: u8, input: &[u8]) -> Option<usize> {
    let (records, index) = input.split_at(input.iter().rposition(|byte| *byte == 0)?);
    let count = index.windows(6).filter(|text| text == br#""hash""#).count();
    let records = if kind == b'z' { records.to_vec() } else { compress(records) };
    let index = compress(&index[1..]);
    let hash = |file: &[u8], is_intact| blake3::hash(if is_intact { file } else { b"" });
    let manifest = format!(
        r#"{{"format":1,"quorate":"0.5.0","id":"1","cluster":"2","seed":3,"began":"2026-01-01T00:00:00Z",
        "chosen":["a"],"buckets":[{{"settings":{{"name":"a","n":3,"r":2,"w":2,"pr":0,"pw":0,"sloppy":true,
        "mode":"siblings","ttl_ms":0,"value_bytes_max":9,"siblings_warn":1,"siblings_max":2}},"keys":1,
        "read":1,"siblings":1,"bytes":2,"files":[{{"name":"a.1","records":{count},"bytes":{},
        "blake3":"{}","keys_blake3":"{}"}}]}}]}}"#,
        records.len(),
        hash(&records, matches!(kind, b'b' | b'i')),
        hash(&index, kind != b'i'),
    );
    let files =
        [("backup.json", manifest.as_bytes()), ("a.1.jsonl.gz", &records), ("a.1.keys.gz", &index)];
    Some(read_backup(&files).expect("the manifest is valid"))
}

fn compress(text: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text).unwrap();
    encoder.finish().unwrap()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let json = "{\"id\":\"é\",\"a\":[{\"b\":1}],\"s\":-1.50}\r\n{\"id\":7,\"s\":\"2\"}\n";
    let csv = "\u{feff}id,s,n\r\na,-1.5,+07\n\"b\"\"\",2,\nc,3\n\"d\ne\",4,1e3\n";
    let texts = [RECORDS, json, json, RECORDS, "k\tv\n", "id\ts\na\t10\nb\t9\n", csv, csv];
    let mut seeds = Vec::new();
    for (kind, text) in (0..).zip(texts) {
        seeds.push([&[kind], text.as_bytes()].concat());
    }
    seeds.push([&[COMPRESSED], RECORDS.as_bytes()].concat());
    seeds.push([&[0], &compress(RECORDS.as_bytes())[..]].concat());
    seeds.extend(redis::rdb_seeds().iter().map(|snapshot| [&[0], &snapshot[..]].concat()));
    seeds.extend(["b", "c", "i"].map(|kind| format!("{kind}{RECORDS}\0{INDEX}").into_bytes()));
    // A stored block, whose text the fuzzer can change.
    let mut stored = GzEncoder::new(b"z".to_vec(), Compression::none());
    stored.write_all(RECORDS.as_bytes()).unwrap();
    seeds.push([&stored.finish().unwrap()[..], b"\0", INDEX.as_bytes()].concat());
    seeds
}
