//! Text tables with right-aligned numbers, and number formatting.

use comfy_table::{CellAlignment, presets};

/// A header row followed by data rows.
#[derive(Debug, Default)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
    /// Number of leading columns that hold left-aligned text.
    text_columns: usize,
    is_last_text: bool,
}

impl Table {
    /// A table with these column names, of which the first `text_columns` hold text.
    pub(crate) fn new(head: &[&str], text_columns: usize) -> Table {
        Table { rows: vec![head.iter().map(|name| (*name).to_owned()).collect()], text_columns, is_last_text: false }
    }

    /// Builds a table from rows of `(column name, cell)` pairs.
    pub(crate) fn from_rows<const N: usize>(
        text_columns: usize,
        rows: impl Iterator<Item = [(&'static str, String); N]>,
    ) -> Table {
        let mut rows = rows.peekable();
        let head = rows.peek().map_or([""; N], |row| row.each_ref().map(|(name, _)| *name));
        let mut table = Table::new(&head, text_columns);
        table.rows.extend(rows.map(|row| row.map(|(_, cell)| cell).into()));
        table
    }

    /// Marks the last column as text too.
    pub(crate) fn text_last(self) -> Table {
        Table { is_last_text: true, ..self }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.len() <= 1
    }

    /// Returns all rows, header first, and a predicate for the text columns.
    pub(crate) fn rows(&self) -> (&[Vec<String>], impl Fn(usize) -> bool + '_) {
        let last = self.rows.first().map_or(0, Vec::len).saturating_sub(1);
        (&self.rows, move |column| column < self.text_columns || (self.is_last_text && column == last))
    }

    /// Adds a row. Missing cells stay empty.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Renders the table with a newline after each row.
    pub(crate) fn render(&self) -> String {
        let (rows, is_text) = self.rows();
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING).add_rows(rows.iter().cloned());
        for (index, column) in table.column_iter_mut().enumerate() {
            column.set_padding((0, 2));
            column.set_cell_alignment(if is_text(index) { CellAlignment::Left } else { CellAlignment::Right });
        }
        table.trim_fmt() + "\n"
    }
}

/// Formats a number with about three significant digits.
pub(crate) fn short(value: f64) -> String {
    match value.abs() {
        size if size >= 99.95 => format!("{value:.0}"),
        size if size >= 9.995 => format!("{value:.1}"),
        0.0 => "0".to_owned(),
        _ => format!("{value:.2}"),
    }
}

/// Formats a number as an integer with thousands separators.
pub(crate) fn grouped(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let mut table = Table::new(&["path", "ops/s"], 1);
        table.row(vec!["raw get".into(), "12,345".into()]);
        table.row(vec!["µ".into(), "7".into()]);
        assert_eq!(table.render(), "path      ops/s\nraw get  12,345\nµ             7\n");
    }

    #[test]
    fn a_short_row_is_no_error() {
        let mut table = Table::new(&["a", "b"], 2);
        table.row(vec!["x".into()]);
        assert_eq!(table.render(), "a  b\nx\n");
    }

    #[test]
    fn numbers_keep_three_digits() {
        assert_eq!(short(1234.6), "1235");
        assert_eq!(short(12.34), "12.3");
        assert_eq!(short(1.234), "1.23");
        assert_eq!(short(99.96), "100");
        assert_eq!(short(0.0), "0");
        assert_eq!(short(0.004), "0.00");
    }

    #[test]
    fn thousands_are_grouped() {
        assert_eq!(grouped(1_234_567.0), "1,234,567");
        assert_eq!(grouped(999.0), "999");
        assert_eq!(grouped(1000.4), "1,000");
    }
}
