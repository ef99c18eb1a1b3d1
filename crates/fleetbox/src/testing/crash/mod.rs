//! Owns [`CrashTest`] and its settings. `pipeline` runs these stages:
//!
//! | stage | file |
//! |---|---|
//! | make the disk, run the setup, save the VM | `prepare`, `saved` |
//! | record the workload, once for each model | `record`, `marks` |
//! | test the test | `controls` |
//! | enumerate the states, and order them | `states`, `order` |
//! | check each in isolation, and confirm a failure | `search`, `forks` |
//! | shrink it | `minimize` |
//! | explain it | `explain`, `causes`, `text`, `page` |
//!
//! The work inside guests is done by the Python package in `guest/`, through `agent`.

mod agent;
mod causes;
mod controls;
mod explain;
mod files;
mod finding;
mod forks;
mod layout;
mod marks;
mod minimize;
mod order;
mod page;
mod pipeline;
mod prepare;
mod record;
mod replay;
mod report;
mod saved;
mod search;
mod shell;
mod states;
mod text;

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

pub use self::finding::{CrashFailure, CrashFinding, DifferingFile, FileDifference, LostBlock};
pub use self::marks::Marks;
pub use self::replay::CrashReplay;
pub use self::report::{
    CrashOutcome, CrashReport, CrashWarning, CrashWarningKind, ModelCoverage, UnrepeatedFailure,
};
use super::trial::ProgressReporter;
use crate::api::health::check::AllowedHealth;
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::words::{Worded, words};
use crate::model::crash::{
    CrashModel, CrashState, FindingRecord, check_mount_point, recording_bytes,
};
use crate::model::disk::Disk;
use crate::model::impairment::DiskImpairment;

/// The name of the extra disk.
const DISK: &str = "crash-test";
const SUBSETS_MAX: usize = 100;
const FORKS_MAX: usize = 256;
const DEFAULT_MODELS: [CrashModel; 3] =
    [CrashModel::Lazy, CrashModel::Eager, CrashModel::Reordered];

type CrashWorkload<'a> = &'a dyn Fn(Vm, Marks) -> LocalBoxFuture<'a, Result<()>>;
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

/// Tests crash consistency. It records a workload on a new disk at `/data`, and checks in forks the states in which a power cut
/// may leave that disk. [Marks] tell the check what the program had acknowledged by then.
///
/// ```no_run
/// # use fleetbox::{Result, Vm, testing::CrashTest};
/// #[fleetbox::test(disk_slots = 1)]
/// async fn a_saved_file_stays(vm: Vm) -> Result<()> {
///     let report = CrashTest::new().strict(true).run_all(
///         &vm,
///         async |vm| vm.ssh("echo old > /data/file").await.map(drop),
///         async |vm, marks| {
///             vm.ssh("cd /data && echo new > next && sync next && mv next file && sync .").await?;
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
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct CrashTest {
    file_system: FileSystem,
    mount_point: Option<String>,
    mount_options: String,
    size: String,
    limit_mib: u32,
    flush_delay: Option<Duration>,
    models: Option<Vec<CrashModel>>,
    is_portable: bool,
    /// The workload cannot be repeated.
    runs_once: bool,
    is_strict: bool,
    allowed_outside: Vec<String>,
    subsets: usize,
    seed: u64,
    by_sector: bool,
    states_max: usize,
    time_max: Duration,
    forks: usize,
    fresh_forks: bool,
    timeout: Duration,
    check_timeout: Duration,
    allowed: Vec<String>,
    check_line: Option<String>,
    progress: ProgressReporter,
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
            mount_point: None,
            mount_options: "defaults".to_owned(),
            size: "1G".to_owned(),
            limit_mib: 256,
            flush_delay: None,
            models: None,
            is_portable: false,
            runs_once: false,
            is_strict: false,
            allowed_outside: Vec::new(),
            subsets: 4,
            seed: 0,
            by_sector: false,
            states_max: usize::MAX,
            time_max: Duration::MAX,
            forks: std::thread::available_parallelism().map_or(1, usize::from).min(8),
            fresh_forks: false,
            timeout: Duration::from_mins(10),
            check_timeout: Duration::from_mins(2),
            allowed: Vec::new(),
            check_line: None,
            progress: ProgressReporter::of_test(),
        }
    }

    /// Sets the file system. Default: ext4.
    pub fn file_system(mut self, file_system: FileSystem) -> Self {
        self.file_system = file_system;
        self
    }

    /// Mounts the disk at this directory, such as `/var/lib/postgresql`. The directory's files, owner and mode are copied to the
    /// disk. No process may be using it. Default: an empty `/data`.
    pub fn mount_point(mut self, path: impl Into<String>) -> Self {
        self.mount_point = Some(path.into());
        self
    }

    /// Sets the models under which the workload is recorded. Default: lazy, eager and reordered.
    pub fn models(mut self, models: impl IntoIterator<Item = CrashModel>) -> Self {
        self.models = Some(models.into_iter().collect());
        self
    }

    /// Adds [`CrashModel::Portable`], which finds bugs that a default ext4 hides. Default: off.
    pub fn portable(mut self, is_portable: bool) -> Self {
        self.is_portable = is_portable;
        self
    }

    /// Makes any [warning](CrashReport::warnings) fail [`CrashReport::assert_passed`]. Use it in CI. Default: off.
    pub fn strict(mut self, is_strict: bool) -> Self {
        self.is_strict = is_strict;
        self
    }

    /// Lets the workload write to this file or directory outside the recorded disk without a warning.
    pub fn allow_outside(mut self, path: impl Into<String>) -> Self {
        self.allowed_outside.push(path.into());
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

    /// Limits each recording to 1 to 1024 MiB. Default: 256.
    pub fn limit_mib(mut self, limit_mib: u32) -> Self {
        self.limit_mib = limit_mib;
        self
    }

    /// Delays each flush of the workload, which shows a program that answers while its flush still runs. The eager model
    /// ignores it. Default: up to 100 ms in the reordered model, and no delay in the others.
    pub fn flush_delay(mut self, delay: Duration) -> Self {
        self.flush_delay = Some(delay);
        self
    }

    /// Sets how many random subsets are drawn where there are too many unflushed blocks to try all subsets, at most 100. With 0,
    /// unflushed blocks are only lost or kept all together. Default: 4.
    pub fn subsets(mut self, count: usize) -> Self {
        self.subsets = count;
        self
    }

    /// Sets the seed of those subsets. Default: 0.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Tears writes at sectors of 512 bytes. Default: at blocks of 4 KiB.
    pub fn by_sector(mut self, by_sector: bool) -> Self {
        self.by_sector = by_sector;
        self
    }

    /// Checks only this many states, the most telling ones first. Default: all states of the first model, and as many of each
    /// other model, but at least 1,000.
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

    /// Gives each state a new fork, for a check that leaves data in the kernel or in a running server. Default: a fork is used
    /// again if the files, mounts and processes that a check has left can be undone.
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
        self.progress = ProgressReporter::new(f);
        self
    }

    /// Runs the test under every [model](CrashModel).
    ///
    /// The setup runs once in `vm`, which needs a free [disk slot](crate::VmBuilder::disk_slots) and cannot be
    /// [reverted](Vm::revert) afterwards. It must leave no process that uses the disk.
    ///
    /// The workload runs up to once for each model: first in `vm`, then in forks of the setup. It must use the VM that it is
    /// given, and tell the check what it did only through marks.
    ///
    /// The check gets a fork of the setup with a crash state mounted, and the marks before the crash. It fails by an error or a
    /// panic. It must accept a disk that contains more than the marks say. It is also given a disk that it should reject, so a
    /// passing test may print its panic message.
    ///
    /// If `FLEETBOX_REPLAY` names a finding, only the check runs, on that state.
    ///
    /// # Errors
    /// A finding is not an error. [`ErrorKind::InvalidSpec`] for an invalid setting, a workload that writes nothing or outgrows
    /// the first recording, and a check that fails without a crash; [`ErrorKind::TimedOut`]; the errors of the setup and the
    /// workload's first run, and of [`Vm::attach_disk`] and [`Vm::snapshot`].
    pub async fn run_all(
        self,
        vm: &Vm,
        setup: impl AsyncFnOnce(&Vm) -> Result<()>,
        workload: impl AsyncFn(&Vm, &Marks) -> Result<()>,
        check: impl AsyncFn(&Vm, &[String]) -> Result<()>,
    ) -> Result<CrashReport> {
        // Boxed closures keep the pipeline from being compiled again for each test.
        let setup = Box::pin(async { setup(vm).await });
        let workload = &workload;
        let workload: CrashWorkload<'_> =
            &|vm, marks| Box::pin(async move { workload(&vm, &marks).await });
        let check = &check;
        let check: CrashCheck<'_> = &|vm, marks| Box::pin(async move { check(&vm, &marks).await });
        Box::pin(pipeline::run(&self, vm, setup, workload, check)).await
    }

    /// [`CrashTest::run_all`] for a workload that can run only once. It covers one model, by default the lazy one, so it misses
    /// crashes between two system calls. The report has a warning about that, unless you chose the [model](CrashTest::models).
    ///
    /// # Errors
    /// Those of [`CrashTest::run_all`].
    pub async fn run(
        self,
        vm: &Vm,
        setup: impl AsyncFnOnce(&Vm) -> Result<()>,
        workload: impl AsyncFnOnce(&Vm, &Marks) -> Result<()>,
        check: impl AsyncFn(&Vm, &[String]) -> Result<()>,
    ) -> Result<CrashReport> {
        let workload = Cell::new(Some(workload));
        let once = async |vm: &Vm, marks: &Marks| match workload.take() {
            Some(workload) => workload(vm, marks).await,
            None => Err(Error::new(ErrorKind::Internal, "the workload has run already")),
        };
        Self { runs_once: true, ..self }.run_all(vm, setup, once, check).await
    }

    /// [`CrashTest::run_all`] with three commands, which `sh -e` runs at the mount point. The workload makes marks as in
    /// [`Marks::shell`]. The check gets them one per line, on its standard input and in the file `$FLEETBOX_MARKS`.
    ///
    /// # Errors
    /// Those of [`CrashTest::run_all`].
    pub async fn run_shell(
        self,
        vm: &Vm,
        setup: &str,
        workload: &str,
        check: &str,
    ) -> Result<CrashReport> {
        let mount_point = self.stored_settings().mount_point().to_owned();
        let test = Self { check_line: Some(check.to_owned()), ..self };
        test.run_all(
            vm,
            async |vm| shell::setup(vm, &mount_point, setup).await,
            async |_, marks| marks.shell(workload).await,
            async |vm, marks| shell::check(vm, &mount_point, check, marks).await,
        )
        .await
    }

    /// Checks the settings, as [`CrashTest::run_all`] does first.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`].
    pub fn validate(&self) -> Result<()> {
        for (what, count, allowed) in
            [("subsets", self.subsets, 0..=SUBSETS_MAX), ("forks", self.forks, 1..=FORKS_MAX)]
        {
            if !allowed.contains(&count) {
                return Err(Error::refused(
                    format!("a crash test cannot have {count} {what}"),
                    format!("give {} to {}", allowed.start(), allowed.end()),
                ));
            }
        }
        if self.states_max == 0 || self.time_max.is_zero() {
            return Err(Error::refused(
                "a budget of zero would check no crash state",
                "raise the budget",
            ));
        }
        self.validate_models()?;
        if let Some(path) = &self.mount_point {
            check_mount_point(path)?;
        }
        if let Some(path) =
            self.allowed_outside.iter().find(|path| !path.starts_with('/') || path.contains('\0'))
        {
            return Err(Error::refused(
                format!("cannot allow writes to {path:?}"),
                "give an absolute path in the guest",
            ));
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

    fn validate_models(&self) -> Result<()> {
        let models = self.chosen_models();
        if models.is_empty() {
            return Err(Error::refused("the crash test has no model", "choose at least one"));
        }
        if self.runs_once && models.len() > 1 {
            return Err(Error::refused(
                "`CrashTest::run` can record only one model",
                "use `CrashTest::run_all`",
            ));
        }
        if models.contains(&CrashModel::Portable) && self.file_system != FileSystem::Ext4 {
            return Err(Error::refused(
                format!("the portable model does not work on {}", self.file_system),
                "use ext4, whose safety nets it turns off",
            ));
        }
        Ok(())
    }

    fn chosen_models(&self) -> Vec<CrashModel> {
        let defaults = if self.runs_once { &DEFAULT_MODELS[..1] } else { &DEFAULT_MODELS };
        let mut models = self.models.as_deref().unwrap_or(defaults).to_vec();
        models.extend(self.is_portable.then_some(CrashModel::Portable));
        models.sort();
        models.dedup();
        models
    }

    fn has_budget(&self) -> bool {
        self.states_max != usize::MAX || self.time_max != Duration::MAX
    }

    /// The settings that a replay needs.
    fn stored_settings(&self) -> FindingRecord {
        FindingRecord {
            format: FindingRecord::FORMAT,
            state: CrashState::whole(0, self.by_sector),
            model: CrashModel::Lazy,
            causes: Vec::new(),
            file_system: self.file_system.to_string(),
            mount_point: self.mount_point.clone(),
            mount_options: self.mount_options.clone(),
            check: self.check_line.clone(),
            allowed: self.allowed.clone(),
            check_timeout: self.check_timeout,
        }
    }
}
