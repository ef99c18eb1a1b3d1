//! Measures how the time and memory of a fault test's set checker grow with the length of the history. It needs no VM:
//! the library generates the history.

use std::path::Path;

use fleetbox::__private::time_set_check;

use crate::bench::context::BenchContext;
use crate::bench::report::{Bound, Row};
use crate::bench::sample::{Figures, ms, printed_number, side_by_side};
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

const LONG_HISTORY_WRITES: u32 = 1_000_000;
const SHORT_HISTORY_WRITES: u32 = 100_000;
/// The long history has ten times as many writes, so this allows little more than linear growth.
const BOUND: Bound = Bound::TimesAsLong(12.0);

pub(in crate::bench) fn scaling(context: &BenchContext) -> Outcome<Vec<Row>> {
    let runs = context.runs();
    let times = side_by_side(
        runs,
        |_| Ok(ms(time_set_check(LONG_HISTORY_WRITES))),
        |_| Ok(ms(time_set_check(SHORT_HISTORY_WRITES))),
    )?;
    let memory = Figures::pair(
        peak_memory_mib(LONG_HISTORY_WRITES)?,
        peak_memory_mib(SHORT_HISTORY_WRITES)?,
    );

    let time_note = "checking a set with a million writes and ten complete reads, against a tenth of the writes";
    let memory_note = "the peak memory of that history and its check";
    Ok(vec![
        Row::new("fault-checker", times, "ms", BOUND, runs, time_note),
        Row::new("fault-checker-memory", memory, "MiB", BOUND, 1, memory_note),
    ])
}

/// Runs [`print_peak_memory`] in a new process, because this process's peak already includes the earlier checks.
fn peak_memory_mib(writes: u32) -> Outcome<f64> {
    let xtask = std::env::current_exe().map_err(Failure::context("cannot find xtask"))?;
    printed_number(process::command(xtask).args(["bench", "--history", &writes.to_string()]))
}

/// Prints by how many MiB a history and its check raise the peak memory of this process.
pub(in crate::bench) fn print_peak_memory(writes: u32) -> Outcome<()> {
    let before_kib = own_peak_memory_kib()?;
    _ = time_set_check(writes);
    let growth_mib = (own_peak_memory_kib()? - before_kib) / 1024.0;
    process::print_line(&growth_mib.to_string())
}

fn own_peak_memory_kib() -> Outcome<f64> {
    let status = fs::read_text(Path::new("/proc/self/status"))?;
    let number = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
    number.unwrap_or_default().parse().map_err(Failure::context("cannot read the peak memory"))
}
