//! `daymark check --from-etcd`: takes the flags and variables from a running etcd, or from the manifest of its static Pod.
//! etcd may run in a container, so this also finds out where its files are on this side.

use std::ffi::{CStr, CString, OsString};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::ptr::null;

use daymark_member::config::file;
use daymark_member::take_over::mounts::{Mounts, UNREACHABLE};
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
        // After a `chroot`, both links begin with the same directory.
        let root_target = fs::read_link(&root).map_err(failed)?;
        let cwd_target = fs::read_link(process.join("cwd")).map_err(failed)?;
        let working_dir = Path::new("/").join(cwd_target.strip_prefix(&root_target).unwrap_or(&cwd_target));
        let has_own_root = has_own("mnt")? || root_target != Path::new("/");
        let mounts = Mounts::new(has_own_root.then(|| ("/".into(), root)).into_iter().collect(), working_dir);
        if has_own("net")? {
            let network = File::open(process.join("ns/net")).map_err(failed)?;
            let entered = move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network));
            entered.map_err(|error| failed(error.into()))?;
        }
        if has_own_root {
            resolve_names_as(&mounts)
                .map_err(|error| format!("cannot resolve names as process {pid} does: {error}"))?;
        }
        std::env::set_current_dir(process.join("cwd")).map_err(failed)?;
        Ok(Self {
            origin: format!("process {pid}"),
            flags: flags.map_err(|_| format!("the command line of process {pid} is not UTF-8"))?,
            variables,
            mounts,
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
            let Some(host) = volume.and_then(|volume| volume["hostPath"]["path"].as_str()) else {
                mounts.push((inside.into(), UNREACHABLE.into()));
                continue;
            };
            if Path::new(&inside).components().any(|part| part.as_os_str() == "member") {
                return Err(format!("the volume at {inside} may be inside the data directory; {USE_PROCESS}"));
            }
            mounts.push((inside.into(), Path::new(host).join(text(&mount["subPath"]))));
        }
        // The files of the image are not on this side.
        mounts.push(("/".into(), UNREACHABLE.into()));
        std::env::set_current_dir("/").map_err(|error| error.to_string())?;
        Ok(Self {
            origin: path.into(),
            flags: command[1..].to_vec(),
            variables: environment.iter().map(|it| (text(&it["name"]).into(), text(&it["value"]).into())).collect(),
            mounts: Mounts::new(mounts, Path::new("/").join(text(&container["workingDir"]))),
            is_running: false,
        })
    }
}

/// Makes the resolver of this thread, and of those that it starts, read etcd's files. The C library has no
/// setting for that, so copies are mounted over the originals, in a new namespace that no other process sees.
fn resolve_names_as(mounts: &Mounts) -> std::io::Result<()> {
    let checked = |result| if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) };
    let mount = |source: &CStr, target: &CStr, flags| {
        // SAFETY: both paths are C strings, and these kinds of mount take neither a type nor options.
        checked(unsafe { libc::mount(source.as_ptr(), target.as_ptr(), null(), flags, null()) })
    };
    for own in ["/etc/hosts", "/etc/resolv.conf"].map(Path::new) {
        let (Ok(theirs), Ok(ours)) = (fs::read(mounts.translate(own)), fs::read(own)) else { continue };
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
        mount(&text(copy.path())?, &text(own)?, libc::MS_BIND)?;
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
