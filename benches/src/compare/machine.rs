//! Describes the machine on which a comparison runs, from Linux's `/proc`.

use std::{fs, path::Path};

use serde::Serialize;

use crate::proc::number;

/// The hardware and the kernel.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Machine {
    pub processor: String,
    /// Those that this process may use.
    pub cores: usize,
    pub memory_bytes: u64,
    pub kernel: String,
    /// The average number of processes that were running or waiting in the minute before the comparison.
    pub load_average: f64,
    /// The type of the file system that holds the data, if the comparison has started the servers.
    pub file_system: Option<String>,
}

impl Machine {
    /// `directory` is where the data goes.
    pub fn describe(directory: Option<&Path>) -> Self {
        let read = |name| fs::read_to_string(format!("/proc/{name}")).unwrap_or_default();
        let processors = read("cpuinfo");
        let model = processors.lines().filter_map(|line| line.split_once(':')).find(|(name, _)| name.trim() == MODEL);
        Self {
            processor: model.map_or(std::env::consts::ARCH, |(_, model)| model.trim()).to_owned(),
            cores: cores(),
            memory_bytes: number(&read("meminfo"), "MemTotal").unwrap_or(0) * 1024,
            kernel: format!("Linux {}", read("sys/kernel/osrelease").trim()),
            load_average: read("loadavg").split(' ').next().and_then(|load| load.parse().ok()).unwrap_or(0.0),
            file_system: directory.and_then(|directory| file_system(&read("mounts"), &directory.canonicalize().ok()?)),
        }
    }
}

const MODEL: &str = "model name";

pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The type of the innermost mount that holds `directory`. A later mount hides an earlier one.
fn file_system(mounts: &str, directory: &Path) -> Option<String> {
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((fields.next()?.replace("\\040", " "), fields.next()?))
    });
    let holding = mounts.filter(|(place, _)| directory.starts_with(place));
    holding.max_by_key(|(place, _)| place.len()).map(|(_, kind)| kind.to_owned())
}

impl std::fmt::Display for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { processor, cores, kernel, .. } = self;
        write!(f, "{processor}, {cores} cores, {:.0} GiB, {kernel}", self.memory_bytes as f64 / f64::from(1 << 30))?;
        self.file_system.iter().try_for_each(|kind| write!(f, ", data on {kind}"))
    }
}
