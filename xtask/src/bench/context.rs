//! Provides what the benchmarks share: builds of the CLI, the image, a running guest and a directory for temporary
//! files.
//!
//! Each is made on first use. SIGINT and SIGTERM only set a flag that makes the running benchmark fail, so the guest
//! and the files are cleaned up after an interrupt too.

use std::cell::OnceCell;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetbox::host::Check;
use fleetbox::{Arch, Vm, VmBuilder};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use super::report;
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// The image and size of the VMs, unless a benchmark needs others.
pub(super) const IMAGE: &str = "debian-12";
pub(super) const MEMORY_MIB: u32 = 1024;
pub(super) const CPUS: u32 = 2;
const DEFAULT_RUNS: usize = 5;

/// The shared environment of the benchmarks.
pub(super) struct BenchContext {
    /// The workspace's directory.
    pub root: PathBuf,
    /// The value of `--runs`.
    requested_runs: Option<usize>,
    runtime: Runtime,
    interrupted: watch::Receiver<bool>,
    temp_dir: TempDir,
    cli: OnceCell<PathBuf>,
    debug_cli: OnceCell<PathBuf>,
    guest: OnceCell<SharedGuest>,
}

/// The running guest that the benchmarks of commands and copies share.
pub(super) struct SharedGuest {
    pub vm: Vm,
    /// The file for `ssh -F`.
    pub ssh_config: PathBuf,
}

impl BenchContext {
    pub(super) fn new(root: &Path, requested_runs: Option<usize>) -> Outcome<Self> {
        let runtime = Runtime::new().map_err(Failure::context("cannot start a runtime"))?;
        let (interrupt_sender, interrupted) = watch::channel(false);
        let terminate = runtime
            .block_on(async { signal(SignalKind::terminate()) })
            .map_err(Failure::context("cannot watch for signals"))?;
        runtime.spawn(watch_signals(terminate, interrupt_sender));

        // /tmp may be in memory, where copies would be unrealistically fast and space may run out.
        let parent = root.join("target/bench");
        fs::create_dir(&parent)?;
        let temp_dir = TempDir::with_prefix_in("run-", &parent)
            .map_err(Failure::io("make a directory in", &parent))?;

        Ok(Self {
            root: root.to_owned(),
            requested_runs,
            runtime,
            interrupted,
            temp_dir,
            cli: OnceCell::new(),
            debug_cli: OnceCell::new(),
            guest: OnceCell::new(),
        })
    }

    /// The number of runs from which the median is taken.
    pub(super) fn runs(&self) -> usize {
        self.runs_or(DEFAULT_RUNS)
    }

    /// Like [`Self::runs`], for a benchmark that has its own default.
    pub(super) fn runs_or(&self, default: usize) -> usize {
        self.requested_runs.unwrap_or(default)
    }

    /// The directory for temporary files, which is deleted after the last benchmark.
    pub(super) fn temp_dir(&self) -> &Path {
        self.temp_dir.path()
    }

    pub(super) fn temp_path(&self, name: &str) -> PathBuf {
        self.temp_dir().join(name)
    }

    /// Creates a temporary file of random data, which cannot be compressed.
    pub(super) fn random_file(&self, name: &str, size_bytes: u64) -> Outcome<PathBuf> {
        let source = Path::new("/dev/urandom");
        let mut random = File::open(source).map_err(Failure::io("open", source))?.take(size_bytes);

        let path = self.temp_path(name);
        let mut file = File::create(&path).map_err(Failure::io("write", &path))?;
        std::io::copy(&mut random, &mut file).map_err(Failure::io("write", &path))?;
        file.sync_all().map_err(Failure::io("write", &path))?;
        Ok(path)
    }

    /// Runs the future to its end. After an interrupt, drops it and fails.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        let mut interrupted = self.interrupted.clone();
        self.runtime.block_on(async {
            tokio::select! {
                outcome = future => outcome,
                Ok(_) = interrupted.wait_for(|is_set| *is_set) => Err(Failure::new("interrupted")),
            }
        })
    }

    /// Sleeps, unless there is an interrupt.
    pub(super) fn sleep(&self, duration: Duration) -> Outcome<()> {
        self.block_on(async {
            tokio::time::sleep(duration).await;
            Ok(())
        })
    }

    pub(super) fn check_interrupted(&self) -> Outcome<()> {
        if *self.interrupted.borrow() { Err(Failure::new("interrupted")) } else { Ok(()) }
    }

    /// Returns the path of the CLI, built with the same profile as this program.
    pub(super) fn cli(&self) -> Outcome<&Path> {
        if let Some(cli) = self.cli.get() {
            return Ok(cli);
        }
        let profile = if cfg!(debug_assertions) { Profile::Debug } else { Profile::Release };
        let cli = self.build_private_cli(profile, "fleetbox")?;
        Ok(self.cli.get_or_init(|| cli))
    }

    /// Returns the path of a debug build of the CLI.
    pub(super) fn debug_cli(&self) -> Outcome<&Path> {
        if let Some(cli) = self.debug_cli.get() {
            return Ok(cli);
        }
        let cli = self.build_private_cli(Profile::Debug, "debug/fleetbox")?;
        Ok(self.debug_cli.get_or_init(|| cli))
    }

    /// Builds the CLI and copies it to the temporary directory, where no later build can replace it.
    fn build_private_cli(&self, profile: Profile, name: &str) -> Outcome<PathBuf> {
        let built = build(&self.root, profile)?.join("fleetbox");
        let copy = self.temp_path(name);
        fs::copy(&built, &copy)?;
        Ok(copy)
    }

    /// Returns the disk file of [`IMAGE`]. It fails if the image is not in the cache, rather than download it.
    pub(super) fn image(&self) -> Outcome<PathBuf> {
        let images = self.block_on(async { Ok(fleetbox::images::list().await?) })?;
        for image in images {
            if image.reference == IMAGE
                && image.arch == Arch::host()
                && let Some(path) = image.path
            {
                return Ok(path);
            }
        }
        Err(Failure::new(format!("the image {IMAGE} is not here"))
            .hint(format!("make it with `fleetbox image build {IMAGE}`")))
    }

    /// Returns what `fleetbox doctor` says about KVM, if it checks that on this host.
    pub(super) fn kvm_check(&self) -> Outcome<Option<Check>> {
        let checks = self.block_on(async { Ok(fleetbox::host::check().await) })?;
        Ok(checks.into_iter().find(|check| check.name == "kvm"))
    }

    /// Returns the shared guest, which is started on first use.
    pub(super) fn guest(&self) -> Outcome<&SharedGuest> {
        if let Some(guest) = self.guest.get() {
            return Ok(guest);
        }
        self.image()?;
        let cli = self.cli()?;

        report::progress("booting a guest");
        let builder = vm_builder(&vm_name("guest")).warm(true);
        let vm = self.block_on(async { Ok(builder.start().await?) })?;
        // The background work after a boot would disturb the measurements.
        self.block_on(async { Ok(vm.ssh("systemctl is-system-running --wait || true").await?) })?;

        let ssh_config = self.temp_path("ssh_config");
        fs::write(&ssh_config, vm.ssh_config(cli)?)?;
        Ok(self.guest.get_or_init(|| SharedGuest { vm, ssh_config }))
    }

    /// Waits until an ephemeral VM is gone. It ends by itself once its handle is dropped, but not at once.
    pub(super) fn destroy_if_exists(&self, name: &str) -> Outcome<()> {
        match Vm::find(name) {
            Ok(vm) => self.block_on(async { Ok(vm.destroy().await?) }),
            Err(_) => Ok(()),
        }
    }

    /// Destroys the shared guest. Everything else is removed when the context is dropped.
    pub(super) fn close(mut self) -> Outcome<()> {
        if let Some(guest) = self.guest.take() {
            // This uses the runtime directly, because `Self::block_on` would fail after an interrupt.
            self.runtime.block_on(guest.vm.destroy())?;
        }
        Ok(())
    }
}

async fn watch_signals(mut terminate: Signal, interrupted: watch::Sender<bool>) {
    tokio::select! {
        Ok(()) = tokio::signal::ctrl_c() => {}
        Some(()) = terminate.recv() => {}
    }
    interrupted.send_replace(true);
}

/// Returns a VM name that no other process uses. `label` must not end with a digit, or the VM would become a member of
/// a cluster. Callers therefore put an `x` after the number of a run.
pub(super) fn vm_name(label: &str) -> String {
    format!("bench-p{}-{label}", std::process::id())
}

/// Describes an ephemeral VM with the usual image and size.
pub(super) fn vm_builder(name: &str) -> VmBuilder {
    Vm::builder(name).image(IMAGE).memory_mib(MEMORY_MIB).cpus(CPUS).ephemeral(true)
}

/// A Cargo profile of this workspace.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Profile {
    Debug,
    Release,
}

/// Builds the CLI and this program, and returns their directory. One cargo command builds both, so that they share one
/// build of the library.
pub(super) fn build(root: &Path, profile: Profile) -> Outcome<PathBuf> {
    report::progress("building");
    let mut cargo = process::cargo(root);
    cargo.args(["build", "--quiet", "--target-dir=target"]);
    let output_dir = match profile {
        Profile::Debug => {
            // `./check` uses the same options, so its build is reused.
            cargo.args(["--workspace", "--all-features", "--all-targets"]);
            "target/debug"
        }
        Profile::Release => {
            cargo.args(["--profile", "release", "-p", "xtask", "-p", "fleetbox-cli"]);
            cargo.arg("--features=fleetbox/unstable-fake");
            "target/release"
        }
    };
    process::run(&mut cargo)?;
    Ok(root.join(output_dir))
}
