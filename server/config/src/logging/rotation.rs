//! Writes a log file and rotates it, for outputs in `--log-outputs` that are files. The thread that writes the log
//! lines owns one [`LogFile`] for each such output. When a file reaches its maximum size, it is renamed, for example
//! from `etcd.log` to `etcd-2006-01-02T15-04-05.000.log`, and a new file is begun. Renamed files ("backups") are
//! removed when they are too old or too many.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::config::LogRotation;

/// Length of the time in a backup's name.
const TIME_CHARS: usize = "2006-01-02T15-04-05.000".len();

/// A log file that is open for appending.
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    rotation: Option<LogRotation>,
}

impl LogFile {
    /// Opens or creates the file at `path`. If `rotation` is `None`, the file grows without limit.
    pub(super) fn open(path: PathBuf, rotation: Option<LogRotation>) -> io::Result<Self> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let file = append_to(&path).map_err(named)?;
        let bytes = file.metadata().map_err(named)?.len();
        Ok(Self { path, file, bytes, rotation })
    }

    /// Appends `text`. Rotates the file first if `text` would take the file beyond its maximum size.
    pub(super) fn write(&mut self, text: &[u8]) -> io::Result<()> {
        let bytes = self.bytes + text.len() as u64;
        if self.bytes > 0 && self.rotation.as_ref().is_some_and(|rotation| bytes > rotation.file_bytes_max) {
            // If the file cannot be renamed it keeps growing: better a large log than none.
            let _ = self.rotate(SystemTime::now());
        }
        self.file.write_all(text)?;
        self.bytes += text.len() as u64;
        Ok(())
    }

    fn rotate(&mut self, now: SystemTime) -> io::Result<()> {
        let (stem, extension) = name_parts(&self.path);
        // Milliseconds, and no colons, which some file systems refuse.
        let time = super::timestamp(now).replace(':', "-");
        let backup = self.path.with_file_name(format!("{stem}{}{extension}", &time[..TIME_CHARS]));
        match fs::rename(&self.path, backup) {
            // Another program has moved the file away. A new file is needed anyway.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        self.file = append_to(&self.path)?;
        self.bytes = 0;
        self.remove_old_backups(now)
    }

    fn remove_old_backups(&self, now: SystemTime) -> io::Result<()> {
        let Some(rotation) = &self.rotation else { return Ok(()) };
        for (position, backup) in backups(&self.path)?.iter().enumerate() {
            let age = now.duration_since(fs::metadata(backup)?.modified()?).unwrap_or_default();
            if rotation.files_max.is_some_and(|max| position >= max) || rotation.age_max.is_some_and(|max| age > max) {
                fs::remove_file(backup)?;
            }
        }
        Ok(())
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

/// What stands before and after the time in the names of backups.
fn name_parts(path: &Path) -> (String, String) {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let extension = path.extension().map(|extension| format!(".{}", extension.to_string_lossy()));
    (format!("{stem}-"), extension.unwrap_or_default())
}

/// The backups of a log file, newest first.
fn backups(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (stem, extension) = name_parts(path);
    let is_backup = |name: &str| {
        let time = name.strip_prefix(&stem).and_then(|rest| rest.strip_suffix(&extension));
        time.is_some_and(|time| time.len() == TIME_CHARS && time.as_bytes()[10] == b'T')
    };
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    let found = entries.into_iter().filter(|entry| is_backup(&entry.file_name().to_string_lossy()));
    let mut found: Vec<_> = found.map(|entry| entry.path()).collect();
    // Their names sort by time.
    found.sort_by(|one, other| other.cmp(one));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn log_file(directory: &tempfile::TempDir, rotation: LogRotation) -> (PathBuf, LogFile) {
        let path = directory.path().join("etcd.log");
        let file = LogFile::open(path.clone(), Some(rotation)).expect("opens");
        (path, file)
    }

    #[test]
    fn a_full_file_becomes_a_backup_and_old_backups_go() {
        let directory = tempfile::tempdir().expect("directory");
        let rotation = LogRotation { file_bytes_max: 10, age_max: None, files_max: Some(2) };
        let (path, mut file) = log_file(&directory, rotation);
        for day in 0..5 {
            file.write(b"123456\n").expect("written");
            file.rotate(SystemTime::UNIX_EPOCH + Duration::from_secs(day * 86_400)).expect("rotated");
        }
        let names: Vec<_> = backups(&path).expect("listed");
        let names: Vec<_> = names.iter().map(|path| path.file_name().unwrap_or_default()).collect();
        assert_eq!(names, ["etcd-1970-01-05T00-00-00.000.log", "etcd-1970-01-04T00-00-00.000.log"]);
        file.write(b"123456\n").expect("written");
        assert_eq!(backups(&path).expect("listed").len(), 2, "the first line of a file never rotates it");
        file.write(b"123456\n").expect("written");
        assert_eq!(fs::read(&path).expect("log"), b"123456\n", "a second one does not fit");
    }

    #[test]
    fn a_removed_file_is_created_again_when_it_would_be_full() {
        let directory = tempfile::tempdir().expect("directory");
        let rotation = LogRotation { file_bytes_max: 10, age_max: None, files_max: None };
        let (path, mut file) = log_file(&directory, rotation);
        file.write(b"123456\n").expect("written");
        fs::remove_file(&path).expect("removed");
        file.write(b"234567\n").expect("written");
        assert_eq!(fs::read(&path).expect("log"), b"234567\n");
    }

    #[test]
    fn backups_are_removed_when_they_are_old() {
        let directory = tempfile::tempdir().expect("directory");
        let rotation = LogRotation { file_bytes_max: 1, age_max: Some(Duration::from_secs(86_400)), files_max: None };
        let (path, mut file) = log_file(&directory, rotation);
        file.write(b"1\n").expect("written");
        file.rotate(SystemTime::now()).expect("rotated");
        assert_eq!(backups(&path).expect("listed").len(), 1, "young");
        file.remove_old_backups(SystemTime::now() + Duration::from_secs(2 * 86_400)).expect("removed");
        assert_eq!(backups(&path).expect("listed").len(), 0, "old");
    }
}
