//! Reads keys and values from the lines of a file.
//!
//! In jsonl, a line is either a record as `export` writes it, or a value with its key in one field.
//! In tsv, a line has key, tab and value; further tabs belong to the value. In csv, the first line
//! names the columns, and each other row becomes a JSON object. With `--key`, tsv is read like csv.
//! Columns that are missing at the end of a row are empty. A cell is text, unless `--number` names its
//! column.
//!
//! A line ends with LF or CRLF, and its other bytes are not changed. A byte order mark and empty lines are
//! skipped. A bare CR ends a line only in files with a header. Valid but suspicious input is imported with a
//! warning.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Read as _},
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use quorate_model::storage::json_pointer;
use quorate_view::escape::escape_line;
use quorate_wire::Name;
use serde_json::json;
use tokio::sync::mpsc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    detect_format,
    misquoted_rows::ValidatingRowReader,
    numbers::{NumericSortOrderCheck, cell_to_json_number, padded_sort_key},
    row_parser::{BYTE_ORDER_MARK, TextLineReader},
};
use crate::{
    environment::Environment,
    error::{BulkError, QUOTED_BYTES_MAX},
    record::{BulkRecord, BulkSibling},
};

/// The number of lines that are read ahead.
const READ_AHEAD_LINES_MAX: usize = 1_024;
/// The maximum bytes read ahead. The last line may exceed this limit.
const READ_AHEAD_BYTES_MAX: usize = 4 << 20;
/// The maximum number of bytes examined to detect the format.
const FORMAT_DETECTION_BYTES: usize = 1 << 16;

/// The format of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineFormat {
    /// One JSON object per line.
    Jsonl,
    /// Key, tab, value.
    Tsv,
    /// Comma-separated values with a header line.
    Csv,
}

impl LineFormat {
    /// Guesses the format from the beginning of a file and its name.
    pub(crate) fn guess_format(head: &[u8], file: &Path) -> Result<Self, BulkError> {
        let head = head.strip_prefix(BYTE_ORDER_MARK).unwrap_or(head);
        let head = head.trim_ascii_start();
        let first = head.split(|byte| *byte == b'\n').next();
        let name = file.to_string_lossy().to_lowercase();
        let ending = Path::new(name.trim_end_matches(".gz")).extension();
        if first.is_some_and(is_utf16) {
            Err(utf16_error())
        } else if head.starts_with(b"{") || head.is_empty() {
            Ok(Self::Jsonl)
        } else if ending.is_some_and(|ending| ending == "csv") {
            Ok(Self::Csv)
        } else if first.is_some_and(|line| line.contains(&b'\t')) {
            Ok(Self::Tsv)
        } else if head.starts_with(b"[") {
            let message = "a JSON array cannot be imported; convert it to one object per line \
                with `jq -c '.[]'`";
            Err(BulkError::invalid(message))
        } else {
            let message = "cannot detect the format from the first line; specify it with --format";
            Err(BulkError::invalid(message))
        }
    }
}

/// One line of input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImportLine {
    /// The number of the line, from 1.
    pub(crate) number: u64,
    pub(crate) key: Name,
    /// The value of a plain line. Empty for a line of an export, which uses `siblings`.
    pub(crate) value: Bytes,
    /// The decoded values of a line of an export. The JSON text is dropped, as it can be six times larger.
    pub(crate) siblings: Vec<BulkSibling>,
}

impl ImportLine {
    pub(super) const fn from_value(number: u64, key: Name, value: Bytes) -> Self {
        Self { number, key, value, siblings: Vec::new() }
    }

    pub(super) fn from_record(number: u64, record: BulkRecord) -> Self {
        Self { number, key: record.key, value: Bytes::new(), siblings: record.siblings }
    }

    pub(super) fn size_bytes(&self) -> usize {
        let siblings =
            self.siblings.iter().map(|sibling| size_of::<BulkSibling>() + sibling.size_bytes());
        self.key.byte_len() + self.value.len() + siblings.sum::<usize>()
    }

    /// Returns the line's approximate memory use, in KiB.
    pub(crate) fn memory_kib(&self) -> u32 {
        u32::try_from(1 + self.size_bytes() / 1024).unwrap_or(u32::MAX)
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
    pub(crate) key_field: Option<String>,
    /// The field or column that contains the sort key.
    pub(crate) sort_field: Option<String>,
    /// The number of digits to which numeric sort keys are padded.
    pub(crate) sort_width: Option<u8>,
    /// The columns that contain numbers.
    pub(crate) number_columns: Vec<String>,
    /// The maximum length of a line in bytes. A longer value could not be stored.
    pub(crate) bytes_max: usize,
}

/// A line, a line that is invalid, or the error that ended the input.
pub(crate) type LineResult = Result<Result<ImportLine, BadLine>, BulkError>;

/// The reading thread's end of the queue of lines.
pub(super) struct LineSender {
    queue: mpsc::Sender<LineResult>,
    /// The bytes that were sent since the queue was last seen empty.
    bytes: usize,
    warnings: BTreeSet<&'static str>,
    sort_order: NumericSortOrderCheck,
    env: &'static dyn Environment,
}

impl LineSender {
    pub(super) fn channel(env: &'static dyn Environment) -> (Self, mpsc::Receiver<LineResult>) {
        let (queue, lines) = mpsc::channel(READ_AHEAD_LINES_MAX);
        let sender = Self {
            queue,
            bytes: 0,
            warnings: BTreeSet::new(),
            sort_order: NumericSortOrderCheck::default(),
            env,
        };
        (sender, lines)
    }

    /// Queues a line, and blocks while the read-ahead limit is reached.
    pub(super) fn send(&mut self, mut line: LineResult) {
        // The message may quote any part of the line.
        if let Ok(Err(bad)) = &mut line {
            bad.message = escape_line(&bad.message, QUOTED_BYTES_MAX);
        }
        self.bytes += match &line {
            Ok(Ok(line)) => line.size_bytes(),
            Ok(Err(bad)) => bad.message.len(),
            Err(_) => 0,
        };
        let _ = self.queue.blocking_send(line);
        if self.bytes >= READ_AHEAD_BYTES_MAX {
            while self.queue.capacity() < READ_AHEAD_LINES_MAX && self.is_receiver_alive() {
                std::thread::sleep(Duration::from_millis(1));
            }
            self.bytes = 0;
        }
    }

    /// Warns, but only for the first line to which it applies.
    fn warn_once(&mut self, number: u64, warning: &'static str) {
        if self.warnings.insert(warning) {
            self.env.note(&format!("warning: line {number}, and possibly later lines: {warning}"));
        }
    }

    /// False once the import has stopped.
    pub(super) fn is_receiver_alive(&self) -> bool {
        !self.queue.is_closed()
    }
}

impl LineReader {
    /// Whether the input is the output of `export`, in which each line holds a key with all its siblings.
    pub(crate) fn is_export_format(&self) -> bool {
        self.format == LineFormat::Jsonl && self.key_field.is_none()
    }

    /// Reads all lines in a thread of its own, because reading may block. Stops when the receiver
    /// is dropped.
    pub(crate) fn spawn_reader_thread(
        self,
        env: &'static dyn Environment,
        input: Box<dyn BufRead + Send>,
    ) -> mpsc::Receiver<LineResult> {
        let (mut sender, lines) = LineSender::channel(env);
        std::thread::spawn(move || {
            if let Err(error) = self.parse_and_queue_input(input, &mut sender) {
                sender.send(Err(error));
            }
        });
        lines
    }

    pub(super) fn parse_and_queue_input(
        &self,
        mut input: Box<dyn BufRead + Send>,
        sender: &mut LineSender,
    ) -> Result<(), BulkError> {
        let head = input.fill_buf()?;
        let first = head.split(|byte| *byte == b'\n').next().unwrap_or(head);
        if is_utf16(first) {
            return Err(utf16_error());
        }
        let has_only_cr = first == head && first.trim_ascii_end().contains(&b'\r');
        let is_table = self.format != LineFormat::Jsonl && self.key_field.is_some();
        let is_line = |part: &[u8]| self.parse(1, Bytes::copy_from_slice(part)).is_ok();
        if has_only_cr && !is_table && first.split(|byte| *byte == b'\r').take(2).all(is_line) {
            return Err(BulkError::invalid(
                "the input has lines that end with CR alone, which is not supported; nothing was \
                 imported. To convert it: tr '\\r' '\\n' < FILE",
            ));
        }
        let newline = if has_only_cr && is_table { b'\r' } else { b'\n' };
        let text = TextLineReader { input, newline, bytes_max: self.bytes_max, line_number: 0 };
        if is_table {
            self.parse_and_queue_rows(text, sender)
        } else {
            self.parse_and_queue_lines(text, sender)
        }
    }

    fn parse_and_queue_lines(
        &self,
        mut text: TextLineReader,
        sender: &mut LineSender,
    ) -> Result<(), BulkError> {
        while sender.is_receiver_alive()
            && let Some(mut line) = text.next_line()?
        {
            let is_too_long = line.len() > self.bytes_max;
            line.pop_if(|byte| *byte == b'\n');
            line.pop_if(|byte| *byte == b'\r');
            let is_blank = self.format == LineFormat::Jsonl && line.trim_ascii().is_empty();
            let parsed = if is_too_long {
                Err(format!("the line is longer than {} bytes", self.bytes_max))
            } else if is_blank || line.is_empty() {
                continue;
            } else {
                self.parse(text.line_number, line.into())
            };
            self.pad_sort_key_and_queue(text.line_number, parsed, sender);
        }
        Ok(())
    }

    /// Reads csv, or tsv with named columns.
    fn parse_and_queue_rows(
        &self,
        mut text: TextLineReader,
        sender: &mut LineSender,
    ) -> Result<(), BulkError> {
        let separator = if self.format == LineFormat::Csv { b',' } else { b'\t' };
        let names = text.next_row(separator)?.map_or_else(|| Ok(Vec::new()), |row| row.fields);
        let names = names.map_err(|problem| {
            BulkError::invalid(format!(
                "nothing was imported, because the header is invalid: {problem}"
            ))
        })?;
        check_distinct_columns(&names)?;
        let column = |field: &str| column_index(&names, field);
        let key = column(self.key_field.as_deref().unwrap_or_default())?;
        let sort = self.sort_field.as_deref().map(column).transpose()?;
        let numbers = self.number_columns.iter().map(|name| column(name));
        let numbers = numbers.collect::<Result<Vec<_>, _>>()?;
        let newline = text.newline;
        let mut rows = ValidatingRowReader::new(text, separator, names.len());
        while sender.is_receiver_alive()
            && let Some(row) = rows.next_checked_row()?
        {
            if let Some(warning) = rows.suspicious_row_warning(&row) {
                sender.warn_once(row.line_number, warning);
            }
            let parsed = row.fields.and_then(|fields| {
                check_row_against_header(&names, &fields, row.text.ends_with(&[newline]))?;
                let name = row_key(&names, &fields, key, sort)?;
                let value = row_to_json(&names, &fields, &numbers)?;
                Ok(ImportLine::from_value(row.line_number, name, value))
            });
            self.pad_sort_key_and_queue(row.line_number, parsed, sender);
        }
        Ok(())
    }

    /// Pads the sort key of a line if that was requested, and queues the line.
    fn pad_sort_key_and_queue(
        &self,
        number: u64,
        parsed: Result<ImportLine, String>,
        sender: &mut LineSender,
    ) {
        let parsed = parsed.and_then(|mut line| {
            if let Some(width) = self.sort_width {
                let sort = padded_sort_key(&line.key.sort, width.into()).ok_or_else(|| {
                    format!(
                        "the sort key must be a number with at most {width} digits before the \
                         decimal point (--sort-width), and without an exponent"
                    )
                })?;
                line.key.sort = sort.into();
            } else if self.sort_field.is_some()
                && sender.sort_order.text_order_may_differ(&line.key.sort)
            {
                let warning = "numeric sort keys are ordered as text, so 10 comes before 9. For \
                    numeric order, import into an empty bucket with --sort-width DIGITS";
                sender.warn_once(number, warning);
            }
            Ok(line)
        });
        sender.send(Ok(parsed.map_err(|message| BadLine { number, message })));
    }

    fn parse(&self, number: u64, line: Bytes) -> Result<ImportLine, String> {
        let key = match (self.format, &self.key_field) {
            (LineFormat::Jsonl, Some(field)) => {
                let sort = self
                    .sort_field
                    .as_ref()
                    .map(|sort| extract_json_field(sort, &line))
                    .transpose()?;
                Name::new(extract_json_field(field, &line)?, sort.unwrap_or_default())
            }
            (LineFormat::Jsonl, None) => {
                let record = parse_export_line(&line)?;
                if record.siblings.iter().any(|sibling| sibling.expires_at_ms == Some(0)) {
                    return Err(
                        "expires_at_ms is 0; omit it for a value that never expires".to_owned()
                    );
                }
                return Ok(ImportLine::from_record(number, record));
            }
            (LineFormat::Tsv | LineFormat::Csv, _) => {
                let tab = line.iter().position(|byte| *byte == b'\t');
                let tab = tab.ok_or("there is no tab between key and value")?;
                return match line.slice(..tab) {
                    key if key.is_empty() => Err("the key is empty".to_owned()),
                    key => Ok(ImportLine::from_value(
                        number,
                        Name::from_key(key),
                        line.slice(tab + 1..),
                    )),
                };
            }
        };
        Ok(ImportLine::from_value(number, key, line))
    }
}

/// Decompresses the input if it is gzip. The result's first `fill_buf` returns enough to detect the format.
pub(super) fn decompress_if_gzip(
    input: Box<dyn BufRead + Send>,
) -> io::Result<Box<dyn BufRead + Send>> {
    let mut input = peek_input_until(input, |head| head.len() >= 2)?;
    if input.fill_buf()?.starts_with(b"\x1f\x8b") {
        input = Box::new(BufReader::new(MultiGzDecoder::new(input)));
    }
    peek_input_until(input, detect_format::can_detect_format)
}

/// Joins the first reads of the input into one buffer, because a pipe may deliver a few bytes at a time.
fn peek_input_until(
    mut input: Box<dyn BufRead + Send>,
    is_enough: fn(&[u8]) -> bool,
) -> io::Result<Box<dyn BufRead + Send>> {
    let mut head = Vec::new();
    while head.len() < FORMAT_DETECTION_BYTES
        && !is_enough(&head)
        && let chunk @ [_, ..] = input.fill_buf()?
    {
        let length = chunk.len();
        head.extend_from_slice(chunk);
        input.consume(length);
    }
    Ok(Box::new(io::Cursor::new(head).chain(input)))
}

/// Parses a line of an export. The error suggests `--key` only if the line is not in the export format.
fn parse_export_line(line: &[u8]) -> Result<BulkRecord, String> {
    BulkRecord::parse(line).map_err(|error| {
        let has = |pointer: &str| matches!(json_pointer::extract_field(line, pointer), Ok(Some(_)));
        if has("/siblings") && (has("/key") || has("/key_base64")) {
            return error;
        }
        format!(
            "the line is not in the format of `quorate export`; for other JSON, use --key to select \
             the field that contains the key: {error}"
        )
    })
}

/// Returns the JSON pointer to the field of this name.
fn json_pointer_to(name: &str) -> String {
    format!("/{}", name.replace('~', "~0").replace('/', "~1"))
}

/// Returns the text or the digits of a field, which is given by its name or by a JSON pointer.
fn extract_json_field(field: &str, line: &[u8]) -> Result<Bytes, String> {
    let pointer = if field.starts_with('/') { field.to_owned() } else { json_pointer_to(field) };
    let value = json_pointer::extract_field(line, &pointer);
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

fn check_distinct_columns(names: &[String]) -> Result<(), BulkError> {
    let mut seen = BTreeSet::new();
    match names.iter().find(|name| !seen.insert(*name)) {
        Some(name) => Err(BulkError::invalid(format!(
            "the header contains column {} twice; nothing was imported. Rename one of the columns",
            escape_line(format_args!("{name:?}"), QUOTED_BYTES_MAX)
        ))),
        None => Ok(()),
    }
}

/// Returns the index of a column, which is given by its name or by a JSON pointer.
fn column_index(names: &[String], field: &str) -> Result<usize, BulkError> {
    let at = names.iter().position(|name| name == field || json_pointer_to(name) == field);
    at.ok_or_else(|| {
        let names = escape_line(names.join(", "), QUOTED_BYTES_MAX);
        BulkError::invalid(format!("there is no column {field:?} among {names}"))
    })
}

/// Checks a row against the header. `is_terminated` says whether the row ends with a line break.
fn check_row_against_header(
    names: &[String],
    row: &[String],
    is_terminated: bool,
) -> Result<(), String> {
    let (found, expected) = (row.len(), names.len());
    let unmarked = row.iter().map(|field| field.trim_start_matches('\u{feff}'));
    if found > expected {
        Err(format!("the row has {found} columns, but the header has only {expected}"))
    } else if found < expected && !is_terminated {
        Err(format!("the file is truncated after {found} of this row's {expected} columns"))
    } else if expected > 1 && unmarked.eq(names) {
        Err("the row repeats the header; import concatenated files separately".to_owned())
    } else {
        Ok(())
    }
}

/// Returns the key and the sort key in these columns of a row.
fn row_key(
    names: &[String],
    row: &[String],
    key: usize,
    sort: Option<usize>,
) -> Result<Name, String> {
    let cell = |at: usize| {
        let text = row.get(at).filter(|text| !text.is_empty()).cloned();
        text.ok_or_else(|| format!("column {:?} is empty", names[at]))
    };
    Ok(Name::new(cell(key)?, sort.map(cell).transpose()?.unwrap_or_default()))
}

/// Converts a row to a JSON object, in column order. `numbers` holds the indices of the numeric columns.
fn row_to_json(names: &[String], row: &[String], numbers: &[usize]) -> Result<Bytes, String> {
    let mut fields = Vec::new();
    for (at, name) in names.iter().enumerate() {
        let cell = row.get(at).map_or("", String::as_str);
        let value = if numbers.contains(&at) {
            cell_to_json_number(cell.trim()).ok_or_else(|| {
                format!("column {name:?} contains {cell:?}, which is not a number")
            })?
        } else {
            json!(cell).to_string()
        };
        fields.push(format!("{}:{value}", json!(name)));
    }
    Ok(format!("{{{}}}", fields.join(",")).into())
}

fn utf16_error() -> BulkError {
    BulkError::invalid(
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

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(format: LineFormat) -> LineReader {
        LineReader {
            format,
            key_field: (format != LineFormat::Tsv).then(|| "id".to_owned()),
            sort_field: None,
            sort_width: None,
            number_columns: Vec::new(),
            bytes_max: 40,
        }
    }

    fn parse_all(format: LineFormat, text: &'static [u8]) -> Vec<Result<(Bytes, Bytes), u64>> {
        let mut receiver = lines(format).spawn_reader_thread(&crate::Silent, Box::new(text));
        let mut found = Vec::new();
        while let Some(line) = receiver.blocking_recv() {
            let line = line.unwrap();
            found.push(line.map(|l| (l.key.key, l.value)).map_err(|bad| bad.number));
        }
        found
    }

    fn pair(key: &'static str, value: &'static [u8]) -> (Bytes, Bytes) {
        (key.into(), Bytes::from_static(value))
    }

    #[test]
    fn jsonl_line_is_stored_verbatim_under_key_field() {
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
        assert_eq!(parse_all(LineFormat::Jsonl, text), expected);
    }

    #[test]
    fn key_option_is_suggested_only_for_non_export_json() {
        let error = |line: &str| parse_export_line(line.as_bytes()).unwrap_err();
        assert_eq!(error(r#"{"key":"","siblings":[]}"#), "the key is empty");
        let bad_type = r#"{"key":"k","siblings":[{"value":"v","content_type":"a\nb"}]}"#;
        assert!(!error(bad_type).contains("--key"));
        assert!(error(r#"{"key":"k","age":7}"#).contains("--key"));
    }

    #[test]
    fn numeric_key_keeps_its_exact_digits() {
        let text = b"{\"id\":18446744073709551616}\n{\"id\":18446744073709551617}\n\
            {\"id\":-1.50}\n{\"id\":1e3}\n{\"id\":true}\n{\"id\":[1]}";
        let found = parse_all(LineFormat::Jsonl, text);
        let keys = found.iter().map(|line| line.as_ref().map(|(key, _)| &key[..]));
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
    fn json_pointer_finds_mongodb_and_dynamodb_keys() {
        let mongodb = br#"{"_id":{"$oid":"65a1"},"a/b":7}"#;
        assert_eq!(extract_json_field("/_id/$oid", mongodb).unwrap(), "65a1");
        assert_eq!(extract_json_field("a/b", mongodb).unwrap(), "7");
        assert!(extract_json_field("_id", mongodb).unwrap_err().contains("/_id/NAME"));
        let dynamodb = br#"{"Item":{"id":{"N":"17"}}}"#;
        assert_eq!(extract_json_field("/Item/id/N", dynamodb).unwrap(), "17");
        assert!(extract_json_field("/Item/id/S", dynamodb).is_err());
    }

    #[test]
    fn number_cell_keeps_all_digits_or_is_rejected() {
        let long = "89490200001234567891";
        for (cell, json) in [
            (long, long),
            ("+007", "7"),
            ("-.50", "-0.50"),
            ("0", "0"),
            ("1E-3", "1E-3"),
            ("", "null"),
        ] {
            assert_eq!(cell_to_json_number(cell).unwrap(), json);
        }
        for cell in ["NaN", "-inf", "1,5", "-", ".", "e5", "0-1", "0x10"] {
            assert_eq!(cell_to_json_number(cell), None, "{cell}");
        }
    }

    #[test]
    fn oversized_csv_row_ends_input() {
        let long = "x".repeat(100);
        for rest in [format!("{long},\"\nc,3\n\""), format!("d,\"4\ne,{long}\nf,6\"\ng,7\n")] {
            let text = format!("id,n\na,1\n{rest}").leak();
            assert_eq!(parse_all(LineFormat::Csv, text.as_bytes())[1..], [Err(3)]);
        }
    }

    #[test]
    fn malformed_csv_reports_first_line_of_row() {
        for (text, expected) in [
            ("id,v\na,1\nb,\"x\nc,2\nd,\"y\"\ne,3\n", "a 3"),
            ("id,v\r\n\r\na,\"x\"y\r\n", "3"),
            ("id,v\na,\"x\n\n", "2"),
            ("id,v,w\na, \"x, y\"\nb,1,2\n", "2 b"),
            ("id,v\na,x\ry\nb,1\n", "2 b"),
            ("id,v\na,\"x\ny\"\n\u{feff}id,v\nb,1,2\n", "a 4 5"),
            ("id,v,w\na,1,2\nb,1", "a 3"),
            ("id,v,w\na,1,2\nb,1\nc\n", "a b c"),
            ("id,v,w\na,x\ny\nz,2\nb,1,2\n", "2 3 4 b"),
            ("id,v\na,x\ny\nb,1\n", "a 3 b"),
            ("id,v\na,\"x\n\nb,1\nc,5\"\nd,1\n", "2 d"),
            ("id,v\na,\"x\nso, y\nor, z\"\n", "a"),
            ("id,v,w\na,5\",\"x\nb,1,2\ny\"\n", "2"),
            ("id,v\na, \"x\nb,1\ny\"\n", "2"),
            ("id,v\na,5\"\nb,1\n", "2 b"),
        ] {
            let rows = parse_all(LineFormat::Csv, text.as_bytes()).into_iter();
            let rows = rows.map(|row| row.map_or_else(|line| line.to_string().into(), |row| row.0));
            assert_eq!(rows.collect::<Vec<_>>().join(&b' '), expected.as_bytes(), "{text:?}");
        }
    }

    #[test]
    fn valid_csv_preserves_field_bytes() {
        for (text, value) in [
            ("\u{feff}\"id\",v\r\na,\"x,\"\"y\"\"\r\n\r\n\"\r\n", "x,\"y\"\r\n\r\n"),
            ("id,v\r\r\n\"a\", x \r\r\n", " x "),
            ("id,v\ra,\"x\ry\"\r", "x\ry"),
            ("id,v\na,\"\"", ""),
            ("id,v\na,", ""),
        ] {
            let row = ("a".into(), json!({ "id": "a", "v": value }).to_string().into());
            assert_eq!(parse_all(LineFormat::Csv, text.as_bytes()), [Ok(row)]);
        }
    }

    #[test]
    fn format_is_detected_for_slow_pipe_and_gz_name() {
        let pipe = BufReader::with_capacity(1, &b"id\tcity\n7\tOslo\n"[..]);
        assert!(detect_format::has_header_row(
            decompress_if_gzip(Box::new(pipe)).unwrap().fill_buf().unwrap()
        ));
        let format = LineFormat::guess_format(b"id,v\n", Path::new("a.CSV.gz"));
        assert_eq!(format.unwrap(), LineFormat::Csv);
    }

    #[test]
    fn tsv_line_splits_at_first_tab() {
        let text = b"k\tv\tw\nno tab\n\tv\nk\t\n \n\xff\t\xfe\n";
        let mut found = parse_all(LineFormat::Tsv, text);
        let bytes = found.pop().unwrap().unwrap();
        assert_eq!((&bytes.0[..], &bytes.1[..]), (&b"\xff"[..], &b"\xfe"[..]));
        let expected = [Ok(pair("k", b"v\tw")), Err(2), Err(3), Ok(pair("k", b"")), Err(5)];
        assert_eq!(found, expected);
    }

    #[test]
    fn byte_order_mark_and_line_endings_are_stripped() {
        let text = b"\xef\xbb\xbfk\tv\r\n\r\nl\ta\rb\tc\r\nm\tw\r";
        let expected = [Ok(pair("k", b"v")), Ok(pair("l", b"a\rb\tc")), Ok(pair("m", b"w"))];
        assert_eq!(parse_all(LineFormat::Tsv, text), expected);
        let text = b"\xef\xbb\xbf{\"id\":1}\r\n{\"id\":2}\r\n";
        let expected = [Ok(pair("1", b"{\"id\":1}")), Ok(pair("2", b"{\"id\":2}"))];
        assert_eq!(parse_all(LineFormat::Jsonl, text), expected);
        // A CR inside a line that ends with LF is part of the value, not a line break.
        let text = b"k\ta\rb\tc\n";
        assert_eq!(parse_all(LineFormat::Tsv, text), [Ok(pair("k", b"a\rb\tc"))]);
    }

    #[test]
    fn utf16_duplicate_columns_and_bare_cr_are_rejected() {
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
            let mut receiver = lines(format).spawn_reader_thread(&crate::Silent, Box::new(text));
            let failure = receiver.blocking_recv().unwrap().unwrap_err();
            assert!(failure.message.contains(why), "{failure}");
            assert!(receiver.blocking_recv().is_none());
        }
    }
}
