//! Runs released Rust programs against today's library, on the fake backend.
//!
//! The compiler cannot tell that a call which used to work is now refused. Linking takes several seconds, so all programs
//! become modules of one test binary.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{lines, programs, read, session, write};
use crate::failure::{Failure, Outcome};
use crate::process::run;

/// A test in the `programs/` directory of each release that has its file.
struct FakeTest {
    file: &'static str,
    name: &'static str,
}

/// A fake guest runs its commands on the host, so only list tests that change nothing outside the guest's home directory.
const FAKE_TESTS: [FakeTest; 4] = [
    FakeTest { file: "guide/blocking.rs", name: "ssh_listens" },
    FakeTest { file: "guide/first.rs", name: "all_five_answer" },
    FakeTest { file: "guide/snapshots.rs", name: "a_fork_begins_where_its_machine_was" },
    FakeTest { file: "fault-steps/main.rs", name: "the_step_scenarios_of_all_run_the_step" },
];

/// A program that has to run, and the name of its test.
struct Program {
    module: String,
    source: String,
    test: &'static str,
}

/// Returns how many programs have passed. `releases` are the directories of the samples.
pub(super) fn check(releases: &[PathBuf], libraries: &programs::Libraries) -> Outcome<usize> {
    let mut programs = distinct_programs(releases)?;
    // Samples never change, so a program that was written for a release afterwards is kept here.
    programs.push(Program {
        module: "release_e3c95275".to_owned(),
        source: include_str!("e3c95275_program.txt").to_owned(),
        test: "all_scenarios_but_some",
    });
    // The state directory contains sockets, so its path must be short.
    let directory =
        tempfile::tempdir_in("/tmp").map_err(Failure::context("cannot make a directory"))?;
    let work = directory.path();
    let binary = link(&programs, libraries, work)?;

    let tests: Vec<_> = programs.iter().map(|it| format!("{}::{}", it.module, it.test)).collect();
    // The fault tests mostly wait, so they run beside the others even on a small host.
    let line = format!("./programs --test-threads 3 --exact {}", tests.join(" "));
    let mut shell = session::shell(&binary, work, &line);
    shell.env("FLEETBOX_REQUIRE", "fake").env("FLEETBOX_BUNDLE_DIR", work.join("pages"));
    let output = shell.output().map_err(Failure::io("run", &binary))?;

    // A name that matches no test would not fail the run.
    let stdout = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() || !stdout.contains(&format!("ok. {} passed", tests.len())) {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::new(format!("a released program fails: {stderr}{stdout}")));
    }
    Ok(tests.len())
}

/// Leaves out a program that another release has in the same form.
fn distinct_programs(releases: &[PathBuf]) -> Outcome<Vec<Program>> {
    let mut programs = Vec::new();
    for FakeTest { file, name } in FAKE_TESTS {
        let mut sources = BTreeSet::new();
        for release in releases {
            let path = release.join(programs::DIR).join(file);
            if !path.exists() {
                continue;
            }
            let source = read(&path)?;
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
fn link(programs: &[Program], libraries: &programs::Libraries, work: &Path) -> Outcome<PathBuf> {
    for program in programs {
        write(&work.join(format!("{}.rs", program.module)), &program.source)?;
    }
    let root = work.join("main.rs");
    write(&root, &lines(programs.iter().map(|program| format!("mod {};", program.module))))?;
    let binary = work.join("programs");
    run(programs::rustc(&root, libraries, "rlib").arg("-o").arg(&binary))?;
    Ok(binary)
}
