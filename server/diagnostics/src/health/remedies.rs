//! The remedies that `daymark status`, the console and the alert rules share. A remedy without an alert stands beside
//! its rule.

pub const MEMBER_DOWN: &str =
    "Check the address, and start the member. If it has stopped by itself, the last line of its log says why.";
pub const MEMBER_DISCONNECTED: &str = "Start it, or repair the network to it.";
pub const SLOW_WATCHERS: &str = "Look for a client of that member that hangs or is overloaded; `daymark top` names it. \
                                 Restart it, or let it watch fewer keys.";
pub const RUN_BACKUP: &str = "Start `daymark backup run` for this cluster, or read in its log why it fails.";
pub const TENANT_BOOKMARK_LOST: &str =
    "`daymark status` as root names them. Start each consumer, so that it learns of the loss.";
pub const TENANT_FILL_STUCK: &str = "Repeat the command that has stopped, or delete the unfinished tenant. `daymark \
                                     tenant list` shows it.";
pub const CALLS_FAIL: &str = "`daymark top` shows the calls that go wrong, and the busiest clients. If none stands out, \
                              check CPU, disk and network of the members.";
pub const CONNECTION_LIMIT: &str = "Restart a client that leaks connections; `daymark status` as root names the host \
                                    with the most. If all are needed, raise the member's limit of open files or its \
                                    memory.";
pub const MEMORY_LOW: &str = "Look for a client that hangs or transfers a lot of data; `daymark top` shows the busiest. \
                              If the load is expected, restart the members with more memory.";
pub const HANDSHAKES_REJECTED: &str = "Renew the certificates of these clients, or correct their TLS settings. The \
                                       member's log has the reason for each rejection.";
pub const LOGINS_REJECTED: &str = "Give these clients valid credentials, or create their users with `daymark user \
                                   add` and grant them a role.";
pub const FREQUENT_ELECTIONS: &str = "Look for members that crash, slow disks, a lack of CPU and lost packets. For \
                                      distant members, raise --election-timeout.";
pub const LINK_DOWN: &str =
    "Check network, firewall and peer certificates between these members, before you stop any member.";
pub const SLOW_LINK: &str = "Check that network for delay, lost packets, a wrong MTU and other traffic that fills it.";
pub const ROOT_PASSWORD_IGNORED: &str = "Run `daymark user add root` if that user is missing, and then `daymark auth \
                                         enable`. If the store is meant to be open, remove the setting.";
/// Follows [`bring_back`] where it is safe.
pub const QUORUM_GONE: &str = "Only if they are lost for good: restore a backup with `daymark backup restore`, or \
                               restart one surviving member with --force-new-cluster, which removes all others from \
                               the cluster. Both may lose the newest writes.";

const SHRINK: &str = "Run `daymark compact`, then `daymark defrag --cluster`";
const KEEP_HISTORY: &str = "While a mistake is still to be undone, raise the quota and do not compact.";
const SHRINK_MORE: &str = "If that frees too little, delete keys first, or raise --quota-backend-bytes on all members.";

/// For the alarm CORRUPT, if its member is unknown here. `flag` selects the tenant, if it is that of one.
pub fn corrupt(flag: &str) -> String {
    format!(
        "Find the damaged member with `daymark alarm list{flag}`. If its ID is 0, no majority agrees, so delete \
         nothing yet. Otherwise stop that member and run `daymark alarm disarm{flag}`. Then {}.",
        replace_members(&[("that member".into(), "ID".into())])
    )
}

/// The steps that give members an empty data directory, for the middle of a sentence. Each member is given by its name
/// and its ID. The command has the ID, because two members may have the same name.
pub fn replace_members(members: &[(String, String)]) -> String {
    let steps = |(name, id): &(String, String)| {
        format!(
            "run `daymark member remove {id}`, delete the data directory of {name}, and add it again with \
             `daymark member add`"
        )
    };
    members.iter().map(steps).collect::<Vec<_>>().join("; when that member serves again, ")
}

/// For a lost quorum. `voters` says which are needed.
pub fn bring_back(voters: &str) -> String {
    format!("Bring back {voters}: start the process, or repair the network to it.")
}

pub fn catch_up(member: &str) -> String {
    format!("Wait while it catches up. If the gap grows, check the disk and the network of {member}.")
}

pub fn replica_behind(replica: &str) -> String {
    format!(
        "Check the network between {replica} and the voters, and its disk. It catches up by itself, and the other \
         members serve meanwhile."
    )
}

pub fn member_pauses(member: &str) -> String {
    format!(
        "Check the machine of {member} for swapping, a lack of CPU, a CPU limit that throttles it, and a busy host."
    )
}

pub fn set_clock(member: &str) -> String {
    format!(
        "Check the time service of {member}, such as NTP. Certificates, tokens and the times of revisions depend on it."
    )
}

pub fn log_hangs(member: &str) -> String {
    format!("Repair the disk of {member}, or the way to it. The member goes on by itself once its disk answers.")
}

pub fn disk_low(member: &str) -> String {
    format!("Delete other files on the volume of {member}, or enlarge that volume.")
}

pub fn disk_full(member: &str) -> String {
    let more = "If the data is large, `daymark compact` deletes its history. Writes resume without a restart.";
    format!("{} {more}", disk_low(member))
}

pub fn quota_near() -> String {
    format!("{SHRINK}. {SHRINK_MORE} {KEEP_HISTORY}")
}

pub fn quota_reached() -> String {
    format!("{SHRINK}, then `daymark alarm disarm`. {SHRINK_MORE} {KEEP_HISTORY}")
}

/// A defragmentation would wait for a disk that hangs. Daymark's quota does not need one.
pub fn quota_reached_without_defrag() -> String {
    format!("Run `daymark compact`, then `daymark alarm disarm`. {SHRINK_MORE} {KEEP_HISTORY}")
}

/// `tenant` is its name.
pub fn tenant_quota_near(tenant: &str) -> String {
    format!("Run `daymark compact --tenant {tenant}`. {}", raise_quota(tenant))
}

/// `tenant` is its name.
pub fn tenant_quota_reached(tenant: &str) -> String {
    let steps = format!("Run `daymark compact --tenant {tenant}`, then `daymark alarm disarm --tenant {tenant}`.");
    format!("{steps} {}", raise_quota(tenant))
}

fn raise_quota(tenant: &str) -> String {
    format!("If that frees too little, run `daymark tenant update {tenant} --quota-bytes BYTES`. {KEEP_HISTORY}")
}

/// `files` is the flag that names the certificate, or other words for it.
pub fn certificate(files: &str, member: &str) -> String {
    format!("Put a new certificate and its key into the files of {files} on {member}. It needs no restart.")
}

pub const CERTIFICATE_REFUSED: &str = "Replace the certificate before you restart any member. It is judged by the \
    member's own peer TLS settings, so correct those if they differ from the other members'.";

/// `argument` is the bookmark's name, quoted for a shell.
pub fn consumer_lags(argument: &str) -> String {
    format!("Start that consumer, or make it faster. It resumes where it stopped. {}", give_up(argument))
}

/// `argument` is as for [`consumer_lags`].
pub fn bookmark_lost(argument: &str) -> String {
    format!(
        "Start the consumer, so that it learns of the loss. If it reports that and does not begin again by itself, run \
         `daymark bookmark recover {argument}`. {}",
        give_up(argument)
    )
}

fn give_up(argument: &str) -> String {
    format!("If it is gone for good, run `daymark bookmark delete {argument}`.")
}
