//! `fleetbox warm` fills the caches that a workspace's tests need, such as images, golden snapshots and setups.
//!
//! It builds the test executables with cargo, and runs their `#[fleetbox::test]` functions with `FLEETBOX_WARM=1`. With
//! that variable, such a test prepares its VMs and skips its body. Other tests would ignore the variable and really
//! run, so they must not be started.
//!
//! The tests have to run because their options can be arbitrary Rust expressions, so reading their source would not
//! show which VMs they need.
//!
//! A *golden snapshot* is taken after the first boot of a VM configuration, so that later starts can restore it instead
//! of booting. A *setup* is a test's preparation of its VMs, which is also cached as a snapshot.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;

use fleetbox::__private::{MARK, WARM};
use serde_json::Value;
use tokio::process::Command;

use crate::{Outcome, exit_code, report};

pub(super) async fn run(only: &[String], include_ignored: bool, options: &[String]) -> Outcome {
    // After the first option for cargo, clap treats every word as one. So our own flag may be among them.
    let is_own_flag = |word: &&String| *word == "--include-ignored";
    let (own_flags, cargo_options): (Vec<_>, Vec<_>) = options.iter().partition(is_own_flag);
    let include_ignored = include_ignored || !own_flags.is_empty();

    let mut cargo = captured_command(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    cargo
        .args(["test", "--no-run", "--message-format=json-render-diagnostics"])
        .args(cargo_options);
    let Some(messages) = run_for_output(&mut cargo).await else { return Ok(exit_code::FAILED) };

    // cargo prints a line of JSON for each artifact that it has built.
    let mut test_count = 0;
    for artifact in messages.lines().flat_map(serde_json::from_str::<Value>) {
        if artifact["profile"]["test"] == true
            && let Some(executable) = artifact["executable"].as_str()
            && let Some(manifest) = artifact["manifest_path"].as_str()
            && let Some(package) = Path::new(manifest).parent()
        {
            let bytes = std::fs::read(executable)?;
            let functions = find_vm_tests(&bytes);
            match prepare(executable, package, &functions, only, include_ignored).await {
                Some(count) => test_count += count,
                None => return Ok(exit_code::FAILED),
            }
        }
    }

    if test_count == 0 {
        report::note(
            "found no #[fleetbox::test] functions; use --workspace to search all packages",
        );
    }
    Ok(0)
}

/// Finds the `#[fleetbox::test]` functions in the bytes of a test executable. Returns their paths as libtest names
/// them, which is without the crate.
///
/// libtest cannot tell which of its tests have that attribute. So the macro embeds a string for each function:
/// [`MARK`], the function's path, and a newline.
fn find_vm_tests(executable: &[u8]) -> Vec<&str> {
    let mut functions = Vec::new();
    for offset in memchr::memmem::find_iter(executable, MARK) {
        let after_mark = &executable[offset + MARK.len()..];
        if let Some(line) = after_mark.split(|byte| *byte == b'\n').next()
            && let Ok(path) = str::from_utf8(line)
            && let Some((_crate_name, function)) = path.split_once("::")
        {
            functions.push(function);
        }
    }
    functions
}

/// Runs the tests of these functions in warm mode. Returns their number, or `None` after reporting a failure.
async fn prepare(
    executable: &str,
    package: &Path,
    functions: &[&str],
    only: &[String],
    include_ignored: bool,
) -> Option<usize> {
    if functions.is_empty() {
        return Some(0);
    }

    // Ask libtest for the exact names, and let it apply the `--only` filters.
    let mut list = captured_command(executable);
    let listing = run_for_output(list.args(["--list", "--format=terse"]).args(only)).await?;
    let mut tests: Vec<_> =
        listing.lines().filter_map(|line| line.strip_suffix(": test")).collect();
    tests.retain(|test| functions.iter().any(|function| belongs_to(test, function)));
    if tests.is_empty() {
        return Some(0);
    }

    // Run them in the package's directory, as cargo would.
    let mut run = captured_command(executable);
    run.current_dir(package).env("CARGO_MANIFEST_DIR", package).env(WARM, "1");
    if include_ignored {
        run.arg("--include-ignored");
    }
    let results = run_for_output(run.arg("--exact").args(&tests)).await?;

    for line in results.lines() {
        if let Some(result) = line.strip_prefix("test ")
            && let Some((test, _)) = result.split_once(" ... ignored")
        {
            report::warning(&format!("skipped {test}; use --include-ignored to prepare it"));
        }
    }
    Some(tests.len())
}

/// Whether the test is this function, or one of its cases, which are named `function::case`.
fn belongs_to(test: &str, function: &str) -> bool {
    test.strip_prefix(function).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn captured_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    command
}

/// Runs cargo or a test executable, and returns its standard output. Returns `None` after reporting a failure.
async fn run_for_output(command: &mut Command) -> Option<String> {
    let message = format!("{} failed", command.as_std().get_program().display());
    let output = async { command.spawn()?.wait_with_output().await }.await;
    let output = output.inspect_err(|e| report::failed_with_cause(&message, e)).ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();

    // A `should_panic` test skips its body too, so it does not panic, and libtest counts that as a failure. Accept such
    // failures, as long as no test has really panicked.
    let only_missed_panics =
        text.contains("did not panic as expected") && !text.contains("panicked at");
    if output.status.success() || only_missed_panics {
        return Some(text);
    }

    // After this heading, libtest shows what the failed tests have printed.
    if let Some(details) = text.split("\nfailures:\n").nth(1) {
        report::note(details);
    }
    report::failed_with_cause(&message, output.status);
    None
}
