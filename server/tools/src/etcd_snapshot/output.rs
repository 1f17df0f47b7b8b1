//! Opens the output to which a command writes a snapshot.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::ensure;
use daymark_backup::snapshot::Output;

/// Like [`Output::open`], but `-` means standard output.
pub fn open(path: &Path) -> anyhow::Result<Output> {
    if path == Path::new("-") {
        let stream = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        ensure!(!stream.is_terminal(), "standard output is a terminal: send it to a file or a program");
        return Ok(Output::Stream(stream));
    }
    Ok(Output::open(path)?)
}
