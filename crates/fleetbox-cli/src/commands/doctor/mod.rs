//! `fleetbox doctor` checks whether this host can run VMs, and prints a table with a verdict and a fix for each check.
//!
//! The library's [`host::check`] inspects the host. With `--boot`, a *trial* follows, which takes real VMs through the
//! [`STEPS`] and adds a row for each. `features` contains the steps that only `--full` runs.
//!
//! A verdict is `Good`, `Limited` (VMs work, but more slowly or with fewer features) or `Missing` (the check or step
//! has failed). Only `Missing` fails the command, except that `--strict` also rejects a `Limited` step.

mod features;

use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::time::Instant;

use fleetbox::__private::without_fallback;
use fleetbox::host::{self, Verdict};
use fleetbox::{Backend, Cluster, Error, Stage, Vm, VmBuilder};
use serde::Serialize;

use super::finish_output;
use crate::args::{Doctor, Format};
use crate::progress::ProgressDisplay;
use crate::{Outcome, exit_code, render, report, waits};

const MEMORY_MIB: u32 = 1024;
/// The steps of the trial, in order. A step gets its name from here, by the number of rows before it.
const STEPS: [&str; 10] = [
    "boot",
    "stop",
    "fork",
    "cluster",
    "reboot",
    "health",
    "power-cut",
    "lean",
    "crash-test",
    "container",
];
/// The first seven steps run without `--full`. Each of them depends on the one before.
const BASIC_STEPS: usize = 7;
/// Prints the versions of the guest's distribution, kernel, systemd, OpenSSH and cloud-init.
const VERSIONS_SCRIPT: &str = r#". /etc/os-release; echo "$PRETTY_NAME"; uname -sr
systemctl --version | head -n 1; ssh -V 2>&1 | cut -d , -f 1; cloud-init --version 2>&1 | sed 's|.*/||'"#;
const DETAIL_CHARS_MAX: usize = 400;

/// A check of the host, or a step of the trial.
#[derive(Serialize)]
struct DoctorRow {
    name: &'static str,
    verdict: Verdict,
    detail: String,
    fix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    seconds: Option<f64>,
}

impl DoctorRow {
    fn from_check(check: host::Check) -> Self {
        let host::Check { name, verdict, detail, fix, .. } = check;
        Self { name, verdict, detail, fix, seconds: None }
    }
}

pub(super) async fn run(args: &Doctor) -> Outcome {
    let mut rows: Vec<_> = host::check().await.into_iter().map(DoctorRow::from_check).collect();
    let mut code = if has_failure(&rows) { exit_code::HOST_UNSUITABLE } else { 0 };

    if let Some(image) = &args.boot {
        let mut trial = Trial { rows: Vec::new(), step_began: Instant::now() };
        let trial_code = match trial.run(image, args.strict).await {
            Ok(()) if has_failure(&trial.rows) => exit_code::GUEST_FAILED,
            Ok(()) if args.strict && trial.rows.iter().any(|row| row.verdict != Verdict::Good) => {
                exit_code::HOST_UNSUITABLE
            }
            Ok(()) => 0,
            Err(error) => trial.fail_step(&error),
        };
        // The trial runs even after a failed host check. Keeping the highest code stops its success from hiding that.
        code = code.max(trial_code);
        if args.full {
            code = code.max(Box::pin(trial.run_features(image, args)).await);
        }
        // Users are asked to attach this table to bug reports, so it begins with the version.
        rows.insert(0, own_version());
        rows.extend(trial.rows);
    }

    Ok(code.max(finish_output(match args.output.output {
        Format::Text => print_table(&rows),
        Format::Json => render::json(&rows),
    })))
}

/// `Missing` is the verdict of a failed check or step.
fn has_failure(rows: &[DoctorRow]) -> bool {
    rows.iter().any(|row| row.verdict == Verdict::Missing)
}

fn own_version() -> DoctorRow {
    let os = std::env::consts::OS;
    let arch = std::env::consts::ARCH;

    // macOS has no such file, but its version is in a row of its own.
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let detail = format!("{} on {arch} {os} {kernel}", env!("CARGO_PKG_VERSION")).trim().to_owned();
    DoctorRow { name: "fleetbox", verdict: Verdict::Good, detail, fix: None, seconds: None }
}

fn print_table(rows: &[DoctorRow]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    for row in rows {
        let time = row.seconds.map_or_default(|seconds| format!("{seconds:.1} s: "));
        writeln!(out, "{:<16} {:<8} {time}{}", row.name, row.verdict.as_str(), row.detail)?;
        if let Some(fix) = &row.fix {
            writeln!(out, "{:<16} {:<8} {fix}", "", "fix:")?;
        }
    }
    Ok(())
}

fn configure_vm(vm: VmBuilder, image: &str, strict: bool) -> VmBuilder {
    let vm = vm.image(image).memory_mib(MEMORY_MIB).ephemeral(true);
    if strict { without_fallback(vm) } else { vm }
}

/// The rows of the finished steps, and when the current step began.
struct Trial {
    rows: Vec<DoctorRow>,
    step_began: Instant,
}

impl Trial {
    /// Runs the basic steps. A step that only gets a wrong result adds a `Missing` row, and the trial goes on. An error
    /// from the library ends it, because the later steps need the same VMs. Those are then left behind, but they are
    /// ephemeral, and disappear when this process ends.
    async fn run(&mut self, image: &str, strict: bool) -> Result<(), Error> {
        use Verdict::{Good, Limited, Missing};
        let display = ProgressDisplay::new();
        let random = RandomState::new().hash_one(0) as u32;
        let configure = |vm| configure_vm(vm, image, strict);

        // Steps `boot` and `stop` use a VM that boots from scratch.
        // The letter after the random part keeps an all-digit name from being read as a member of the cluster `doctor`.
        let cold = configure(Vm::builder(format!("doctor-{random:08x}x")));
        let cold = cold.on_progress(display.sink("boot")).start().await?;
        let backend = cold.info().await?.backend;
        // The fake backend, which fleetbox's own tests use, imitates a VM without running a guest OS.
        let has_guest = backend != Backend::Fake;
        let versions =
            if has_guest { cold.ssh(VERSIONS_SCRIPT).await? } else { "no guest".to_owned() };
        self.finish_step(Good, &format!("{image} on {backend}: {}", versions.replace('\n', "; ")));

        // `stop_within` also succeeds if it has to cut the power, so only the elapsed time shows what happened.
        cold.stop_within(waits::DOCTOR_STOP).await?;
        if self.step_began.elapsed() < waits::DOCTOR_STOP {
            self.finish_step(Good, "the guest shut down on request");
        } else {
            self.finish_step(Missing, "the guest did not shut down, so its power was cut");
        }
        cold.destroy().await?;

        // Step `fork` starts two VMs from a golden snapshot, which is a cached snapshot of a first boot. All later
        // steps use them.
        let forks =
            Cluster::builder(format!("doctor-{random:08x}y")).size(2).every(configure).warm(true);
        let forks = forks.on_progress(display.cluster_sink()).start().await?;

        // The second member is the harder case, because its address differs from the one in the snapshot.
        let peer = &forks[0];
        let vm = &forks[1];
        let stages = vm.timings().stages();

        // Only a real boot goes through the firmware. The stages before the restore may include making the snapshot, so
        // they do not count.
        let is_restored = stages.iter().all(|(stage, _)| *stage != Stage::Firmware);
        let from_restore = stages.iter().skip_while(|(stage, _)| *stage != Stage::Restore);
        let restore_s: f64 = from_restore.map(|(_, time)| time.as_secs_f64()).sum();
        if is_restored {
            self.finish_step(
                Good,
                &format!("two warm starts; restore and login took {restore_s:.1} s"),
            );
        } else {
            self.finish_step(
                Limited,
                "warm starts fell back to booting; see standard error for the reason",
            );
        }

        // Step `cluster`. The later step `health` searches the logs from this point on.
        let mark = vm.health_mark().await?;
        if has_guest {
            let connect = format!("timeout 60 bash -c 'head -c 4 </dev/tcp/{}/22'", vm.name());
            peer.ssh(&connect).await?;
            self.finish_step(Good, "one VM reached the other by name");
        } else {
            self.finish_step(Limited, "VMs without a guest OS have no network");
        }

        vm.on_progress(display.sink("reboot"));
        vm.reboot().await?;
        self.finish_step(Good, "the guest responded after a reboot");

        match vm.health(&mark).await?.first() {
            None => self.finish_step(Good, "no problems in the console log or journal"),
            Some(finding) => self.finish_step(Missing, &format!("a test would fail: {finding}")),
        }

        vm.ssh("echo kept > kept && sync").await?;
        vm.on_progress(display.sink("power-cut"));
        vm.power_cut().await?;
        vm.power_on().await?;
        let kept = vm.ssh("cat kept || true").await?;
        forks.destroy().await?;
        match kept.as_str() {
            "kept" => self.finish_step(Good, "the guest booted again with its synced data intact"),
            _ => self.finish_step(Missing, "the guest lost a file that it had synced"),
        }
        Ok(())
    }

    /// Runs the steps of `--full`, and returns their highest exit code. If not even the first boot has worked, they are
    /// all skipped. The result is then 0, because that failure has already set the exit code.
    async fn run_features(&mut self, image: &str, args: &Doctor) -> u8 {
        if self.rows[0].verdict == Verdict::Missing {
            self.skip_until(STEPS.len());
            return 0;
        }
        let display = ProgressDisplay::new();
        let builder = |step: &str| {
            let random = RandomState::new().hash_one(0) as u32;
            configure_vm(Vm::builder(format!("doctor-{random:08x}z")), image, args.strict)
                .on_progress(display.sink(step))
        };
        let lean = self.finish_feature(features::lean(builder("lean")).await);
        let crash = self.finish_feature(features::crash_test(builder("crash-test")).await);
        let container =
            self.finish_feature(features::container(builder("container"), &args.container).await);
        lean.max(crash).max(container)
    }

    /// Adds the row for a step of `--full`, and returns its exit code.
    fn finish_feature(&mut self, result: Result<String, Error>) -> u8 {
        match result {
            Ok(detail) => {
                self.finish_step(Verdict::Good, &detail);
                0
            }
            Err(error) => self.fail_step(&error),
        }
    }

    /// Adds the row for the current step. `detail` may contain guest output, so it is cleaned and shortened.
    fn finish_step(&mut self, verdict: Verdict, detail: &str) {
        let detail = detail.chars().filter(|c| !c.is_control()).take(DETAIL_CHARS_MAX).collect();
        let time = std::mem::replace(&mut self.step_began, Instant::now()).elapsed();
        let seconds = Some((time.as_secs_f64() * 10.0).round() / 10.0);
        self.rows.push(DoctorRow {
            name: STEPS[self.rows.len()],
            verdict,
            detail,
            fix: None,
            seconds,
        });
    }

    /// Adds a failed row for the current step, and skips the remaining basic steps, which depend on it. Returns the
    /// exit code.
    fn fail_step(&mut self, error: &Error) -> u8 {
        report::error(error);
        let step = self.rows.len();
        let mut reasons = vec![error.message().to_owned()];
        reasons.extend(error.causes());
        self.finish_step(Verdict::Missing, &reasons.join(": "));
        self.rows[step].fix = error.hint_text().map(str::to_owned);
        self.skip_until(BASIC_STEPS);
        exit_code::for_error(error)
    }

    /// Marks steps as not tried, until there are `count` rows.
    fn skip_until(&mut self, count: usize) {
        for name in STEPS.iter().take(count).skip(self.rows.len()) {
            let detail = "not tried".to_owned();
            self.rows.push(DoctorRow {
                name,
                verdict: Verdict::Missing,
                detail,
                fix: None,
                seconds: None,
            });
        }
    }
}
