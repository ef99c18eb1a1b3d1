//! The logger of the holder, the process that runs a cluster's VMs and network. It writes each of this library's log
//! records as one timestamped line to standard error, which is redirected to `holder.log`.

use std::io::Write;
use std::time::SystemTime;

use log::{LevelFilter, Log, Metadata, Record};

struct HolderLogger;

/// Starts writing this process's log records.
pub(super) fn start() {
    // Nothing else in this process sets a logger.
    if log::set_logger(&HolderLogger).is_ok() {
        log::set_max_level(LevelFilter::Info);
    }
}

impl Log for HolderLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= LevelFilter::Info && metadata.target().starts_with("fleetbox")
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let time = humantime::format_rfc3339_micros(SystemTime::now());
        let level = record.level();
        let target = record.target();
        // Format the whole line first and write it at once, so that concurrent lines do not interleave.
        let line = format!("{time} {level:>5} {target}: {}\n", record.args());
        // There is nowhere to report a failure, such as a full disk.
        let _ = std::io::stderr().lock().write_all(line.as_bytes());
    }

    fn flush(&self) {}
}
