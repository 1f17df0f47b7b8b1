//! What a crowd costs everybody else: one user's writes go on at a steady pace, and while a crowd does something dear
//! they may take three times as long as before, or a few ticks of the scheduler longer. Idle windows and crowded ones
//! alternate in one run, with the same writers, and the quietest ones are compared, if need be in several runs: what
//! else the machine does must not decide. `.config/nextest.toml` runs each of these tests alone.

mod handshakes;
mod logins;
mod threads;
mod writes;

use std::time::Duration;

use daymark_client::config::Tls;
use daymark_tests::{
    pki::Authority,
    process::{Dialect, Program, Server},
    retry, setting,
    wire::runtime,
};

/// What a write may take at the 99th percentile beside a crowd, in idle ones.
const RATIO_MAX: f64 = 3.0;
/// What a write may take longer in any case. A kernel may let the thread that checks a password run until its next
/// tick, 4 ms later, although a write has woken another thread; and a write passes several threads. This does not
/// shrink with a faster disk. A write that waited for a whole check would take 55 ms longer.
const SCHEDULER_DELAY_MAX: Duration = Duration::from_millis(12);
/// The storm comes from the same two cores, where a client's half of 4,000 handshakes a second is no small matter
/// either. 1.9 to 3.1 was seen.
const STORM_RATIO_MAX: f64 = 8.0;
/// What the server may take more while a crowd is there.
const MEMORY_MAX: u64 = 64 << 20;
/// What of that it may keep for good: a flood that comes again must not add to it.
const MEMORY_KEPT_MAX: u64 = 16 << 20;
/// What a write leaves in memory until it is flushed, with what belongs to it. On a slow machine there are more of
/// them.
const WRITE_BYTES: u64 = 1 << 10;
/// A login that is right is not held up longer than this.
const OTHER_LOGIN_MAX: Duration = Duration::from_secs(5);

/// `DAYMARK_FLOOD_LOGINS` wrong passwords, a thousand at a time.
#[test]
fn a_flood_of_wrong_passwords_hurts_nobody_else() {
    let size = logins::Size { attempts: setting("DAYMARK_FLOOD_LOGINS", 10_000), at_a_time: 1000 };
    let program = Program::daymark();
    retry::timing("a_flood_of_wrong_passwords_hurts_nobody_else", || {
        // Passwords at their real price, writes synced.
        let server = Server::start(&program, &[]);
        let seen = runtime().block_on(logins::flood(&server, size));
        println!("{seen}");
        assert_eq!(seen.wrong_password + seen.too_many, size.attempts, "{seen}");
        assert!(seen.wrong_password > 0, "{seen}");
        if program.dialect == Dialect::Daymark { judge_flood(&seen) } else { Ok(()) }
    });
}

/// Returns what took too long, and panics if anything else is wrong.
fn judge_flood(seen: &logins::Seen) -> Result<(), String> {
    let [before, most, after] = seen.memory;
    let kept_max = MEMORY_KEPT_MAX + seen.writes.count * WRITE_BYTES;
    assert!(most < before + MEMORY_MAX, "memory grew: {seen}");
    assert!(after < before + kept_max, "memory is kept: {seen}");
    assert_eq!(seen.others_refused, 0, "another user finds no room: {seen}");
    let rules = [
        (seen.writes.ratio() <= RATIO_MAX || seen.writes.delay() <= SCHEDULER_DELAY_MAX, "writes suffer"),
        (seen.other_logins > 0 && seen.other_login < OTHER_LOGIN_MAX, "another user is held up"),
    ];
    rules.into_iter().try_for_each(|(holds, broken)| if holds { Ok(()) } else { Err(format!("{broken}: {seen}")) })
}

/// More than may be within their handshakes, and more than the system queues.
#[test]
fn all_clients_of_a_member_may_connect_at_once() {
    let authority = Authority::new();
    authority.issue("server", "server");
    let (certificate, key) = (authority.file("server.pem"), authority.file("server.key"));
    let tls = Tls { cacert: Some(authority.path("ca.pem")), ..Tls::default() };
    let server = Server::start_secure_too(&Program::daymark(), &["--cert-file", &certificate, "--key-file", &key]);
    assert_eq!(runtime().block_on(handshakes::connect_at_once(&server, tls, 4000)), 0, "cut off");
}

/// A thousand at a time, again and again.
#[test]
fn a_storm_of_handshakes_starves_nobody() {
    let authority = Authority::new();
    authority.issue("server", "server");
    let (certificate, key) = (authority.file("server.pem"), authority.file("server.key"));
    let tls = Tls { cacert: Some(authority.path("ca.pem")), ..Tls::default() };
    retry::timing("a_storm_of_handshakes_starves_nobody", || {
        let server = Server::start_secure_too(&Program::daymark(), &["--cert-file", &certificate, "--key-file", &key]);
        let seen = runtime().block_on(handshakes::storm(&server, tls.clone(), 1000));
        println!("{seen}");
        assert!(seen.done >= 1000, "no storm: {seen}");
        if seen.writes.ratio() > STORM_RATIO_MAX { Err(format!("writes suffer: {seen}")) } else { Ok(()) }
    });
}
