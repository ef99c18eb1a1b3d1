//! Owns running the library's tests on a working KVM, even if the host has none: fleetbox emulates a machine with the
//! processor's virtualization extension, and guests inside that machine use its `/dev/kvm`. It must not skip anything:
//! it fails instead.

mod cargo;
mod payload;
mod outer_vm;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use self::outer_vm::OuterVm;
use crate::failure::{Failure, Outcome};
use crate::{bench, process};

/// The variable with the path of the tested cloud-hypervisor, which is not downloaded here.
const CLOUD_HYPERVISOR: &str = "FLEETBOX_CLOUD_HYPERVISOR";
/// The tests that run by default: the scenarios of every backend.
const DEFAULT_TESTS: [&str; 1] = ["conformance"];
/// The oldest major version of QEMU that emulates the virtualization extension well enough.
const QEMU_VERSION_MIN: u32 = 11;
/// How long an interrupted build of an image may take to clean up.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of `nested`. Exits with 1 if a test fails.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
pub(crate) struct Args {
    /// Run the measurements of `xtask bench kvm` in the machine instead of tests
    #[arg(long)]
    figures: bool,
    /// Run the library's unit tests instead of its integration tests
    #[arg(long, conflicts_with = "figures", requires = "arguments")]
    units: bool,
    /// Run the `fleetbox` command with the arguments instead of tests
    #[arg(long, conflicts_with_all = ["figures", "units"], requires = "arguments")]
    cli: bool,
    /// A directory with a qemu-system-x86_64 and its firmware, to use in the machine [default: Debian 13's]
    #[arg(long, value_name = "DIR")]
    qemu: Option<PathBuf>,
    /// Allow only this backend in the machine [default: fleetbox chooses]
    #[arg(long, value_name = "BACKEND")]
    backend: Option<fleetbox::Backend>,
    /// Run as root, with a /dev/kvm that only root may open, as in many containers
    #[arg(long)]
    root: bool,
    /// Arguments of the test binary [default: conformance], or of `xtask bench kvm`
    #[arg(last = true, value_name = "ARGUMENT")]
    arguments: Vec<String>,
}

/// Runs the tests. Returns true if they pass.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let vmm = vmm()?;
    if !fleetbox::nested_virt_supported() {
        return Err(Failure::new(
            "KVM cannot work inside guests of this host; `fleetbox doctor` tells why",
        ));
    }
    check_qemu_version()?;
    let dir = root.join("target/nested");
    std::fs::create_dir_all(&dir).map_err(Failure::io("make", &dir))?;
    let clock = StepLog::start();

    clock.say("building what is taken into the machine");
    let built = cargo::build(root, args)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(Failure::context("cannot start a runtime"))?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            // Polled first, so that signals are handled before anything is created.
            biased;
            () = interrupted() => Err(Failure::new("interrupted; the machine is ended")),
            outcome = boot_and_run(&dir, &built, &vmm, args, &clock) => outcome,
        }
    });
    runtime.shutdown_timeout(CLEANUP_TIMEOUT);
    clock.say("done");
    outcome
}

fn arguments(args: &Args) -> Vec<String> {
    let mut arguments = match (args.figures, args.arguments.is_empty()) {
        (true, _) => vec!["bench".to_owned(), bench::KVM.to_owned()],
        (false, true) => DEFAULT_TESTS.map(str::to_owned).to_vec(),
        (false, false) => Vec::new(),
    };
    arguments.extend(args.arguments.iter().cloned());
    arguments
}

async fn boot_and_run(
    dir: &Path,
    built: &cargo::Executables,
    vmm: &Path,
    args: &Args,
    clock: &StepLog,
) -> Outcome<bool> {
    let load = payload::pack(dir, built, vmm, clock).await?;
    outer_vm::ensure_image(clock).await?;
    clock.say("booting the machine, by emulation");
    let machine = OuterVm::boot(args, clock).await?;
    // Dropping the machine ends it at once; nothing else has to be cleaned up.
    let outcome = run_in_vm(&machine, load.path(), dir, args, clock).await;
    if !matches!(outcome, Ok(true)) {
        let kept = machine.save_logs(dir).await;
        clock.say(&format!("what the machine leaves is in {}", kept.display()));
    }
    machine.end().await?;
    outcome
}

async fn run_in_vm(
    machine: &OuterVm,
    load: &Path,
    dir: &Path,
    args: &Args,
    clock: &StepLog,
) -> Outcome<bool> {
    clock.say("copying the executables and the guests' image into it");
    machine.copy_payload(load).await?;
    clock.say("asking it whether KVM works");
    machine.prepare(clock).await?;
    clock.say("taking the image in there");
    machine.import_image().await?;
    let arguments = arguments(args);
    clock.say(&format!("running there: {}", arguments.join(" ")));
    machine
        .run_task(
            args.backend,
            &arguments,
            &dir.join(format!("output-p{}.log", std::process::id())),
        )
        .await
}

/// Checks the version of QEMU, because guests inside a machine that an older one emulates crash (`engine/choose/nested.rs` of
/// the library). If the host has KVM, the version does not matter.
fn check_qemu_version() -> Outcome<()> {
    if Path::new("/sys/module/kvm_intel").exists() || Path::new("/sys/module/kvm_amd").exists() {
        return Ok(());
    }
    let qemu = std::env::var_os("FLEETBOX_QEMU").filter(|named| !named.is_empty());
    let said = process::run(
        process::command(qemu.unwrap_or("qemu-system-x86_64".into())).arg("--version"),
    )?
    .stdout;
    let said = String::from_utf8_lossy(&said);
    let line = said.lines().next().unwrap_or_default();
    let major = line.split_once("version ").and_then(|(_, v)| v.split('.').next()?.parse().ok());
    if major.is_some_and(|major: u32| major >= QEMU_VERSION_MIN) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{line} crashes guests inside an emulated machine\n\
         hint: point FLEETBOX_QEMU at QEMU {QEMU_VERSION_MIN} or newer, or use a host with KVM"
    )))
}

/// The path of the tested cloud-hypervisor. It is required, because a run without it would not test its backend.
fn vmm() -> Outcome<PathBuf> {
    let hint = "hint: set it to a cloud-hypervisor executable";
    let path = std::env::var_os(CLOUD_HYPERVISOR)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
        .ok_or_else(|| Failure::new(format!("{CLOUD_HYPERVISOR} is not set\n{hint}")))?;
    if path.is_file() {
        return Ok(path);
    }
    let path = path.display();
    Err(Failure::new(format!("{CLOUD_HYPERVISOR}={path} is not a file\n{hint}")))
}

async fn interrupted() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}

/// Prints the current step with the time since the start.
struct StepLog(Instant);

impl StepLog {
    fn start() -> Self {
        Self(Instant::now())
    }

    #[expect(clippy::print_stderr, reason = "a chore says what it is doing")]
    fn say(&self, what: &str) {
        eprintln!("nested: {:>6.1} s: {what}", self.0.elapsed().as_secs_f64());
    }
}
