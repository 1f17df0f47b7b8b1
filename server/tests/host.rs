//! How a member adapts to the cores and the memory of its host.

use std::fs;
use std::process::Command;

use daymark_tests::command::Run;
use daymark_tests::process::{Program, Server, http_get};
use daymark_tests::wait::eventually;

/// The number that follows `name` at the start of a line.
fn number(text: &str, name: &str) -> u64 {
    let rest = text.lines().find_map(|line| line.trim_start().strip_prefix(name));
    rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or_else(|| panic!("no {name}: {text}"))
}

#[test]
fn huge_pages_and_many_cores_cost_no_memory() {
    let directory = tempfile::tempdir().expect("a directory");
    let library = directory.path().join("large_host.so");
    Command::new("cc").args(["-shared", "-fPIC", "tests/large_host.c", "-o"]).arg(&library).run().expect(0, &[]);
    let host = [("LD_PRELOAD", library.to_str().expect("UTF-8"))];

    let server = Server::start_with_variables(&Program::daymark(), &host, &[]);
    let usage = fs::read_to_string(format!("/proc/{}/smaps_rollup", server.pid())).expect("it runs");
    assert!(number(&usage, "Anonymous:") < 24 << 10, "{usage}");

    let mut command = Program::daymark().command();
    let allocator = command.arg("--version").envs(host).env("MALLOC_CONF", "stats_print:true").run().expect(0, &[]);
    assert_eq!(number(&allocator.stderr, "opt.narenas:"), 8);
}

#[test]
fn the_given_cores_decide_the_number_of_threads() {
    let of_memory = (daymark_core::machine::memory_bytes() >> 29).clamp(4, 16);
    // The budget is at most half of the memory, and each further thread takes 384 MiB of it.
    let of_budget = (daymark_core::machine::memory_bytes() / 2 - (400 << 20) + 6 * (98 << 20)) / (384 << 20);
    for (cores, net_threads, compaction_threads) in [(1, 1, 1), (6, 4, 1), (64, of_memory, of_budget.clamp(4, 16))] {
        let server = Server::start(
            &Program::daymark(),
            &[&format!("--daymark-cores={cores}"), "--daymark-memory-budget-bytes=8000000000"],
        );
        eventually("the net threads run", || {
            let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("it runs").flatten();
            let names = threads.flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
            names.filter_map(|name| name.trim().strip_prefix("net-")?.parse().ok()).max() == Some(net_threads - 1)
        });
        let files = fs::read_dir(server.data_dir().join("member/db")).expect("a database").flatten();
        let files = files.filter(|file| file.file_name().to_string_lossy().starts_with("OPTIONS"));
        let options: String = files.flat_map(|file| fs::read_to_string(file.path())).collect();
        assert_eq!(number(&options, "max_subcompactions="), compaction_threads);
    }
}

#[test]
fn metrics_show_the_memory_limit_and_its_use() {
    let server = Server::start(&Program::daymark(), &[]);
    let (_, page) = http_get(server.client_port(), "/metrics").expect("it serves");
    assert_eq!(number(&page, "daymark_memory_limit_bytes"), daymark_core::machine::memory_bytes());
    let resident = number(&page, "process_resident_memory_bytes");
    assert!((1 << 20..resident).contains(&number(&page, "daymark_memory_used_bytes")), "{page}");
    assert_eq!(number(&page, "daymark_memory_waiting_calls{need=\"response\"}"), 0);
}
