//! `cargo xtask bench`: runs the benchmarks whose figures are published in `docs/src/performance.md`.
//!
//! Most benchmarks compare fleetbox with a *peer*: another tool, or another way to use fleetbox. Both are measured in
//! the same run, so that they meet the same conditions.
//!
//! This file selects benchmarks from [`BENCHMARKS`] and runs them. Each gets the shared `context`, takes its samples
//! with `sample`, and returns rows, which `report` prints and stores. The other modules are the benchmarks themselves,
//! except for `plain_vmm`, which is the peer of several of them.

mod context;
mod copy;
mod crash;
mod exec;
mod fault;
mod fixture;
mod kvm;
mod languages;
mod plain_vmm;
mod report;
mod sample;
mod user_build;
mod virtme;
mod warm;

use std::path::Path;
use std::process::Stdio;

use self::context::{BenchContext, Profile};
use self::report::Row;
use crate::failure::{Failure, Outcome};
use crate::process;

#[derive(Debug)]
struct Benchmark {
    name: &'static str,
    description: &'static str,
    measure: fn(&BenchContext) -> Outcome<Vec<Row>>,
}

/// All benchmarks, in the order in which they run. The ones that need an idle host come before the ones that leave the
/// shared guest running.
const BENCHMARKS: &[Benchmark] = &[
    Benchmark {
        name: "crates",
        description: "the crates in a user's build, against testcontainers",
        measure: user_build::crate_count,
    },
    Benchmark {
        name: "test-build",
        description: "a user's first build, against testcontainers",
        measure: user_build::first_build,
    },
    Benchmark {
        name: "fixture",
        description: "packing a fixture of 5,000 files and one of 300 MB, against mke2fs",
        measure: fixture::pack,
    },
    Benchmark {
        name: "fork-start",
        description: "a warm start until the first output, against plain QEMU and a boot",
        measure: warm::start,
    },
    Benchmark {
        name: "agent-test",
        description: "a whole test through the agent, against plain QEMU and ssh",
        measure: warm::test_through_agent,
    },
    Benchmark {
        name: "lean",
        description: "a lean boot of a custom kernel, against virtme-ng",
        measure: virtme::lean,
    },
    Benchmark {
        name: "runner-kernel",
        description: "each additional program on a custom kernel, against virtme-ng",
        measure: virtme::runner_on_a_kernel,
    },
    Benchmark {
        name: "install",
        description: "the README's install, and a second `exec` with that build",
        measure: exec::install,
    },
    Benchmark {
        name: "kept",
        description: "a second `exec`, against ssh with a control master",
        measure: exec::kept_connection,
    },
    Benchmark {
        name: "languages-test",
        description: "`fleetbox test` and pytest, against a Rust test",
        measure: languages::empty_tests,
    },
    Benchmark {
        name: "languages-testinfra",
        description: "a testinfra command, against `vm.run`",
        measure: languages::testinfra,
    },
    Benchmark {
        name: "languages-project",
        description: "the check of a project of 20,000 files",
        measure: languages::whole_project,
    },
    Benchmark {
        name: "crash-speed",
        description: "the speed of crash tests",
        measure: crash::speed,
    },
    Benchmark {
        name: "fault-hosts",
        description: "twenty scenarios on four hosts, against one",
        measure: fault::hosts::four_against_one,
    },
    Benchmark {
        name: "fault-long-lived",
        description: "a long-lived client, against a loop in the guests",
        measure: fault::client::long_lived,
    },
    Benchmark {
        name: "fault-checker",
        description: "checking a set's history, against one a tenth as long",
        measure: fault::checker::scaling,
    },
    Benchmark {
        name: "copy-to-guest",
        description: "200 MB into the guest, against scp",
        measure: copy::to_guest,
    },
    Benchmark {
        name: "copy-from-guest",
        description: "200 MB out of the guest, against scp",
        measure: copy::from_guest,
    },
    Benchmark {
        name: KVM,
        description: "cloud-hypervisor, against QEMU and against itself without fleetbox",
        measure: kvm::boots,
    },
];

/// The benchmark that needs KVM, and so only runs if it is named. `xtask nested --figures` runs it in an emulated VM.
pub(crate) const KVM: &str = "kvm";

/// These benchmarks only time programs that they build themselves, so they need no release build of this one.
const PROFILE_INDEPENDENT: [&str; 4] = ["crates", "test-build", "lean", "install"];

/// The options of `bench`. Exits with 1 if a benchmark fails or is outside its bound.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Names of benchmarks; `copy` stands for all `copy-…`, and so on [default: all but kvm]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Number of runs from which the median is taken [default: 5, fewer for boots, more for short runs]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    runs: Option<u16>,
    /// Also measure a debug build, which a user's `cargo test` uses, and add it as a column
    #[arg(long)]
    debug: bool,
    /// Measure only with this build, which is a debug build under `cargo xtask`
    #[arg(long)]
    as_built: bool,
    /// Only print the peak memory of a history with this many writes; `fault-checker` uses this
    #[arg(long, hide = true)]
    history: Option<u32>,
}

/// Runs the selected benchmarks. Returns true if all of them ran and are within their bounds.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    if let Some(writes) = args.history {
        fault::checker::print_peak_memory(writes)?;
        return Ok(true);
    }

    // Benchmarks call the library in this process, which `cargo xtask` builds without optimization.
    let chosen = choose(&args.names)?;
    let depends_on_profile =
        chosen.iter().any(|benchmark| !PROFILE_INDEPENDENT.contains(&benchmark.name));
    if cfg!(debug_assertions) && !args.as_built && depends_on_profile {
        return rerun_with_profile(root, args, Profile::Release);
    }

    // The debug build runs first and leaves its figures in the file. Emptying the file ensures that the figures of an
    // earlier run are not mistaken for them.
    let json_file = root.join("target/bench.json");
    if args.debug {
        report::write_json(&json_file, &[])?;
        rerun_with_profile(root, args, Profile::Debug)?;
    }

    let context = BenchContext::new(root, args.runs.map(usize::from))?;
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    for Benchmark { name, description, measure } in chosen {
        report::progress(&format!("{name}: {description}"));
        match context.check_interrupted().and_then(|()| measure(&context)) {
            Ok(measured) => {
                measured.iter().for_each(report::announce);
                rows.extend(measured);
            }
            Err(failure) => {
                failures.push(format!("{name} could not be measured: {failure}"));
                report::progress(&format!("{name} failed: {failure}"));
            }
        }
    }
    if let Err(failure) = context.close() {
        failures.push(format!("cannot clean up: {failure}"));
    }

    if args.debug {
        report::add_debug_figures(&json_file, &mut rows)?;
    }
    report::write_json(&json_file, &rows)?;
    report::print(&rows, &failures).map_err(Failure::context("cannot print the table"))?;
    Ok(failures.is_empty() && rows.iter().all(|row| row.holds))
}

/// Whether `name` is the benchmark's full name, or its part before a hyphen.
fn matches_name(benchmark: &Benchmark, name: &str) -> bool {
    benchmark.name.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// Returns the benchmarks that these names select, in the order of [`BENCHMARKS`].
fn choose(names: &[String]) -> Outcome<Vec<&'static Benchmark>> {
    if names.is_empty() {
        return Ok(BENCHMARKS.iter().filter(|benchmark| benchmark.name != KVM).collect());
    }
    for name in names {
        if !BENCHMARKS.iter().any(|benchmark| matches_name(benchmark, name)) {
            let known: Vec<&str> = BENCHMARKS.iter().map(|benchmark| benchmark.name).collect();
            let known = known.join(", ");
            return Err(Failure::new(format!("no measurement named {name}; use one of {known}")));
        }
    }
    let is_named = |benchmark: &&Benchmark| names.iter().any(|name| matches_name(benchmark, name));
    Ok(BENCHMARKS.iter().filter(is_named).collect())
}

/// Builds this program with another profile, and runs the same benchmarks with that build.
fn rerun_with_profile(root: &Path, args: &Args, profile: Profile) -> Outcome<bool> {
    let mut xtask = process::command(context::build(root, profile)?.join("xtask"));
    xtask.args(["bench", "--as-built"]).args(&args.names);
    if let Some(runs) = args.runs {
        xtask.arg(format!("--runs={runs}"));
    }
    if profile == Profile::Debug {
        // Its figures become a column of this process's table, so its own table is not shown.
        xtask.stdout(Stdio::null());
    } else if args.debug {
        xtask.arg("--debug");
    }
    let status = xtask.status().map_err(Failure::context("cannot run xtask"))?;
    Ok(status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_figure_is_answered_with_the_known_ones() {
        let failure = choose(&["crates".to_owned(), "ls-51".to_owned()]).unwrap_err().to_string();
        assert!(failure.contains("no measurement named ls-51"), "{failure}");
        assert!(failure.contains("copy-to-guest"), "{failure}");
    }

    #[test]
    fn figures_are_chosen_by_name_and_have_names_of_their_own() {
        assert_eq!(choose(&[]).unwrap().len(), BENCHMARKS.len() - 1);
        assert_eq!(choose(&[KVM.to_owned()]).unwrap().len(), 1);
        assert_eq!(choose(&["crates".to_owned()]).unwrap()[0].name, "crates");
        assert_eq!(choose(&["copy".to_owned()]).unwrap().len(), 2);
        assert!(choose(&["cop".to_owned()]).is_err());
        for (index, benchmark) in BENCHMARKS.iter().enumerate() {
            let later = &BENCHMARKS[index + 1..];
            assert!(later.iter().all(|other| other.name != benchmark.name), "{}", benchmark.name);
        }
    }
}
