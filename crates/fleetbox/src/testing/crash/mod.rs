//! Owns [`CrashTest`]: its settings and its course. `record` runs the workload, `states` lists its crashes, `checker` judges
//! one in a fork, `hunt` finds and shrinks the first that fails, and `replay` returns to it.

mod checker;
mod hunt;
mod page;
mod record;
mod replay;
mod report;
mod states;

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use self::checker::Checkers;
use self::hunt::Hunt;
pub use self::replay::CrashReplay;
pub use self::report::{CrashFailure, CrashFinding, CrashReport, LostBlock};
use self::states::Subsets;
use super::trial::{self, Narrator};
use crate::api::health::check::{AllowedHealth, HealthCheck};
use crate::api::vm::Vm;
use crate::api::vm::recording::Marks;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::Output;
use crate::base::words::{Worded, words};
use crate::model::crash::{CrashState, FindingRecord, recording_bytes};
use crate::model::disk::Disk;
use crate::model::impairment::DiskImpairment;

/// The name of the extra disk, and where guests mount it.
const DISK: &str = "crash-test";
const DIR: &str = "/data";
const SUBSETS_MAX: usize = 100;
const FORKS_MAX: usize = 256;

type CrashCheck<'a> = &'a dyn Fn(Vm, Vec<String>) -> LocalBoxFuture<'a, Result<()>>;

words! {
    /// The file system of a [`CrashTest`]. The guest needs its `mkfs`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum FileSystem {
        /// ext4, from the package `e2fsprogs`.
        Ext4 = "ext4",
        /// XFS, from the package `xfsprogs`.
        Xfs = "xfs",
        /// btrfs, from the package `btrfs-progs`.
        Btrfs = "btrfs",
    }

    /// Its name for `mount`.
    pub fn as_str;
}

impl std::str::FromStr for FileSystem {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            Error::refused(format!("{text:?} is no known file system"), "use ext4, xfs or btrfs")
        })
    }
}

/// Finds writes that a power cut loses. It records one run of a workload on a new disk at `/data`, and checks in forks the
/// states in which a power cut at each flush and each [mark](Marks) may leave that disk.
///
/// ```no_run
/// # use fleetbox::{Result, Vm, testing::CrashTest};
/// #[fleetbox::test(disk_slots = 1)]
/// async fn a_saved_file_stays(vm: Vm) -> Result<()> {
///     let report = CrashTest::new().run(
///         &vm,
///         async |vm| vm.ssh("echo old > /data/file").await.map(drop),
///         async |vm, marks| {
///             vm.ssh("cd /data && echo new > next && sync next && mv next file").await?;
///             marks.add("saved").await
///         },
///         async |vm, marks| {
///             assert!(marks.is_empty() || vm.ssh("cat /data/file").await? == "new");
///             Ok(())
///         },
///     );
///     report.await?.assert_passed();
///     Ok(())
/// }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens until `run`"]
pub struct CrashTest {
    file_system: FileSystem,
    mount_options: String,
    size: String,
    limit_mib: u32,
    flush_delay: Option<Duration>,
    subsets: Subsets,
    states_max: usize,
    time_max: Duration,
    forks: usize,
    fresh_forks: bool,
    timeout: Duration,
    check_timeout: Duration,
    allowed: Vec<String>,
    check_line: Option<String>,
    narrator: Narrator,
}

impl Default for CrashTest {
    fn default() -> Self {
        Self::new()
    }
}

impl CrashTest {
    /// A test with the default settings.
    pub fn new() -> Self {
        Self {
            file_system: FileSystem::Ext4,
            mount_options: "defaults".to_owned(),
            size: "1G".to_owned(),
            limit_mib: 256,
            flush_delay: None,
            subsets: Subsets { count: 4, seed: 0, by_sector: false },
            states_max: usize::MAX,
            time_max: Duration::MAX,
            forks: std::thread::available_parallelism().map_or(1, usize::from).min(8),
            fresh_forks: false,
            timeout: Duration::from_mins(10),
            check_timeout: Duration::from_mins(2),
            allowed: Vec::new(),
            check_line: None,
            narrator: Narrator::of_test(),
        }
    }

    /// Sets the file system. Default: ext4.
    pub fn file_system(mut self, file_system: FileSystem) -> Self {
        self.file_system = file_system;
        self
    }

    /// Sets the options of `mount -o`. Default: `defaults`.
    pub fn mount_options(mut self, options: impl Into<String>) -> Self {
        self.mount_options = options.into();
        self
    }

    /// Sets the size of the disk, as for [`Disk::blank`](crate::Disk::blank). Default: `1G`.
    pub fn size(mut self, size: impl Into<String>) -> Self {
        self.size = size.into();
        self
    }

    /// Limits the recording to 1 to 1024 MiB. Default: 256.
    pub fn limit_mib(mut self, limit_mib: u32) -> Self {
        self.limit_mib = limit_mib;
        self
    }

    /// Delays each flush of the workload, which shows a program that answers while its flush still runs. Default: no delay.
    pub fn flush_delay(mut self, delay: Duration) -> Self {
        self.flush_delay = Some(delay);
        self
    }

    /// Sets how many subsets of the unflushed blocks are drawn at each point, at most 100. Default: 4.
    pub fn subsets(mut self, count: usize) -> Self {
        self.subsets.count = count;
        self
    }

    /// Sets the seed of those subsets. Default: 0.
    pub fn seed(mut self, seed: u64) -> Self {
        self.subsets.seed = seed;
        self
    }

    /// Tears writes at sectors of 512 bytes. Default: at blocks of 4 KiB.
    pub fn by_sector(mut self, by_sector: bool) -> Self {
        self.subsets.by_sector = by_sector;
        self
    }

    /// Checks only the first so many states. Default: all.
    pub fn max_states(mut self, states: usize) -> Self {
        self.states_max = states;
        self
    }

    /// Begins no further state after this time of checking. Default: no limit.
    pub fn max_time(mut self, time: Duration) -> Self {
        self.time_max = time;
        self
    }

    /// Sets how many forks check side by side, as far as memory allows. Default: one for each core, at most 8.
    pub fn forks(mut self, forks: usize) -> Self {
        self.forks = forks;
        self
    }

    /// Gives each state a fork of its own, for a check that changes files outside `/data`. Default: a fork checks one state
    /// after another until a check leaves a process behind; a failure counts once a new fork has shown it.
    pub fn fresh_forks(mut self, fresh: bool) -> Self {
        self.fresh_forks = fresh;
        self
    }

    /// Sets the timeout of the set-up, and that of the workload. Default: 10 minutes.
    pub fn workload_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the timeout of mounting and checking one state, after which it has failed. Default: 2 minutes.
    pub fn check_timeout(mut self, timeout: Duration) -> Self {
        self.check_timeout = timeout;
        self
    }

    /// Does [`Test::allow_health`](super::Test::allow_health) for the forks.
    pub fn allow_health(mut self, pattern: impl Into<String>) -> Self {
        self.allowed.push(pattern.into());
        self
    }

    /// Gives the lines of progress to `f`. Default: they go to standard error.
    pub fn on_progress(mut self, f: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.narrator = Narrator::new(f);
        self
    }

    /// Runs the set-up and the workload in `vm`, which needs a free [disk slot](crate::VmBuilder::disk_slots) and cannot be
    /// [reverted](Vm::revert) afterwards. The set-up must leave no process that uses `/data`.
    ///
    /// The check gets a fork of the machine as the set-up has left it, with a crash state at `/data`, and the marks before
    /// the crash. It fails by an error or a panic. It must accept a disk that has more than the marks say.
    ///
    /// If `FLEETBOX_REPLAY` names a finding, only the check runs, on that state.
    ///
    /// # Errors
    /// A finding is no error. [`ErrorKind::InvalidSpec`] for an invalid setting, a workload that writes nothing or outgrows
    /// the recording, and a check that fails without a crash; [`ErrorKind::TimedOut`]; the errors of set-up and workload, and
    /// of [`Vm::attach_disk`] and [`Vm::snapshot`].
    pub async fn run(
        self,
        vm: &Vm,
        setup: impl AsyncFnOnce(&Vm) -> Result<()>,
        workload: impl AsyncFnOnce(&Vm, &Marks) -> Result<()>,
        check: impl AsyncFn(&Vm, &[String]) -> Result<()>,
    ) -> Result<CrashReport> {
        let (marks, check) = (Marks::of(vm, DISK, DIR), &check);
        let check: CrashCheck<'_> = &|vm, marks| Box::pin(async move { check(&vm, &marks).await });
        let (setup, workload) = (async { setup(vm).await }, async { workload(vm, &marks).await });
        Box::pin(self.conduct(vm, Box::pin(setup), Box::pin(workload), check)).await
    }

    /// [`CrashTest::run`] with three commands, which `sh -e` runs in `/data`. The workload makes marks as in
    /// [`Marks::shell`]. The check has them on its standard input, one in each line.
    ///
    /// # Errors
    /// Those of [`CrashTest::run`].
    pub async fn run_shell(
        self,
        vm: &Vm,
        setup: &str,
        workload: &str,
        check: &str,
    ) -> Result<CrashReport> {
        let test = Self { check_line: Some(check.to_owned()), ..self };
        test.run(
            vm,
            async |vm| shell(vm, setup, &[]).await,
            async |_, marks| marks.shell(workload).await,
            async |vm, marks| shell(vm, check, marks).await,
        )
        .await
    }

    /// Checks the settings, as [`CrashTest::run`] does first.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`].
    pub fn validate(&self) -> Result<()> {
        for (what, count, least, most) in
            [("subsets", self.subsets.count, 0, SUBSETS_MAX), ("forks", self.forks, 1, FORKS_MAX)]
        {
            if !(least..=most).contains(&count) {
                return Err(Error::refused(
                    format!("a crash test cannot have {count} {what}"),
                    format!("give {least} to {most}"),
                ));
            }
        }
        if self.flush_delay.is_some() {
            crate::api::vm::disk::check(&DiskImpairment {
                flush_delay: self.flush_delay,
                ..DiskImpairment::default()
            })?;
        }
        recording_bytes(self.limit_mib)?;
        crate::model::disk::check(&[Disk::blank(DISK, &self.size)])?;
        AllowedHealth::new(&self.allowed).map(drop)
    }

    async fn conduct(
        &self,
        vm: &Vm,
        setup: LocalBoxFuture<'_, Result<()>>,
        workload: LocalBoxFuture<'_, Result<()>>,
        check: CrashCheck<'_>,
    ) -> Result<CrashReport> {
        self.validate()?;
        if let Some(name) = env::text(env::REPLAY)? {
            return CrashReplay::on(vm.engine(), &name).await?.check(check).await;
        }
        let allowed = AllowedHealth::new(&self.allowed)?;
        let health = HealthCheck::of_kernel(vm, &allowed).await?;
        record::prepare(self, vm, setup).await?;
        self.narrator.say("saving the machine");
        let (name, _claim) = trial::claim(vm.engine(), "crash").await?;
        let snapshot = vm.snapshot(name.as_str()).await?;
        let hunted = async {
            let events = record::workload(self, vm, &name, workload).await?;
            record::check_health(self, &allowed.unexpected(&health.findings().await?))?;
            let uncrashed = CrashReplay {
                finding: FindingRecord {
                    format: FindingRecord::FORMAT,
                    state: CrashState::whole(events.len(), self.subsets.by_sector),
                    file_system: self.file_system.to_string(),
                    mount_options: self.mount_options.clone(),
                    check: self.check_line.clone(),
                    allowed: self.allowed.clone(),
                    check_timeout: self.check_timeout,
                },
                snapshot: snapshot.clone(),
                name,
                events,
            };
            let checkers = Checkers::new(&uncrashed, check, self.fresh_forks)?;
            let report = Box::pin(Hunt::new(self, &checkers).run()).await;
            checkers.close().await;
            report
        };
        let report = hunted.await;
        if !report.as_ref().is_ok_and(|report| report.finding.is_some()) {
            trial::discard(&snapshot);
        }
        report
    }
}

/// Runs a user's command with these lines as its input.
async fn shell(vm: &Vm, line: &str, input: &[String]) -> Result<()> {
    let input: String = input.iter().flat_map(|line| [line, "\n"]).collect();
    let mut command = vm.command("sh");
    command.args(["-c", r#"exec 2>&1; cd "$1" && set -e && eval "shift 2; $2""#, "sh", DIR, line]);
    told(&command.stdin_bytes(input).output().await?)
}

/// The error has the end of the output, and not the text of the script.
fn told(output: &Output) -> Result<()> {
    if output.status.success() {
        return Ok(());
    }
    let text = output.stdout_text() + &output.stderr_text();
    let error =
        Error::new(ErrorKind::CommandFailed, format!("the command ended with {}", output.status));
    Err(if text.is_empty() {
        error
    } else {
        error.detail(&text[text.ceil_char_boundary(text.len().saturating_sub(2000))..])
    })
}
