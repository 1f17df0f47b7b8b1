//! Finds the files of an etcd that has its own root directory, as in a container. The preflight reads them from outside,
//! where the kernel would resolve an absolute link against the wrong root. Entering etcd's root would need privileges that
//! etcd's user lacks, and is impossible for a manifest.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use daymark_storage::Result;
use daymark_storage::disk::{DirLock, Disk, DiskFile, OpenMode, RealDisk};

/// Stands for a directory of etcd that cannot be reached from here. It does not exist.
pub const UNREACHABLE: &str = "/(not on a hostPath volume)";
/// Linux has the same limit.
const LINKS_MAX: usize = 40;

/// How etcd's paths relate to those of this process. By default they are the same. As a [`Disk`], it takes paths of this
/// process, and follows the links in them as etcd would.
#[derive(Default)]
pub struct Mounts {
    /// Pairs of a directory as etcd sees it, and the same directory here. Other paths are the same on both sides.
    pairs: Vec<(PathBuf, PathBuf)>,
    /// As etcd sees it.
    working_dir: PathBuf,
    disk: RealDisk,
}

impl Mounts {
    pub fn new(pairs: Vec<(PathBuf, PathBuf)>, working_dir: PathBuf) -> Self {
        Self { pairs, working_dir, disk: RealDisk::new() }
    }

    /// The absolute form of etcd's `path`, still as etcd sees it.
    pub fn absolute(&self, path: &Path) -> PathBuf {
        let path = self.working_dir.join(path);
        std::path::absolute(&path).unwrap_or(path)
    }

    /// The path here of what etcd calls `path`.
    pub fn translate(&self, path: &Path) -> PathBuf {
        if self.pairs.is_empty() {
            return path.into();
        }
        let parts = |path: &Path| Vec::from_iter(path.iter().rev().map(OsString::from));
        let (mut resolved, mut rest, mut links) = (PathBuf::new(), parts(&self.absolute(path)), 0);
        while let Some(part) = rest.pop() {
            if part == ".." {
                resolved.pop();
                continue;
            }
            let next = resolved.join(part);
            // The source of a mount is a path on this side.
            let is_mount = self.pairs.iter().any(|(inside, _)| *inside == next);
            match std::fs::read_link(self.here(&next)) {
                Ok(target) if !is_mount && links < LINKS_MAX => {
                    links += 1;
                    rest.extend(parts(&target));
                }
                _ => resolved = next,
            }
        }
        self.here(&resolved).components().collect()
    }

    /// Follows the links in a path that was built on a translated one, such as `member` in the data directory.
    pub fn resolve(&self, path: &Path) -> PathBuf {
        let pairs = self.pairs.iter().filter(|(_, here)| here != Path::new(UNREACHABLE));
        let inside = rebase(path, pairs.map(|(inside, here)| (here, inside)));
        inside.map_or(path.into(), |inside| self.translate(&inside))
    }

    /// Removes the way into the root of etcd's process from the paths in `text`.
    pub fn without_root(&self, text: &str) -> String {
        match &self.pairs[..] {
            [(_, root)] if root.starts_with("/proc") => text.replace(&format!("{}/", root.display()), "/"),
            _ => text.into(),
        }
    }

    fn here(&self, path: &Path) -> PathBuf {
        rebase(path, self.pairs.iter().map(|(inside, here)| (inside, here))).unwrap_or(path.into())
    }

    /// Like [`Self::resolve`], but a link at the end of `path` is not followed.
    fn resolve_parent(&self, path: &Path) -> PathBuf {
        path.parent().zip(path.file_name()).map_or(path.into(), |(parent, name)| self.resolve(parent).join(name))
    }
}

/// Replaces the longest beginning of `path` that is the first half of a pair with the second half.
fn rebase<'a>(path: &Path, pairs: impl Iterator<Item = (&'a PathBuf, &'a PathBuf)>) -> Option<PathBuf> {
    let below = pairs.filter_map(|(from, to)| Some((to, path.strip_prefix(from).ok()?)));
    below.min_by_key(|(_, rest)| rest.components().count()).map(|(to, rest)| to.join(rest))
}

impl Disk for Mounts {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        self.disk.create_dir_all(&self.resolve(dir))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        self.disk.list(&self.resolve(dir))
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        self.disk.exists(&self.resolve(path))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>> {
        self.disk.open(&self.resolve(path), mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.rename(&self.resolve_parent(from), &self.resolve_parent(to))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.disk.remove(&self.resolve_parent(path))
    }

    fn remove_dir(&self, dir: &Path) -> Result<()> {
        self.disk.remove_dir(&self.resolve_parent(dir))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.disk.sync_dir(&self.resolve(dir))
    }

    fn free_bytes(&self, dir: &Path) -> Result<u64> {
        self.disk.free_bytes(&self.resolve(dir))
    }

    fn volume_bytes(&self, dir: &Path) -> Result<u64> {
        self.disk.volume_bytes(&self.resolve(dir))
    }

    fn lock(&self, dir: &Path) -> Result<DirLock> {
        self.disk.lock(&self.resolve(dir))
    }

    fn now(&self) -> Duration {
        self.disk.now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_translates_a_path() {
        let pairs = [("/", "/proc/0/root"), ("/var/lib/etcd", "/data/")];
        let mounts = Mounts::new(pairs.map(|(inside, here)| (inside.into(), here.into())).into(), "/var/lib".into());
        for (path, expected) in [
            ("/var/lib/etcd", "/data"),
            ("/var/lib/etcd/wal", "/data/wal"),
            ("/var/lib/etcd2", "/proc/0/root/var/lib/etcd2"),
            ("./etcd/wal", "/data/wal"),
        ] {
            assert_eq!(mounts.translate(path.as_ref()).as_os_str(), expected);
        }
    }

    #[test]
    fn links_stay_inside_the_container() {
        let root = tempfile::tempdir().unwrap();
        RealDisk::new().create_dir_all(&root.path().join("var")).unwrap();
        for (link, target) in [("var/run", "/run"), ("var/lock", "../../var/run/lock"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, root.path().join(link)).unwrap();
        }
        let mounts = Mounts::new(vec![("/".into(), root.path().into())], "/".into());
        for (path, expected) in [("var/run/etcd", "run/etcd"), ("var/lock/a", "run/lock/a"), ("loop", "loop")] {
            assert_eq!(mounts.translate(path.as_ref()), root.path().join(expected));
            assert_eq!(mounts.resolve(&root.path().join(path)), root.path().join(expected));
        }
    }
}
