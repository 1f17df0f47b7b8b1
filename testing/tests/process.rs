//! What a server and a link leave in the process. This is the only test of its binary, because it counts threads and
//! open files.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use daymark_test_support::time_limit;
use daymark_testing::Server;

/// A line of the status of this process.
fn status(name: &str) -> String {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    status.lines().find(|line| line.starts_with(name)).unwrap().to_owned()
}

fn entries(directory: &str) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn nothing_is_left_in_the_process_or_on_disk() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // tokio keeps a few sockets from its first runtime on, and the C library takes a signal for its first thread.
    std::thread::spawn(move || drop(runtime())).join().unwrap();
    let footprint = || (status("SigCgt"), entries("/proc/self/fd").len(), entries("."));
    let regular_files = || entries("/proc/self/fd").iter().filter(|file| file.is_file()).count();
    let (before, threads_before, files_before) = (footprint(), entries("/proc/self/task").len(), regular_files());

    runtime().block_on(async {
        let server = Server::start().await.unwrap();
        let link = server.link().unwrap();
        let clients = [server.client(), link.client()];
        let mut stores = Vec::new();
        for client in &clients {
            stores.push(client.store("k").await.unwrap());
            client.put("k", "").await.unwrap();
        }
        server.compact().await.unwrap();
        assert_eq!(regular_files(), files_before);
        // The clients cannot answer the server while this thread waits. A member on disk would wait 7 s for them.
        let begun = Instant::now();
        drop(server);
        assert!(begun.elapsed() < time_limit(Duration::from_secs(6)));
    });

    // The system lists a thread for a moment after it was joined.
    let begun = Instant::now();
    while entries("/proc/self/task").len() > threads_before {
        assert!(begun.elapsed() < Duration::from_secs(60), "threads are left");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(footprint(), before);
    assert!(!tracing::dispatcher::has_been_set());
}
