//! Finds rows of a table that parse, but were split by an unquoted line break or joined by stray quotes.

use std::{collections::VecDeque, io};

use super::row_parser::{TableRow, TextLineReader};

/// The maximum number of lines that are recognised as fragments of one row.
const LOOKAHEAD_LINES_MAX: usize = 16;

/// Reads and checks the rows after the header. Looks ahead after a short row, which may be a fragment.
pub(super) struct ValidatingRowReader {
    text: TextLineReader,
    separator: u8,
    columns: usize,
    lookahead: VecDeque<TableRow>,
}

impl ValidatingRowReader {
    pub(super) const fn new(text: TextLineReader, separator: u8, columns: usize) -> Self {
        Self { text, separator, columns, lookahead: VecDeque::new() }
    }

    pub(super) fn next_checked_row(&mut self) -> io::Result<Option<TableRow>> {
        while self.lookahead.len() < LOOKAHEAD_LINES_MAX
            && self
                .lookahead
                .back()
                .is_none_or(|row| field_count(row).is_some_and(|width| width < self.columns))
            && let Some(mut row) = self.text.next_row(self.separator)?
        {
            if self.lookahead.is_empty() && self.columns > 1 && field_count(&row) == Some(1) {
                let problem = "the line has no separator. If it is part of an adjacent row, that row is \
                    incomplete: quote the field with the line break. Otherwise, add the missing separators";
                row.fields = Err(problem.to_owned());
            } else if row.fields.is_ok() && self.has_stray_quote_pair(&row) {
                row.fields = Err(format!(
                    "a quoted field contains the rows up to line {}; remove the stray quotes, or use JSON \
                     Lines if this is intended",
                    self.text.line_number
                ));
            }
            self.lookahead.push_back(row);
            self.reject_split_row();
        }
        Ok(self.lookahead.pop_front())
    }

    /// Rejects the last short rows if together they have exactly the columns of one row.
    fn reject_split_row(&mut self) {
        let widths = self.lookahead.iter().rev().map_while(field_count);
        let mut joined = 1;
        let earlier = widths.take_while(|width| *width < self.columns).position(|width| {
            joined += width - 1;
            joined == self.columns
        });
        let problem = "this line and an adjacent one look like parts of one row; quote the field with the \
            line break, or add the missing separators";
        for row in self.lookahead.iter_mut().rev().take(earlier.map_or(0, |count| count + 1)) {
            row.fields = Err(problem.to_owned());
        }
    }

    /// True if a row spans three or more lines that each look like a row. Ignores ", ", as found in prose.
    fn has_stray_quote_pair(&self, row: &TableRow) -> bool {
        self.columns > 1
            && non_blank_lines(row).count() > 2
            && non_blank_lines(row).all(|line| {
                let fields = line.split(|byte| *byte == self.separator);
                fields.filter(|field| !field.starts_with(b" ")).count() == self.columns
            })
    }

    /// Returns a warning for a row that is valid but suspicious.
    pub(super) fn suspicious_row_warning(&self, row: &TableRow) -> Option<&'static str> {
        let fields = row.fields.as_ref().ok()?;
        let is_row =
            |line: &&[u8]| line.split(|byte| *byte == self.separator).count() >= self.columns;
        if non_blank_lines(row).filter(is_row).count() > 1 {
            Some("a quoted field contains lines that look like rows; check for stray quotes")
        } else if fields.len() < self.columns {
            Some(
                "the row has fewer columns than the header; its last columns are taken to be empty",
            )
        } else if self.separator == b'\t' && fields.iter().any(|field| field.starts_with('"')) {
            Some("a field begins with a quote, which is stored as data because tsv has no quoting")
        } else {
            None
        }
    }
}

/// Returns the number of fields, unless the row is malformed.
fn field_count(row: &TableRow) -> Option<usize> {
    row.fields.as_ref().ok().map(Vec::len)
}

/// Returns the lines of a row that are not blank.
fn non_blank_lines(row: &TableRow) -> impl Iterator<Item = &[u8]> {
    row.text
        .split(|byte| matches!(byte, b'\r' | b'\n'))
        .filter(|line| !line.trim_ascii().is_empty())
}
