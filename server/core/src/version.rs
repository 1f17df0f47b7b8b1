//! The versions that a member reports to clients and operators: the etcd release whose API it serves, the matching
//! cluster version, and Daymark's own version. All are constants; unlike in etcd, members do not negotiate a cluster
//! version.

/// The etcd release whose API Daymark serves. It is shown by the `Status` call, `/version`, metrics and `--version`.
pub const ETCD_VERSION: &str = "3.7.5";
/// The cluster version and storage version that belong to [`ETCD_VERSION`]. The patch number is always 0.
pub const CLUSTER_VERSION: &str = "3.7.0";
/// The name of this server.
pub const NAME: &str = "Daymark";
/// Daymark's own version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The git commit from which the program was built, or "Not provided".
pub fn git_sha() -> &'static str {
    option_env!("DAYMARK_GIT_SHA").unwrap_or("Not provided")
}

/// The text of `--version`: four lines in etcd's format, which tools parse, and a fifth line with Daymark's version.
pub fn text() -> String {
    let (sha, system, machine) = (git_sha(), std::env::consts::OS, machine());
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {sha}\nGo Version: none, written in Rust\nGo OS/Arch: \
         {system}/{machine}\n{NAME} Version: {VERSION}\n"
    )
}

/// The JSON body of the HTTP endpoint `/version`.
pub fn json() -> String {
    format!(
        "{{\"etcdserver\":\"{ETCD_VERSION}\",\"etcdcluster\":\"{CLUSTER_VERSION}\",\"storage\":\"{CLUSTER_VERSION}\"}}"
    )
}

/// The name that Go uses for this CPU architecture.
fn machine() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_have_etcds_form() {
        let text = text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "etcd Version: 3.7.5");
        assert!(lines[1].starts_with("Git SHA: ") && lines[2].starts_with("Go Version: "), "{text}");
        assert!(lines[3].starts_with("Go OS/Arch: linux/"), "{text}");
        assert_eq!(lines[4], format!("Daymark Version: {VERSION}"));
        let json: serde_json::Value = serde_json::from_str(&json()).expect("JSON");
        assert_eq!(json["etcdserver"], ETCD_VERSION);
        assert_eq!(json["etcdcluster"], "3.7.0");
    }

    #[test]
    fn the_cluster_version_is_the_release_without_its_patch() {
        let release = |text: &str| text.rsplit_once('.').expect("three parts").0.to_owned();
        assert_eq!(release(ETCD_VERSION), release(CLUSTER_VERSION));
        assert!(CLUSTER_VERSION.ends_with(".0"));
    }
}
