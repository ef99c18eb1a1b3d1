//! Reads a VM's serial console for the health check, including the output from before any power cycle.
//!
//! Each start of a VM gets a new console file, and the holder (the process that runs the VM) appends the old one to a
//! second log of *earlier consoles*. A position in the console output therefore consists of the sizes of both logs. The
//! check scans what follows its *mark*, the position at which it began.

use std::ops::Range;
use std::time::SystemTime;

use super::finding::Ailment;
use super::scan::{HealthScan, LineSource};
use crate::api::vm::Vm;
use crate::base::error::{ErrorKind, Result};
use crate::base::untrusted::console::{LineCutter, UNEXPECTED_RESET};
use crate::model::request::LogKind;

const CHUNK_BYTES: u64 = 1 << 20;
/// The holder keeps no more output than this, and a guest that keeps printing must not keep the reader busy forever.
const CHUNKS_MAX: usize = 64;
/// If a console grows too large, the holder punches a hole into its beginning, which then reads as zeros.
const HOLE: [u8; 4096] = [0; 4096];
const TOO_LONG: &str = "the console output is too long to be checked in full";

/// The sizes of both logs at the time from which the health check reads. The default is the very beginning.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ConsolePosition {
    earlier_bytes: u64,
    current_bytes: u64,
    /// Whether the boot's output before this position is read too. The kernel log also has those messages, but a test
    /// may clear it, or lose it in a reboot.
    pub includes_boot: bool,
}

/// The current end of the console output.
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

/// Scans all output after the `marked` position. Returns the offset in the current console up to which it has read,
/// from which `find_reset` can continue once the guest has answered.
///
/// `booted` is the host time at which the kernel that was running at that position started its clock.
pub(super) async fn read(
    vm: &Vm,
    marked: ConsolePosition,
    booted: Option<SystemTime>,
    scan: &mut HealthScan,
) -> Result<u64> {
    // If the VM has been started again, the console that was current at the mark is now part of the earlier consoles.
    // It begins where that log ended at the time.
    let has_restarted = earlier_bytes(vm).await? > marked.earlier_bytes;
    let log = if has_restarted { LogKind::EarlierConsoles } else { LogKind::Console };
    let boot_offset = if has_restarted { marked.earlier_bytes } else { 0 };
    let mark_offset = boot_offset.saturating_add(marked.current_bytes);

    if marked.includes_boot {
        // The boot is scanned as a source of its own, because fewer kinds of problem count there.
        scan.begin_source(LineSource::BootLog, None);
        read_log(vm, log, boot_offset..mark_offset, scan).await?;
    }
    scan.begin_source(LineSource::Console, booted);
    let end = read_log(vm, log, mark_offset..u64::MAX, scan).await?;
    if !has_restarted {
        return Ok(end);
    }

    // The whole current console is new. It is not known when its kernel booted.
    scan.begin_source(LineSource::Console, None);
    read_log(vm, LogKind::Console, 0..u64::MAX, scan).await
}

/// Searches the output after `offset` for only one thing: the line with which the holder reports an unexpected reset.
pub(super) async fn find_reset(vm: &Vm, mut offset: u64, scan: &mut HealthScan) -> Result<()> {
    let bytes = vm.log(LogKind::Console, &mut offset, CHUNK_BYTES).await?;
    if memchr::memmem::find(&bytes, UNEXPECTED_RESET.as_bytes()).is_some() {
        scan.report(Ailment::UnexpectedReset, UNEXPECTED_RESET);
    }
    Ok(())
}

/// Scans a range of a log in chunks, so that a large console needs little memory. Returns the offset that it reached.
///
/// Output that is lost or left unread could contain anything, so the guest's health is then reported as unknown.
async fn read_log(vm: &Vm, log: LogKind, range: Range<u64>, scan: &mut HealthScan) -> Result<u64> {
    let mut lines = LineCutter::default();
    let mut offset = range.start;
    for _ in 0..CHUNKS_MAX {
        let wanted_bytes = CHUNK_BYTES.min(range.end.saturating_sub(offset));
        let chunk = vm.log(log, &mut offset, wanted_bytes).await?;
        if chunk.starts_with(&HOLE) {
            scan.report(Ailment::Unreadable, TOO_LONG);
        }
        lines.take(&chunk, |line| scan.scan_line(line));

        let is_last = (chunk.len() as u64) < CHUNK_BYTES;
        if is_last {
            scan.scan_line(&lines.unfinished());
            return Ok(offset);
        }
    }
    scan.report(Ailment::Unreadable, TOO_LONG);
    Ok(offset)
}
