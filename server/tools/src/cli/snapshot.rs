//! Runs `daymark snapshot`. The tenant of a fleet may have parts in several cells, so its snapshot is saved here. All other
//! calls concern one member or one file, and go to the module `etcd_snapshot`.

use crate::blocking::Background;
use crate::etcd_snapshot::cli::{self, SnapshotCommand};
use crate::etcd_snapshot::save::{SaveArgs, save_in_fleet};

pub fn run(command: SnapshotCommand) -> anyhow::Result<()> {
    if let SnapshotCommand::Save(args) = &command
        && let Some(name) = args.reach.tenant().filter(|_| args.reach.is_fleet() && args.reach.cell().is_none())
    {
        return save_whole_tenant(args, name);
    }
    cli::run(command)
}

fn save_whole_tenant(args: &SaveArgs, name: &str) -> anyhow::Result<()> {
    let runtime = Background::start()?;
    let saving = async { save_in_fleet(&crate::fleet::connect(&args.reach).await?, &runtime, name, &args.file).await };
    let saved = runtime.wait(args.reach.within_timeout(saving))?;
    let (_, is_file) = saved.map_err(|error| crate::tenant_fill::explain(&args.reach.for_directory(), error))?;
    let line = format!("Snapshot saved at {}", args.file.display());
    if is_file {
        outln!("{line}")
    } else {
        errln!("{line}")
    }
    Ok(())
}
