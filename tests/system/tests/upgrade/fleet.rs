//! A fleet in the middle of an upgrade: its directory, cells, proxies and commands are of both versions.

use daymark_tests::{
    cluster::Cluster,
    command::Run,
    process::{Program, clear_settings},
    proxy::Proxy,
    released::{self, FixedPorts, LAST_RELEASE, held},
    wait::eventually,
    wire::runtime,
};

use super::{
    CHEAP_HASHES, EVERYTHING,
    load::{Load, Route},
    use_everything,
};

const DIRECTORY: usize = 0;
const C1: usize = 1;
const C2: usize = 2;

struct MixedFleet {
    /// One of each version.
    proxies: [Proxy; 2],
    members: Cluster,
}

impl MixedFleet {
    /// Runs a command of `program` at the directory. It has to succeed.
    fn run(&self, program: &Program, line: &str) {
        println!("{} {line}", program.binary.display());
        let mut command = program.command();
        clear_settings(&mut command);
        if program.binary != Program::daymark().binary {
            // The release is built without optimisation, and its futures then exceed a thread's default stack.
            command.env("RUST_MIN_STACK", "16777216");
        }
        command.args(line.split(' ')).args(["--endpoints", &self.members.endpoint(DIRECTORY), "--command-timeout=30s"]);
        command.run().expect(0, &[]);
    }

    /// A route through each proxy.
    fn routes(&self, tenant: &'static str) -> [Route; 2] {
        let route =
            |proxy: &Proxy| Route { tenant: Some(tenant), endpoints: vec![proxy.endpoint()], ..Route::default() };
        self.proxies.each_ref().map(route)
    }

    fn create_tenant(&self, program: &Program, tenant: &'static str, cell: &str) {
        self.run(program, &format!("tenant create {tenant} --fleet --cell {cell}"));
        // A proxy may still be reconnecting to a member that has just been upgraded.
        for route in self.routes(tenant) {
            eventually("the proxy reaches the new tenant", || {
                runtime().block_on(async { route.connect().kv().get("none").await.is_ok() })
            });
        }
    }

    /// One program moves a new tenant to the other cell, and the other moves it back. Applications use both proxies
    /// meanwhile, and none of their calls may fail.
    fn move_under_load(&self, programs: [&Program; 2], tenant: &'static str) {
        self.create_tenant(programs[0], tenant, "c1");
        let endpoints = self.proxies.iter().map(Proxy::endpoint).collect();
        let load = Load::start(Route { tenant: Some(tenant), endpoints, ..Route::default() });
        for (program, cell) in programs.into_iter().zip(["c2", "c1"]) {
            self.run(program, &format!("fleet move {tenant} --to {cell}"));
            load.go_on();
            for (proxy, route) in self.routes(tenant).iter().enumerate() {
                let name = format!("in-{cell}-through-{proxy}");
                let used = runtime().block_on(async { use_everything(&route.connect(), &name).await });
                used.unwrap_or_else(|error| panic!("{name}: {error}"));
            }
        }
        load.finish();
        let sections = format!("== in tenant {tenant}\n{EVERYTHING}");
        let in_cell = held(&self.members.endpoint(C1), &sections);
        assert!(in_cell.contains("in-c2-through-0: READWRITE"), "the move has lost a role: {in_cell}");
        for proxy in &self.proxies {
            assert_eq!(held(&proxy.endpoint(), &sections), in_cell);
        }
    }

    /// Splits a new tenant. Each proxy has to see the other's writes, in the home and in the part.
    fn split(&self, program: &Program, tenant: &'static str, [home, part]: [&str; 2]) {
        self.create_tenant(program, tenant, home);
        let routes = self.routes(tenant);
        let write_and_read = |writer: usize, version: i64| {
            runtime().block_on(async {
                for key in ["/registry/pods/a", "/registry/leases/a"] {
                    routes[writer].connect().kv().put(key, "value").await.expect("put");
                    let found = routes[1 - writer].connect().kv().get(key).await.expect("read");
                    assert_eq!(found.kvs.first().map(|kv| kv.version), Some(version), "{key} in {tenant}");
                }
            });
        };
        write_and_read(0, 1);
        self.run(program, &format!("fleet split {tenant} leases --to {part}"));
        write_and_read(1, 2);
        write_and_read(0, 3);
    }

    fn assert_has_recorded(&self) {
        let recorded = LAST_RELEASE.fixture("fleet.txt");
        for proxy in &self.proxies {
            assert_eq!(held(&proxy.endpoint(), &recorded), recorded);
        }
    }
}

/// The cells differ in the first two rounds, so each program moves a tenant from old to new and from new to old.
#[test]
fn members_and_proxies_of_both_versions_work_together() {
    let Some(old) = released::program_or_skip("members_and_proxies_of_both_versions_work_together") else { return };
    let new = Program::daymark();
    let reserved = FixedPorts::reserve();
    let mut members = LAST_RELEASE.fleet(&reserved, &old, &[CHEAP_HASHES]);
    members.start_all();
    members.set_program(&new);
    let proxies = [&old, &new].map(|program| Proxy::start(program, &members.endpoint(DIRECTORY)));
    let mut fleet = MixedFleet { proxies, members };
    fleet.assert_has_recorded();

    for (member, programs, [moved, split], cells) in [
        (C2, [&old, &new], ["moved-1", "split-1"], ["c1", "c2"]),
        (DIRECTORY, [&new, &old], ["moved-2", "split-2"], ["c2", "c1"]),
        (C1, [&old, &new], ["moved-3", "split-3"], ["c1", "c2"]),
    ] {
        println!("{} is upgraded", fleet.members.name(member));
        fleet.members.terminate(member);
        fleet.members.start(member);
        fleet.assert_has_recorded();
        fleet.move_under_load(programs, moved);
        fleet.split(programs[0], split, cells);
        programs.iter().for_each(|program| fleet.run(program, "fleet status"));
    }
}
