//! Human-readable tables: aligned columns under a line of headings, without borders.

use std::borrow::Borrow;

use comfy_table::{CellAlignment, ColumnConstraint, Table, presets::NOTHING};
use quorate_view::escape::escape_line;

/// The heading of a column, and its alignment.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Column {
    Left(&'static str),
    Right(&'static str),
    /// As `Left`, but the column is left out if all its cells are empty.
    LeftIfUsed(&'static str),
}

/// Returns the lines of a table. Each column is as wide as its widest cell.
pub(crate) fn format_table<const N: usize>(
    columns: [Column; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Vec<String> {
    let headings = columns.map(
        |(Column::Left(heading) | Column::Right(heading) | Column::LeftIfUsed(heading))| heading,
    );
    // Escape before measuring, and include line feeds, with which a cell could forge a row.
    let escape_row = |row: [String; N]| row.map(|cell| escape_line(cell, usize::MAX));
    let rows: Vec<_> = rows.into_iter().map(escape_row).collect();
    let is_unused: [bool; N] = std::array::from_fn(|at| rows.iter().all(|row| row[at].is_empty()));
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(headings).add_rows(rows);
    for ((drawn, column), is_unused) in table.column_iter_mut().zip(columns).zip(is_unused) {
        if is_unused && matches!(column, Column::LeftIfUsed(_)) {
            drawn.set_constraint(ColumnConstraint::Hidden);
        }
        drawn.set_padding((0, 2));
        if matches!(column, Column::Right(_)) {
            drawn.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Lists the first `shown` names, and counts the others.
pub(crate) fn abridged_name_list(names: &[impl Borrow<str>], shown: usize) -> String {
    match names.split_at_checked(shown) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        Some(_) | None => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_fit_widest_cell() {
        let columns = [
            Column::Left("NODE"),
            Column::LeftIfUsed("SITE"),
            Column::Right("KEYS"),
            Column::Left(""),
        ];
        let rows = [["a-long-name", "", "7", ""], ["n2", "", "123456", "is down"]];
        let lines = format_table(columns, rows.map(|row| row.map(str::to_owned)));
        let expected =
            ["NODE           KEYS", "a-long-name       7", "n2           123456  is down"];
        assert_eq!(lines, expected);
    }

    #[test]
    fn cell_cannot_forge_row() {
        let lines = format_table([Column::Left("NODE")], [["n1\nn2".to_owned()]]);
        assert_eq!(lines, ["NODE", r"n1\nn2"]);
    }
}
