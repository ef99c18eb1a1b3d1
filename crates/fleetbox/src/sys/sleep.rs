//! Measures how long the host has been suspended, by comparing a clock that keeps running during suspend with one that
//! stops. Callers use this to notice that guest clocks have fallen behind.

use super::system::process::SLEEP_CLOCKS;

/// The shortest suspend, in seconds, that is worth correcting. Anything shorter is within the error of setting a clock.
pub(crate) const SUSPEND_MIN_S: i64 = 5;

/// The total number of seconds that the host has been suspended since it booted.
pub(crate) fn slept_s() -> i64 {
    let [including_suspend_ms, excluding_suspend_ms] = SLEEP_CLOCKS.map(read_clock_ms);
    (including_suspend_ms - excluding_suspend_ms) / 1000
}

fn read_clock_ms(clock: libc::clockid_t) -> i64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a live local.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    time.tv_sec * 1000 + time.tv_nsec / 1_000_000
}
