//! The outer VM, in which KVM works: builds its image, boots it, runs the task in it, and saves its logs after a
//! failure.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetbox::images::{self, BuildOptions};
use fleetbox::{Arch, Backend, Command, Progress, Vm};
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::{Args, StepLog, payload};
use crate::failure::{Failure, Outcome};

/// The outer VM's image: debian-13 with [`PACKAGES`]. Like users' kernels, its kernel has the version of Landlock with
/// which cloud-hypervisor confines itself.
const IMAGE: &str = "nested-debian-13-qemu";
const PACKAGES: [&str; 2] = ["qemu-system-x86", "qemu-utils"];
/// With more than one vCPU, the inner guests crash the outer VM within minutes, because QEMU delivers interrupts
/// between processors while they are disabled (seen with 7.2, 10.0 and 11.1).
const CPUS: u32 = 1;
/// Enough memory for three guests of a test, and for QEMU itself.
const MEMORY_MIB: u32 = 6144;
const DISK_GIB: u32 = 20;
const BOOT_TIMEOUT: Duration = Duration::from_mins(20);
/// The inner guests take minutes to boot instead of seconds.
const INNER_BOOT_TIMEOUT: &str = "40m";
const LOG_COMMAND_TIMEOUT: Duration = Duration::from_mins(3);
const OUTPUT_BUFFER_BYTES: usize = 16 << 10;

/// Where the payload and the QEMU of `--qemu` are copied to in the VM.
const PAYLOAD_DIR: &str = "/home/fleetbox/load";
const QEMU_DIR: &str = "/var/tmp/qemu";

/// A test fails instead of being skipped if a backend in this variable is missing.
const REQUIRE_VARIABLE: &str = "FLEETBOX_REQUIRE";
const DEFAULT_REQUIRED_BACKENDS: &str = "qemu,cloud-hypervisor";

/// Builds the outer VM's image unless it exists.
pub(super) async fn ensure_image(log: StepLog) -> Outcome<()> {
    let cached = images::list().await?;
    if cached.iter().any(|image| image.reference == IMAGE && image.arch == Arch::host()) {
        return Ok(());
    }

    log.step(&format!("building the image {IMAGE}, once"));
    let mut options = BuildOptions::default().name(IMAGE);
    for package in PACKAGES {
        options = options.package(package);
    }
    images::build("debian-13", Arch::host(), options, |_| {}).await?;
    Ok(())
}

/// The running outer VM. Dropping this value stops and removes it.
pub(super) struct OuterVm {
    vm: Vm,
    /// Whether fleetbox runs as root in the VM, with a `/dev/kvm` that only root may open.
    as_root: bool,
    /// A host directory with a QEMU that replaces the VM's own.
    other_qemu: Option<PathBuf>,
    log: StepLog,
}

/// A row of `fleetbox doctor -o json`.
#[derive(Debug, Deserialize)]
struct DoctorCheck {
    name: String,
    verdict: String,
    detail: String,
}

impl DoctorCheck {
    /// Whether the check is about one of the things that this task exists to test.
    fn is_essential(&self) -> bool {
        matches!(self.name.as_str(), "kvm" | "cloud-hypervisor" | "qemu")
    }

    /// An essential check must be good. Any other check only must not be missing.
    fn has_failed(&self) -> bool {
        if self.is_essential() { self.verdict != "good" } else { self.verdict == "missing" }
    }
}

impl OuterVm {
    pub(super) async fn boot(args: &Args, log: StepLog) -> Outcome<Self> {
        let vm = Vm::builder(format!("nested-p{}x", std::process::id()))
            .image(IMAGE)
            .cpus(CPUS)
            .memory_mib(MEMORY_MIB)
            .disk_gib(DISK_GIB)
            .nested_virt(true)
            .ephemeral(true)
            .timeout(BOOT_TIMEOUT)
            .on_progress(move |event| {
                if let Progress::Begin(stage) = event {
                    log.step(&format!("booting the VM: {stage}"));
                }
            })
            .start()
            .await?;
        Ok(Self { vm, as_root: args.root, other_qemu: args.qemu.clone(), log })
    }

    /// Copies the payload into the VM, and the other QEMU if there is one.
    pub(super) async fn copy_payload(&self, payload: &Path) -> Outcome<()> {
        if let Some(qemu) = &self.other_qemu {
            self.vm.copy_to(qemu, QEMU_DIR).await?;
        }
        self.vm.copy_to(payload, PAYLOAD_DIR).await?;
        Ok(())
    }

    /// Creates a command for a program in the payload. Its standard error goes to its standard output.
    fn payload_command(&self, program: &str) -> Command {
        // With sudo's variables, fleetbox would act on behalf of the user who ran sudo, instead of as a plain root.
        let wrapper = "unset SUDO_UID SUDO_GID SUDO_USER; exec \"$0\" \"$@\" 2>&1";
        let mut command = self.vm.command("sh");
        command.args(["-c", wrapper, &format!("{PAYLOAD_DIR}/{program}")]);

        command.env(super::CLOUD_HYPERVISOR, format!("{PAYLOAD_DIR}/{}", payload::VMM));
        if self.other_qemu.is_some() {
            command.env("FLEETBOX_QEMU", format!("{QEMU_DIR}/qemu-system-x86_64"));
            // The VMM's sandbox must let this QEMU read its own files.
            command.env("FLEETBOX_MONITOR_FILES", QEMU_DIR);
        }
        if self.as_root {
            command.sudo().env("HOME", "/root");
        }
        command
    }

    /// Loads the KVM and tun modules, and sets the permissions of their devices, as udev would on a user's host.
    pub(super) async fn enable_kvm(&self) -> Outcome<()> {
        let kvm_mode = if self.as_root { "600" } else { "666" };
        let script = format!(
            "modprobe -a kvm_amd tun && udevadm settle && chmod 666 /dev/net/tun && chmod {kvm_mode} /dev/kvm"
        );
        self.vm.command("sh").args(["-c", &script]).sudo().run().await?;
        Ok(())
    }

    /// Checks with `fleetbox doctor` that KVM and both VMMs work in the VM.
    pub(super) async fn check_with_doctor(&self) -> Outcome<()> {
        // The exit code is ignored, because the output says more precisely what is missing.
        let output =
            self.payload_command(payload::CLI).args(["doctor", "-o", "json"]).output().await?;
        let checks: Vec<DoctorCheck> = serde_json::from_slice(&output.stdout)
            .map_err(Failure::context(format!("doctor's output is not JSON: {output:?}")))?;

        self.log.step(&format!("Linux {}", self.vm.ssh("uname -r").await?));
        let mut problems = Vec::new();
        for check in &checks {
            let DoctorCheck { name, detail, .. } = check;
            if check.is_essential() {
                self.log.step(&format!("{name}: {}", fleetbox::harmless(detail.as_bytes())));
            }
            if check.has_failed() {
                problems.push(format!("{name}: {detail}"));
            }
        }

        let has_checked_kvm = checks.iter().any(|check| check.name == "kvm");
        if problems.is_empty() && has_checked_kvm {
            return Ok(());
        }
        Err(Failure::new(format!("KVM does not work in the VM: {}", problems.join("; "))))
    }

    /// Imports the inner guests' image into the VM's state directory, and deletes the copied file.
    pub(super) async fn import_image(&self) -> Outcome<()> {
        let disk = format!("{PAYLOAD_DIR}/{}", payload::GUEST_DISK);
        let mut import = self.payload_command(payload::CLI);
        import.args(["image", "import", &disk, payload::GUEST_IMAGE]).run().await?;
        self.vm.command("rm").arg(&disk).run().await?;
        Ok(())
    }

    /// Runs the task, one test at a time, and returns whether it succeeded. Its output is printed and written to
    /// `output_file` as it arrives.
    pub(super) async fn run_task(
        &self,
        backend: Option<Backend>,
        arguments: &[String],
        output_file: &Path,
    ) -> Outcome<bool> {
        let mut task = self.payload_command(payload::TASK);
        task.args(arguments);
        task.env("RUST_TEST_THREADS", "1")
            .env("RUST_TEST_NOCAPTURE", "1")
            .env("RUST_BACKTRACE", "1");
        let required = std::env::var(REQUIRE_VARIABLE);
        task.env(
            REQUIRE_VARIABLE,
            required.unwrap_or_else(|_| DEFAULT_REQUIRED_BACKENDS.to_owned()),
        );
        if let Some(backend) = backend {
            task.env("FLEETBOX_BACKEND", backend.to_string());
        }
        task.env("FLEETBOX_BOOT_TIMEOUT", INNER_BOOT_TIMEOUT).env("FLEETBOX_EGRESS", "deny");

        let mut child = task.spawn().await?;
        let mut output =
            child.stdout.take().ok_or_else(|| Failure::new("the task has no standard output"))?;
        print_and_save(&mut output, output_file).await?;
        Ok(child.wait().await?.success())
    }

    /// Saves whatever may explain a failure in a new directory, and returns its path: the outer VM's console, kernel
    /// log and processes, and the inner guests' logs and failure bundles. If one of them cannot be read, its file
    /// contains the error.
    pub(super) async fn save_logs(&self, work_dir: &Path) -> PathBuf {
        let dir = work_dir.join(format!("evidence-p{}", std::process::id()));
        // If this fails, so do the writes below, which report the error.
        drop(std::fs::create_dir_all(&dir));

        let home = if self.as_root { "/root" } else { "." };
        let tar_clusters = format!(
            "sudo tar -C {home}/.fleetbox -cz --exclude='*.qcow2' --exclude='*.sock' --exclude='seed.img' clusters"
        );
        let tar_bundles = format!("sudo tar -C {home}/.fleetbox -cz bundles");
        let files = [
            ("console.log", self.vm.console_log().await),
            ("dmesg.log", self.shell_output("sudo dmesg").await),
            ("processes.log", self.shell_output("ps -ef; free -m; df -h; lsmod").await),
            ("clusters.tar.gz", self.shell_output(&tar_clusters).await),
            ("bundles.tar.gz", self.shell_output(&tar_bundles).await),
        ];
        for (name, content) in files {
            let content = content.unwrap_or_else(|e| e.report().into_bytes());
            if let Err(e) = std::fs::write(dir.join(name), content) {
                self.log.step(&format!("cannot save {name}: {e}"));
            }
        }
        dir
    }

    async fn shell_output(&self, script: &str) -> fleetbox::Result<Vec<u8>> {
        let output = self.vm.shell(script).timeout(LOG_COMMAND_TIMEOUT).output().await?;
        Ok(output.stdout)
    }

    pub(super) async fn destroy(self) -> Outcome<()> {
        Ok(self.vm.destroy().await?)
    }
}

/// Copies the task's output to a file and to standard output, until it ends.
async fn print_and_save(output: &mut (impl AsyncRead + Unpin), path: &Path) -> Outcome<()> {
    let mut file = tokio::fs::File::create(path).await.map_err(Failure::io("write", path))?;
    let mut stdout = std::io::stdout();
    let mut buffer = vec![0; OUTPUT_BUFFER_BYTES];
    loop {
        let count = output
            .read(&mut buffer)
            .await
            .map_err(Failure::context("cannot read the task's output"))?;
        if count == 0 {
            return file.flush().await.map_err(Failure::io("write", path));
        }
        let chunk = &buffer[..count];
        file.write_all(chunk).await.map_err(Failure::io("write", path))?;

        // The output includes guest consoles, whose control sequences must not reach this terminal.
        let text = fleetbox::harmless(chunk);
        stdout
            .write_all(text.as_bytes())
            .and_then(|()| stdout.flush())
            .map_err(Failure::context("cannot print the task's output"))?;
    }
}
