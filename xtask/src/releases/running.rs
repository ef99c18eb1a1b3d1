//! Runs some of the releases' Rust programs against today's library, on the fake backend.
//!
//! Compiling them is not enough, because the compiler cannot tell that a call which used to work is now refused.
//! Linking takes several seconds, so all programs become modules of one test binary.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::programs::{self, Libraries};
use super::{shell, write_lines};
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// A test function and its file below `programs/`. It is run for each release that has the file.
struct FakeTest {
    file: &'static str,
    name: &'static str,
}

/// A fake guest runs its commands on the host, so only list tests that change nothing outside the guest's home
/// directory.
const FAKE_TESTS: [FakeTest; 4] = [
    FakeTest { file: "guide/blocking.rs", name: "ssh_listens" },
    FakeTest { file: "guide/first.rs", name: "all_five_answer" },
    FakeTest { file: "guide/snapshots.rs", name: "a_fork_begins_where_its_machine_was" },
    FakeTest { file: "fault-steps/main.rs", name: "the_step_scenarios_of_all_run_the_step" },
];

/// One version of a program, as a module of the test binary.
struct Program {
    module: String,
    source: String,
    test: &'static str,
}

/// Fails unless all programs pass, and returns their number. `releases` are the assembled directories of the samples.
pub(super) fn run_programs(releases: &[PathBuf], libraries: &Libraries) -> Outcome<usize> {
    let mut programs = distinct_programs(releases)?;
    // This program was written for a release after its samples were recorded. Samples never change, so it is kept here.
    programs.push(Program {
        module: "release_e3c95275".to_owned(),
        source: include_str!("e3c95275_program.txt").to_owned(),
        test: "all_scenarios_but_some",
    });

    let work_dir = shell::work_dir()?;
    let work = work_dir.path();
    let binary = link(&programs, libraries, work)?;

    let tests: Vec<_> =
        programs.iter().map(|program| format!("{}::{}", program.module, program.test)).collect();
    // The fault tests mostly wait, so they can run beside the others even on a small host.
    let line = format!("./programs --test-threads 3 --exact {}", tests.join(" "));
    let mut shell = shell::command(&binary, work, &line);
    shell.env("FLEETBOX_REQUIRE", "fake").env("FLEETBOX_BUNDLE_DIR", work.join("pages"));
    let output = shell.output().map_err(Failure::io("run", &binary))?;

    // libtest succeeds if a name matches no test, so the number of passed tests is checked too.
    let stdout = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() || !stdout.contains(&format!("ok. {} passed", tests.len())) {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::new(format!("a released program fails: {stderr}{stdout}")));
    }
    Ok(tests.len())
}

/// Returns each version of each of the [`FAKE_TESTS`] once, however many releases have it.
fn distinct_programs(releases: &[PathBuf]) -> Outcome<Vec<Program>> {
    let mut programs = Vec::new();
    for FakeTest { file, name } in FAKE_TESTS {
        let mut sources = BTreeSet::new();
        for release in releases {
            let path = release.join(programs::DIR).join(file);
            if !path.exists() {
                continue;
            }
            let source = fs::read_text(&path)?;
            if sources.insert(source.clone()) {
                let commit = release.file_name().unwrap_or_default().display();
                let module = format!("release_{commit}_{}", programs.len());
                programs.push(Program { module, source, test: name });
            }
        }
        if sources.is_empty() {
            return Err(Failure::new(format!("no release has the program {file}")));
        }
    }
    Ok(programs)
}

/// Builds the test binary `programs` in `work`, and returns its path.
fn link(programs: &[Program], libraries: &Libraries, work: &Path) -> Outcome<PathBuf> {
    for program in programs {
        fs::write(&work.join(format!("{}.rs", program.module)), &program.source)?;
    }
    let main_rs = work.join("main.rs");
    write_lines(&main_rs, programs.iter().map(|program| format!("mod {};", program.module)))?;

    let binary = work.join("programs");
    process::run(libraries.rustc(&main_rs, "rlib").arg("-o").arg(&binary))?;
    Ok(binary)
}
