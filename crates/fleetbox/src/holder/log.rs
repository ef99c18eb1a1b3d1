//! Owns how a holder's log is written: one line with a time for each record of this library, to standard error, which
//! is `holder.log`. It must not decide what is logged.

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
        let (level, target) = (record.level(), record.target());
        // One write for each line, so that lines do not mix. There is nobody to report a full disk to.
        let line = format!("{time} {level:>5} {target}: {}\n", record.args());
        let _ = std::io::stderr().lock().write_all(line.as_bytes());
    }

    fn flush(&self) {}
}
