//! Owns the machine with a working KVM: its image, its boot, running a task in it, and keeping its logs after a
//! failure. It must not choose the task.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetbox::images::{self, BuildOptions};
use fleetbox::{Arch, Backend, Command, Progress, Vm};
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::payload::{self, silent};
use super::{Args, StepLog};
use crate::failure::{Failure, Outcome};

/// The machine's own image: debian-13 with the packages below. Its kernel has the version of landlock with which
/// cloud-hypervisor confines itself, as users' kernels have.
const IMAGE: &str = "nested-debian-13-qemu";
const PACKAGES: [&str; 2] = ["qemu-system-x86", "qemu-utils"];
/// Only one virtual CPU: with more of them, guests inside an emulated machine crash it within minutes. QEMU delivers
/// interrupts between processors while they are disabled (seen with 7.2, 10.0 and 11.1).
const CPUS: u32 = 1;
/// Enough memory for three guests of a test, and for QEMU itself.
const MEMORY_MIB: u32 = 6144;
const DISK_GIB: u32 = 20;
const BOOT_LIMIT: Duration = Duration::from_mins(20);
/// The time limit for guests inside the emulated machine: they take minutes instead of seconds to boot.
const GUEST_LIMIT: &str = "40m";
/// The directory in the machine for the copied files.
const PAYLOAD_DIR: &str = "/home/fleetbox/load";
const QEMU_DIR: &str = "/var/tmp/qemu";
const REQUIRE: &str = "FLEETBOX_REQUIRE";
const BACKENDS: &str = "qemu,cloud-hypervisor";

/// Builds the machine's image unless it exists.
pub(super) async fn ensure_image(clock: &StepLog) -> Outcome<()> {
    let is_here = images::list()
        .await?
        .iter()
        .any(|image| image.reference == IMAGE && image.arch == Arch::host());
    if is_here {
        return Ok(());
    }
    clock.say(&format!("building the image {IMAGE}, once"));
    let options = PACKAGES.iter().fold(BuildOptions::default().name(IMAGE), |o, p| o.package(*p));
    images::build("debian-13", Arch::host(), options, silent).await?;
    Ok(())
}

/// The running machine. Dropping this value ends it.
pub(super) struct OuterVm {
    vm: Vm,
    /// Whether fleetbox runs as root there, with a `/dev/kvm` that only root may open.
    as_root: bool,
    /// The host's directory with the QEMU that replaces the machine's own.
    qemu: Option<PathBuf>,
}

/// A row of `doctor -o json`.
#[derive(Debug, Deserialize)]
struct Check {
    name: String,
    verdict: String,
    detail: String,
}

impl OuterVm {
    pub(super) async fn boot(args: &Args, clock: &StepLog) -> Outcome<Self> {
        let began = clock.0;
        let vm = Vm::builder(format!("nested-p{}x", std::process::id()))
            .image(IMAGE)
            .cpus(CPUS)
            .memory_mib(MEMORY_MIB)
            .disk_gib(DISK_GIB)
            .nested_virt(true)
            .ephemeral(true)
            .timeout(BOOT_LIMIT)
            .on_progress(move |event| {
                if let Progress::Begin(stage) = event {
                    StepLog(began).say(&format!("booting the machine: {stage}"));
                }
            })
            .start()
            .await?;
        Ok(Self { vm, as_root: args.root, qemu: args.qemu.clone() })
    }

    /// A command that runs a program of the load, with its errors on standard output.
    fn payload_command(&self, program: &str) -> Command {
        let mut run = self.vm.command("sh");
        let line = "unset SUDO_UID SUDO_GID SUDO_USER; exec \"$0\" \"$@\" 2>&1";
        run.args(["-c", line, &format!("{PAYLOAD_DIR}/{program}")]);
        run.env(super::CLOUD_HYPERVISOR, format!("{PAYLOAD_DIR}/{}", payload::VMM));
        if self.qemu.is_some() {
            run.env("FLEETBOX_QEMU", format!("{QEMU_DIR}/qemu-system-x86_64"));
            run.env("FLEETBOX_MONITOR_FILES", QEMU_DIR);
        }
        if self.as_root {
            run.sudo().env("HOME", "/root");
        }
        run
    }

    /// Copies the directory into the machine, and the other QEMU if there is one.
    pub(super) async fn copy_payload(&self, load: &Path) -> Outcome<()> {
        if let Some(qemu) = &self.qemu {
            self.vm.copy_to(qemu, QEMU_DIR).await?;
        }
        Ok(self.vm.copy_to(load, PAYLOAD_DIR).await?)
    }

    /// Loads KVM and sets the permissions of its devices, which udev does on other machines. Then checks with `fleetbox
    /// doctor` that KVM works.
    pub(super) async fn prepare(&self, clock: &StepLog) -> Outcome<()> {
        let mode = if self.as_root { 600 } else { 666 };
        let devices = format!(
            "modprobe -a kvm_amd tun && udevadm settle && chmod 666 /dev/net/tun && chmod {mode} /dev/kvm"
        );
        self.vm.command("sh").args(["-c", &devices]).sudo().run().await?;
        // The exit code is ignored: the output says more precisely what is missing.
        let said =
            self.payload_command(payload::CLI).args(["doctor", "-o", "json"]).output().await?;
        let checks: Vec<Check> = serde_json::from_slice(&said.stdout)
            .map_err(Failure::context(format!("doctor's output is not JSON: {said:?}")))?;
        let is_needed = |check: &Check| ["kvm", "cloud-hypervisor", "qemu"].contains(&&*check.name);
        clock.say(&format!("Linux {}", self.vm.ssh("uname -r").await?));
        for Check { name, detail, .. } in checks.iter().filter(|check| is_needed(check)) {
            clock.say(&format!("{name}: {}", fleetbox::harmless(detail.as_bytes())));
        }
        let bad: Vec<String> = checks
            .iter()
            .filter(|check| {
                check.verdict == "missing" || is_needed(check) && check.verdict != "good"
            })
            .map(|check| format!("{}: {}", check.name, check.detail))
            .collect();
        if bad.is_empty() && checks.iter().any(|check| check.name == "kvm") {
            return Ok(());
        }
        Err(Failure::new(format!("KVM does not work in the machine: {}", bad.join("; "))))
    }

    pub(super) async fn import_image(&self) -> Outcome<()> {
        let disk = format!("{PAYLOAD_DIR}/{}", payload::GUEST_DISK);
        self.payload_command(payload::CLI)
            .args(["image", "import", &disk, payload::GUEST_IMAGE])
            .run()
            .await?;
        self.vm.command("rm").arg(&disk).run().await?;
        Ok(())
    }

    /// Runs the task with one test at a time. Its output goes to standard output and to `log`
    /// immediately.
    pub(super) async fn run_task(
        &self,
        backend: Option<Backend>,
        arguments: &[String],
        log: &Path,
    ) -> Outcome<bool> {
        let mut run = self.payload_command(payload::TASK);
        run.args(arguments);
        run.env("RUST_TEST_THREADS", "1")
            .env("RUST_TEST_NOCAPTURE", "1")
            .env("RUST_BACKTRACE", "1");
        run.env(REQUIRE, std::env::var(REQUIRE).unwrap_or_else(|_| BACKENDS.to_owned()));
        if let Some(backend) = backend {
            run.env("FLEETBOX_BACKEND", backend.to_string());
        }
        run.env("FLEETBOX_BOOT_TIMEOUT", GUEST_LIMIT).env("FLEETBOX_EGRESS", "deny");
        let mut child = run.spawn().await?;
        let mut output = child.stdout.take().ok_or_else(|| Failure::new("the task is mute"))?;
        let mut file = tokio::fs::File::create(log).await.map_err(Failure::io("write", log))?;
        let mut ours = std::io::stdout();
        let mut bytes = vec![0; 16 << 10];
        loop {
            let count = output
                .read(&mut bytes)
                .await
                .map_err(Failure::context("cannot read the task's output"))?;
            if count == 0 {
                break;
            }
            file.write_all(&bytes[..count]).await.map_err(Failure::io("write", log))?;
            // The output contains consoles of guests, so it is made harmless for this terminal.
            let text = fleetbox::harmless(&bytes[..count]);
            ours.write_all(text.as_bytes())
                .and_then(|()| ours.flush())
                .map_err(Failure::context("cannot print the task's output"))?;
        }
        file.flush().await.map_err(Failure::io("write", log))?;
        Ok(child.wait().await?.success())
    }

    /// Saves what may explain a failure: failure pages, consoles and logs of guests, the machine's own console and kernel
    /// log. If one cannot be read, its file has the reason.
    pub(super) async fn save_logs(&self, dir: &Path) -> PathBuf {
        let kept = dir.join(format!("evidence-p{}", std::process::id()));
        // If this fails, writing to the directory fails, too, and reports the error.
        drop(std::fs::create_dir_all(&kept));
        let home = if self.as_root { "/root" } else { "." };
        let logs = format!(
            "sudo tar -C {home}/.fleetbox -cz --exclude='*.qcow2' --exclude='*.sock' --exclude='seed.img' clusters"
        );
        let failure_pages = format!("sudo tar -C {home}/.fleetbox -cz bundles");
        let sources = [
            ("console.log", self.vm.console_log().await.map_err(|e| e.report())),
            ("dmesg.log", self.shell_output("sudo dmesg").await),
            ("processes.log", self.shell_output("ps -ef; free -m; df -h; lsmod").await),
            ("clusters.tar.gz", self.shell_output(&logs).await),
            ("bundles.tar.gz", self.shell_output(&failure_pages).await),
        ];
        for (name, content) in sources {
            let bytes = content.unwrap_or_else(String::into_bytes);
            if let Err(e) = std::fs::write(kept.join(name), bytes) {
                StepLog::start().say(&format!("{name} cannot be kept: {e}"));
            }
        }
        kept
    }

    async fn shell_output(&self, line: &str) -> Result<Vec<u8>, String> {
        let output = self.vm.shell(line).timeout(Duration::from_mins(3)).output().await;
        output.map(|output| output.stdout).map_err(|e| e.report())
    }

    pub(super) async fn end(self) -> Outcome<()> {
        Ok(self.vm.destroy().await?)
    }
}
