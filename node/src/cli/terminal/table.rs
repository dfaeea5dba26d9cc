//! Tables for people: aligned columns under a line of headings, without borders.

use comfy_table::{CellAlignment, Table, presets::NOTHING};

/// The heading of a column, and its alignment.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Column {
    Left(&'static str),
    Right(&'static str),
}

/// Returns the lines of a table. Each column is as wide as its widest cell.
pub(crate) fn table<const N: usize>(
    columns: [Column; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Vec<String> {
    let headings = columns.map(|(Column::Left(heading) | Column::Right(heading))| heading);
    let mut table = Table::new();
    table
        .load_style(NOTHING)
        .set_header(headings)
        .add_rows(rows);
    for (drawn, column) in table.column_iter_mut().zip(columns) {
        drawn.set_padding((0, 2));
        if matches!(column, Column::Right(_)) {
            drawn.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
        .lines()
        .map(|line| line.trim_end().to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_their_cells() {
        let columns = [
            Column::Left("NODE"),
            Column::Right("KEYS"),
            Column::Left(""),
        ];
        let rows = [["a-long-name", "7", ""], ["n2", "123456", "is down"]];
        let lines = table(columns, rows.map(|row| row.map(str::to_owned)));
        let expected = [
            "NODE           KEYS",
            "a-long-name       7",
            "n2           123456  is down",
        ];
        assert_eq!(lines, expected);
    }
}
