//! Owns the list of measurements, and running them. Each compares fleetbox with another tool in one run, so that both
//! have the same conditions. How each one works is in its own file.
//!
//! To add a measurement, add an entry to [`BENCHMARKS`].

mod plain_vmm;
mod crash;
mod daily;
mod fault;
mod fixture;
mod kvm;
mod languages;
mod report;
mod sample;
mod copy;
mod context;
mod user_build;
mod warm;

use std::path::Path;

use self::context::{BenchContext, Profile};
use self::report::Row;
use crate::failure::{Failure, Outcome};
use crate::process;

/// A measurement, which returns one row or more.
type Measure = fn(&BenchContext) -> Outcome<Vec<Row>>;

/// All measurements: name, description and function. They run in this order: those that need an idle host come before
/// those that leave a machine running.
const BENCHMARKS: &[(&str, &str, Measure)] = &[
    ("crates", "crates the library draws", user_build::crates),
    ("test-build", "a user's first build, against testcontainers", user_build::build),
    (
        "fixture",
        "packing a fixture of 5,000 files and one of 300 MB, against mke2fs",
        fixture::pack,
    ),
    (
        "fork-start",
        "a warm start to the first output, against bare QEMU and a boot",
        warm::start::start,
    ),
    (
        "agent-test",
        "a whole test through the agent, against bare QEMU and ssh",
        warm::start::test_through_agent,
    ),
    ("lean", "a lean boot of a custom kernel, against virtme-ng", daily::lean),
    (
        "runner-kernel",
        "each further program on a custom kernel, against virtme-ng",
        daily::runner_on_a_kernel,
    ),
    ("install", "the README's install, and a second `exec` with that build", daily::install),
    ("kept", "a second `exec`, against ssh with a control master", daily::kept),
    ("languages-test", "`fleetbox test` and pytest, against a Rust test", languages::empty_tests),
    ("languages-testinfra", "a testinfra command, against `vm.run`", languages::testinfra),
    ("languages-project", "the check of a project of 20,000 files", languages::whole_project),
    ("crash-speed", "the speed of crash tests", crash::speed),
    ("fault-hosts", "twenty scenarios on four hosts, against one", fault::speed::hosts),
    (
        "fault-long-lived",
        "a long-lived client, against a loop in the guests",
        fault::speed::long_lived,
    ),
    ("fault-checker", "checking ten times the history of a set", fault::speed::checker),
    ("copy-to-guest", "200 MB into the guest, against scp", copy::copy_to_guest),
    ("copy-from-guest", "200 MB out of the guest, against scp", copy::copy_from_guest),
    (KVM, "cloud-hypervisor against QEMU and against itself alone", kvm::kvm),
];

/// The measurement that needs a working KVM. `xtask nested --figures` runs it in an emulated machine with KVM.
pub(crate) const KVM: &str = "kvm";

/// These measurements only run other programs, which they build themselves. They need no release build of this one.
const PROFILE_INDEPENDENT: [&str; 4] = ["crates", "test-build", "lean", "install"];

/// The options of `bench`. Exits with 1 if a measurement fails or is outside its bound.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Names of measurements; `copy` stands for all `copy-…`, and so on [default: all but kvm]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Number of runs from which the median is taken [default: 5, fewer for boots, more for short runs]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    runs: Option<u16>,
    /// Measure again without optimisation, as a user's `cargo test` builds, and add that as a column
    #[arg(long)]
    debug: bool,
    /// Measure only with this build, which is a debug build under `cargo xtask`
    #[arg(long)]
    as_built: bool,
    /// Only print the memory of a history with so many writes
    #[arg(long, hide = true)]
    history: Option<u32>,
}

/// Runs the measurements. Returns true if all are within their bounds.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    if let Some(writes) = args.history {
        return fault::speed::print_history_memory(writes).map(|()| true);
    }
    let chosen = choose(&args.names)?;
    let runs_library =
        |figure: &str| !PROFILE_INDEPENDENT.iter().any(|name| matches_name(figure, name));
    if cfg!(debug_assertions) && !args.as_built && chosen.iter().any(|it| runs_library(it.0)) {
        return run_built(root, args, Profile::Release);
    }
    let file = root.join("target/bench.json");
    // This comes first, because a measurement may keep its ports until the process ends.
    if args.debug {
        report::write_json(&file, &[])?;
        run_built(root, args, Profile::Debug)?;
    }
    let stage = BenchContext::new(root, args.runs.map(usize::from))?;
    let (mut rows, mut failures) = (Vec::new(), Vec::new());
    for (name, about, measure) in chosen {
        report::progress(&format!("{name}: {about}"));
        match stage.check_interrupted().and_then(|()| measure(&stage)) {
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
    if let Err(failure) = stage.close() {
        failures.push(format!("cannot tidy up: {failure}"));
    }
    if args.debug {
        report::add_debug(&file, &mut rows)?;
    }
    report::write_json(&file, &rows)?;
    report::print(&rows, &failures).map_err(Failure::context("cannot print the table"))?;
    Ok(failures.is_empty() && rows.iter().all(|row| row.holds))
}

/// Whether `name` is that of the figure or of its group.
fn matches_name(figure: &str, name: &str) -> bool {
    figure.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

fn choose(names: &[String]) -> Outcome<Vec<(&'static str, &'static str, Measure)>> {
    if let Some(unknown) =
        names.iter().find(|name| BENCHMARKS.iter().all(|f| !matches_name(f.0, name)))
    {
        let known: Vec<&str> = BENCHMARKS.iter().map(|f| f.0).collect();
        return Err(Failure::new(format!(
            "no measurement named {unknown}; use one of {}",
            known.join(", ")
        )));
    }
    let named = |figure: &str| names.iter().any(|name| matches_name(figure, name));
    let wanted = |name: &str| named(name) || (names.is_empty() && name != KVM);
    Ok(BENCHMARKS.iter().filter(|f| wanted(f.0)).copied().collect())
}

/// Runs this program again, as a release build or a debug build.
fn run_built(root: &Path, args: &Args, profile: Profile) -> Outcome<bool> {
    let mut xtask = process::command(context::build(root, profile)?.join("xtask"));
    xtask
        .args(["bench", "--as-built"])
        .args(&args.names)
        .args(args.runs.map(|runs| format!("--runs={runs}")));
    if profile == Profile::Release {
        xtask.args(args.debug.then_some("--debug"));
    } else {
        xtask.stdout(std::process::Stdio::null());
    }
    Ok(xtask.status().map_err(Failure::context("cannot run xtask"))?.success())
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
        assert_eq!(choose(&["crates".to_owned()]).unwrap()[0].0, "crates");
        assert_eq!(choose(&["copy".to_owned()]).unwrap().len(), 2);
        assert!(choose(&["cop".to_owned()]).is_err());
        for (at, figure) in BENCHMARKS.iter().enumerate() {
            assert!(BENCHMARKS[at + 1..].iter().all(|other| other.0 != figure.0), "{}", figure.0);
        }
    }
}
