//! `daymark check --from-etcd`: takes the flags and variables from a running etcd, or from the manifest of its static Pod.
//! etcd may run in a container, so its paths are translated into those that name the same files here.

use std::ffi::{CStr, CString, OsString};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::ptr::null;

use daymark_member::config::flags::RawSettings;
use daymark_member::config::{file, table};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

const USE_PROCESS: &str = "give the ID of etcd's process instead";

/// How an etcd was started.
pub struct EtcdSettings {
    /// Where these settings were found.
    pub origin: String,
    pub flags: Vec<String>,
    pub variables: Vec<(OsString, OsString)>,
    pub mounts: Mounts,
    /// Whether they are those of a process.
    pub is_running: bool,
}

/// Pairs of a directory as etcd sees it, and the same directory here. Other paths are the same on both sides.
#[derive(Default)]
pub struct Mounts(Vec<(PathBuf, PathBuf)>);

impl EtcdSettings {
    /// `source` is the ID of a process, the path of a manifest, or empty for the only etcd on this machine. For a process,
    /// this thread enters its working directory and its network, and resolves names as it does.
    pub fn find(source: &str) -> Result<Self, String> {
        match source.parse() {
            Ok(pid) => Self::of_process(pid),
            Err(_) if source.is_empty() => Self::of_process(only_etcd()?),
            Err(_) => Self::of_manifest(source).map_err(|why| format!("{source}: {why}")),
        }
    }

    fn of_process(pid: u32) -> Result<Self, String> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let failed = |error: std::io::Error| match error.kind() {
            std::io::ErrorKind::NotFound => format!("there is no process {pid}"),
            _ => format!("cannot inspect process {pid}: {error}; run this check as root"),
        };
        let flags = words(&process.join("cmdline")).map_err(failed)?;
        if !flags.first().is_some_and(|program| is_etcd(program.as_ref())) {
            return Err(format!("process {pid} is not etcd"));
        }
        let flags = flags.into_iter().skip(1).map(OsString::into_string).collect::<Result<_, _>>();
        let variable = |word: OsString| {
            let mut name = word.into_vec();
            let value = name.split_off(name.iter().position(|byte| *byte == b'=')? + 1);
            name.pop();
            Some((OsString::from_vec(name), OsString::from_vec(value)))
        };
        let variables = words(&process.join("environ")).map_err(failed)?.into_iter().filter_map(variable).collect();
        let has_own = |kind: &str| {
            let namespace = |process: &Path| fs::read_link(process.join("ns").join(kind)).map_err(failed);
            Ok::<_, String>(namespace(&process)? != namespace("/proc/self".as_ref())?)
        };
        let root = process.join("root");
        let has_own_root = has_own("mnt")? || fs::read_link(&root).map_err(failed)? != Path::new("/");
        if has_own("net")? {
            let network = File::open(process.join("ns/net")).map_err(failed)?;
            let entered = move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network));
            entered.map_err(|error| failed(error.into()))?;
        }
        if has_own_root {
            resolve_names_as(&root).map_err(|error| format!("cannot resolve names as process {pid} does: {error}"))?;
        }
        std::env::set_current_dir(process.join("cwd")).map_err(failed)?;
        Ok(Self {
            origin: format!("process {pid}"),
            flags: flags.map_err(|_| format!("the command line of process {pid} is not UTF-8"))?,
            variables,
            mounts: Mounts(has_own_root.then(|| ("/".into(), root)).into_iter().collect()),
            is_running: true,
        })
    }

    fn of_manifest(path: &str) -> Result<Self, String> {
        file::read_as_json(path.as_ref(), |pod| Self::of_pod(&pod, path))
    }

    fn of_pod(pod: &Value, path: &str) -> Result<Self, String> {
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let command = |container: &Value| {
            ["command", "args"].into_iter().flat_map(|key| list(&container[key])).map(|it| text(&it)).collect()
        };
        let runs_etcd = |(_, command): &(Value, Vec<String>)| command.first().is_some_and(|it| is_etcd(it.as_ref()));
        let mut containers = list(&pod["spec"]["containers"]).into_iter().map(|it| (it.clone(), command(&it)));
        let Some((container, command)) = containers.find(runs_etcd).filter(|_| pod["kind"] == "Pod") else {
            return Err(format!("this is not a Pod with a container whose command is etcd; {USE_PROCESS}"));
        };
        let environment = list(&container["env"]);
        let is_indirect = |it: &Value| text(&it["name"]).starts_with("ETCD_") && !it["valueFrom"].is_null();
        let mut values = command.iter().cloned().chain(environment.iter().map(|it| text(&it["value"])));
        if values.any(|it| it.contains("$(")) || environment.iter().any(is_indirect) || !container["envFrom"].is_null()
        {
            return Err(format!("the kubelet fills in some of etcd's settings; {USE_PROCESS}"));
        }
        let volumes = list(&pod["spec"]["volumes"]);
        let mut mounts = Vec::new();
        for mount in list(&container["volumeMounts"]) {
            let (inside, volume) = (text(&mount["mountPath"]), volumes.iter().find(|it| it["name"] == mount["name"]));
            let Some(host) = volume.and_then(|volume| volume["hostPath"]["path"].as_str()) else { continue };
            if Path::new(&inside).components().any(|part| part.as_os_str() == "member") {
                return Err(format!("the volume at {inside} may be inside the data directory; {USE_PROCESS}"));
            }
            mounts.push((inside.into(), Path::new(host).join(text(&mount["subPath"]))));
        }
        // The files of the image, and the other volumes, are not on this side.
        mounts.push(("/".into(), "/(not on a hostPath volume)".into()));
        std::env::set_current_dir("/").map_err(|error| error.to_string())?;
        Ok(Self {
            origin: path.into(),
            flags: command[1..].to_vec(),
            variables: environment.iter().map(|it| (text(&it["name"]).into(), text(&it["value"]).into())).collect(),
            mounts: Mounts(mounts),
            is_running: false,
        })
    }
}

impl Mounts {
    /// The path here of what etcd calls `path`. Links are followed as etcd would follow them, because the kernel would
    /// resolve an absolute one against our own root.
    pub fn translate(&self, path: &str) -> String {
        const LINKS_MAX: usize = 40;
        if self.0.is_empty() || Path::new(path).is_relative() {
            return path.into();
        }
        let parts = |path: &Path| Vec::from_iter(path.iter().rev().map(OsString::from));
        let (mut resolved, mut rest, mut links) = (PathBuf::new(), parts(path.as_ref()), 0);
        while let Some(part) = rest.pop() {
            if part == ".." {
                resolved.pop();
                continue;
            }
            let next = resolved.join(part);
            // The source of a mount is a path on this side.
            let is_mount = self.0.iter().any(|(inside, _)| *inside == next);
            match fs::read_link(self.here(&next)) {
                Ok(target) if !is_mount && links < LINKS_MAX => {
                    links += 1;
                    rest.extend(parts(&target));
                }
                _ => resolved = next,
            }
        }
        self.here(&resolved).components().as_path().display().to_string()
    }

    fn here(&self, path: &Path) -> PathBuf {
        let below = self.0.iter().filter_map(|(inside, here)| Some((here, path.strip_prefix(inside).ok()?)));
        let nearest = below.min_by_key(|(_, rest)| rest.components().count());
        nearest.map_or(path.into(), |(here, rest)| here.join(rest))
    }

    /// Translates the paths in those settings for which `is_wanted` holds.
    pub fn translate_settings(&self, given: &mut RawSettings, is_wanted: impl Fn(&str) -> bool) -> Result<(), String> {
        let flags: Vec<_> = given.names().filter(|name| is_wanted(name)).filter_map(table::find_setting).collect();
        for flag in flags {
            let item = |item: &str| match item.split_once('=') {
                Some((key @ ("pub-key" | "priv-key"), path)) => format!("{key}={}", self.translate(path)),
                _ if item.starts_with("/dev/") => item.into(),
                _ => self.translate(item),
            };
            let value = match flag.name {
                "auth-token" | "log-outputs" => {
                    given.text(flag.name).split(',').map(item).collect::<Vec<_>>().join(",")
                }
                name if name.ends_with("-file") || name.ends_with("-dir") => self.translate(given.text(name)),
                _ => continue,
            };
            given.set(flag, value)?;
        }
        Ok(())
    }
}

/// Makes the resolver of this thread, and of those that it starts, read the files below `root`. The C library has no
/// setting for that, so copies are mounted over the originals, in a new namespace that no other process sees.
fn resolve_names_as(root: &Path) -> std::io::Result<()> {
    let checked = |result| if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) };
    let mount = |source: &CStr, target: &CStr, flags| {
        // SAFETY: both paths are C strings, and these kinds of mount take neither a type nor options.
        checked(unsafe { libc::mount(source.as_ptr(), target.as_ptr(), null(), flags, null()) })
    };
    for name in ["etc/hosts", "etc/resolv.conf"] {
        let own = Path::new("/").join(name);
        let (Ok(theirs), Ok(ours)) = (fs::read(root.join(name)), fs::read(&own)) else { continue };
        if theirs == ours {
            continue;
        }
        // A file cannot be mounted from another namespace.
        let copy = tempfile::NamedTempFile::new()?;
        fs::write(&copy, theirs)?;
        // SAFETY: takes no pointers, and leaves the table of file descriptors shared.
        checked(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
        mount(c"none", c"/", libc::MS_REC | libc::MS_SLAVE)?;
        let text = |path: &Path| CString::new(path.as_os_str().as_encoded_bytes());
        mount(&text(copy.path())?, &text(&own)?, libc::MS_BIND)?;
    }
    Ok(())
}

fn is_etcd(program: &Path) -> bool {
    program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"etcd") && name != "etcdctl")
}

/// The words of a file in `/proc`, each of which ends with a zero byte.
fn words(path: &Path) -> std::io::Result<Vec<OsString>> {
    let bytes = fs::read(path)?;
    let words = bytes.split_inclusive(|byte| *byte == 0).map(|word| word.strip_suffix(&[0]).unwrap_or(word));
    Ok(words.map(|word| OsString::from_vec(word.to_vec())).collect())
}

/// The ID of the only process that runs a member of etcd.
fn only_etcd() -> Result<u32, String> {
    let is_member = |pid: &u32| match &words(format!("/proc/{pid}/cmdline").as_ref()).unwrap_or_default()[..] {
        // A word without a dash is a sub-command, such as `grpc-proxy`.
        [program, rest @ ..] => {
            Path::new(program).ends_with("etcd")
                && rest.first().is_none_or(|it| it.as_encoded_bytes().starts_with(b"-"))
        }
        [] => false,
    };
    let entries = fs::read_dir("/proc").map_err(|error| format!("cannot list the processes: {error}"))?;
    let pids: Vec<u32> =
        entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).filter(is_member).collect();
    match pids[..] {
        [pid] => Ok(pid),
        [] => Err("no etcd runs on this machine; give its manifest as --from-etcd=FILE, or its flags with \
                   --daymark-take-over"
            .into()),
        _ => Err(format!("several processes run etcd, {pids:?}; choose one with --from-etcd=PID")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_translates_a_path() {
        let mounts = [("/", "/proc/7/root"), ("/var/lib/etcd", "/data/")];
        let mounts = Mounts(mounts.map(|(inside, here)| (inside.into(), here.into())).into());
        for (path, expected) in [
            ("/var/lib/etcd", "/data"),
            ("/var/lib/etcd/wal", "/data/wal"),
            ("/var/lib/etcd2", "/proc/7/root/var/lib/etcd2"),
            ("default.etcd", "default.etcd"),
            ("", ""),
        ] {
            assert_eq!(mounts.translate(path), expected);
        }
    }

    #[test]
    fn links_stay_inside_the_container() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("var")).unwrap();
        for (link, target) in [("var/run", "/run"), ("var/lock", "../../var/run/lock"), ("loop", "loop")] {
            std::os::unix::fs::symlink(target, root.path().join(link)).unwrap();
        }
        let mounts = Mounts(vec![("/".into(), root.path().into())]);
        for (path, expected) in [("/var/run/etcd", "run/etcd"), ("/var/lock/a", "run/lock/a"), ("/loop", "loop")] {
            assert_eq!(Path::new(&mounts.translate(path)), root.path().join(expected));
        }
    }
}
