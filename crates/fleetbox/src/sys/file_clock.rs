//! Makes the system time comparable with the timestamps of files.
//!
//! Linux stamps files with a coarse clock, which only advances every few milliseconds. A file that is written just after
//! `SystemTime::now()` can therefore seem to be older than that time.

use std::time::SystemTime;

/// Returns the present time, once the file clock has caught up with it. Files that were written before the call have
/// earlier timestamps, and files that are written after it do not.
pub(crate) fn next_tick() -> SystemTime {
    let now = SystemTime::now();
    #[cfg(target_os = "linux")]
    wait_for_coarse_clock(now);
    now
}

#[cfg(target_os = "linux")]
fn wait_for_coarse_clock(time: SystemTime) {
    use std::time::Duration;

    const POLL: Duration = Duration::from_millis(1);
    /// A tick takes at most 10 ms. The limit only matters if the system time is set back.
    const POLLS_MAX: usize = 1000;

    for _ in 0..POLLS_MAX {
        let mut coarse = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the pointer is to a live local.
        unsafe { libc::clock_gettime(libc::CLOCK_REALTIME_COARSE, &raw mut coarse) };
        let since_epoch = Duration::from_secs(coarse.tv_sec.unsigned_abs())
            + Duration::from_nanos(coarse.tv_nsec.unsigned_abs());
        if SystemTime::UNIX_EPOCH + since_epoch >= time {
            return;
        }
        #[expect(clippy::disallowed_methods, reason = "no event announces a tick of the clock")]
        std::thread::sleep(POLL);
    }
}
