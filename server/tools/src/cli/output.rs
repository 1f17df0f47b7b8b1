//! Output helpers for the sub-commands. A command prints its result either as text for people or as JSON for programs,
//! depending on `--write-out`. This file also lays out tables and wraps paragraphs. Everything passes through
//! `daymark_core::text`, so that a name from the cluster cannot act on the terminal.

use std::io::{ErrorKind, Write};
use std::process::ExitCode;

use clap::ValueEnum;
use daymark_core::text;

/// The value of `--write-out`.
#[derive(ValueEnum, Copy, Clone, Debug, PartialEq)]
pub enum Form {
    #[value(alias = "table")]
    Simple,
    Json,
}

impl Form {
    /// For `Simple`, prints `text`. For `Json`, prints `json` on one line.
    pub fn print(self, text: &str, json: &serde_json::Value) -> anyhow::Result<()> {
        match self {
            Self::Simple => print(text),
            Self::Json => print(&text::json(&format!("{json}\n"))),
        }
    }
}

/// Writes to stdout. A closed pipe, as after `| head`, is not an error. Hidden characters are escaped.
pub fn print(text: &str) -> anyhow::Result<()> {
    match std::io::stdout().write_all(text::lines(text).as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Formats `rows` as lines with aligned columns. The caller passes the headings as the first row.
pub fn table<const COLUMNS: usize>(rows: &[[String; COLUMNS]]) -> String {
    let rows: Vec<_> = rows.iter().map(|row| row.each_ref().map(text::line)).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..COLUMNS).map(width).collect();
    let line = |row: &[String; COLUMNS]| {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// Wraps `text` into lines. The first line begins with `label`, and the others are indented by the width of `label`.
/// A command between backticks stays on one line, so that it can be pasted.
pub fn paragraph(label: &str, text: &str) -> String {
    const COLUMNS: usize = 110;
    let (mut lines, mut column) = (label.to_owned(), label.len());
    let mut is_in_command = false;
    let is_break = |letter: char| {
        is_in_command ^= letter == '`';
        letter.is_ascii_whitespace() && !is_in_command
    };
    for word in text.split(is_break).filter(|word| !word.is_empty()).map(text::line) {
        if column > label.len() && column + 1 + word.len() > COLUMNS {
            lines.push_str(&format!("\n{:1$}", "", label.len()));
            column = label.len();
        }
        lines.push_str(&format!(" {word}"));
        column += 1 + word.len();
    }
    lines + "\n"
}

/// Returns exit code 0 if `is_well`, and 1 otherwise.
pub fn exit_code(is_well: bool) -> ExitCode {
    if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Names the members that `--cluster` cannot reach although they are listed as started, such as one that still runs etcd.
pub fn warn_of_skipped(members: &[daymark_api::etcdserverpb::Member]) {
    for member in members.iter().filter(|member| !member.name.is_empty() && member.client_ur_ls.is_empty()) {
        let name = daymark_core::text::name(&member.name);
        errln!("warning: {name} is left out, because it has not announced a client URL; see `daymark status`");
    }
}
