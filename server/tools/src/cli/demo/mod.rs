//! `daymark demo`: three members with their consoles on loopback, for trying Daymark out.
//!
//! The members are child processes, so that they can really be stopped and killed. The demo reads orders from standard
//! input, and reports what the cluster does. `cluster` owns the processes and the files, and `load` writes keys.

mod cluster;
mod fleet;
mod load;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use super::output;
use cluster::Cluster;

/// How often the demo looks at its members.
const POLL: Duration = Duration::from_millis(250);
const START_TIMEOUT: Duration = Duration::from_secs(60);

const ORDERS: &str = "Type one of these, and see what happens. NAME is a, b, c or leader.
  stop NAME       stop a member in good order
  kill NAME       end a member at once, as a crash does
  start NAME      start it again with its data
  load on | off   change keys below demo/ all the time
  quit            or Ctrl-C: stop everything, and delete the data";

#[derive(Args)]
pub struct DemoArgs {
    /// Change keys below demo/ all the time, as a scheduler of jobs would.
    #[arg(long)]
    load: bool,
    /// The writes of the load in each second.
    #[arg(long, value_name = "NUMBER", default_value = "5", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// Run a fleet instead: so many cells of one member, a directory and a proxy.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(2..=3))]
    cells: Option<u16>,
    /// The first of nine ports on 127.0.0.1. If one of them is in use, the demo takes higher ones.
    // Not 2379: real clients that look for a stopped member there must not write to a cluster that is thrown away.
    #[arg(long, default_value = "23791", value_parser = clap::value_parser!(u16).range(1..=65_000))]
    port: u16,
}

impl DemoArgs {
    /// Runs the demo until a signal, the order `quit` or the end of its terminal.
    pub fn run(&self) -> anyhow::Result<()> {
        // The members are tied to the thread that starts them, so everything runs on this one.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            // First the signals, so that none of them ends the process once there are files.
            let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];
            let mut signals =
                kinds.into_iter().map(signal).collect::<Result<Vec<_>, _>>().context("cannot watch signals")?;
            let signaled = futures_util::future::select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv())));
            let (outcome, removed) = if let Some(cells) = self.cells {
                let mut fleet = fleet::Fleet::create(self.port)?;
                let outcome = tokio::select! {
                    outcome = fleet.operate(cells, self.load, self.rate) => outcome,
                    _ = signaled => Ok(()),
                };
                fleet.kill();
                (outcome, fleet.site.remove())
            } else {
                let mut cluster = Cluster::create(self.port)?;
                let outcome = tokio::select! {
                    outcome = self.operate(&mut cluster) => outcome,
                    _ = signaled => Ok(()),
                };
                (outcome, cluster.remove())
            };
            outcome.and(removed).inspect(|()| outln!("The members are stopped, and their data is deleted."))
        })
    }

    async fn operate(&self, cluster: &mut Cluster) -> anyhow::Result<()> {
        (0..cluster.members.len()).try_for_each(|place| cluster.start(place))?;
        wait_until_serving(cluster).await?;
        introduce(cluster, self.port);
        let (load, is_loading) = watch::channel(self.load);
        tokio::spawn(load::run(load::connect(cluster.endpoints())?, self.rate, is_loading));
        let (mut orders, mut reported) = (orders(), String::new());
        loop {
            for member in &mut cluster.members {
                if let Some(status) = member.reap() {
                    outln!("{} has ended by itself ({status}). Its log is {}.", member.name, member.log.display());
                }
            }
            let state = cluster.observe().await.to_string();
            if state != reported {
                outln!("{state}");
                reported = state;
            }
            let order = tokio::select! {
                Some(order) = orders.recv() => order,
                () = tokio::time::sleep(POLL) => continue,
            };
            match order.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                ["quit" | "exit"] => return Ok(()),
                ["load", switch @ ("on" | "off")] => {
                    load.send_replace(switch == "on");
                    outln!("The load is {switch}.");
                }
                [verb @ ("stop" | "kill" | "start"), name] => {
                    obey(cluster, verb, name).await.unwrap_or_else(|error| outln!("Cannot {verb} {name}: {error:#}"));
                }
                _ => outln!("{ORDERS}"),
            }
        }
    }
}

async fn wait_until_serving(cluster: &mut Cluster) -> anyhow::Result<()> {
    let begun = Instant::now();
    while !cluster.observe().await.is_complete() {
        for member in &mut cluster.members {
            if let Some(status) = member.reap() {
                bail!(
                    "the member {} does not start ({status}). Its log ends with:\n{}",
                    member.name,
                    member.log_tail()
                );
            }
        }
        ensure!(
            begun.elapsed() < START_TIMEOUT,
            "the members do not serve after {START_TIMEOUT:?}. The log of a ends with:\n{}",
            cluster.members[0].log_tail()
        );
        tokio::time::sleep(POLL / 5).await;
    }
    Ok(())
}

fn introduce(cluster: &Cluster, wanted_port: u16) {
    if cluster.members[0].client_port != wanted_port {
        outln!("The ports from {wanted_port} on are in use, so this demo has others.\n");
    }
    let mut rows = vec![["MEMBER", "ENDPOINT", "CONSOLE", "LOG"].map(String::from)];
    rows.extend(cluster.members.iter().map(|member| {
        [member.name.to_owned(), member.endpoint(), member.console_url(), member.log.display().to_string()]
    }));
    outln!("{}", output::table(&rows));
    outln!("Open a console in your browser, and try this in another terminal:");
    outln!("  export ETCDCTL_ENDPOINTS={}", cluster.endpoints().join(","));
    outln!("  daymark put demo/greeting hello\n  daymark watch demo/ --prefix\n  daymark status\n\n{ORDERS}\n");
}

async fn obey(cluster: &mut Cluster, verb: &str, name: &str) -> anyhow::Result<()> {
    let name = if name == "leader" { cluster.observe().await.leader().context("there is no leader")? } else { name };
    let place = cluster.members.iter().position(|member| member.name == name).context("the members are a, b and c")?;
    if verb == "start" {
        cluster.start(place)?;
        outln!("{name} starts.");
    } else {
        cluster.members[place].stop(if verb == "kill" { Signal::KILL } else { Signal::TERM }).await?;
        outln!("{name} has stopped. `start {name}` brings it back.");
    }
    Ok(())
}

/// Yields the lines of standard input. The end of a terminal means `quit`. The end of other input means nothing, so
/// that a script can run the demo in the background.
fn orders() -> mpsc::Receiver<String> {
    let (sender, orders) = mpsc::channel(1);
    let is_terminal = std::io::stdin().is_terminal();
    // After `daymark demo &`, a read of the terminal then fails instead of suspending the process.
    // SAFETY: takes plain numbers, and installs no handler.
    unsafe { libc::signal(libc::SIGTTIN, libc::SIG_IGN) };
    std::thread::spawn(move || {
        loop {
            let mut line = Vec::new();
            match std::io::BufRead::read_until(&mut std::io::stdin().lock(), b'\n', &mut line) {
                Ok(1..) => drop(sender.blocking_send(String::from_utf8_lossy(&line).into_owned())),
                Err(_) if is_in_background() => std::thread::sleep(POLL),
                _ if is_terminal => return drop(sender.blocking_send("quit".into())),
                _ => return,
            }
        }
    });
    orders
}

fn is_in_background() -> bool {
    // SAFETY: takes a plain number.
    let foreground = unsafe { libc::tcgetpgrp(libc::STDIN_FILENO) };
    foreground > 0 && foreground != rustix::process::getpgrp().as_raw_nonzero().get()
}
