//! A file system of its own for a member, whose writes can be made to hang. It is an ext4 image on a loop device.
//!
//! A frozen file system outlives the process that froze it, and those that write to it cannot even be killed. A shell
//! therefore owns the mount. It waits for the end of its standard input, which also comes if this process is killed,
//! and then thaws and unmounts. The image has no name by then, so the kernel frees it together with the loop device.

use std::{
    ffi::c_int,
    fs::{self, File},
    io::{BufRead, BufReader},
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use rustix::{
    ioctl::{NoArg, Opcode, ioctl, opcode},
    process::geteuid,
};

/// The image is sparse.
const IMAGE_BYTES: u64 = 8 << 30;
const FIFREEZE: Opcode = opcode::read_write::<c_int>(b'X', 119);
const FITHAW: Opcode = opcode::read_write::<c_int>(b'X', 120);

/// Takes the image and the mount point. Without `noinit_itable`, the kernel would fill the image during the run.
const OWNER_SCRIPT: &str = r#"
trap '' HUP INT QUIT TERM PIPE
PATH=$PATH:/usr/sbin:/sbin
exec 2>&1
command -v fsfreeze >/dev/null || { echo "fsfreeze is not installed"; exit 1; }
mkfs.ext4 -q -F -E lazy_itable_init=1,lazy_journal_init=1 "$1" && mount -o loop,noinit_itable "$1" "$2" || exit 1
rm "$1"
echo mounted
exec >/dev/null 2>&1
read -r _
mountpoint -q "$2" || exit 0
fsfreeze --unfreeze "$2"
umount "$2" || umount --lazy "$2"
"#;

/// A mounted file system. Dropping it unmounts it.
pub struct Disk {
    /// Declared first, because it has to be closed before the unmount.
    root: File,
    _owner: Owner,
}

struct Owner(Child);

/// While this exists, all writes to the file system hang.
pub struct Frozen<'a>(&'a Disk);

impl Disk {
    /// Makes the directory `path`, and mounts a new file system there.
    pub fn mount(path: &Path) -> Result<Self> {
        ensure!(geteuid().is_root(), "mounting a file system needs root");
        let path = std::path::absolute(path)?;
        let image = path.with_extension("img");
        File::create_new(&image)?.set_len(IMAGE_BYTES)?;
        fs::create_dir(&path)?;
        let outer_device = fs::metadata(&path)?.dev();
        let mut command = Command::new("sh");
        command.args(["-c", OWNER_SCRIPT, "daymark-disk"]).args([&image, &path]);
        // In a group of its own, it survives a signal to the group of this process.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut owner = Owner(command.spawn().context("cannot run sh")?);
        let output = BufReader::new(owner.0.stdout.take().context("it is piped")?);
        let lines: Vec<_> = output.lines().map_while(Result::ok).collect();
        ensure!(lines.last().is_some_and(|line| line == "mounted"), "cannot mount a file system: {}", lines.join(" "));
        let root = File::open(&path)?;
        // Otherwise a freeze would hit the file system of the machine.
        ensure!(root.metadata()?.dev() != outer_device, "nothing is mounted at {}", path.display());
        Ok(Self { root, _owner: owner })
    }

    pub fn freeze(&self) -> Result<Frozen<'_>> {
        // SAFETY: FIFREEZE ignores its argument, and touches no memory of this process.
        unsafe { ioctl(&self.root, NoArg::<FIFREEZE>::new()) }.context("cannot freeze the file system")?;
        Ok(Frozen(self))
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        // SAFETY: FITHAW ignores its argument, and touches no memory of this process.
        if let Err(error) = unsafe { ioctl(&self.0.root, NoArg::<FITHAW>::new()) } {
            super::say(&format!("warning: cannot thaw a file system: {error}"));
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}
