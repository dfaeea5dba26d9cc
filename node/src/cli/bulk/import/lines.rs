//! Reads keys and values from the lines of a file.
//!
//! In jsonl, a line is either a record as `export` writes it, or a value with its key in one field.
//! In tsv, a line has key, tab and value; further tabs belong to the value. In csv, the first line
//! names the columns, and each other row becomes a JSON object. With `--key`, tsv is read like csv.
//! Columns that are missing at the end of a row are empty. A cell is text, unless `--number` names its
//! column.
//!
//! A line ends with LF or CRLF, and its other bytes are not changed. A byte order mark and empty
//! lines are skipped. Files in UTF-16 or with CR alone are refused as a whole, because their lines
//! would be misread.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Read},
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use quorate_core::storage::{index, json};
use quorate_wire::{Name, TermKind};
use serde_json::json;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::cli::{
    bulk::record::{BulkRecord, BulkSibling},
    failure::Failure,
};

/// The number of lines that are read ahead.
const QUEUE: usize = 1_024;
/// The bytes that are read ahead, besides one line.
const QUEUE_BYTES: usize = 4 << 20;
/// The most that is read for one row of a table. A quote that is never closed would take the whole file.
const ROW_BYTES_MAX: usize = 5 << 20;
/// The bytes with which some editors begin UTF-8 files.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Empty lines that are appended to csv input, to detect a quote that is never closed. The parser
/// skips them, unless an open quote makes them part of the last field.
const TABLE_END: &str = "\n\r\r\n\n\r\r\r\n";

/// The format of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LineFormat {
    /// One JSON object per line.
    Jsonl,
    /// Key, tab, value.
    Tsv,
    /// Comma-separated values with a header line.
    Csv,
}

impl LineFormat {
    /// Guesses the format from the beginning of a file and its name.
    pub(crate) fn guess(begin: &[u8], file: &Path) -> Result<Self, Failure> {
        let begin = begin.strip_prefix(BYTE_ORDER_MARK).unwrap_or(begin);
        let begin = begin.trim_ascii_start();
        let first = begin.split(|byte| *byte == b'\n').next();
        if first.is_some_and(is_utf16) {
            Err(utf16())
        } else if begin.starts_with(b"{") || begin.is_empty() {
            Ok(Self::Jsonl)
        } else if file
            .extension()
            .is_some_and(|ending| ending.eq_ignore_ascii_case("csv"))
        {
            Ok(Self::Csv)
        } else if first.is_some_and(|line| line.contains(&b'\t')) {
            Ok(Self::Tsv)
        } else if begin.starts_with(b"[") {
            let message = "a JSON array cannot be imported; convert it to one object per line \
                with `jq -c '.[]'`";
            Err(Failure::usage(message))
        } else {
            let message = "cannot detect the format from the first line; specify it with --format";
            Err(Failure::usage(message))
        }
    }
}

/// One line of input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImportLine {
    /// The number of the line, from 1.
    pub(crate) number: u64,
    pub(crate) key: Name,
    /// Empty in a record.
    pub(crate) value: Bytes,
    /// The values of a record. Its text is not kept, because that may be six times as long.
    pub(crate) siblings: Vec<BulkSibling>,
}

impl ImportLine {
    pub(super) const fn of_value(number: u64, key: Name, value: Bytes) -> Self {
        Self {
            number,
            key,
            value,
            siblings: Vec::new(),
        }
    }

    pub(super) fn of_record(number: u64, record: BulkRecord) -> Self {
        Self {
            number,
            key: record.key,
            value: Bytes::new(),
            siblings: record.siblings,
        }
    }

    fn bytes(&self) -> usize {
        let siblings = self
            .siblings
            .iter()
            .map(|sibling| size_of::<BulkSibling>() + sibling.bytes());
        self.key.bytes() + self.value.len() + siblings.sum::<usize>()
    }

    /// Returns about how much memory the line takes, in KiB.
    pub(crate) fn kib(&self) -> u32 {
        u32::try_from(1 + self.bytes() / 1024).unwrap_or(u32::MAX)
    }

    /// Returns a hash of the key and the sort key.
    pub(crate) fn key_hash(&self) -> u64 {
        xxh3_64_with_seed(&self.key.sort, xxh3_64(&self.key.key))
    }
}

/// A line that cannot be stored.
#[derive(Debug)]
pub(crate) struct BadLine {
    pub(crate) number: u64,
    pub(crate) message: String,
}

/// Parses lines into keys and values.
#[derive(Clone, Debug)]
pub(crate) struct LineReader {
    pub(crate) format: LineFormat,
    /// The field or column that contains the key. If `None`, jsonl lines are records from `export`, and
    /// tsv has no header line.
    pub(crate) field: Option<String>,
    /// The field or column that contains the sort key.
    pub(crate) sort: Option<String>,
    /// The columns that contain numbers.
    pub(crate) numbers: Vec<String>,
    /// The maximum length of a line in bytes. A longer value could not be stored.
    pub(crate) bytes_max: usize,
}

/// A line, a line that is invalid, or the error that ended the input.
pub(crate) type LineResult = Result<Result<ImportLine, BadLine>, Failure>;

/// The reading thread's end of the queue of lines.
pub(super) struct LineSender {
    queue: mpsc::Sender<LineResult>,
    /// The bytes that were sent since the queue was last seen empty.
    bytes: usize,
}

impl LineSender {
    pub(super) fn channel() -> (Self, mpsc::Receiver<LineResult>) {
        let (queue, lines) = mpsc::channel(QUEUE);
        (Self { queue, bytes: 0 }, lines)
    }

    /// Queues a line, and blocks until there is room to read another.
    pub(super) fn send(&mut self, line: LineResult) {
        self.bytes += match &line {
            Ok(Ok(line)) => line.bytes(),
            Ok(Err(bad)) => bad.message.len(),
            Err(_) => 0,
        };
        let _ = self.queue.blocking_send(line);
        if self.bytes >= QUEUE_BYTES {
            while self.queue.capacity() < QUEUE && self.is_open() {
                std::thread::sleep(Duration::from_millis(1));
            }
            self.bytes = 0;
        }
    }

    fn send_parsed(&mut self, number: u64, parsed: Result<ImportLine, String>) {
        self.send(Ok(parsed.map_err(|message| BadLine { number, message })));
    }

    /// False once the import has stopped.
    pub(super) fn is_open(&self) -> bool {
        !self.queue.is_closed()
    }
}

impl LineReader {
    /// Whether the input is the output of `export`, in which each line holds a key with all its siblings.
    pub(crate) fn has_records(&self) -> bool {
        self.format == LineFormat::Jsonl && self.field.is_none()
    }

    /// Reads all lines in a thread of its own, because reading may block. Stops when the receiver
    /// is dropped.
    pub(crate) fn read(self, input: Box<dyn BufRead + Send>) -> mpsc::Receiver<LineResult> {
        let (mut sender, lines) = LineSender::channel();
        std::thread::spawn(move || {
            let ended = match self.format {
                LineFormat::Csv => self.each_row(input, &mut sender),
                LineFormat::Tsv if self.field.is_some() => self.each_row(input, &mut sender),
                LineFormat::Jsonl | LineFormat::Tsv => self.each(input, &mut sender),
            };
            if let Err(error) = ended {
                sender.send(Err(error));
            }
        });
        lines
    }

    fn each(
        &self,
        mut input: Box<dyn BufRead + Send>,
        sender: &mut LineSender,
    ) -> Result<(), Failure> {
        let mut number = 0;
        while sender.is_open() {
            let mut line = Vec::new();
            let length = read_line(&mut *input, &mut line, self.bytes_max)?;
            if length == 0 {
                return Ok(());
            }
            number += 1;
            if number == 1 {
                let newline = (line.len() as u64) < length && line.len() <= self.bytes_max;
                self.check_encoding(&line, newline)?;
                if line.starts_with(BYTE_ORDER_MARK) {
                    line.drain(..BYTE_ORDER_MARK.len());
                }
            }
            let most = self.bytes_max;
            let parsed = if line.len() > most {
                Err(format!("the line is longer than {most} bytes"))
            } else {
                line.truncate(line.strip_suffix(b"\r").map_or(line.len(), <[u8]>::len));
                let blank = match self.format {
                    LineFormat::Jsonl => line.trim_ascii().is_empty(),
                    LineFormat::Tsv | LineFormat::Csv => line.is_empty(),
                };
                if blank {
                    continue;
                }
                self.parse(number, line.into())
            };
            sender.send_parsed(number, parsed);
        }
        Ok(())
    }

    /// Reads csv, or tsv with named columns. A quoted field of csv may span several lines.
    fn each_row(
        &self,
        mut input: Box<dyn BufRead + Send>,
        sender: &mut LineSender,
    ) -> Result<(), Failure> {
        let first = input.fill_buf()?;
        if is_utf16(&first[..first.len().min(64)]) {
            return Err(utf16());
        }
        if first.starts_with(BYTE_ORDER_MARK) {
            input.consume(BYTE_ORDER_MARK.len());
        }
        let mut dialect = csv::ReaderBuilder::new();
        dialect.flexible(true);
        if self.format == LineFormat::Tsv {
            dialect.delimiter(b'\t').quoting(false);
        }
        let mut table =
            dialect.from_reader(RowLimit::new(Box::new(input.chain(TABLE_END.as_bytes()))));
        let unread = |error: csv::Error| Failure::usage(error.to_string());
        let names = table.headers().map_err(unread)?.clone();
        if table.get_ref().is_cut {
            return Err(Failure::usage(format!(
                "the first line is longer than {ROW_BYTES_MAX} bytes; nothing was imported"
            )));
        }
        check_distinct(&names)?;
        let column = |field: &str| column_of(&names, field);
        let key = column(self.field.as_deref().unwrap_or_default())?;
        let sort = self.sort.as_deref().map(column).transpose()?;
        let numbers = self.numbers.iter().map(|name| column(name));
        let numbers = numbers.collect::<Result<Vec<_>, _>>()?;
        let mut cells = csv::ByteRecord::new();
        // What earlier parsers have read. A row that is too long ends its parser.
        let mut lines_before = 0;
        while sender.is_open() {
            table.get_mut().left = ROW_BYTES_MAX;
            let has_row = table.read_byte_record(&mut cells).map_err(unread)?;
            let end = table.position().clone();
            let number = lines_before + cells.position().unwrap_or(&end).line();
            let is_cut = table.get_ref().is_cut;
            if cells.as_slice().ends_with(TABLE_END.as_bytes())
                || is_cut && cells.as_slice().contains(&b'\n')
            {
                let message = "a quote is never closed, so the rest of the file was not imported";
                sender.send_parsed(number, Err(message.to_owned()));
                break;
            } else if is_cut {
                sender.send_parsed(
                    number,
                    Err(format!("the row is longer than {ROW_BYTES_MAX} bytes")),
                );
                let mut input = table.into_inner().input;
                lines_before += end.line();
                read_line(&mut *input, &mut Vec::new(), 0)?;
                table = dialect.has_headers(false).from_reader(RowLimit::new(input));
            } else if has_row {
                let parsed = text_row(&names, &cells).and_then(|row| {
                    Ok(ImportLine::of_value(
                        number,
                        name_in(&names, &row, key, sort)?,
                        object(&names, &row, &numbers)?,
                    ))
                });
                sender.send_parsed(number, parsed);
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Checks the encoding by the first line, and refuses the file before anything is stored.
    /// `newline` says whether that line ended with LF.
    fn check_encoding(&self, first: &[u8], newline: bool) -> Result<(), Failure> {
        if is_utf16(first) {
            return Err(utf16());
        }
        let mut lines = first.split(|byte| *byte == b'\r');
        let is_line = |part: &[u8]| self.parse(1, Bytes::copy_from_slice(part)).is_ok();
        if !newline && lines.next().is_some_and(is_line) && lines.next().is_some_and(is_line) {
            return Err(Failure::usage(
                "the input has lines that end with CR alone, which is not supported; nothing was \
                 imported. To convert it: tr '\\r' '\\n' < FILE",
            ));
        }
        Ok(())
    }

    fn parse(&self, number: u64, line: Bytes) -> Result<ImportLine, String> {
        let key = match (self.format, &self.field) {
            (LineFormat::Jsonl, Some(field)) => {
                let sort = self
                    .sort
                    .as_ref()
                    .map(|sort| field_of(sort, &line))
                    .transpose()?;
                Name::new(field_of(field, &line)?, sort.unwrap_or_default())
            }
            (LineFormat::Jsonl, None) => {
                let record = BulkRecord::parse(&line);
                let advice = "the line is not in the format of `quorate export`; for other JSON, \
                    use --key to select the field that contains the key";
                let record = record.map_err(|error| format!("{advice}: {error}"))?;
                return Ok(ImportLine::of_record(number, record));
            }
            (LineFormat::Tsv | LineFormat::Csv, _) => {
                let tab = line.iter().position(|byte| *byte == b'\t');
                let tab = tab.ok_or("there is no tab between key and value")?;
                return match line.slice(..tab) {
                    key if key.is_empty() => Err("the key is empty".to_owned()),
                    key => Ok(ImportLine::of_value(
                        number,
                        Name::plain(key),
                        line.slice(tab + 1..),
                    )),
                };
            }
        };
        Ok(ImportLine::of_value(number, key, line))
    }
}

/// Decompresses the input if it begins like gzip.
pub(super) fn unzipped(mut input: Box<dyn BufRead + Send>) -> io::Result<Box<dyn BufRead + Send>> {
    if input.fill_buf()?.starts_with(b"\x1f\x8b") {
        input = Box::new(BufReader::new(MultiGzDecoder::new(input)));
    }
    Ok(input)
}

/// Returns the JSON pointer to the field of this name.
fn pointer_to(name: &str) -> String {
    format!("/{}", name.replace('~', "~0").replace('/', "~1"))
}

/// Returns the text or the digits of a field, which is given by its name or by a JSON pointer.
fn field_of(field: &str, line: &[u8]) -> Result<Bytes, String> {
    let pointer = if field.starts_with('/') {
        field.to_owned()
    } else {
        pointer_to(field)
    };
    let value = json::field(line, &pointer);
    let value = value.map_err(|error| format!("the line is not a JSON object: {error}"))?;
    let value = value.ok_or_else(|| format!("there is no field {field:?}"))?;
    match value.get().as_bytes() {
        [b'"', ..] => match serde_json::from_str::<String>(value.get()) {
            Ok(text) if text.is_empty() => Err(format!("field {field:?} is empty")),
            Ok(text) => Ok(text.into()),
            Err(error) => Err(format!("field {field:?} is not a valid string: {error}")),
        },
        // Keep the digits as written: as floating-point numbers, two long ids could become the
        // same key.
        digits @ [b'-' | b'0'..=b'9', ..] => Ok(Bytes::copy_from_slice(digits)),
        [b'{', ..] => Err(format!(
            "field {field:?} is an object; select one of its fields with a JSON pointer: \
             {pointer}/NAME"
        )),
        _ => Err(format!("field {field:?} must be a string or a number")),
    }
}

/// Ends the input of a csv parser after about `left` more bytes.
struct RowLimit {
    input: Box<dyn BufRead + Send>,
    left: usize,
    /// True if the parser has asked for more.
    is_cut: bool,
}

impl RowLimit {
    fn new(input: Box<dyn BufRead + Send>) -> Self {
        Self {
            input,
            left: ROW_BYTES_MAX,
            is_cut: false,
        }
    }
}

impl Read for RowLimit {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.is_cut |= self.left == 0;
        let length = if self.is_cut {
            0
        } else {
            self.input.read(buffer)?
        };
        self.left = self.left.saturating_sub(length);
        Ok(length)
    }
}

fn check_distinct(names: &csv::StringRecord) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    match names.iter().find(|name| !seen.insert(*name)) {
        Some(name) => Err(Failure::usage(format!(
            "the header contains column {name:?} twice; nothing was imported. Rename one of the \
             columns"
        ))),
        None => Ok(()),
    }
}

/// Returns the index of a column, which is given by its name or by a JSON pointer.
fn column_of(names: &csv::StringRecord, field: &str) -> Result<usize, Failure> {
    let at = names
        .iter()
        .position(|name| name == field || pointer_to(name) == field);
    at.ok_or_else(|| {
        let names = names.iter().collect::<Vec<_>>().join(", ");
        Failure::usage(format!("there is no column {field:?} among {names}"))
    })
}

/// Checks that a row is text, and that all its columns have names.
fn text_row(
    names: &csv::StringRecord,
    cells: &csv::ByteRecord,
) -> Result<csv::StringRecord, String> {
    if cells.len() > names.len() {
        return Err(format!(
            "the row has {} columns, but the header has only {}",
            cells.len(),
            names.len()
        ));
    }
    let texts: Result<_, _> = cells.iter().map(str::from_utf8).collect();
    texts.map_err(|error| format!("the row is not valid UTF-8: {error}"))
}

/// Returns the key and the sort key in these columns of a row.
fn name_in(
    names: &csv::StringRecord,
    row: &csv::StringRecord,
    key: usize,
    sort: Option<usize>,
) -> Result<Name, String> {
    let cell = |at: usize| {
        let text = row
            .get(at)
            .filter(|text| !text.is_empty())
            .map(str::to_owned);
        text.ok_or_else(|| format!("column {:?} is empty", &names[at]))
    };
    Ok(Name::new(
        cell(key)?,
        sort.map(cell).transpose()?.unwrap_or_default(),
    ))
}

/// Converts a row to a JSON object, and keeps the order of the columns. Those at `numbers` become numbers.
fn object(
    names: &csv::StringRecord,
    row: &csv::StringRecord,
    numbers: &[usize],
) -> Result<Bytes, String> {
    let mut fields = Vec::new();
    for (at, name) in names.iter().enumerate() {
        let cell = row.get(at).unwrap_or_default();
        let value = if numbers.contains(&at) {
            number(cell.trim()).ok_or_else(|| {
                format!("column {name:?} contains {cell:?}, which is not a number")
            })?
        } else {
            json!(cell).to_string()
        };
        fields.push(format!("{}:{value}", json!(name)));
    }
    Ok(format!("{{{}}}", fields.join(",")).into())
}

/// Returns a cell as a number of JSON, which allows neither `+5` nor `05` nor `.5`. No digit is rounded.
fn number(cell: &str) -> Option<String> {
    if cell.is_empty() {
        return Some("null".to_owned());
    }
    cell.parse::<f64>().ok()?;
    let sign = if cell.starts_with('-') { "-" } else { "" };
    let digits = cell
        .trim_start_matches(['+', '-', '0'])
        .trim_end_matches('.');
    let has_whole_part = digits.starts_with(|first: char| first.is_ascii_digit());
    let json = [sign, if has_whole_part { "" } else { "0" }, digits].concat();
    index::term(TermKind::Number, json.as_bytes()).map(|_| json)
}

fn utf16() -> Failure {
    Failure::usage(
        "the input is UTF-16, which is not supported; nothing was imported. To convert it: iconv \
         -f UTF-16 -t UTF-8 FILE",
    )
}

/// Whether the line looks like UTF-16: it has a byte order mark, or every other byte is zero.
fn is_utf16(line: &[u8]) -> bool {
    let marked = line.starts_with(b"\xff\xfe") || line.starts_with(b"\xfe\xff");
    let zeros = |from| line.iter().skip(from).step_by(2).all(|byte| *byte == 0);
    (marked && line.contains(&0)) || (line.len() >= 2 && (zeros(0) || zeros(1)))
}

/// Reads a line without its newline. Of a line that is too long, only `bytes_max + 1` bytes are
/// kept. Returns the number of bytes read.
fn read_line(input: &mut dyn BufRead, line: &mut Vec<u8>, bytes_max: usize) -> io::Result<u64> {
    let mut length = 0;
    loop {
        let chunk = match input.fill_buf() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            chunk => chunk?,
        };
        let end = chunk.iter().position(|byte| *byte == b'\n');
        let take = end.unwrap_or(chunk.len());
        let room = (bytes_max + 1).saturating_sub(line.len());
        line.extend_from_slice(&chunk[..take.min(room)]);
        let used = take + usize::from(end.is_some());
        input.consume(used);
        length += used as u64;
        if end.is_some() || used == 0 {
            return Ok(length);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(format: LineFormat) -> LineReader {
        LineReader {
            format,
            field: (format != LineFormat::Tsv).then(|| "id".to_owned()),
            sort: None,
            numbers: Vec::new(),
            bytes_max: 40,
        }
    }

    fn all(format: LineFormat, text: &'static [u8]) -> Vec<Result<(Bytes, Bytes), u64>> {
        let mut sender = lines(format).read(Box::new(text));
        let mut found = Vec::new();
        while let Some(line) = sender.blocking_recv() {
            let line = line.unwrap();
            found.push(line.map(|l| (l.key.key, l.value)).map_err(|bad| bad.number));
        }
        found
    }

    fn pair(key: &'static str, value: &'static [u8]) -> (Bytes, Bytes) {
        (key.into(), Bytes::from_static(value))
    }

    #[test]
    fn a_json_line_is_kept_as_it_is_and_keyed_by_its_field() {
        let text =
            b" {\"id\": \"a\\u00e9\"} \n\n{\"id\":7}\n{\"id\":null}\n[1]\n{\n{\"id\":\"\"}\n\
            {\"id\":\"much too long a line for it, really\"}\n{\"id\":\"z\"}";
        let expected = [
            Ok(pair("aé", b" {\"id\": \"a\\u00e9\"} ")),
            Ok(pair("7", b"{\"id\":7}")),
            Err(4),
            Err(5),
            Err(6),
            Err(7),
            Err(8),
            Ok(pair("z", b"{\"id\":\"z\"}")),
        ];
        assert_eq!(all(LineFormat::Jsonl, text), expected);
    }

    #[test]
    fn a_number_is_a_key_with_the_digits_as_written() {
        let text = b"{\"id\":18446744073709551616}\n{\"id\":18446744073709551617}\n\
            {\"id\":-1.50}\n{\"id\":1e3}\n{\"id\":true}\n{\"id\":[1]}";
        let found = all(LineFormat::Jsonl, text);
        let keys = found
            .iter()
            .map(|line| line.as_ref().map(|(key, _)| &key[..]));
        let expected = [
            Ok(&b"18446744073709551616"[..]),
            Ok(b"18446744073709551617"),
            Ok(b"-1.50"),
            Ok(b"1e3"),
            Err(&5),
            Err(&6),
        ];
        assert_eq!(keys.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_pointer_finds_the_key_in_exports_of_mongodb_and_dynamodb() {
        let mongodb = br#"{"_id":{"$oid":"65a1"},"a/b":7}"#;
        assert_eq!(field_of("/_id/$oid", mongodb).unwrap(), "65a1");
        assert_eq!(field_of("a/b", mongodb).unwrap(), "7");
        assert!(field_of("_id", mongodb).unwrap_err().contains("/_id/NAME"));
        let dynamodb = br#"{"Item":{"id":{"N":"17"}}}"#;
        assert_eq!(field_of("/Item/id/N", dynamodb).unwrap(), "17");
        assert!(field_of("/Item/id/S", dynamodb).is_err());
    }

    #[test]
    fn a_cell_becomes_a_number_with_all_its_digits_or_is_refused() {
        let long = "89490200001234567891";
        for (cell, json) in [
            (long, long),
            ("+007", "7"),
            ("-.50", "-0.50"),
            ("0", "0"),
            ("1E-3", "1E-3"),
            ("", "null"),
        ] {
            assert_eq!(number(cell).unwrap(), json);
        }
        for cell in ["NaN", "-inf", "1,5", "-", ".", "e5", "0-1", "0x10"] {
            assert_eq!(number(cell), None, "{cell}");
        }
    }

    #[test]
    fn a_long_row_is_skipped_and_an_open_quote_is_not_read_to_the_end() {
        let long = "x".repeat(6 << 20);
        let text = format!("id,n\na,1\nb,{long}\nc,3\nd,\"4\ne,{long}\nf,6\"\ng,7\n");
        let mut lines = lines(LineFormat::Csv).read(Box::new(io::Cursor::new(text)));
        let numbers = std::iter::from_fn(|| lines.blocking_recv()).map(|line| {
            line.unwrap()
                .map(|line| line.number)
                .map_err(|bad| bad.number)
        });
        assert_eq!(numbers.collect::<Vec<_>>(), [Ok(2), Err(3), Ok(4), Err(5)]);
    }

    #[test]
    fn a_tsv_line_is_split_at_its_first_tab() {
        let text = b"k\tv\tw\nno tab\n\tv\nk\t\n \n\xff\t\xfe\n";
        let mut found = all(LineFormat::Tsv, text);
        let bytes = found.pop().unwrap().unwrap();
        assert_eq!((&bytes.0[..], &bytes.1[..]), (&b"\xff"[..], &b"\xfe"[..]));
        let expected = [
            Ok(pair("k", b"v\tw")),
            Err(2),
            Err(3),
            Ok(pair("k", b"")),
            Err(5),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_byte_order_mark_and_the_end_of_a_line_belong_to_no_key_and_no_value() {
        let text = b"\xef\xbb\xbfk\tv\r\n\r\nl\ta\rb\tc\r\nm\tw\r";
        let expected = [
            Ok(pair("k", b"v")),
            Ok(pair("l", b"a\rb\tc")),
            Ok(pair("m", b"w")),
        ];
        assert_eq!(all(LineFormat::Tsv, text), expected);
        let text = b"\xef\xbb\xbf{\"id\":1}\r\n{\"id\":2}\r\n";
        let expected = [Ok(pair("1", b"{\"id\":1}")), Ok(pair("2", b"{\"id\":2}"))];
        assert_eq!(all(LineFormat::Jsonl, text), expected);
        // A CR inside a line that ends with LF is part of the value, not a line break.
        let text = b"k\ta\rb\tc\n";
        assert_eq!(all(LineFormat::Tsv, text), [Ok(pair("k", b"a\rb\tc"))]);
    }

    #[test]
    fn a_file_that_would_be_read_as_garbage_is_refused() {
        let tsv = LineFormat::Tsv;
        let jsonl = LineFormat::Jsonl;
        for (format, text, why) in [
            (tsv, &b"\xff\xfek\0\t\0v\0\n\0"[..], "UTF-16"),
            (tsv, b"\xfe\xff\0k\0\t\0v\0\n", "UTF-16"),
            (jsonl, b"{\0\"\0i\0d\0\"\0:\x001\0}\0\n\0", "UTF-16"),
            (LineFormat::Csv, b"id,n,n\na,1,2\n", "column \"n\" twice"),
            (tsv, b"k\tv\rl\tw\r", "CR alone"),
            (jsonl, b"{\"id\":1}\r{\"id\":2}", "CR alone"),
        ] {
            let mut sender = lines(format).read(Box::new(text));
            let failure = sender.blocking_recv().unwrap().unwrap_err();
            assert!(failure.message.contains(why), "{failure}");
            assert!(sender.blocking_recv().is_none());
        }
    }
}
