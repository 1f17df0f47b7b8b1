//! Prints the lists of members and endpoints, which are the only results that have the format `table`.

use daymark_core::text;

use crate::cli::data::printer::{Format, Printer};
use crate::etcd_snapshot::status::bordered_table;

/// Prints a table if that is the format, and otherwise a line of comma-separated cells for each row.
pub fn print<const COLUMNS: usize>(
    printer: Printer,
    heads: [&str; COLUMNS],
    rows: impl Iterator<Item = [String; COLUMNS]>,
) -> anyhow::Result<()> {
    printer.print_text(|page| {
        if printer.format == Format::Table {
            let rows: Vec<_> = rows.map(|row| row.map(|cell| text::line(cell.trim())).to_vec()).collect();
            page.line(&bordered_table(&heads, &rows));
        } else {
            rows.for_each(|row| page.line(&text::line(row.join(", "))));
        }
    })
}
