//! Owns reading a VM's console for the health check, across power cycles.
//!
//! Each start gets a new console file, and the holder appends the old one to the log of earlier consoles.

use std::ops::Range;
use std::time::SystemTime;

use super::finding::Ailment;
use super::scan::{HealthScan, LineSource};
use crate::api::vm::Vm;
use crate::base::error::{ErrorKind, Result};
use crate::base::untrusted::console::{LineCutter, UNEXPECTED_RESET};
use crate::model::request::LogKind;

const CHUNK_BYTES: u64 = 1 << 20;
/// The holder keeps no more than this, and a guest must not keep the reader busy forever.
const CHUNKS_MAX: usize = 64;
/// The holder punches a hole into the beginning of a console that grows too large.
const HOLE: [u8; 4096] = [0; 4096];

/// The sizes of both logs at a mark.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ConsolePosition {
    earlier_bytes: u64,
    current_bytes: u64,
    /// Whether the boot before the mark is read too. A test may clear the kernel log, or lose it in a reboot.
    pub includes_boot: bool,
}

pub(super) async fn position(vm: &Vm) -> Result<ConsolePosition> {
    let earlier_bytes = earlier_bytes(vm).await?;
    let current_bytes = vm.log_length(LogKind::Console).await?;
    Ok(ConsolePosition { earlier_bytes, current_bytes, includes_boot: false })
}

async fn earlier_bytes(vm: &Vm) -> Result<u64> {
    match vm.log_length(LogKind::EarlierConsoles).await {
        // A remote engine of release 34a6117 keeps no such log.
        Err(e) if e.kind() == ErrorKind::ProtocolMismatch => Ok(0),
        length => length,
    }
}

/// Scans everything since the mark. Returns the offset in the current console up to which it has read.
pub(super) async fn read(
    vm: &Vm,
    marked: ConsolePosition,
    booted: Option<SystemTime>,
    scan: &mut HealthScan,
) -> Result<u64> {
    let has_restarted = earlier_bytes(vm).await? > marked.earlier_bytes;
    let log = if has_restarted { LogKind::EarlierConsoles } else { LogKind::Console };
    let start = if has_restarted { marked.earlier_bytes } else { 0 };
    let offset = start.saturating_add(marked.current_bytes);
    if marked.includes_boot {
        scan.begin_source(LineSource::BootLog, None);
        read_log(vm, log, start..offset, scan).await?;
    }
    scan.begin_source(LineSource::Console, booted);
    let end = read_log(vm, log, offset..u64::MAX, scan).await?;
    if !has_restarted {
        return Ok(end);
    }
    scan.begin_source(LineSource::Console, None);
    read_log(vm, LogKind::Console, 0..u64::MAX, scan).await
}

/// Looks only for the holder's report of a reset, in what the console has got since `offset`.
pub(super) async fn find_reset(vm: &Vm, mut offset: u64, scan: &mut HealthScan) -> Result<()> {
    let bytes = vm.log(LogKind::Console, &mut offset, CHUNK_BYTES).await?;
    if memchr::memmem::find(&bytes, UNEXPECTED_RESET.as_bytes()).is_some() {
        scan.report(Ailment::UnexpectedReset, UNEXPECTED_RESET);
    }
    Ok(())
}

/// Reads in pieces, so that a large console needs little memory. Returns the offset that it has reached.
async fn read_log(vm: &Vm, log: LogKind, range: Range<u64>, scan: &mut HealthScan) -> Result<u64> {
    const TOO_LONG: &str = "the console output is too long to be checked in full";
    let mut lines = LineCutter::default();
    let mut offset = range.start;
    for _ in 0..CHUNKS_MAX {
        let wanted = CHUNK_BYTES.min(range.end.saturating_sub(offset));
        let bytes = vm.log(log, &mut offset, wanted).await?;
        if bytes.starts_with(&HOLE) {
            scan.report(Ailment::Unreadable, TOO_LONG);
        }
        lines.take(&bytes, |line| scan.scan_line(line));
        if (bytes.len() as u64) < CHUNK_BYTES {
            scan.scan_line(&lines.unfinished());
            return Ok(offset);
        }
    }
    scan.report(Ailment::Unreadable, TOO_LONG);
    Ok(offset)
}
