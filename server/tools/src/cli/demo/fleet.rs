//! `daymark demo --cells N`: a small fleet on loopback. It has a directory, cells of one member each, a proxy, and two
//! tenants. All are child processes, set up by the same commands that an operator would type.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use daymark_client::{Client, Config};
use tokio::sync::watch;

use super::cluster::{Site, this_program};
use super::{POLL, START_TIMEOUT, load, orders};
use crate::cli::output;

const TENANTS: [&str; 2] = ["blue", "green"];
/// The proxy has the first port. The directory and up to three cells follow, and then their ports for peers.
const PEER_PORTS_OFFSET: u16 = 4;

const ORDERS: &str = "Type one of these, and see what happens.
  load on | off   change keys of the tenant blue all the time
  quit            or Ctrl-C: stop everything, and delete the data";

/// The processes of the fleet. They are killed when this is dropped.
pub struct Fleet {
    processes: Vec<(String, Child)>,
    pub site: Site,
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Fleet {
    /// Finds free ports from `wanted_port` on. Starts nothing.
    pub fn create(wanted_port: u16) -> anyhow::Result<Self> {
        Ok(Self { processes: Vec::new(), site: Site::create(wanted_port)? })
    }

    /// The data is thrown away, so there is no reason for an orderly stop.
    pub fn kill(&mut self) {
        for (_, mut process) in self.processes.drain(..) {
            // It may have ended already.
            let _ = process.kill().and_then(|()| process.wait());
        }
    }

    fn endpoint(&self, place: u16) -> String {
        format!("127.0.0.1:{}", self.site.first_port + place)
    }

    /// Starts the fleet, and serves until the order `quit`.
    pub async fn operate(&mut self, cells: u16, is_loading: bool, rate: u32) -> anyhow::Result<()> {
        let names: Vec<_> =
            ["directory".to_owned()].into_iter().chain((1..=cells).map(|at| format!("c{at}"))).collect();
        for (place, name) in (1..).zip(&names) {
            let [client, peer] =
                [place, place + PEER_PORTS_OFFSET].map(|place| format!("http://{}", self.endpoint(place)));
            let mut command = self.site.member(name, &client, &peer, &format!("{name}={peer}"))?;
            command.arg("--daymark-proxy-names=*");
            self.start(name, command)?;
        }
        for (place, name) in (1..).zip(&names) {
            self.wait_for(name, place).await?;
        }
        let (proxy, directory) = (self.endpoint(0), format!("--endpoints={}", self.endpoint(1)));
        for (place, name) in (2..).zip(&names[1..]) {
            run(&["fleet", "add-cell", name, "--at", &self.endpoint(place), "--allow-unprotected", &directory])?;
        }
        run(&[&["tenant", "create"][..], &TENANTS, &["--fleet", "--open", &directory]].concat())?;
        let mut command = this_program()?;
        command.args(["proxy", &directory, &format!("--listen-client-urls=http://{proxy}")]);
        self.start("proxy", command)?;
        self.wait_for("proxy", 0).await?;

        let mut rows = vec![["PROCESS", "ENDPOINT", "LOG"].map(String::from)];
        let all = (0..).zip(["proxy"].into_iter().chain(names.iter().map(String::as_str)));
        rows.extend(
            all.map(|(place, name)| [name.to_owned(), self.endpoint(place), self.site.log(name).display().to_string()]),
        );
        outln!("{}\nThe tenant blue is in c1, and green in c2. Try this in other terminals:", output::table(&rows));
        outln!("  daymark watch demo/ --prefix --tenant blue --endpoints={proxy}");
        outln!("  daymark put demo/greeting hello --tenant blue --endpoints={proxy}");
        outln!("  daymark fleet move blue --to c2 {directory}\n  daymark fleet status {directory}\n\n{ORDERS}\n");

        let (switch, is_on) = watch::channel(is_loading);
        tokio::spawn(load::run(load::connect(vec![proxy])?.in_tenant(TENANTS[0])?, rate, is_on));
        let mut orders = orders();
        loop {
            self.processes.retain_mut(|(name, process)| {
                let ended = process.try_wait().ok().flatten();
                ended.inspect(|status| outln!("{name} has ended ({status}).")).is_none()
            });
            let Ok(order) = tokio::time::timeout(POLL, orders.recv()).await else { continue };
            match order.as_deref().map(|order| Vec::from_iter(order.split_whitespace())).as_deref() {
                None => tokio::time::sleep(POLL).await,
                Some([]) => {}
                Some(["quit" | "exit"]) => return Ok(()),
                Some(["load", state @ ("on" | "off")]) => {
                    switch.send_replace(*state == "on");
                    outln!("The load is {state}.");
                }
                Some(_) => outln!("{ORDERS}"),
            }
        }
    }

    fn start(&mut self, name: &str, command: Command) -> anyhow::Result<()> {
        self.site.spawn(name, command).map(|process| self.processes.push((name.to_owned(), process)))
    }

    /// Waits until the process `name` answers at the port `place`, even if only with a refusal.
    async fn wait_for(&mut self, name: &str, place: u16) -> anyhow::Result<()> {
        let (client, begun) = (Client::new(Config::new([self.endpoint(place)]))?, Instant::now());
        while client
            .cluster()
            .member_list(true)
            .await
            .is_err_and(|it| !matches!(it, daymark_client::ClientError::Refused { .. }))
        {
            let has_ended =
                self.processes.iter_mut().any(|(own, it)| own == name && it.try_wait().is_ok_and(|it| it.is_some()));
            if has_ended || begun.elapsed() > START_TIMEOUT {
                bail!("{name} does not start. Its log ends with:\n{}", super::cluster::tail(&self.site.log(name)));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }
}

/// Runs a sub-command.
fn run(arguments: &[&str]) -> anyhow::Result<()> {
    let output = this_program()?.args(arguments).stdin(Stdio::null()).output().context("cannot run this program")?;
    ensure!(
        output.status.success(),
        "`daymark {}` has failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
