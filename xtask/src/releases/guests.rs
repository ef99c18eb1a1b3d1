//! Records what a release stores when it runs real guests: crash findings, VMs with their own kernel or modules, and
//! the VMs of a Compose file.
//!
//! The samples contain no disks or memory. But a snapshot's record has the hash of its QEMU command line, so tests can
//! check that today's code would still restore it. The guests run in the tests' state directory, which has the images,
//! so each recording removes its VMs afterwards.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::shell;
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

const NEEDS_IMAGES: &str = "it needs the images that `.ci/run` builds";

const COMPOSE_FILE: &str = include_str!("compose.yaml");
const COMPOSE_CLUSTER: &str = "sample";
const COMPOSE_VMS: [&str; 2] = ["sample-migrate", "sample-my-db"];

/// Writes the files `vmlinuz` and `dummy.ko`.
pub(super) const KERNEL_FILES_SCRIPT: &str = include_str!("kernel_files.sh");
/// Starts a VM that adds a module to its image's kernel and saves it, and starts a VM with a kernel of its own.
const START_KERNEL_VMS: &str = "
    fleetbox up extended --lean --cpus 1 --modules dummy.ko && fleetbox snapshot save extended extended &&
    fleetbox up custom --lean --cpus 1 --kernel vmlinuz";
const KERNEL_RECORDS: [&str; 5] = [
    "clusters/custom/custom/config.json",
    "clusters/custom/custom/given-code.json",
    "clusters/extended/extended/config.json",
    "clusters/extended/extended/given-code.json",
    "snapshots/extended/snapshot.json",
];
const REMOVE_KERNEL_VMS: &str =
    "fleetbox rm -f extended; fleetbox rm -f custom; fleetbox snapshot rm extended";

/// A crash test that fails because its workload marks a file without syncing it.
const PLAIN_CRASH_TEST: &[&str] = &["--workload=date > a; mark a", "--check=xargs -r ls"];
/// A crash test with I/O errors and crashes during recovery. Its workload ignores a failed flush, and its recovery
/// deletes the log too early.
const CRASH_TEST_WITH_MODES: &[&str] = &[
    "--models=lazy",
    "--subsets=0",
    "--all-findings",
    "--recovery",
    "--max-recoveries=1",
    "--io-errors=flush",
    "--max-faults=1",
    "--setup=echo old | tee f g",
    "--workload=echo new 1<> g; sync -d g || :; mark g; echo new > t; sync t; mv t wal; sync .; mark f",
    "--check=if [ -e wal ]; then cat wal 1<> f; rm wal; sync .; sync f; fi; while read -r m; do grep new $m; done",
];

/// Writes `kernel/`, `finding/`, `finding-modes/` and `compose/` into `out`.
pub(super) fn record(root: &Path, fleetbox: &Path, out: &Path) -> Outcome<()> {
    let recorder = GuestRecorder { root, fleetbox, state_dir: root.join("target/state") };
    recorder.record_kernel_vms(&out.join("kernel"))?;
    recorder.record_finding(PLAIN_CRASH_TEST, &out.join("finding"))?;
    recorder.record_finding(CRASH_TEST_WITH_MODES, &out.join("finding-modes"))?;

    // The cluster is removed even if the recording has failed.
    let recorded = recorder.record_compose(&out.join("compose"));
    let removed = process::run(recorder.cli().args(["rm", "-f", COMPOSE_CLUSTER]));
    recorded?;
    removed?;
    Ok(())
}

struct GuestRecorder<'a> {
    /// The workspace's directory.
    root: &'a Path,
    /// The release's CLI.
    fleetbox: &'a Path,
    state_dir: PathBuf,
}

impl GuestRecorder<'_> {
    fn cli(&self) -> Command {
        let mut cli = process::command(self.fleetbox);
        self.use_real_guests(&mut cli);
        cli
    }

    fn run_script(&self, work: &Path, script: &str) -> Outcome<()> {
        let mut shell = shell::command(self.fleetbox, work, script);
        self.use_real_guests(&mut shell);
        process::run(&mut shell)?;
        Ok(())
    }

    fn use_real_guests(&self, command: &mut Command) {
        command.env("FLEETBOX_HOME", &self.state_dir).env("FLEETBOX_OFFLINE", "1");
        command.env("FLEETBOX_BACKEND", "qemu").env("FLEETBOX_EGRESS", "deny");
    }

    /// Writes a sample, without the path of this workspace.
    fn save(&self, sample: &Path, text: &str) -> Outcome<()> {
        fs::write(sample, shell::mask_dir(text, self.root))
    }

    /// Runs a crash test that must fail, and saves its report and its finding.
    fn record_finding(&self, test_options: &[&str], samples: &Path) -> Outcome<()> {
        let mut test = self.cli();
        test.args(["crash", "test", "--lean", "--cpus=1", "-ojson"]).args(test_options);
        let output = test.output().map_err(Failure::io("run", self.fleetbox))?;
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let Some(name) = report["finding"]["name"].as_str() else {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(
                Failure::new(format!("the crash test found nothing: {stderr}")).hint(NEEDS_IMAGES)
            );
        };
        self.save(&samples.join("report.json"), &format!("{report:#}\n"))?;

        // A finding is stored as a snapshot, together with the binary recordings of the disk's writes.
        let finding = self.state_dir.join("snapshots").join(name);
        for file in ["snapshot.json", "finding.json"] {
            self.save(&samples.join(file), &fs::read_text(&finding.join(file))?)?;
        }
        for file in fs::list_files(&finding)? {
            if file.to_string_lossy().starts_with("writes") {
                fs::copy(&finding.join(&file), &samples.join(&file))?;
            }
        }

        process::run(self.cli().args(["snapshot", "rm", name]))?;
        Ok(())
    }

    fn record_kernel_vms(&self, samples: &Path) -> Outcome<()> {
        let work_dir = shell::work_dir()?;
        let work = work_dir.path();
        self.run_script(work, KERNEL_FILES_SCRIPT).map_err(|e| e.hint(NEEDS_IMAGES))?;

        // The VMs are removed even if the recording has failed.
        let recorded = self.start_kernel_vms_and_save_records(work, samples);
        let removed = self.run_script(work, REMOVE_KERNEL_VMS);
        recorded.and(removed)
    }

    fn start_kernel_vms_and_save_records(&self, work: &Path, samples: &Path) -> Outcome<()> {
        self.run_script(work, START_KERNEL_VMS)?;
        for record in KERNEL_RECORDS {
            let text = fs::read_text(&self.state_dir.join(record))?;
            self.save(&samples.join("state").join(record), &shell::mask_dir(&text, work))?;
        }
        Ok(())
    }

    /// Starts the Compose file, and saves both sides of its translation into VMs.
    fn record_compose(&self, samples: &Path) -> Outcome<()> {
        // The path of the image's archive is part of a container's digest, so it must not name this checkout.
        let work_dir = shell::work_dir()?;
        let archive = work_dir.path().join("tools.tar");
        fs::copy(&self.root.join("target/tools/containers/tools.tar"), &archive)
            .map_err(|e| e.hint(NEEDS_IMAGES))?;
        let compose_file = samples.join("compose.yaml");
        fs::write(&compose_file, COMPOSE_FILE.replace("ARCHIVE", &archive.to_string_lossy()))?;

        // The inputs: Compose's normalized model of the file, and the image's configuration.
        let mut compose = process::command("docker-compose");
        compose.arg("--file").arg(&compose_file).args(["config", "--format=json"]);
        self.save(&samples.join("model.json"), &process::stdout(&mut compose)?)?;
        let mut tar = process::command("tar");
        tar.arg("-xOf").arg(&archive).arg("config.json");
        self.save(&samples.join("image.json"), &process::stdout(&mut tar)?)?;

        // The results: each VM's record, and the container's files in its guest.
        process::run(self.cli().args(["up", COMPOSE_CLUSTER, "--compose"]).arg(&compose_file))?;
        for vm in COMPOSE_VMS {
            let record = format!("clusters/{COMPOSE_CLUSTER}/{vm}/config.json");
            let text = fs::read_text(&self.state_dir.join(&record))?;
            self.save(&samples.join("state").join(&record), &text)?;

            for name in ["digest", "settings"] {
                let cat = format!("sudo cat /var/lib/fleetbox/container/{name}");
                let text = process::stdout(self.cli().args(["ssh", vm, &cat]))?;
                self.save(&samples.join("guests").join(vm).join(name), &text)?;
            }
        }
        Ok(())
    }
}
