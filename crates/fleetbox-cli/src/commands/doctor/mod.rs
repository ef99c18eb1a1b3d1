//! Owns `doctor`: the checks of the host, and with `--boot` a trial with real VMs, as one table.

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
use crate::{Outcome, render, report, waits};

const MEMORY_MIB: u32 = 1024;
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
/// These steps run without `--full`. Each needs the one before.
const BASIC_STEPS: usize = 7;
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

pub(super) async fn run(args: &Doctor) -> Outcome {
    let row = |host::Check { name, verdict, detail, fix, .. }| DoctorRow {
        name,
        verdict,
        detail,
        fix,
        seconds: None,
    };
    let mut rows: Vec<_> = host::check().await.into_iter().map(row).collect();
    let is_missing = |rows: &[DoctorRow]| rows.iter().any(|row| row.verdict == Verdict::Missing);
    let mut code = if is_missing(&rows) { 3 } else { 0 };
    if let Some(image) = &args.boot {
        let mut trial = Trial { rows: Vec::new(), step_began: Instant::now() };
        let failed = match trial.run(image, args.strict).await {
            Ok(()) if is_missing(&trial.rows) => 4,
            Ok(()) if args.strict && trial.rows.iter().any(|row| row.verdict != Verdict::Good) => 3,
            Ok(()) => 0,
            Err(error) => trial.fail_step(&error),
        };
        code = code.max(failed);
        if args.full {
            code = code.max(Box::pin(trial.run_features(image, args)).await);
        }
        rows.insert(0, own_version());
        rows.extend(trial.rows);
    }
    Ok(code.max(finish_output(match args.output.output {
        Format::Text => print_table(&rows),
        Format::Json => render::json(&rows),
    })))
}

fn own_version() -> DoctorRow {
    let (os, arch) = (std::env::consts::OS, std::env::consts::ARCH);
    // A Mac has no such file, and a row of its own.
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

/// The steps that are done, and when the next one began.
struct Trial {
    rows: Vec<DoctorRow>,
    step_began: Instant,
}

impl Trial {
    /// The VMs are ephemeral, so they go with this process, however it ends.
    async fn run(&mut self, image: &str, strict: bool) -> Result<(), Error> {
        use Verdict::{Good, Limited, Missing};
        let (display, random) = (ProgressDisplay::new(), RandomState::new().hash_one(0) as u32);
        let shape = |vm| configure_vm(vm, image, strict);
        let cold = shape(Vm::builder(format!("doctor-{random:08x}x")));
        let cold = cold.on_progress(display.sink("boot")).start().await?;
        let backend = cold.info().await?.backend;
        let has_guest = backend != Backend::Fake;
        let versions =
            if has_guest { cold.ssh(VERSIONS_SCRIPT).await? } else { "no guest".to_owned() };
        self.finish_step(Good, &format!("{image} on {backend}: {}", versions.replace('\n', "; ")));

        cold.stop_within(waits::DOCTOR_STOP).await?;
        if self.step_began.elapsed() < waits::DOCTOR_STOP {
            self.finish_step(Good, "the guest shut down on request");
        } else {
            self.finish_step(Missing, "the guest did not shut down, so its power was cut");
        }
        cold.destroy().await?;

        let forks =
            Cluster::builder(format!("doctor-{random:08x}y")).size(2).every(shape).warm(true);
        let forks = forks.on_progress(display.cluster_sink()).start().await?;
        // The second member has another address than the VM that was saved.
        let (first, vm) = (&forks[0], &forks[1]);
        let stages = vm.timings().stages();
        let is_restored = stages.iter().all(|(stage, _)| *stage != Stage::Firmware);
        let own = stages.iter().skip_while(|(stage, _)| *stage != Stage::Restore);
        let own_s: f64 = own.map(|(_, time)| time.as_secs_f64()).sum();
        if is_restored {
            self.finish_step(
                Good,
                &format!("two warm starts; restore and login took {own_s:.1} s"),
            );
        } else {
            self.finish_step(
                Limited,
                "warm starts fell back to booting; see standard error for the reason",
            );
        }

        let mark = vm.health_mark().await?;
        if has_guest {
            let dial = format!("timeout 60 bash -c 'head -c 4 </dev/tcp/{}/22'", vm.name());
            first.ssh(&dial).await?;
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

    /// Returns the exit code.
    async fn run_features(&mut self, image: &str, args: &Doctor) -> u8 {
        if self.rows[0].verdict == Verdict::Missing {
            self.skip_until(STEPS.len());
            return 0;
        }
        let display = ProgressDisplay::new();
        let vm = |step: &str| {
            let random = RandomState::new().hash_one(0) as u32;
            configure_vm(Vm::builder(format!("doctor-{random:08x}z")), image, args.strict)
                .on_progress(display.sink(step))
        };
        let lean = self.finish_feature(features::lean(vm("lean")).await);
        let crash = self.finish_feature(features::crash_test(vm("crash-test")).await);
        let container =
            self.finish_feature(features::container(vm("container"), &args.container).await);
        lean.max(crash).max(container)
    }

    fn finish_feature(&mut self, result: Result<String, Error>) -> u8 {
        match result {
            Ok(detail) => {
                self.finish_step(Verdict::Good, &detail);
                0
            }
            Err(error) => self.fail_step(&error),
        }
    }

    /// Ends the current step. The detail may have a guest's words.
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

    /// Ends the current step with that error, and skips the steps that need it. Returns the exit code.
    fn fail_step(&mut self, error: &Error) -> u8 {
        report::error(error);
        let step = self.rows.len();
        self.finish_step(
            Verdict::Missing,
            &[vec![error.message().to_owned()], error.causes()].concat().join(": "),
        );
        self.rows[step].fix = error.hint_text().map(str::to_owned);
        self.skip_until(BASIC_STEPS);
        crate::code_of(error)
    }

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
