//! The result of a health check: a [`Finding`] for each problem in a guest's logs, and the kinds of problem
//! ([`Ailment`]). The methods here rate how serious a finding is.

use std::fmt;
use std::time::SystemTime;

use crate::base::words::words;

words! {
    /// The kind of problem in a [`Finding`]. `Display` gives a short description.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    #[non_exhaustive]
    pub enum Ailment {
        /// The kernel panicked.
        Panic = "panic" => "kernel panic",
        /// The kernel accessed a bad address or ran a bad instruction.
        Oops = "oops" => "kernel oops",
        /// A check inside the kernel failed: `BUG`, `WARNING`, lockdep, a sanitizer, kmemleak or a `KUnit` test.
        Bug = "bug" => "a bug in the kernel",
        /// A CPU was stuck in the kernel for too long.
        SoftLockup = "soft-lockup" => "a processor locked up",
        /// A task was blocked in the kernel for too long.
        HungTask = "hung-task" => "a task hung in the kernel",
        /// The kernel killed a process because memory ran out.
        OomKill = "oom-kill" => "out of memory, a process was killed",
        /// A process crashed.
        Segfault = "segfault" => "a process crashed",
        /// A unit failed.
        FailedUnit = "failed-unit" => "a unit failed",
        /// systemd skipped a unit to break an ordering cycle.
        OrderingCycle = "ordering-cycle" => "an ordering cycle of units",
        /// A disk failed to read or write.
        IoError = "io-error" => "an I/O error",
        /// A file system became read-only because of an error.
        ReadOnly = "read-only" => "a file system went read-only",
        /// The guest's logs could not be read in full, so it is not known to be healthy.
        Unreadable = "unreadable" => "its health is unknown",
        /// The VM's [container](crate::VmBuilder::container) has exited.
        ContainerExit = "container-exit" => "its container died",
        /// The kernel logged a stack trace or a critical message of no known kind. Only a strict test fails for it.
        KernelReport = "kernel-report" => "a kernel report",
        /// The guest runs another build in place of the VM's [kernel](crate::VmBuilder::kernel) or one of its
        /// [modules](crate::VmBuilder::modules). [`Vm::health`](crate::Vm::health) does not check this; a test does.
        WrongBuild = "wrong-build" => "the wrong build runs",
        /// The VM was reset, although neither its kernel nor fleetbox asked for that. Only a strict test fails for it.
        UnexpectedReset = "unexpected-reset" => "an unexpected reset",
    }

    /// The stable name of this kind, in kebab-case.
    ///
    /// ```
    /// assert_eq!(fleetbox::Ailment::OomKill.as_str(), "oom-kill");
    /// ```
    pub fn as_str;
}

impl Ailment {
    /// Whether the kernel follows this problem with a call trace.
    pub(super) fn has_trace(self) -> bool {
        matches!(
            self,
            Self::Panic
                | Self::Oops
                | Self::Bug
                | Self::SoftLockup
                | Self::HungTask
                | Self::KernelReport
        )
    }
}

/// A problem in a guest, found by [`Vm::health`](crate::Vm::health). `Display` formats it on one line.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// let mark = vm.health_mark().await?;
/// vm.ssh("sudo modprobe dummy").await?;
/// for finding in vm.health(&mark).await? {
///     eprintln!("{finding}\n{}", finding.trace);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The VM's [label](crate::Vm::label).
    pub vm: String,
    /// The kind of problem.
    pub ailment: Ailment,
    /// The guest's log message, without its timestamp and with control characters escaped.
    pub line: String,
    /// When the problem occurred, if that can be determined from the guest's clocks.
    pub at: Option<SystemTime>,
    /// The kernel report that this line belongs to, such as registers and a call trace. Empty if there is none.
    pub trace: String,
}

impl Finding {
    /// Whether this is a panic, an oops, a `BUG`, a sanitizer report or a wrong build, as opposed to a `WARNING` or a
    /// problem in user space.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm, mark: fleetbox::HealthMark) -> fleetbox::Result<()> {
    /// assert!(!vm.health(&mark).await?.iter().any(fleetbox::Finding::is_kernel_failure));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn is_kernel_failure(&self) -> bool {
        match self.ailment {
            Ailment::Panic | Ailment::Oops | Ailment::WrongBuild => true,
            // The kernel reports a stalled work queue as a BUG, but a busy host is enough to cause one.
            Ailment::Bug => {
                !self.line.contains("WARNING") && !self.line.contains("workqueue lockup")
            }
            _ => false,
        }
    }

    /// Whether the finding counts even if it occurred while the guest was booting. Unlike `is_kernel_failure`, this
    /// includes kernel warnings, unknown reports and resets, but not panics or wrong builds. Lockups and stalls do not
    /// count, because a busy host often causes them in a boot. Nor do failed units, which the test has not started.
    pub(crate) fn counts_during_boot(&self) -> bool {
        let is_kernel_report_or_reset = matches!(
            self.ailment,
            Ailment::Oops | Ailment::Bug | Ailment::KernelReport | Ailment::UnexpectedReset
        );
        is_kernel_report_or_reset && !self.line.contains("workqueue lockup")
    }
}

/// Ignores the trace and the timestamp, which is only an estimate.
impl PartialEq for Finding {
    fn eq(&self, other: &Self) -> bool {
        self.vm == other.vm && self.ailment == other.ailment && self.line == other.line
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.vm, self.ailment, self.line)
    }
}
