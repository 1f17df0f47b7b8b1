//! `daymark snapshot salvage`: makes a snapshot of what can be recovered from a data directory, and says what may be
//! missing. It is the last resort if there is neither another member nor a recent backup.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::Args;
use daymark_backup::snapshot::{save_to, write_exported};
use daymark_member::bootstrap::etcd_files::EtcdFiles;
use daymark_member::salvage::Salvaged;
use daymark_storage::disk::{Disk, RealDisk};

use super::{output, progress};

const UNCERTAIN: &str = "\
Later writes may be missing: those made after a copy began, and those that this member had not received. The last
writes in the snapshot may never have been acknowledged. Restore it with --bump-revision 1000000000 --mark-compacted.";

#[derive(Args, Clone, Debug)]
pub struct SalvageArgs {
    /// The data directory of a stopped member, or a copy of one. It is not changed.
    data_dir: PathBuf,
    /// The snapshot file to write. A working copy of the database is kept beside it meanwhile.
    file: PathBuf,
    /// Directory of the log. Default: inside the data directory.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
}

impl SalvageArgs {
    /// Runs the command.
    pub fn run(&self) -> anyhow::Result<()> {
        let disk = RealDisk::new();
        let dir = self.data_dir.display();
        ensure!(self.data_dir.join("member").is_dir(), "{dir} is no data directory: it does not contain `member`");
        ensure!(
            EtcdFiles::find(&disk, &self.data_dir)? != EtcdFiles::Data,
            "{dir} is a data directory of etcd: start a member on a copy of it with --daymark-take-over and \
             --force-new-cluster; if its log is damaged, `daymark snapshot restore --skip-hash-check` reads \
             member/snap/db, which may lack the latest writes"
        );
        let output = output::open(&self.file)?;
        let parent = output.dir().map_or_else(std::env::temp_dir, Path::to_owned);
        let scratch = parent.join(format!("daymark-salvage-{:08x}", rand::random::<u32>()));
        disk.create_dir_all(&scratch)?;
        let saved = save_to(output, |write| {
            let salvaged = Salvaged::recover(&self.data_dir, self.wal_dir.as_deref(), &scratch)?;
            salvaged.faults.iter().for_each(|fault| errln!("warning: {fault}"));
            write_exported(&salvaged.export(&scratch)?, write, &progress::display())?;
            anyhow::Ok(salvaged.revision())
        });
        let removed = disk.remove_dir(&scratch);
        errln!("salvaged everything up to revision {} into {}\n{UNCERTAIN}", saved?, self.file.display());
        Ok(removed?)
    }
}
