//! Owns how long this host has slept.

use super::system::process::SLEEP_CLOCKS;

/// Shorter sleeps are less than the error of setting a clock.
pub(crate) const NOTICED_S_MIN: i64 = 5;

/// The seconds for which the host was suspended since its boot.
pub(crate) fn slept_s() -> i64 {
    let [with, without] = SLEEP_CLOCKS.map(|clock| {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the pointer is to a live local.
        unsafe { libc::clock_gettime(clock, &raw mut time) };
        time.tv_sec * 1000 + time.tv_nsec / 1_000_000
    });
    (with - without) / 1000
}
