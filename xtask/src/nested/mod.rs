//! `cargo xtask nested`: runs fleetbox's tests on KVM, even if the host has no KVM.
//!
//! QEMU can emulate a CPU that has the virtualization extension, so a guest on that CPU has a working `/dev/kvm`. This
//! task uses fleetbox to start such an *outer VM*, and runs the tests inside it. A missing requirement is always an
//! error, never a skip.
//!
//! `cargo` builds the executables, `payload` collects them and the inner guests' image in one directory, and `outer_vm`
//! boots the VM, copies the payload into it and runs the *task*: a test binary, the CLI or the KVM benchmark.

mod cargo;
mod outer_vm;
mod payload;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use self::cargo::Executables;
use self::outer_vm::OuterVm;
use crate::failure::{Failure, Outcome};
use crate::{bench, fs, process};

/// The variable with the path of the cloud-hypervisor to test. This task does not download one.
const CLOUD_HYPERVISOR: &str = "FLEETBOX_CLOUD_HYPERVISOR";
/// The tests that run by default: the scenarios that every backend must pass.
const DEFAULT_TEST_FILTER: &str = "conformance";
/// The oldest major version of QEMU that emulates the virtualization extension well enough.
const QEMU_VERSION_MIN: u32 = 11;
/// How long an interrupted image build may take to clean up.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of `nested`. Exits with 1 if a test fails.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
pub(crate) struct Args {
    /// Run `xtask bench kvm` in the VM instead of tests
    #[arg(long)]
    figures: bool,
    /// Run the library's unit tests instead of its integration tests
    #[arg(long, conflicts_with = "figures", requires = "arguments")]
    units: bool,
    /// Run the `fleetbox` command with the arguments instead of tests
    #[arg(long, conflicts_with_all = ["figures", "units"], requires = "arguments")]
    cli: bool,
    /// A directory with a qemu-system-x86_64 and its firmware, to use in the VM [default: Debian 13's]
    #[arg(long, value_name = "DIR")]
    qemu: Option<PathBuf>,
    /// Allow only this backend in the VM [default: fleetbox chooses]
    #[arg(long, value_name = "BACKEND")]
    backend: Option<fleetbox::Backend>,
    /// Run as root, with a /dev/kvm that only root may open, as in many containers
    #[arg(long)]
    root: bool,
    /// Arguments of the test binary [default: conformance], or of `xtask bench kvm`
    #[arg(last = true, value_name = "ARGUMENT")]
    arguments: Vec<String>,
}

impl Args {
    fn task_arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if self.figures {
            arguments.extend(["bench".to_owned(), bench::KVM.to_owned()]);
        } else if self.arguments.is_empty() {
            arguments.push(DEFAULT_TEST_FILTER.to_owned());
        }
        arguments.extend_from_slice(&self.arguments);
        arguments
    }
}

/// Runs the task in an outer VM. Returns true if it succeeds.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let cloud_hypervisor = find_cloud_hypervisor()?;
    if !fleetbox::nested_virt_supported() {
        return Err(Failure::new(
            "KVM cannot work inside guests of this host; `fleetbox doctor` tells why",
        ));
    }
    check_qemu_version()?;
    let work_dir = root.join("target/nested");
    fs::create_dir(&work_dir)?;

    let log = StepLog::start();
    log.step("building the executables for the VM");
    let executables = cargo::build(root, args)?;

    let runtime = Runtime::new().map_err(Failure::context("cannot start a runtime"))?;
    let outcome = runtime.block_on(async {
        // A signal drops the other future, which stops the VM. The signal handlers are installed when their future is
        // first polled, so `biased` ensures that they exist before anything is created.
        tokio::select! {
            biased;
            () = wait_for_signal() => Err(Failure::new("interrupted; the VM is stopped")),
            outcome = boot_and_run(&work_dir, &executables, &cloud_hypervisor, args, log) => outcome,
        }
    });
    runtime.shutdown_timeout(CLEANUP_TIMEOUT);
    log.step("done");
    outcome
}

async fn boot_and_run(
    work_dir: &Path,
    executables: &Executables,
    cloud_hypervisor: &Path,
    args: &Args,
    log: StepLog,
) -> Outcome<bool> {
    let payload = payload::pack(work_dir, executables, cloud_hypervisor, log).await?;
    outer_vm::ensure_image(log).await?;
    log.step("booting the emulated VM");
    let vm = OuterVm::boot(args, log).await?;

    let outcome = run_in_vm(&vm, payload.path(), work_dir, args, log).await;
    if !matches!(outcome, Ok(true)) {
        let logs_dir = vm.save_logs(work_dir).await;
        log.step(&format!("the VM's logs are in {}", logs_dir.display()));
    }
    vm.destroy().await?;
    outcome
}

async fn run_in_vm(
    vm: &OuterVm,
    payload: &Path,
    work_dir: &Path,
    args: &Args,
    log: StepLog,
) -> Outcome<bool> {
    log.step("copying the executables and the guests' image into the VM");
    vm.copy_payload(payload).await?;
    log.step("checking that KVM works in the VM");
    vm.enable_kvm().await?;
    vm.check_with_doctor().await?;
    log.step("importing the guests' image in the VM");
    vm.import_image().await?;

    let arguments = args.task_arguments();
    log.step(&format!("running in the VM: {}", arguments.join(" ")));
    let output_file = work_dir.join(format!("output-p{}.log", std::process::id()));
    vm.run_task(args.backend, &arguments, &output_file).await
}

/// Refuses an old QEMU, because guests crash inside a VM that it emulates (see the library's
/// `engine/choose/nested.rs`).
fn check_qemu_version() -> Outcome<()> {
    // With KVM, the outer VM is not emulated and the version does not matter.
    if Path::new("/sys/module/kvm_intel").exists() || Path::new("/sys/module/kvm_amd").exists() {
        return Ok(());
    }
    let qemu = path_from_env("FLEETBOX_QEMU").unwrap_or("qemu-system-x86_64".into());
    let output = process::stdout(process::command(qemu).arg("--version"))?;
    let version_line = output.lines().next().unwrap_or_default();
    if parse_major_version(version_line).is_some_and(|major| major >= QEMU_VERSION_MIN) {
        return Ok(());
    }
    Err(Failure::new(format!("{version_line} crashes guests inside an emulated VM")).hint(format!(
        "point FLEETBOX_QEMU at QEMU {QEMU_VERSION_MIN} or newer, or use a host with KVM"
    )))
}

/// Returns 7 for `QEMU emulator version 7.2.22`.
fn parse_major_version(line: &str) -> Option<u32> {
    let (_, version) = line.split_once("version ")?;
    version.split('.').next()?.parse().ok()
}

/// cloud-hypervisor is required, because a run without it would not test its backend.
fn find_cloud_hypervisor() -> Outcome<PathBuf> {
    let problem = match path_from_env(CLOUD_HYPERVISOR) {
        Some(path) if path.is_file() => return Ok(path),
        Some(path) => format!("{CLOUD_HYPERVISOR}={} is not a file", path.display()),
        None => format!("{CLOUD_HYPERVISOR} is not set"),
    };
    Err(Failure::new(problem).hint("set it to a cloud-hypervisor executable"))
}

/// An empty variable counts as unset.
fn path_from_env(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Waits for SIGINT or SIGTERM.
async fn wait_for_signal() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}

/// Prints each step with the time since the start.
#[derive(Clone, Copy)]
struct StepLog {
    began: Instant,
}

impl StepLog {
    fn start() -> Self {
        Self { began: Instant::now() }
    }

    #[expect(clippy::print_stderr, reason = "standard output is for the task's own output")]
    fn step(self, message: &str) {
        eprintln!("nested: {:>6.1} s: {message}", self.began.elapsed().as_secs_f64());
    }
}
