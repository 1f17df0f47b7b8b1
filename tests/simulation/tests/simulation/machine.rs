//! The machine as the simulation's thread finds it: its clock stands still until everybody waits, and what is random
//! follows from the seed. For that the functions of the C library that std, tokio and `rand` ask are replaced in this
//! binary. All other threads get what the system says.
//!
//! tokio needs nothing else: when no task can go on it waits for the next timer with `epoll_wait`, which moves the
//! clock there.

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::time::Duration;

/// What a look at the clock takes, so that who waits for time to pass without a timer sees it pass.
const LOOK_NANOS: u64 = 100;

/// The clock when a simulation begins. Far from 0, which stands for a thread without one.
const BEGIN_NANOS: u64 = 1_000_000_000_000;

/// What the calendar shows then.
const UNIX_EPOCH_NANOS: u64 = 1_800_000_000_000_000_000;

thread_local! {
    /// 0 on threads that have the machine's own clock.
    static NOW: Cell<u64> = const { Cell::new(0) };
    static CHANCE: Cell<u64> = const { Cell::new(0) };
}

/// From here on this thread is in a simulation. To be called before it has drawn anything random.
pub fn begin(seed: u64) {
    CHANCE.set(seed);
    NOW.set(BEGIN_NANOS);
}

/// How long the simulation has been going on.
pub fn elapsed() -> Duration {
    Duration::from_nanos(NOW.get().saturating_sub(BEGIN_NANOS))
}

/// SplitMix64.
fn chance() -> u64 {
    let state = CHANCE.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
    CHANCE.set(state);
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// # Safety
///
/// As in C.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let now = NOW.get();
    if now == 0 {
        // SAFETY: the caller's arguments go on as they are.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    }
    // The coarse clocks are for allocators, which look when addresses say so: these differ from run to run.
    if matches!(clock, libc::CLOCK_MONOTONIC | libc::CLOCK_REALTIME) {
        NOW.set(now + LOOK_NANOS);
    }
    let shown = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => now - BEGIN_NANOS + UNIX_EPOCH_NANOS,
        _ => now,
    };
    let (secs, nanos) = (shown / 1_000_000_000, shown % 1_000_000_000);
    // SAFETY: the caller gives a place for it.
    unsafe { time.write(libc::timespec { tv_sec: secs as libc::time_t, tv_nsec: nanos as _ }) };
    0
}

/// # Safety
///
/// As in C.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    if NOW.get() == 0 {
        // SAFETY: the caller's arguments go on as they are.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    for at in 0..length {
        // SAFETY: the caller gives `length` bytes.
        unsafe { buffer.cast::<u8>().add(at).write(chance() as u8) };
    }
    length as isize
}

/// # Safety
///
/// As in C.
#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(poll: c_int, events: *mut libc::epoll_event, room: c_int, timeout_ms: c_int) -> c_int {
    let now = NOW.get();
    let wait_ms = if now == 0 { timeout_ms } else { 0 };
    let no_signals = std::ptr::null::<libc::sigset_t>();
    // SAFETY: the caller's arguments go on as they are; without signals their size does not matter.
    let ready = unsafe { libc::syscall(libc::SYS_epoll_pwait, poll, events, room, wait_ms, no_signals, 8) } as c_int;
    if now == 0 || ready != 0 {
        return ready;
    }
    if timeout_ms < 0 {
        eprintln!("the simulation stands still: nobody has anything to do, and nobody waits for a time");
        std::process::abort();
    }
    NOW.set(now + timeout_ms as u64 * 1_000_000);
    0
}
