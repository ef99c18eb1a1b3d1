//! Owns `warm`: builds the tests of a workspace, and lets those with VMs prepare them. It must not run any other test.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;

use fleetbox::__private::{MARK, WARM};
use serde_json::Value;
use tokio::process::Command;

use crate::{Outcome, report};

fn captured_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    command
}

/// The program's output; `None` if it has failed, which is reported.
async fn run_for_output(command: &mut Command) -> Option<String> {
    let failed = format!("{} failed", command.as_std().get_program().display());
    let output = async { command.spawn()?.wait_with_output().await }.await;
    let output = output.map_err(|e| report::failed_with_cause(&failed, e)).ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    // A case that should panic does not, without its body.
    let is_fine = output.status.success()
        || text.contains("did not panic as expected") && !text.contains("panicked at");
    if !is_fine {
        // libtest lists what the tests that failed have printed.
        text.split("\nfailures:\n").nth(1).into_iter().for_each(report::note);
        report::failed_with_cause(&failed, output.status);
    }
    is_fine.then_some(text)
}

pub(super) async fn run(only: &[String], include_ignored: bool, options: &[String]) -> Outcome {
    // After the first option for cargo, clap takes all words for such options.
    let (own, options): (Vec<_>, Vec<_>) =
        options.iter().partition(|word| *word == "--include-ignored");
    let include_ignored = include_ignored || !own.is_empty();
    let mut cargo = captured_command(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    cargo.args(["test", "--no-run", "--message-format=json-render-diagnostics"]).args(options);
    let Some(built) = run_for_output(&mut cargo).await else { return Ok(1) };
    let mut count = 0;
    for artifact in built
        .lines()
        .flat_map(serde_json::from_str::<Value>)
        .filter(|it| it["profile"]["test"] == true)
    {
        let package = artifact["manifest_path"].as_str().and_then(|path| Path::new(path).parent());
        let Some((executable, package)) = artifact["executable"].as_str().zip(package) else {
            continue;
        };
        let bytes = std::fs::read(executable)?;
        match prepare(executable, package, &find_vm_tests(&bytes), only, include_ignored).await {
            Some(prepared) => count += prepared,
            None => return Ok(1),
        }
    }
    if count == 0 {
        report::note(
            "found no #[fleetbox::test] functions; use --workspace to search all packages",
        );
    }
    Ok(0)
}

/// The paths of the functions with the attribute, without their crate.
fn find_vm_tests(executable: &[u8]) -> Vec<&str> {
    let path = |at: usize| {
        let line = executable[at + MARK.len()..].split(|byte| *byte == b'\n').next()?;
        Some(str::from_utf8(line).ok()?.split_once("::")?.1)
    };
    memchr::memmem::find_iter(executable, MARK).filter_map(path).collect()
}

/// Runs these functions, with all their cases, where cargo would. Returns their number, unless one has failed.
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
    let listed =
        run_for_output(captured_command(executable).args(["--list", "--format=terse"]).args(only))
            .await?;
    let is_of = |test: &str, function| {
        test.strip_prefix(function).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
    };
    let mut tests: Vec<_> = listed.lines().filter_map(|line| line.strip_suffix(": test")).collect();
    tests.retain(|test| functions.iter().any(|function| is_of(test, *function)));
    if !tests.is_empty() {
        let mut run = captured_command(executable);
        run.current_dir(package).env("CARGO_MANIFEST_DIR", package).env(WARM, "1");
        run.args(include_ignored.then_some("--include-ignored"));
        let said = run_for_output(run.arg("--exact").args(&tests)).await?;
        for test in
            said.lines().filter_map(|line| line.strip_prefix("test ")?.split_once(" ... ignored"))
        {
            report::warning(&format!("skipped {}; use --include-ignored to prepare it", test.0));
        }
    }
    Some(tests.len())
}
