//! Owns the verdict of `run` and `runner`: the program's exit code, combined with the guest's health.

use fleetbox::__private::{
    AllowedHealth, HealthCheck, fails_kernel_check, health_report, keep_console,
};
use fleetbox::{Error, Finding, Vm};

use crate::args::start::Health;
use crate::{Outcome, report};

/// The exit code if the program has succeeded in an unhealthy guest. Other commands use it for guest failures too.
pub(super) const UNHEALTHY: u8 = 4;
pub(super) const INCONCLUSIVE: u8 = 5;
/// As with timeout(1).
pub(super) const TIMED_OUT: u8 = 124;
pub(super) const NOT_RUN: u8 = 255;

/// The findings that turn a success into a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailOn {
    Nothing,
    KernelFailure,
    Anything,
}

pub(super) struct HealthPolicy {
    allowed: AllowedHealth,
    fail_on: FailOn,
}

impl HealthPolicy {
    /// Reports an invalid pattern, and then returns `None`.
    pub(super) fn from_args(args: &Health, default: FailOn) -> Option<Self> {
        let allowed = AllowedHealth::new(&args.allow_health).inspect_err(report::error).ok()?;
        let fail_on = if args.strict_health { FailOn::Anything } else { default };
        Some(Self { allowed, fail_on })
    }

    /// Runs the work, and reports the guest's problems. Its console log is then kept under `name`.
    pub(super) async fn run_and_check(
        &self,
        vm: &Vm,
        name: &str,
        work: impl Future<Output = Outcome>,
    ) -> Outcome {
        let check = Box::pin(self.begin(vm)).await?;
        let outcome = if check.crash_at_boot().is_some() && self.fail_on != FailOn::Nothing {
            report::warning("the command is not run, because a module crashed during the boot");
            Ok(UNHEALTHY)
        } else {
            work.await.inspect_err(report::error)
        };
        let code = *outcome.as_ref().unwrap_or(&NOT_RUN);

        let can_fail = code == 0 && self.fail_on != FailOn::Nothing;
        let findings = async {
            if can_fail { check.findings().await } else { check.findings_at_hand().await }
        };
        let mut findings = tokio::select! {
            findings = findings => match findings {
                Ok(findings) => self.allowed.unexpected(&findings),
                Err(e) if can_fail => return Err(e),
                Err(e) => {
                    report::warning(&format!("cannot check the guest's health: {e}"));
                    return Ok(code);
                }
            },
            () = crate::interrupted() => return Ok(130),
        };
        if let Err(error) = &outcome {
            // The error has already shown the panic's trace.
            let shown = error.detail_text().unwrap_or_default();
            findings.retain(|it| !shown.contains(&it.line));
        }

        let is_unhealthy = findings.iter().any(|finding| self.fails_on(finding));
        let problems = format!("the guest has problems:\n{}", health_report(&findings));
        if is_unhealthy {
            report::failed_with_kind("unhealthy", &problems);
            report::hint("if they are expected, ignore them with --allow-health PATTERN");
        } else if !findings.is_empty() {
            report::warning(&problems);
        }
        let unused = HealthCheck::unused_modules(std::iter::once(&check)).filter(|_| code == 0);
        for warning in check.build_warnings().iter().chain(&unused) {
            report::warning(warning);
        }
        if outcome.is_err() || !findings.is_empty() {
            match keep_console(vm, name).await {
                Ok(path) => eprintln!("console log: {}", path.display()),
                Err(e) => report::warning(&format!("cannot save the console log: {}", e.report())),
            }
        }
        Ok(if code == 0 && is_unhealthy { UNHEALTHY } else { code })
    }

    async fn begin(&self, vm: &Vm) -> Result<HealthCheck, Error> {
        if self.fail_on == FailOn::Anything {
            HealthCheck::begin(vm, &self.allowed).await?.including_boot().await
        } else {
            // Reading the journal twice would cost an emulated guest as much as its start.
            HealthCheck::of_kernel(vm, &self.allowed).await?.including_risky_boot().await
        }
    }

    fn fails_on(&self, finding: &Finding) -> bool {
        match self.fail_on {
            FailOn::Nothing => false,
            FailOn::KernelFailure => fails_kernel_check(finding),
            FailOn::Anything => true,
        }
    }
}
