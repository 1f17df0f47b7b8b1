//! The paths in a member's settings. Before a take-over, `daymark check` prints them in absolute form as etcd sees them,
//! so that they can be given to Daymark in any working directory. It reads the files where they are on this side.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use daymark_member::config::flags::RawSettings;
use daymark_member::config::table;
use daymark_member::take_over::mounts::Mounts;

/// The values of `--log-outputs` that are not files.
const STREAMS: [&str; 4] = ["default", "stderr", "stdout", "systemd/journal"];

/// The values of the settings that have paths, by name, with each path in absolute form.
pub fn absolute(given: &RawSettings, mounts: &Mounts) -> BTreeMap<&'static str, String> {
    let mut values = mapped(given, |path| mounts.absolute(path));
    if given.text("wal-dir").is_empty() {
        let wal_dir = Path::new(&values["data-dir"]).join("member/wal");
        values.insert("wal-dir", wal_dir.display().to_string());
    }
    values
}

/// Replaces etcd's paths with those of this side, in the settings for which `is_wanted` holds.
pub fn translate(given: &mut RawSettings, mounts: &Mounts, is_wanted: impl Fn(&str) -> bool) -> Result<(), String> {
    for (name, value) in mapped(given, |path| mounts.translate(&mounts.absolute(path))) {
        table::find_setting(name).filter(|_| is_wanted(name)).map(|flag| given.set(flag, value)).transpose()?;
    }
    Ok(())
}

/// Applies `map` to each given path, and to the default data directory.
fn mapped(given: &RawSettings, map: impl Fn(&Path) -> PathBuf) -> BTreeMap<&'static str, String> {
    let path = |path: &str| if path.is_empty() { String::new() } else { map(path.as_ref()).display().to_string() };
    let key = |option: &str| match option.split_once('=') {
        Some((name @ ("pub-key" | "priv-key"), file)) => format!("{name}={}", path(file)),
        _ => option.into(),
    };
    let output = |it: &str| if STREAMS.contains(&it) || it.starts_with("/dev/") { it.into() } else { path(it) };
    let mut values = BTreeMap::new();
    for name in given.names().filter(|name| table::find_setting(name).is_some()) {
        let text = given.text(name);
        let value = match name {
            "auth-token" => text.split(',').map(key).collect::<Vec<_>>().join(","),
            "log-outputs" => text.split(',').map(output).collect::<Vec<_>>().join(","),
            _ if name.ends_with("-file") || name.ends_with("-dir") => path(text),
            _ => continue,
        };
        values.insert(name, value);
    }
    if given.text("data-dir").is_empty() {
        values.insert("data-dir", path(&format!("{}.etcd", given.text("name"))));
    }
    values
}
