//! Owns what the measurements share: the built command, the image, a running guest and a directory for files. It cleans
//! up all of them, even after an interrupt. It must not measure.

use std::cell::OnceCell;
use std::future::Future;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetbox::{Arch, Vm};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use super::report;
use crate::failure::{Failure, Outcome};
use crate::process;

/// The image of all machines. If it was built on this host, its size is 2 GiB.
pub(super) const IMAGE: &str = "debian-12";
pub(super) const MEMORY_MIB: u32 = 1024;
const RUNS: usize = 5;

/// The shared environment of the measurements.
pub(super) struct BenchContext {
    pub root: PathBuf,
    runs: Option<usize>,
    runtime: Runtime,
    interrupted: watch::Receiver<bool>,
    files: TempDir,
    cli: OnceCell<PathBuf>,
    debug_cli: OnceCell<PathBuf>,
    guest: OnceCell<Guest>,
}

/// The running guest that the measurements of SSH share.
pub(super) struct Guest {
    pub vm: Vm,
    /// The configuration file for `ssh -F`.
    pub config: PathBuf,
}

impl BenchContext {
    pub(super) fn new(root: &Path, runs: Option<usize>) -> Outcome<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .map_err(Failure::context("cannot start a runtime"))?;
        let (interrupt, interrupted) = watch::channel(false);
        let terminate = runtime
            .block_on(async { signal(SignalKind::terminate()) })
            .map_err(Failure::context("cannot watch for signals"))?;
        runtime.spawn(watch_signals(terminate, interrupt));
        // The directory is next to the build. In a /tmp in memory, copies would be unrealistically fast, and it may be
        // too small.
        let dir = root.join("target/bench");
        std::fs::create_dir_all(&dir).map_err(Failure::io("make", &dir))?;
        let files = tempfile::Builder::new()
            .prefix("run-")
            .tempdir_in(&dir)
            .map_err(Failure::io("make a directory in", &dir))?;
        Ok(Self {
            root: root.to_owned(),
            runs,
            runtime,
            interrupted,
            files,
            cli: OnceCell::new(),
            debug_cli: OnceCell::new(),
            guest: OnceCell::new(),
        })
    }

    /// The number of runs from which the median is taken.
    pub(super) fn runs(&self) -> usize {
        self.runs_or(RUNS)
    }

    /// The number of runs, with another default.
    pub(super) fn runs_or(&self, usual: usize) -> usize {
        self.runs.unwrap_or(usual)
    }

    /// A path for a temporary file, which is deleted at the end.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// Creates a file of random data, which cannot be compressed.
    pub(super) fn random_file(&self, name: &str, bytes: u64) -> Outcome<PathBuf> {
        let (source, path) = (Path::new("/dev/urandom"), self.file(name));
        let mut noise =
            std::fs::File::open(source).map_err(Failure::io("open", source))?.take(bytes);
        let mut file = std::fs::File::create(&path).map_err(Failure::io("write", &path))?;
        std::io::copy(&mut noise, &mut file).map_err(Failure::io("write", &path))?;
        file.sync_all().map_err(Failure::io("write", &path))?;
        Ok(path)
    }

    /// Waits for the future, or for an interrupt.
    pub(super) fn wait<T>(&self, future: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        let mut interrupted = self.interrupted.clone();
        self.runtime.block_on(async {
            tokio::select! {
                outcome = future => outcome,
                Ok(_) = interrupted.wait_for(|it| *it) => Err(Failure::new("interrupted")),
            }
        })
    }

    /// Pauses between two checks of a condition.
    pub(super) fn pause(&self, pause: Duration) -> Outcome<()> {
        self.wait(async {
            tokio::time::sleep(pause).await;
            Ok(())
        })
    }

    pub(super) fn check_interrupted(&self) -> Outcome<()> {
        if *self.interrupted.borrow() { Err(Failure::new("interrupted")) } else { Ok(()) }
    }

    /// The path of the command, built as this program is.
    pub(super) fn cli(&self) -> Outcome<&Path> {
        if let Some(cli) = self.cli.get() {
            return Ok(cli);
        }
        let profile = if cfg!(debug_assertions) { Profile::Debug } else { Profile::Release };
        let built = build(&self.root, profile)?;
        // Another build cannot replace the copy.
        let (from, to) = (built.join("fleetbox"), self.file("fleetbox"));
        std::fs::copy(&from, &to).map_err(Failure::io("copy", &from))?;
        Ok(self.cli.get_or_init(|| to))
    }

    /// The path of a debug build of the command, which no later build replaces.
    pub(super) fn debug_cli(&self) -> Outcome<&Path> {
        if let Some(cli) = self.debug_cli.get() {
            return Ok(cli);
        }
        let from = build(&self.root, Profile::Debug)?.join("fleetbox");
        let dir = self.file("debug");
        std::fs::create_dir_all(&dir).map_err(Failure::io("make", &dir))?;
        let to = dir.join("fleetbox");
        std::fs::copy(&from, &to).map_err(Failure::io("copy", &from))?;
        Ok(self.debug_cli.get_or_init(|| to))
    }

    /// The file of the cached image. It is an error if it does not exist.
    pub(super) fn image(&self) -> Outcome<PathBuf> {
        let images = self.wait(async { Ok(fleetbox::images::list().await?) })?;
        images
            .into_iter()
            .filter(|image| image.reference == IMAGE && image.arch == Arch::host())
            .find_map(|image| image.path)
            .ok_or_else(|| {
                Failure::new(format!(
                    "the image {IMAGE} is not here\nhint: make it with `fleetbox image build {IMAGE}`"
                ))
            })
    }

    /// The shared guest, which is booted on first use.
    pub(super) fn guest(&self) -> Outcome<&Guest> {
        if let Some(guest) = self.guest.get() {
            return Ok(guest);
        }
        self.image()?;
        let cli = self.cli()?;
        report::progress("booting a guest");
        let vm = self.wait(async {
            let builder = Vm::builder(vm_name("guest")).image(IMAGE).ephemeral(true);
            Ok(builder.memory_mib(MEMORY_MIB).cpus(2).warm(true).start().await?)
        })?;
        // Waits for the background work after a boot, which would disturb the measurements.
        self.wait(async { Ok(vm.ssh("systemctl is-system-running --wait || true").await?) })?;
        let config = self.file("ssh_config");
        let text = vm.ssh_config(cli)?;
        std::fs::write(&config, text).map_err(Failure::io("write", &config))?;
        Ok(self.guest.get_or_init(|| Guest { vm, config }))
    }

    /// Ends the guest. Everything else is removed when the value is dropped.
    pub(super) fn close(mut self) -> Outcome<()> {
        if let Some(guest) = self.guest.take() {
            // `wait` would fail after an interrupt, so this does not use it.
            self.runtime.block_on(guest.vm.destroy())?;
        }
        Ok(())
    }
}

/// Watches for interrupts, so that everything can be cleaned up.
async fn watch_signals(mut terminate: Signal, interrupt: watch::Sender<bool>) {
    tokio::select! {
        Ok(()) = tokio::signal::ctrl_c() => {}
        Some(()) = terminate.recv() => {}
    }
    interrupt.send_replace(true);
}

/// A unique name for a machine. `what` must not end with a digit, because the machine would become a member of a
/// cluster.
pub(super) fn vm_name(what: &str) -> String {
    format!("bench-p{}-{what}", std::process::id())
}

/// A Cargo profile of this workspace.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Profile {
    Debug,
    Release,
}

/// Builds the command and this program with one library, and returns their directory.
pub(super) fn build(root: &Path, profile: Profile) -> Outcome<PathBuf> {
    report::progress("building");
    let name = match profile {
        Profile::Debug => "debug",
        Profile::Release => "release",
    };
    let mut cargo = process::cargo(root);
    cargo.args(["build", "--quiet", "--target-dir=target"]);
    if profile == Profile::Debug {
        // `./check` has built these already.
        cargo.args(["--workspace", "--all-features", "--all-targets"]);
    } else {
        cargo.args([
            "--profile",
            name,
            "-p",
            "xtask",
            "-p",
            "fleetbox-cli",
            "--features=fleetbox/unstable-fake",
        ]);
    }
    process::run(&mut cargo)?;
    Ok(root.join("target").join(name))
}
