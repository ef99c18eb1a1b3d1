//! Records what a release stores when it runs real guests: crash findings, VMs with their own kernel or modules, and the
//! VMs of a Compose file. The samples contain no disks or memory, but they pin the hash of a QEMU snapshot.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{files, read, session, write};
use crate::failure::{Failure, Outcome};
use crate::process::{command, run};

const NEEDS_IMAGES: &str = "it needs the images that `.ci/run` builds";
const COMPOSE_FILE: &str = include_str!("compose.yaml");
const COMPOSE_CLUSTER: &str = "sample";
const COMPOSE_VMS: [&str; 2] = ["sample-migrate", "sample-my-db"];

/// A script that writes the files `vmlinuz` and `dummy.ko`.
pub(super) const KERNEL_FILES: &str = include_str!("kernel_files.sh");
const KERNEL_VMS: &str = "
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

const PLAIN_TEST: &[&str] = &["--workload=date > a; mark a", "--check=xargs -r ls"];
/// The workload ignores a failed flush, and the recovery deletes the log too early.
const TEST_WITH_MODES: &[&str] = &[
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

/// Writes `finding/`, `finding-modes/`, `kernel/` and `compose/` into `out`.
pub(super) fn record(root: &Path, fleetbox: &Path, out: &Path) -> Outcome<()> {
    let release = ReleasedCommand { root, fleetbox };
    release.record_kernel_vms(&out.join("kernel"))?;
    release.record_finding(PLAIN_TEST, &out.join("finding"))?;
    release.record_finding(TEST_WITH_MODES, &out.join("finding-modes"))?;
    let recorded = release.record_compose(&out.join("compose"));
    let removed = run(release.command().args(["rm", "-f", COMPOSE_CLUSTER]));
    recorded.and(removed.map(drop))
}

/// A release's command, on the state directory of the tests.
struct ReleasedCommand<'a> {
    root: &'a Path,
    fleetbox: &'a Path,
}

impl ReleasedCommand<'_> {
    fn state(&self) -> PathBuf {
        self.root.join("target/state")
    }

    fn command(&self) -> Command {
        let mut released = command(self.fleetbox);
        released.env("FLEETBOX_HOME", self.state()).env("FLEETBOX_OFFLINE", "1");
        released.env("FLEETBOX_BACKEND", "qemu").env("FLEETBOX_EGRESS", "deny");
        released
    }

    fn write_portable(&self, path: &Path, text: &str) -> Outcome<()> {
        write(path, &text.replace(&*self.root.to_string_lossy(), "@DIR@"))
    }

    fn keep_output(&self, program: &mut Command, path: &Path) -> Outcome<()> {
        self.write_portable(path, &String::from_utf8_lossy(&run(program)?.stdout))
    }

    /// Keeps the report, the records and the recordings.
    fn record_finding(&self, options: &[&str], sample: &Path) -> Outcome<()> {
        let mut test = self.command();
        test.args(["crash", "test", "--lean", "--cpus=1", "-ojson"]).args(options);
        let output = test.output().map_err(Failure::io("run", self.fleetbox))?;
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let Some(name) = report["finding"]["name"].as_str() else {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(
                Failure::new(format!("the crash test found nothing: {stderr}")).hint(NEEDS_IMAGES)
            );
        };

        let stored = self.state().join("snapshots").join(name);
        self.write_portable(&sample.join("report.json"), &format!("{report:#}\n"))?;
        for file in ["snapshot.json", "finding.json"] {
            self.write_portable(&sample.join(file), &read(&stored.join(file))?)?;
        }
        for file in
            files(&stored)?.iter().filter(|file| file.to_string_lossy().starts_with("writes"))
        {
            std::fs::copy(stored.join(file), sample.join(file))
                .map_err(Failure::io("copy", file))?;
        }
        run(self.command().args(["snapshot", "rm", name])).map(drop)
    }

    /// Keeps the records of a VM that adds a module to the image's kernel, of its snapshot, and of a VM with its own kernel.
    fn record_kernel_vms(&self, sample: &Path) -> Outcome<()> {
        let work =
            tempfile::tempdir_in("/tmp").map_err(Failure::context("cannot make a directory"))?;
        let shell = |line: &str| {
            let mut shell = session::shell(self.fleetbox, work.path(), line);
            shell.env("FLEETBOX_HOME", self.state());
            run(shell.env("FLEETBOX_BACKEND", "qemu").env("FLEETBOX_EGRESS", "deny")).map(drop)
        };
        let keep = |file: &&str| {
            let text = read(&self.state().join(file))?;
            let text = text.replace(&*work.path().to_string_lossy(), "@DIR@");
            self.write_portable(&sample.join("state").join(file), &text)
        };
        shell(KERNEL_FILES).map_err(|e| e.hint(NEEDS_IMAGES))?;
        let recorded = shell(KERNEL_VMS).and_then(|()| KERNEL_RECORDS.iter().try_for_each(keep));
        let removed = shell(REMOVE_KERNEL_VMS);
        recorded.and(removed)
    }

    /// Keeps the inputs of the translation, and for each VM its record and the container's files in the guest.
    fn record_compose(&self, sample: &Path) -> Outcome<()> {
        // The archive's path is part of a container's digest, so it must not name this checkout.
        let work =
            tempfile::tempdir_in("/tmp").map_err(Failure::context("cannot make a directory"))?;
        let archive = work.path().join("tools.tar");
        let built = self.root.join("target/tools/containers/tools.tar");
        std::fs::copy(&built, &archive)
            .map_err(Failure::io("copy", &built))
            .map_err(|e| e.hint(NEEDS_IMAGES))?;
        let file = sample.join("compose.yaml");
        write(&file, &COMPOSE_FILE.replace("ARCHIVE", &archive.to_string_lossy()))?;

        let mut model = command("docker-compose");
        model.arg("--file").arg(&file).args(["config", "--format=json"]);
        self.keep_output(&mut model, &sample.join("model.json"))?;
        let mut image = command("tar");
        image.arg("-xOf").arg(&archive).arg("config.json");
        self.keep_output(&mut image, &sample.join("image.json"))?;

        run(self.command().args(["up", COMPOSE_CLUSTER, "--compose"]).arg(&file))?;
        for vm in COMPOSE_VMS {
            let record = Path::new("clusters").join(COMPOSE_CLUSTER).join(vm).join("config.json");
            self.write_portable(
                &sample.join("state").join(&record),
                &read(&self.state().join(&record))?,
            )?;
            for name in ["digest", "settings"] {
                let mut cat = self.command();
                cat.args(["ssh", vm, &format!("sudo cat /var/lib/fleetbox/container/{name}")]);
                self.keep_output(&mut cat, &sample.join("guests").join(vm).join(name))?;
            }
        }
        Ok(())
    }
}
