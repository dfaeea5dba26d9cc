//! Splits text into lines, and into the rows of a table.
//!
//! CSV is parsed here, strictly by RFC 4180, because the `csv` crate accepts any input: after a stray quote,
//! it silently joins rows.

use std::io::{self, BufRead, Read as _};

/// The bytes with which some editors begin UTF-8 files.
pub(super) const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Bounds the parser's memory, as an empty field is much larger than its separator.
const COLUMNS_MAX: usize = 100_000;

/// Text that is read line by line.
pub(super) struct TextLineReader {
    pub(super) input: Box<dyn BufRead + Send>,
    /// The byte that ends a line.
    pub(super) newline: u8,
    /// The maximum length of a line or row in bytes.
    pub(super) bytes_max: usize,
    /// The number of the line that was read last, from 1.
    pub(super) line_number: u64,
}

/// A row of a table.
pub(super) struct TableRow {
    /// The number of the row's first line.
    pub(super) line_number: u64,
    /// The row as it is written, including its line breaks.
    pub(super) text: Vec<u8>,
    /// The fields, or why the row is malformed.
    pub(super) fields: Result<Vec<String>, String>,
}

/// Where the parser is within a field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldParseState {
    Start,
    Unquoted,
    Quoted,
    /// After a quote that closes the field, unless a second quote follows.
    Closed,
}

impl TextLineReader {
    /// Returns the next line with its line break. A line that is too long is cut after `bytes_max + 1` bytes.
    pub(super) fn next_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        let mut limited = (&mut self.input).take(self.bytes_max as u64 + 1);
        if limited.read_until(self.newline, &mut line)? == 0 {
            return Ok(None);
        }
        self.line_number += 1;
        if line.len() > self.bytes_max {
            if line.last() != Some(&self.newline) {
                self.input.skip_until(self.newline)?;
            }
        } else if self.line_number == 1 && line.starts_with(BYTE_ORDER_MARK) {
            line.drain(..BYTE_ORDER_MARK.len());
        }
        Ok(Some(line))
    }

    /// Returns the next row that is not empty. Fields can be quoted only if `separator` is a comma. A
    /// malformed row ends the input if the start of the next row is uncertain.
    pub(super) fn next_row(&mut self, separator: u8) -> io::Result<Option<TableRow>> {
        let mut text = Vec::new();
        while without_line_break(&text).is_empty() {
            let Some(line) = self.next_line()? else {
                return Ok(None);
            };
            text = line;
        }
        let number = self.line_number;
        let mut fields = Vec::new();
        let mut field = Vec::new();
        let mut state = FieldParseState::Start;
        let mut at = 0;
        let mut end = without_line_break(&text).len();
        let mut problem = loop {
            if at >= end {
                if text.len() > self.bytes_max {
                    break Some(format!("the row is longer than {} bytes", self.bytes_max));
                } else if state != FieldParseState::Quoted {
                    break None;
                }
                let Some(line) = self.next_line()? else {
                    break Some("a quote is never closed".to_owned());
                };
                end = text.len() + without_line_break(&line).len();
                text.extend(line);
                continue;
            }
            match state.consume_byte(text[at], separator, &mut field) {
                Ok(next) => state = next,
                Err(problem) => break Some(format!("line {} has {problem}", self.line_number)),
            }
            if state == FieldParseState::Start {
                fields.push(std::mem::take(&mut field));
                if fields.len() == COLUMNS_MAX {
                    break Some(format!("the row has more than {COLUMNS_MAX} columns"));
                }
            }
            at += 1;
        };
        fields.push(field);
        if let Some(problem) = &mut problem
            && (self.line_number > number
                || matches!(state, FieldParseState::Quoted | FieldParseState::Closed)
                || separator == b',' && (text.len() > self.bytes_max || may_end_in_quotes(&text)))
        {
            problem
                .push_str("; check the quotes in this row. The rest of the file was not imported");
            self.input = Box::new(io::empty());
        }
        let fields: Result<_, _> = fields.into_iter().map(String::from_utf8).collect();
        let fields = fields.map_err(|error| format!("the row is not valid UTF-8: {error}"));
        Ok(Some(TableRow { line_number: number, text, fields: problem.map_or(fields, Err) }))
    }
}

impl FieldParseState {
    /// Returns the state after `byte`, and appends the byte to `field` if it is data.
    fn consume_byte(
        self,
        byte: u8,
        separator: u8,
        field: &mut Vec<u8>,
    ) -> Result<Self, &'static str> {
        let is_quote = byte == b'"' && separator == b',';
        let next = match (self, is_quote) {
            (Self::Start, true) => return Ok(Self::Quoted),
            (Self::Quoted, true) => return Ok(Self::Closed),
            (Self::Quoted, false) | (Self::Closed, true) => Self::Quoted,
            _ if byte == separator => return Ok(Self::Start),
            (Self::Closed, false) => return Err("text after a closing quote"),
            (Self::Unquoted, true) => {
                return Err("a quote in an unquoted field (quote the field, and double the quote)");
            }
            _ if matches!(byte, b'\r' | b'\n') => return Err("a CR or LF in an unquoted field"),
            (Self::Start | Self::Unquoted, false) => Self::Unquoted,
        };
        field.push(byte);
        Ok(next)
    }
}

/// True if a malformed line of CSV seems to open a quoted field that continues in the next line.
fn may_end_in_quotes(line: &[u8]) -> bool {
    let end = line.iter().fold(FieldParseState::Start, |state, byte| match (state, byte) {
        (FieldParseState::Quoted, b'"') => FieldParseState::Closed,
        (FieldParseState::Quoted, _) | (FieldParseState::Start | FieldParseState::Closed, b'"') => {
            FieldParseState::Quoted
        }
        (FieldParseState::Start, b' ' | b'\t') | (_, b',' | b'\r' | b'\n') => {
            FieldParseState::Start
        }
        _ => FieldParseState::Unquoted,
    });
    end == FieldParseState::Quoted
}

fn without_line_break(mut line: &[u8]) -> &[u8] {
    while let [rest @ .., b'\r' | b'\n'] = line {
        line = rest;
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_with_too_many_columns_is_rejected_alone() {
        let text = [COLUMNS_MAX, COLUMNS_MAX - 1].map(|commas| ",".repeat(commas)).join("\n");
        let input = Box::new(io::Cursor::new(text));
        let mut text = TextLineReader { input, newline: b'\n', bytes_max: 1 << 20, line_number: 0 };
        let mut next = || text.next_row(b',').unwrap().unwrap().fields;
        assert!(next().unwrap_err().contains("columns"));
        assert_eq!(next().unwrap().len(), COLUMNS_MAX);
    }
}
