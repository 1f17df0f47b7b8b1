//! Asks the operating system for the time of day, and for the memory that this process may use. The
//! server derives its memory limits from the usable memory, see `limits.rs`.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The time on the machine's clock, in seconds since 1970.
pub fn unix_secs() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The bytes of memory that this process may use: the machine's RAM, or the lowest cgroup limit if that is smaller.
pub fn memory_bytes() -> u64 {
    let machine = rustix::system::sysinfo();
    let all = machine.totalram as u64 * u64::from(machine.mem_unit);
    least_limit(Path::new("/")).map_or(all, |limit| limit.min(all))
}

/// Returns a function that measures the memory of this process that the kernel cannot take back.
pub(crate) fn anonymous_memory() -> std::io::Result<impl Fn() -> usize + Send + Sync> {
    // It stays open, because the process may run out of files.
    let file = fs::File::open("/proc/self/statm")?;
    let mapping = fs::read_to_string("/proc/self/smaps")?;
    let page = mapping.lines().find_map(|line| line.strip_prefix("KernelPageSize:")?.split_whitespace().next());
    let page_bytes = page.and_then(|kibibytes| kibibytes.parse().ok()).unwrap_or(4_usize) << 10;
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
fn least_limit(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let limits = groups.lines().filter_map(|line| {
        // `number:controllers:/path`. Version 2 has no controllers.
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?);
        let (tree, files): (_, &[&str]) = match controllers {
            // Above `memory.high`, the kernel does not kill a process, but throttles it severely.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        let limit = |file: PathBuf| {
            let text = fs::read_to_string(root.join(tree).join(file)).ok()?;
            // Without a limit it is `max`, or in version 1 a huge number.
            text.trim().parse::<u64>().ok()
        };
        let ancestors = Path::new(path.trim_start_matches('/')).ancestors();
        ancestors.flat_map(|group| files.iter().map(|file| group.join(file))).filter_map(limit).min()
    });
    limits.min()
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
        least_limit(root.path())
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
    }
}
