//! Retries system calls that fail only temporarily: because a signal interrupted them, or because the system is short
//! of file descriptors or memory. `RealDisk`, the storage crate's interface to the file system, wraps its operations on
//! directories and file names in these functions, so that the rest of the program sees only lasting failures.

use std::io;
use std::thread;
use std::time::Duration;

use rustix::io::Errno;

/// Number of attempts while file descriptors or memory are short, and the pause between them: ten seconds in total.
const TRIES_MAX: u32 = 100;
const PAUSE: Duration = Duration::from_millis(100);

/// Runs `call` until it succeeds or fails with a lasting error. An interrupted call is repeated at once, although it
/// may have taken effect already. If resources are short, the call is repeated for up to ten seconds, and the thread is
/// blocked meanwhile.
pub(super) fn repeat<T, E: Into<io::Error>>(mut call: impl FnMut() -> Result<T, E>) -> io::Result<T> {
    let mut tries = 1;
    loop {
        match call().map_err(Into::into) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if is_resource_shortage(&error) && tries < TRIES_MAX => {
                tries += 1;
                thread::park_timeout(PAUSE);
            }
            outcome => return outcome,
        }
    }
}

/// Like [`repeat`], for removing and renaming. If an attempt was interrupted and a later one fails with "not found",
/// the interrupted attempt has done the work, so this returns success.
pub(super) fn repeat_removal(mut call: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut was_interrupted = false;
    repeat(|| match call() {
        Err(error) if was_interrupted && error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => {
            was_interrupted |= outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted);
            outcome
        }
    })
}

fn is_resource_shortage(error: &io::Error) -> bool {
    let of_others = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::AGAIN];
    error.raw_os_error().is_some_and(|number| of_others.iter().any(|errno| errno.raw_os_error() == number))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A call that fails with these errors, one after the other, and then succeeds.
    fn after(errors: &[Errno]) -> impl FnMut() -> io::Result<()> {
        let mut errors = errors.iter().copied();
        move || errors.next().map_or(Ok(()), |error| Err(error.into()))
    }

    #[test]
    fn only_temporary_errors_are_repeated() {
        repeat(after(&[Errno::INTR; 1000])).unwrap();
        repeat(after(&[Errno::MFILE, Errno::INTR, Errno::NOMEM])).unwrap();
        for last in [Errno::IO, Errno::NOSPC, Errno::ROFS, Errno::NOENT] {
            let error = repeat(after(&[Errno::INTR, last])).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(last.raw_os_error()));
        }
    }

    /// A file system in user space may remove the file before it learns of the signal.
    #[test]
    fn a_removal_that_was_interrupted_may_have_been_done() {
        repeat_removal(after(&[Errno::INTR, Errno::NOENT])).unwrap();
        assert!(repeat_removal(after(&[Errno::NOENT])).is_err());
        assert!(repeat_removal(after(&[Errno::INTR, Errno::IO])).is_err());
    }
}
