//! The directory in which `daymark check` converts a copy of etcd's data. It has the cluster's secrets, so only its owner
//! can read it, and it is also removed if a signal ends the command.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

/// `$TMPDIR`, or else `/var/tmp`, because `/tmp` is often in memory.
pub fn parent() -> PathBuf {
    let on_disk = Path::new("/var/tmp");
    let is_default = std::env::var_os("TMPDIR").is_none_or(|dir| dir.is_empty());
    let is_writable = || rustix::fs::access(on_disk, rustix::fs::Access::WRITE_OK).is_ok();
    let dir = if is_default && is_writable() { on_disk.into() } else { std::env::temp_dir() };
    std::path::absolute(&dir).unwrap_or(dir)
}

/// Creates a directory in `parent`.
pub fn create(parent: &Path) -> io::Result<TempDir> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let mut signals = runtime.block_on(async { kinds.into_iter().map(signal).collect::<io::Result<Vec<_>>>() })?;
    let dir = tempfile::Builder::new()
        .prefix("daymark-check-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent)?;
    let path = dir.path().to_owned();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        let received = futures_util::future::select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv())));
        let (_, place, _) = runtime.block_on(received);
        // The conversion goes on creating files until their directory has another name.
        let renamed = path.with_extension("interrupted");
        let _ = std::fs::rename(&path, &renamed).and_then(|()| std::fs::remove_dir_all(&renamed));
        // SAFETY: takes no pointers. No destructors run, which the conversion's threads might still need.
        unsafe { libc::_exit(128 + kinds[place].as_raw_value()) }
    })?;
    Ok(dir)
}
