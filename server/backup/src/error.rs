//! Gives an [`ErrorKind`] to failures that have none: a missing value, or the error of another library.

use std::fmt::Display;

use daymark_admin::{Context, Error, ErrorKind, Result};

pub trait OfKind<T> {
    /// Converts the error, and keeps its text.
    fn of_kind(self, kind: ErrorKind) -> Result<T>;
}

impl<T, E: Display> OfKind<T> for Result<T, E> {
    fn of_kind(self, kind: ErrorKind) -> Result<T> {
        self.map_err(|error| Error::new(kind, error))
    }
}

pub trait OrFail<T>: Sized {
    /// Fails with `message`, followed by the text of the cause if there is one.
    fn or_fail(self, kind: ErrorKind, message: &str) -> Result<T> {
        self.or_fail_with(kind, || message.to_owned())
    }

    /// Like [`OrFail::or_fail`], but calls `message` only after a failure.
    fn or_fail_with(self, kind: ErrorKind, message: impl FnOnce() -> String) -> Result<T>;
}

impl<T> OrFail<T> for Option<T> {
    fn or_fail_with(self, kind: ErrorKind, message: impl FnOnce() -> String) -> Result<T> {
        self.ok_or_else(|| Error::new(kind, message()))
    }
}

impl<T, E: Display> OrFail<T> for Result<T, E> {
    fn or_fail_with(self, kind: ErrorKind, message: impl FnOnce() -> String) -> Result<T> {
        self.of_kind(kind).with_context(message)
    }
}
