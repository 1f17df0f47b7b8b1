//! Asks the operating system for the time of day, and for the memory that this process may use. The
//! server derives its memory limits from the usable memory, see `limits.rs`.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// The time on the machine's clock, in seconds since 1970.
pub fn unix_secs() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The bytes of memory that this process may use: the machine's RAM, or the lowest cgroup limit if that is smaller.
pub fn memory_bytes() -> u64 {
    read_memory_bytes().unwrap_or_else(|_| ram_bytes())
}

/// As [`memory_bytes`], but a limit that cannot be read just now, as for lack of open files, is not taken for none.
pub(crate) fn read_memory_bytes() -> io::Result<u64> {
    Ok(least_limit(Path::new("/"))?.unwrap_or(u64::MAX).min(ram_bytes()))
}

fn ram_bytes() -> u64 {
    let machine = rustix::system::sysinfo();
    machine.totalram as u64 * u64::from(machine.mem_unit)
}

/// The machine's memory that is free, or that the kernel can take back. This includes the page cache.
pub(crate) fn available_bytes() -> Option<u64> {
    Some(number_after("MemAvailable:", &fs::read_to_string("/proc/meminfo").ok()?)? << 10)
}

/// The number in the first line of `text` that has one after `label`.
fn number_after(label: &str, text: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next()?.parse().ok())
}

/// Returns a function that measures the memory of this process that the kernel cannot take back.
pub(crate) fn anonymous_memory() -> io::Result<impl Fn() -> usize + Send + Sync> {
    // It stays open, because the process may run out of files.
    let file = fs::File::open("/proc/self/statm")?;
    let mapping = fs::read_to_string("/proc/self/smaps")?;
    let page_bytes = (number_after("KernelPageSize:", &mapping).unwrap_or(4) << 10) as usize;
    Ok(move || {
        let mut line = [0; 160];
        let length = file.read_at(&mut line, 0).unwrap_or(0);
        let mut pages = str::from_utf8(&line[..length]).unwrap_or_default().split(' ').flat_map(str::parse::<usize>);
        let resident = pages.nth(1).unwrap_or(0);
        let of_files = pages.next().unwrap_or(0);
        resident.saturating_sub(of_files) * page_bytes
    })
}

/// The lowest memory limit of the control group of this process and those above it. `root` contains `proc` and `sys`.
///
/// In a container, the topmost visible group is the container's own. `/proc/self/cgroup` may give the path of that
/// group on the host, which does not exist inside the container.
fn least_limit(root: &Path) -> io::Result<Option<u64>> {
    let read = |path: &Path| match fs::read_to_string(root.join(path)) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Ok(String::new()),
        text => text,
    };
    let mut limits = Vec::new();
    for line in read(Path::new("proc/self/cgroup"))?.lines() {
        // `number:controllers:/path`. Version 2 has no controllers.
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (tree, files): (_, &[&str]) = match controllers {
            // Above `memory.high`, the kernel does not kill a process, but throttles it severely.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        let mut needs_statistics = !controllers.is_empty();
        for group in Path::new(path.trim_start_matches('/')).ancestors().map(|group| Path::new(tree).join(group)) {
            for file in files {
                // Without a limit it is `max`, or in version 1 a huge number.
                limits.extend(number_after("", &read(&group.join(file))?));
            }
            // In version 1 they include the limits of groups that a container cannot see. Those of the innermost group
            // are enough, and cost the kernel least.
            if needs_statistics {
                let inherited = number_after("hierarchical_memory_limit ", &read(&group.join("memory.stat"))?);
                needs_statistics = inherited.is_none();
                limits.extend(inherited);
            }
        }
    }
    Ok(limits.into_iter().min())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit with these files.
    fn limit(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().expect("a directory");
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a folder")).expect("made");
            fs::write(path, text).expect("written");
        }
        least_limit(root.path()).expect("readable")
    }

    #[test]
    fn the_lowest_limit_of_all_groups_counts() {
        let group = ("proc/self/cgroup", "0::/a.slice/b.service\n");
        let (top, middle) = ("sys/fs/cgroup/memory.max", "sys/fs/cgroup/a.slice/memory.max");
        let own = "sys/fs/cgroup/a.slice/b.service/memory.max";
        assert_eq!(limit(&[group, (middle, "3000\n"), (own, "5000\n")]), Some(3000));
        assert_eq!(limit(&[group, (middle, "max\n"), (own, "5000\n")]), Some(5000));
        assert_eq!(limit(&[group, (middle, "max\n"), (own, "max\n")]), None);
        assert_eq!(limit(&[group]), None);
        for name in ["0::/\n", "0::/a.slice/b.service\n", "0::/../b.service\n"] {
            assert_eq!(limit(&[("proc/self/cgroup", name), (top, "4000\n")]), Some(4000), "a container: {name}");
        }
        assert_eq!(limit(&[(top, "4000\n")]), None, "the group is not known");
    }

    #[test]
    fn the_throttling_threshold_is_a_limit() {
        let (group, max) = (("proc/self/cgroup", "0::/a/b\n"), "sys/fs/cgroup/a/b/memory.max");
        for high in ["sys/fs/cgroup/a/memory.high", "sys/fs/cgroup/a/b/memory.high"] {
            for more in ["max\n", "5000\n"] {
                assert_eq!(limit(&[group, (high, "3000\n"), (max, more)]), Some(3000));
                assert_eq!(limit(&[group, (high, more), (max, "3000\n")]), Some(3000));
            }
        }
    }

    #[test]
    fn version_1_has_a_tree_for_memory() {
        let groups = ("proc/self/cgroup", "5:cpu,cpuacct:/x\n4:memory:/docker/x\n0::/docker/x\n");
        let top = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        let own = "sys/fs/cgroup/memory/docker/x/memory.limit_in_bytes";
        assert_eq!(limit(&[groups, (top, "9223372036854771712\n"), (own, "5000\n")]), Some(5000));
        assert_eq!(limit(&[groups, (top, "6000\n")]), Some(6000), "a container");
        let stat = ("sys/fs/cgroup/memory/memory.stat", "rss 12\nhierarchical_memory_limit 3000\n");
        assert_eq!(limit(&[groups, (top, "9223372036854771712\n"), stat]), Some(3000), "a hidden parent");
    }

    #[test]
    fn a_limit_that_cannot_be_read_is_not_taken_for_none() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(root.path().join("proc/self/cgroup")).expect("made");
        assert!(least_limit(root.path()).is_err());
    }
}
