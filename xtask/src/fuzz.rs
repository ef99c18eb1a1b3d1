//! `cargo xtask fuzz`: builds the fuzz targets in `fuzz/`, runs each for a limited time, and prints a table of the
//! results.
//!
//! It passes cargo-fuzz's compiler flags itself, so cargo-fuzz need not be installed (decision 0030). A *finding* is an
//! input that makes a target crash, or exceed its time or memory limit.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::failure::{Failure, Outcome};
use crate::fs;
use crate::process::{self, print_line};

const INPUT_SECONDS_MAX: u32 = 30;
const MEMORY_MIB_MAX: u32 = 2048;
/// Real images and disks are larger than this, but a few of their tables are enough to find bugs.
const INPUT_BYTES_MAX: u32 = 256 << 10;
/// The compiler flags that cargo-fuzz uses. They count edges and comparisons for libFuzzer, and enable
/// `AddressSanitizer`, debug assertions and overflow checks.
const RUSTFLAGS: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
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

/// The result of running one target.
struct FuzzRun {
    target: String,
    executions: u64,
    executions_per_s: u64,
    coverage: u64,
    finding: Option<Finding>,
}

struct Finding {
    /// The failing input. If libFuzzer has not saved one, this is the log.
    input: PathBuf,
    /// The target's output.
    log: PathBuf,
    /// A copy of the target's executable.
    program: PathBuf,
}

/// Runs the targets. Returns false if there is a finding.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let known = list_targets(root)?;
    if let Some(unknown) = args.targets.iter().find(|target| !known.contains(target)) {
        return Err(Failure::new(format!("no target {unknown}; use one of {}", known.join(", "))));
    }
    let chosen = if args.targets.is_empty() { &known } else { &args.targets };
    build(root, chosen)?;
    let outcome = run_and_report(root, chosen, args.minutes);
    remove_executables(root)?;
    outcome
}

fn run_and_report(root: &Path, targets: &[String], minutes: f64) -> Outcome<bool> {
    print_row(["target", "executions", "a second", "coverage", "finding"])?;
    // Each target keeps one core busy.
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut is_clean = true;
    for batch in targets.chunks(cores) {
        for run in run_in_parallel(root, batch, minutes) {
            let run = run?;
            is_clean &= run.finding.is_none();
            print_result(&run)?;
        }
    }
    Ok(is_clean)
}

fn list_targets(root: &Path) -> Outcome<Vec<String>> {
    let dir = root.join("fuzz/fuzz_targets");
    let entries = std::fs::read_dir(&dir).map_err(Failure::io("list", &dir))?;
    let mut names: Vec<String> = entries
        .flatten()
        .filter_map(|entry| Some(entry.path().file_stem()?.to_str()?.to_owned()))
        .collect();
    names.sort();
    Ok(names)
}

fn host_triple() -> String {
    format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
}

fn executable(root: &Path, target: &str) -> PathBuf {
    root.join(format!("target/fuzz/{}/release/{target}", host_triple()))
}

/// A cargo command for the workspace in `fuzz/`.
fn cargo(root: &Path, subcommand: &str) -> Command {
    let mut cargo = process::command("cargo");
    // The option that enables the sanitizer is unstable, although the stable compiler ships its runtime.
    cargo.env("RUSTC_BOOTSTRAP", "1").env("RUSTFLAGS", RUSTFLAGS);
    cargo.current_dir(root.join("fuzz")).args([subcommand, "--locked", "--release"]);
    cargo.args(["--target", &host_triple(), "--target-dir"]).arg(root.join("target/fuzz"));
    cargo
}

fn build(root: &Path, targets: &[String]) -> Outcome<()> {
    print_line("building the targets, which takes half an hour the first time")?;
    let mut build = cargo(root, "build");
    for target in targets {
        build.args(["--bin", target]);
    }
    process::run(&mut build)?;
    Ok(())
}

/// Each executable takes 300 MB, and is linked again in seconds. The instrumented libraries stay, because they are
/// slow to compile.
fn remove_executables(root: &Path) -> Outcome<()> {
    process::run(cargo(root, "clean").args(["--package", "fleetbox-fuzz"]))?;
    Ok(())
}

fn run_in_parallel(root: &Path, targets: &[String], minutes: f64) -> Vec<Outcome<FuzzRun>> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for target in targets {
            threads.push(scope.spawn(move || run_target(root, target, minutes)));
        }
        let mut runs = Vec::new();
        for thread in threads {
            runs.push(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        runs
    })
}

fn run_target(root: &Path, target: &str, minutes: f64) -> Outcome<FuzzRun> {
    let growing_corpus = root.join("target/fuzz-corpus").join(target);
    let findings_dir = root.join("target/fuzz-findings").join(target);
    let temp_dir = root.join("target/fuzz-scratch").join(target);
    // A run that was killed may have left temporary files.
    fs::remove_dir_if_exists(&temp_dir)?;
    for dir in [&growing_corpus, &findings_dir, &temp_dir] {
        fs::create_dir(dir)?;
    }

    // libFuzzer reads all corpus directories, but only adds inputs to the first. So the committed corpus stays
    // unchanged.
    let program = executable(root, target);
    let mut fuzzer = process::command(&program);
    fuzzer.arg(&growing_corpus).arg(root.join("fuzz/corpus").join(target));
    fuzzer.args([
        format!("-max_total_time={}", (minutes * 60.0).ceil()),
        format!("-timeout={INPUT_SECONDS_MAX}"),
        format!("-rss_limit_mb={MEMORY_MIB_MAX}"),
        format!("-max_len={INPUT_BYTES_MAX}"),
        format!("-artifact_prefix={}/", findings_dir.display()),
        "-print_final_stats=1".to_owned(),
    ]);
    // Leak detection would report the threads and runtimes that live until the process ends.
    fuzzer.env("ASAN_OPTIONS", "detect_leaks=0").env("TMPDIR", &temp_dir);
    fuzzer.stderr(Stdio::piped()).stdout(Stdio::null());
    let output =
        fuzzer.output().map_err(Failure::context(format!("cannot run the target {target}")))?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    let finding = if output.status.success() {
        None
    } else {
        Some(save_finding(&program, &stderr, &findings_dir)?)
    };
    Ok(FuzzRun {
        target: target.to_owned(),
        executions: parse_statistic(&stderr, "stat::number_of_executed_units:"),
        executions_per_s: parse_statistic(&stderr, "stat::average_exec_per_sec:"),
        coverage: stderr.lines().rev().find_map(parse_coverage).unwrap_or(0),
        finding,
    })
}

/// Saves the executable and the output of a failed run, and finds the file in which libFuzzer has saved the input.
fn save_finding(executable: &Path, stderr: &str, findings_dir: &Path) -> Outcome<Finding> {
    let program = findings_dir.join("last-program");
    fs::copy(executable, &program)?;
    let log = findings_dir.join("last.log");
    fs::write(&log, stderr)?;
    let input = match stderr.lines().find_map(|line| line.split_once("Test unit written to ")) {
        Some((_, path)) => PathBuf::from(path.trim()),
        None => log.clone(),
    };
    Ok(Finding { input, log, program })
}

/// Returns the number on the last line that begins with `label`, or 0.
fn parse_statistic(stderr: &str, label: &str) -> u64 {
    let value = stderr.lines().rev().find_map(|line| line.trim().strip_prefix(label));
    value.and_then(|value| value.trim().parse().ok()).unwrap_or(0)
}

/// Returns the coverage in one of libFuzzer's progress lines: 456 for `#123 NEW cov: 456 ft: …`.
fn parse_coverage(line: &str) -> Option<u64> {
    let (_, rest) = line.split_once("cov: ")?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Prints the run's row of the table, and how to reproduce its finding.
fn print_result(run: &FuzzRun) -> Outcome<()> {
    let input = match &run.finding {
        Some(finding) => finding.input.display().to_string(),
        None => "none".to_owned(),
    };
    print_row([
        &run.target,
        &run.executions.to_string(),
        &run.executions_per_s.to_string(),
        &run.coverage.to_string(),
        &input,
    ])?;
    if let Some(finding) = &run.finding {
        let program = finding.program.display();
        let log = finding.log.display();
        print_line(&format!("to reproduce it: {program} {input}; its output is in {log}"))?;
    }
    Ok(())
}

fn print_row([target, executions, per_second, coverage, finding]: [&str; 5]) -> Outcome<()> {
    print_line(&format!("{target:<15} {executions:>12} {per_second:>9} {coverage:>9}  {finding}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_read_from_what_libfuzzer_says() {
        let stderr = "#2 INITED cov: 10 ft: 11\n#99 NEW    cov: 37 ft: 40 corp: 3\nstat::number_of_executed_units: 1234\n";
        assert_eq!(parse_statistic(stderr, "stat::number_of_executed_units:"), 1234);
        assert_eq!(stderr.lines().rev().find_map(parse_coverage), Some(37));
        assert_eq!(parse_statistic("", "x"), 0);
    }
}
