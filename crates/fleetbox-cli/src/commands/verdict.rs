//! Decides the result of `run` and `runner`, by combining the program's exit code with a health check of the guest.
//!
//! A program can succeed although it has made the kernel oops, or has crashed another process. The health check
//! searches the guest's logs for such problems, and returns a `Finding` for each. The [`HealthPolicy`] says which of
//! them turn a success into a failure. The others are only warnings.

use fleetbox::__private::{
    AllowedHealth, HealthCheck, fails_kernel_check, health_report, keep_console,
};
use fleetbox::{Error, Finding, Vm};

use crate::args::start::Health;
use crate::{Outcome, exit_code, report};

/// The health problems that turn a success into a failure.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailOn {
    Nothing,
    /// A panic, an oops, a BUG or a sanitizer report, another build of the kernel or a module than the user gave, or
    /// logs that cannot be read.
    KernelFailure,
    /// Also the lesser problems, such as a kernel WARNING, a crashed process or a failed unit.
    Anything,
}

pub(super) struct HealthPolicy {
    /// The problems that `--allow-health` ignores.
    allowed: AllowedHealth,
    fail_on: FailOn,
}

impl HealthPolicy {
    /// `default` applies without `--strict-health`. If a pattern is invalid, this reports that and returns `None`.
    pub(super) fn from_args(args: &Health, default: FailOn) -> Option<Self> {
        let allowed = AllowedHealth::new(&args.allow_health).inspect_err(report::error).ok()?;
        let fail_on = if args.strict_health { FailOn::Anything } else { default };
        Some(Self { allowed, fail_on })
    }

    /// Runs the work, reports the guest's problems, and returns the exit code. If anything went wrong, the guest's
    /// console log is saved under `log_name`.
    pub(super) async fn run_and_check(
        &self,
        vm: &Vm,
        log_name: &str,
        work: impl Future<Output = Outcome>,
    ) -> Outcome {
        let check = Box::pin(self.begin(vm)).await?;
        // After a module has crashed while it was loaded, `modprobe` would wait for it forever.
        let outcome = if check.crash_at_boot().is_some() && self.fail_on != FailOn::Nothing {
            report::warning("the command is not run, because a module crashed during the boot");
            Ok(exit_code::GUEST_FAILED)
        } else {
            // An error does not end this function, because the guest's logs may explain it.
            work.await.inspect_err(report::error)
        };
        let code = *outcome.as_ref().unwrap_or(&exit_code::NO_RESULT);

        // Only wait long for the guest's answer, and insist on one, if it can change the exit code.
        let decides_result = code == 0 && self.fail_on != FailOn::Nothing;
        let search = async {
            if decides_result {
                check.findings().await
            } else {
                check.findings_with_short_wait().await
            }
        };
        let found = tokio::select! {
            found = search => found,
            () = crate::interrupted() => return Ok(exit_code::INTERRUPTED),
        };
        let mut findings = match found {
            Ok(findings) => self.allowed.unexpected(&findings),
            Err(e) if decides_result => return Err(e),
            Err(e) => {
                report::warning(&format!("cannot check the guest's health: {e}"));
                return Ok(code);
            }
        };
        if let Err(error) = &outcome {
            // If the work failed because of a kernel panic, its error has already shown the trace.
            let shown = error.detail_text().unwrap_or_default();
            findings.retain(|finding| !shown.contains(&finding.line));
        }

        let is_unhealthy = findings.iter().any(|finding| self.fails_on(finding));
        let problems = format!("the guest has problems:\n{}", health_report(&findings));
        if is_unhealthy {
            report::failed_with_kind("unhealthy", &problems);
            report::hint("if they are expected, ignore them with --allow-health PATTERN");
        } else if !findings.is_empty() {
            report::warning(&problems);
        }
        // These say that the guest has loaded another build of one of the user's modules, which may be on purpose.
        for warning in &check.build_warnings() {
            report::warning(warning);
        }

        // A success may mean nothing if the user's kernel modules were never loaded.
        if code == 0
            && let Some(warning) = HealthCheck::unused_modules(std::iter::once(&check))
        {
            report::warning(&warning);
        }

        if outcome.is_err() || !findings.is_empty() {
            match keep_console(vm, log_name).await {
                Ok(path) => eprintln!("console log: {}", path.display()),
                Err(e) => report::warning(&format!("cannot save the console log: {}", e.report())),
            }
        }
        // If the program has failed, its own code is passed on, whatever the guest's health.
        Ok(if code == 0 && is_unhealthy { exit_code::GUEST_FAILED } else { code })
    }

    async fn begin(&self, vm: &Vm) -> Result<HealthCheck, Error> {
        if self.fail_on == FailOn::Anything {
            HealthCheck::begin(vm, &self.allowed).await?.including_boot().await
        } else {
            // Watch only the kernel. The full check reads the journal before and after the work, which takes an
            // emulated guest as long as its start. `including_risky_boot` scans the boot's log now if it may have
            // survived a crash of one of the user's modules.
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
