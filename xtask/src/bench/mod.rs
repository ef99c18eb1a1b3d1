//! Owns the list of measurements, and running them. Each compares fleetbox with another tool in one run, so that both
//! have the same conditions. How each one works is in its own file.
//!
//! To add a measurement, add an entry to [`FIGURES`].

mod bare;
mod container;
mod crash;
mod daily;
mod fault;
mod fixture;
mod host;
mod image;
mod kvm;
mod languages;
mod net;
mod overhead;
mod own;
mod report;
mod runner;
mod sample;
mod scale;
mod ssh;
mod stage;
mod suite;
mod user;
mod warm;

use std::path::Path;

use self::report::Row;
use self::stage::{Profile, Stage};
use crate::failure::{Failure, Outcome};
use crate::process;

/// A measurement, which returns one row or more.
type Measure = fn(&Stage) -> Outcome<Vec<Row>>;

/// All measurements: name, description and function. They run in this order: those that need an idle host come before
/// those that leave a machine running.
const FIGURES: &[(&str, &str, Measure)] = &[
    ("crates", "crates the library draws", user::crates),
    ("test-build", "a user's first build, against testcontainers", user::build),
    ("qcow2-to-raw", "taking a compressed qcow2 in, against qemu-img", image::qcow2_to_raw),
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
        "start-release",
        "a warm start and a whole test, against a release",
        warm::against_release::starts,
    ),
    (
        "setup-release",
        "a test with a cached setup, against a release",
        warm::against_release::cached_setup,
    ),
    ("reboot-release", "a fork's reboot, against a release", warm::against_release::reboots),
    (
        "agent-test",
        "a whole test through the agent, against bare QEMU and ssh",
        warm::start::test_through_agent,
    ),
    ("fork-three", "three members made warm at once, against one", warm::more::three),
    ("fork-memory", "what a second fork takes of the host's memory", warm::more::memory),
    ("fork-run", "`fleetbox run -- true`, against a warm start", warm::more::run),
    (
        "own-kernel",
        "a boot of a small kernel, against bare QEMU and the image's kernel",
        own::kernel,
    ),
    ("lean", "a lean boot of a custom kernel, against virtme-ng", daily::lean),
    (
        "runner-workspace",
        "a test in a large workspace, against an empty program and a release",
        runner::workspace,
    ),
    (
        "runner-kernel",
        "each further program on a custom kernel, against virtme-ng",
        daily::runner_on_a_kernel,
    ),
    ("scale-forks", "30 lean forks in a cluster, against 3", scale::forks),
    ("scale-stored", "`ls` and a start with 1,000 stored VMs, against 100", scale::stored),
    ("container-gzip", "loading gzip layers, against plain ones", container::gzip_load),
    ("container-load", "loading a 380 MB image, against tar in the guest", container::load),
    (
        "container-start",
        "a warm start with a container, against one without",
        container::warm_start,
    ),
    ("install", "the README's install, and a second `exec` with that build", daily::install),
    ("kept", "a second `exec`, against ssh with a control master", daily::kept),
    (
        "own-devices",
        "a warm start with disks, TPM and user data, and attaching a disk",
        own::devices,
    ),
    ("own-mount", "5,000 small files of a live mount, against bare virtiofsd", own::mount),
    ("overhead", "the host's share of each wait, against a release build", overhead::measure),
    (
        "first-contact",
        "64 first callers of an SSH host, against plain logins",
        overhead::first_contact,
    ),
    ("suite", "a test with a set-up, a snapshot, and the bundle of a failure", suite::suite),
    ("languages-test", "`fleetbox test` and pytest, against a Rust test", languages::empty_tests),
    ("languages-scope", "pytest tests on a shared VM, against forks", languages::shared_vms),
    ("languages-testinfra", "a testinfra command, against `vm.run`", languages::testinfra),
    ("languages-inputs", "the check of 10,000 setup inputs", languages::setup_inputs),
    ("languages-project", "the check of a project of 20,000 files", languages::whole_project),
    ("languages-cache", "the first test after a CI cache is restored", languages::restored_cache),
    ("crash-bugs", "the textbook bugs that crash tests find", crash::bugs),
    ("crash-waits", "two whole crash tests, against a release", crash::waits),
    ("crash-speed", "the speed of crash tests", crash::speed),
    (
        "crash-costs",
        "the cost of recording, and the memory and replays of a crash test",
        crash::costs,
    ),
    ("crash-fault-time", "a run with an I/O error, against a plain one", crash::faults::time),
    ("crash-fault-memory", "the memory of 200 runs with I/O errors", crash::faults::memory),
    ("fault-bugs", "the textbook bugs that fault tests find", fault::bugs),
    ("fault-correct", "fault tests of a correct program", fault::correct),
    ("fault-storage", "the storage bugs that fault tests find, and their fixes", fault::storage),
    ("fault-rerun", "how often an aimed power cut repeats its finding", fault::rerun),
    ("fault-clients", "a fault test's clients, against a loop of `exec`", fault::clients),
    ("fault-scenarios", "two scenarios, against a release", fault::speed::scenarios),
    ("fault-default", "a whole fault test, against a release", fault::speed::default_test),
    (
        "fault-whole",
        "a default fault test, against the latest release",
        fault::latest_release::whole_test,
    ),
    ("fault-first", "the time until a rerun's first fault", fault::latest_release::first_fault),
    (
        "fault-container",
        "an `in-container` operation, against a release",
        fault::speed::in_container,
    ),
    ("fault-hosts", "twenty scenarios on four hosts, against one", fault::speed::hosts),
    (
        "fault-long-lived",
        "a long-lived client, against commands and a loop",
        fault::speed::long_lived,
    ),
    ("fault-checker", "checking ten times the history of a set", fault::speed::checker),
    ("copy-to-guest", "200 MB into the guest, against scp", ssh::copy_to_guest),
    ("copy-from-guest", "200 MB out of the guest, against scp", ssh::copy_from_guest),
    ("net-debug", "the switch in a debug build, against a release build", net::gateway::debug),
    ("net-gateway", "a guest's way out, against slirp4netns and passt", net::gateway::gateway),
    ("net-frames", "frames a second through the switch, without machines", net::gateway::frames),
    ("net-ready", "the time until a network is ready, and its rest", net::ready::ready),
    ("net-throughput", "guest to guest, against a bridge by hand", net::flow::throughput),
    ("net-faults", "what links are asked for and what they do", net::faults::faults),
    (HOST, "the host in FLEETBOX_HOST against this one", host::host),
    (KVM, "cloud-hypervisor against QEMU and against itself alone", kvm::kvm),
];

/// The measurement that needs a working KVM. `xtask nested --figures` runs it in an emulated machine with KVM.
pub(crate) const KVM: &str = "kvm";

const HOST: &str = "host";

/// These measurements only run other programs, which they build themselves. They need no release build of this one.
const WHOLE_PROGRAMS: [&str; 10] = [
    "container",
    "crates",
    "test-build",
    "lean",
    "install",
    "crash-waits",
    "scale",
    "net-debug",
    "overhead",
    "first-contact",
];

/// The options of `bench`. Exits with 1 if a measurement fails or is outside its bound.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Names of measurements; `net` stands for all `net-…`, and so on [default: all but kvm and host]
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
    /// Take one sample with this very build, and print it
    #[arg(long, hide = true)]
    probe: Option<Probe>,
    /// The same for a sample of `overhead`
    #[arg(long, hide = true)]
    time: Option<overhead::Wait>,
    /// The same for the memory of a history with so many writes
    #[arg(long, hide = true)]
    history: Option<u32>,
}

/// The samples that a measurement needs from another build of this program.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Probe {
    SwitchOut,
    SwitchIn,
}

impl Probe {
    fn print(self) -> Outcome<()> {
        match self {
            Self::SwitchOut => process::say(&net::gateway::switch_out()?.to_string()),
            Self::SwitchIn => process::say(&net::gateway::switch_in()?.to_string()),
        }
    }
}

/// Runs the measurements. Returns true if all are within their bounds.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    if let Some(probe) = args.probe {
        return probe.print().map(|()| true);
    }
    if let Some(writes) = args.history {
        return fault::speed::print_history_memory(writes).map(|()| true);
    }
    if let Some(wait) = args.time {
        return process::say(&wait.time(&Stage::new(root, None)?)?.to_string()).map(|()| true);
    }
    let chosen = choose(&args.names)?;
    let runs_library = |figure: &str| !WHOLE_PROGRAMS.iter().any(|name| is(figure, name));
    if cfg!(debug_assertions) && !args.as_built && chosen.iter().any(|it| runs_library(it.0)) {
        return run_built(root, args, Profile::Release);
    }
    let file = root.join("target/bench.json");
    // This comes first, because a measurement may keep its ports until the process ends.
    if args.debug {
        report::write_json(&file, &[])?;
        run_built(root, args, Profile::Debug)?;
    }
    let stage = Stage::new(root, args.runs.map(usize::from))?;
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
    report::print(&rows, &failures).map_err(Failure::by("cannot print the table"))?;
    Ok(failures.is_empty() && rows.iter().all(|row| row.holds))
}

/// Whether `name` is that of the figure or of its group.
fn is(figure: &str, name: &str) -> bool {
    figure.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

fn choose(names: &[String]) -> Outcome<Vec<(&'static str, &'static str, Measure)>> {
    if let Some(unknown) = names.iter().find(|name| FIGURES.iter().all(|f| !is(f.0, name))) {
        let known: Vec<&str> = FIGURES.iter().map(|f| f.0).collect();
        return Err(Failure::new(format!(
            "no measurement named {unknown}; use one of {}",
            known.join(", ")
        )));
    }
    let named = |figure: &str| names.iter().any(|name| is(figure, name));
    let wanted = |name: &str| named(name) || (names.is_empty() && name != KVM && !is(name, HOST));
    Ok(FIGURES.iter().filter(|f| wanted(f.0)).copied().collect())
}

/// Runs this program again, as a release build or a debug build.
fn run_built(root: &Path, args: &Args, profile: Profile) -> Outcome<bool> {
    let mut xtask = process::command(stage::build(root, profile)?.join("xtask"));
    xtask
        .args(["bench", "--as-built"])
        .args(&args.names)
        .args(args.runs.map(|runs| format!("--runs={runs}")));
    if profile == Profile::Release {
        xtask.args(args.debug.then_some("--debug"));
    } else {
        xtask.stdout(std::process::Stdio::null());
    }
    Ok(xtask.status().map_err(Failure::by("cannot run xtask"))?.success())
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
        assert_eq!(choose(&[]).unwrap().len(), FIGURES.len() - 2);
        assert_eq!(choose(&[KVM.to_owned()]).unwrap().len(), 1);
        assert_eq!(choose(&["crates".to_owned()]).unwrap()[0].0, "crates");
        assert_eq!(choose(&["net".to_owned()]).unwrap().len(), 6);
        assert!(choose(&["ne".to_owned()]).is_err());
        for (at, figure) in FIGURES.iter().enumerate() {
            assert!(FIGURES[at + 1..].iter().all(|other| other.0 != figure.0), "{}", figure.0);
        }
    }
}
