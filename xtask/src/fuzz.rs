//! Owns running the fuzz targets of `fuzz/`: it builds them as cargo-fuzz does, runs each for a limited time, and
//! reports findings. It must not know what a target does.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::ScopedJoinHandle;

use crate::failure::{Failure, Outcome};
use crate::process;

/// The maximum time for one input, in seconds; a slower input is a finding.
const INPUT_SECONDS_MAX: u32 = 30;
const MEMORY_MIB_MAX: u32 = 2048;
/// The maximum size of an input, in bytes. Real images and disks are larger, but a few tables are enough to find bugs.
const INPUT_BYTES_MAX: u32 = 256 << 10;
/// The compiler flags that cargo-fuzz uses. They count edges and comparisons for libFuzzer, and enable
/// `AddressSanitizer`, debug assertions and overflow checks.
const FLAGS: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1 -Zsanitizer=address --cfg fuzzing \
    -Cdebug-assertions -Coverflow-checks";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The targets to run [default: all]
    targets: Vec<String>,
    /// How long to run each target, in minutes
    #[arg(long, value_name = "N", default_value_t = 2.0)]
    minutes: f64,
}

/// The result of one run.
struct FuzzRun {
    target: String,
    executions: u64,
    per_second: u64,
    coverage: u64,
    /// The file with the input that is a finding, if there is one.
    finding: Option<PathBuf>,
    /// The file with the target's output, if there is one.
    log: PathBuf,
}

/// Runs the targets. Returns false if there is a finding.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let known = targets(root)?;
    if let Some(unknown) = args.targets.iter().find(|target| !known.contains(target)) {
        return Err(Failure::new(format!("no target {unknown}; use one of {}", known.join(", "))));
    }
    let chosen = if args.targets.is_empty() { known } else { args.targets.clone() };
    build(root)?;
    print_line(&row(["target", "executions", "a second", "coverage"], "finding"))?;
    let mut clean = true;
    // A target keeps one processor busy.
    for targets in chosen.chunks(std::thread::available_parallelism().map_or(1, usize::from)) {
        let runs: Vec<_> = std::thread::scope(|scope| {
            let start = |target| scope.spawn(move || run_one(root, target, args.minutes));
            let threads: Vec<_> = targets.iter().map(String::as_str).map(start).collect();
            threads.into_iter().map(ScopedJoinHandle::join).collect()
        });
        for run in runs {
            let run = run.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            clean &= run.finding.is_none();
            report(&run)?;
        }
    }
    Ok(clean)
}

fn targets(root: &Path) -> Outcome<Vec<String>> {
    let dir = root.join("fuzz/fuzz_targets");
    let entries = std::fs::read_dir(&dir).map_err(Failure::io("list", &dir))?;
    let mut names: Vec<String> = entries
        .flatten()
        .filter_map(|entry| Some(entry.path().file_stem()?.to_str()?.to_owned()))
        .collect();
    names.sort();
    Ok(names)
}

fn triple() -> String {
    format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
}

fn build(root: &Path) -> Outcome<()> {
    let mut cargo = process::command("cargo");
    // The option that enables the sanitizer is unstable, although the stable compiler ships its runtime.
    cargo.env("RUSTC_BOOTSTRAP", "1").env("RUSTFLAGS", FLAGS);
    cargo.current_dir(root.join("fuzz")).args(["build", "--locked", "--release", "--bins"]);
    cargo.args(["--target", &triple(), "--target-dir"]).arg(root.join("target/fuzz"));
    process::run(&mut cargo).map(drop)
}

/// Runs a target with a corpus below `target`. The corpus starts with the committed inputs and grows with each run.
fn run_one(root: &Path, target: &str, minutes: f64) -> Outcome<FuzzRun> {
    let corpus = root.join("target/fuzz-corpus").join(target);
    let findings = root.join("target/fuzz-findings").join(target);
    // Removes temporary files that a killed run left.
    let scratch = root.join("target/fuzz-scratch").join(target);
    if scratch.exists() {
        std::fs::remove_dir_all(&scratch).map_err(Failure::io("remove", &scratch))?;
    }
    for dir in [&corpus, &findings, &scratch] {
        std::fs::create_dir_all(dir).map_err(Failure::io("make", dir))?;
    }
    let program = root.join("target/fuzz").join(triple()).join("release").join(target);
    let mut command = process::command(program);
    command.arg(&corpus).arg(root.join("fuzz/corpus").join(target));
    command.args([
        format!("-max_total_time={}", (minutes * 60.0).ceil()),
        format!("-timeout={INPUT_SECONDS_MAX}"),
        format!("-rss_limit_mb={MEMORY_MIB_MAX}"),
        format!("-max_len={INPUT_BYTES_MAX}"),
        format!("-artifact_prefix={}/", findings.display()),
        "-print_final_stats=1".to_owned(),
    ]);
    // Leak detection is off: threads and runtimes that live until the process ends would be reported.
    command.env("ASAN_OPTIONS", "detect_leaks=0").env("TMPDIR", &scratch);
    command.stderr(Stdio::piped()).stdout(Stdio::null());
    let output =
        command.output().map_err(Failure::context(format!("cannot run the target {target}")))?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    let log = findings.join("last.log");
    let finding = if output.status.success() {
        None
    } else {
        std::fs::write(&log, &said).map_err(Failure::io("write", &log))?;
        let input = said.lines().find_map(|line| Some(line.split_once("Test unit written to ")?.1));
        Some(input.map_or(log.clone(), |input| PathBuf::from(input.trim())))
    };
    Ok(FuzzRun {
        target: target.to_owned(),
        executions: parse_statistic(&said, "stat::number_of_executed_units:"),
        per_second: parse_statistic(&said, "stat::average_exec_per_sec:"),
        coverage: said.lines().rev().find_map(parse_coverage).unwrap_or(0),
        finding,
        log,
    })
}

fn parse_statistic(said: &str, name: &str) -> u64 {
    let line = said.lines().rev().find_map(|line| line.trim().strip_prefix(name));
    line.and_then(|number| number.trim().parse().ok()).unwrap_or(0)
}

/// The coverage in a line of libFuzzer: 456 for `#123 NEW cov: 456 ft: …`.
fn parse_coverage(line: &str) -> Option<u64> {
    line.split_once("cov: ")?.1.split_whitespace().next()?.parse().ok()
}

fn print_line(text: &str) -> Outcome<()> {
    writeln!(std::io::stdout(), "{text}").map_err(Failure::context("cannot print"))
}

fn row([target, executions, per_second, coverage]: [&str; 4], finding: &str) -> String {
    format!("{target:<15} {executions:>12} {per_second:>9} {coverage:>9}  {finding}")
}

/// Prints the result of a run, and how to reproduce a finding.
fn report(run: &FuzzRun) -> Outcome<()> {
    let [executions, per_second, coverage] =
        [run.executions, run.per_second, run.coverage].map(|number| number.to_string());
    let figures = [run.target.as_str(), &executions, &per_second, &coverage];
    let Some(finding) = &run.finding else { return print_line(&row(figures, "none")) };
    let finding = finding.display();
    print_line(&row(figures, &finding.to_string()))?;
    print_line(&format!(
        "to reproduce it: target/fuzz/{}/release/{} {finding}; its output is in {}",
        triple(),
        run.target,
        run.log.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_read_from_what_libfuzzer_says() {
        let said = "#2 INITED cov: 10 ft: 11\n#99 NEW    cov: 37 ft: 40 corp: 3\nstat::number_of_executed_units: 1234\n";
        assert_eq!(parse_statistic(said, "stat::number_of_executed_units:"), 1234);
        assert_eq!(said.lines().rev().find_map(parse_coverage), Some(37));
        assert_eq!(parse_statistic("", "x"), 0);
    }
}
