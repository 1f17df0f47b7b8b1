//! The only way by which the commands print messages. A message may quote a name, a key or a server, so it passes
//! through `daymark_core::text` first. Clippy refuses `println!` and `eprintln!` in this crate.

use std::io::Write;

use daymark_core::text;

/// Like `println!`, but hidden characters are escaped, and a closed output is no reason to panic.
macro_rules! outln {
    ($($message:tt)+) => { $crate::terminal::write_line(&mut std::io::stdout(), format_args!($($message)+)) };
}

/// Like `outln!`, for stderr.
macro_rules! errln {
    ($($message:tt)+) => { $crate::terminal::write_line(&mut std::io::stderr(), format_args!($($message)+)) };
}

pub fn write_line(output: &mut dyn Write, message: std::fmt::Arguments<'_>) {
    // There is nowhere to report this failure.
    let _ = output.write_all((text::lines(message.to_string()) + "\n").as_bytes());
}

/// Stderr for a logger, which has to write each line in one piece.
pub struct EscapedStderr;

impl Write for EscapedStderr {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        std::io::stderr().write_all(text::lines(line).as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
