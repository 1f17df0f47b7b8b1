//! Opens the snapshot that a command reads: a file, a pipe, or `-` for standard input.

use std::io::{self, IsTerminal};
use std::path::Path;

use anyhow::ensure;
use daymark_backup::snapshot::Input;

use super::progress;
use super::reader::{Checksum, EtcdFile, Integrity};

/// Standard input, unless it is a terminal.
pub fn stdin() -> anyhow::Result<Input> {
    ensure!(!io::stdin().is_terminal(), "standard input is a terminal: name a file");
    Ok(Input::stream("-", io::stdin()))
}

/// The input that the argument `path` names.
pub fn named(path: &Path) -> anyhow::Result<Input> {
    if path == Path::new("-") { stdin() } else { Ok(Input::file(path)) }
}

/// Runs [`Input::open`], and shows its progress.
pub fn open(path: &Path, dir: &Path, checksum: Checksum) -> anyhow::Result<(EtcdFile, Integrity)> {
    Ok(named(path)?.open(dir, checksum, &progress::display())?)
}
