//! Crash tests, which check that a program's data survives a power cut. This file defines their builder, [`CrashTest`].
//!
//! A test records the disk requests of the user's *workload*, along with its *marks*: lines that say which changes the
//! program has acknowledged. It does so once for each *model* of when the kernel writes data back. From a recording it
//! builds the *crash states* that a power cut could leave on the disk, and runs the user's *check* on each one in a
//! fork of the VM. A state that fails twice becomes a *finding*. The *uncrashed disk* is the state with every write.
//!
//! The recordings come from a real file system. Deriving the states from a trace of system calls would cover more, but
//! needs a simulation of the file system, whose errors would be false alarms.
//!
//! `pipeline` takes a test through these stages:
//!
//! 1. `validate` checks the settings. `prepare` creates the disk and runs the setup, and the VM is saved (`saved`).
//! 2. `record` records the workload, while `marks` adds its marks to the recording.
//! 3. `controls` tests the check itself: it must pass without a crash, and should notice lost writes.
//! 4. `states` lists the crash states with the help of the disk's `layout`, and `order` ranks them.
//! 5. `search` checks them in `forks`, each after a `restart`, and confirms the failures.
//! 6. Optional `modes` cut the power again during a `recovery`, or inject I/O errors (`faults`, `fault_run`).
//! 7. `groups` drops duplicate failures, and `findings` has the rest shrunk (`minimize`), explained (`explain`,
//!    `causes`) and stored for `replay`.
//! 8. `limits` and `blind_spots` add what was not tested to the `report`, which `text` and `page` display.
//!
//! The work inside a guest is done by the Python package in `guest/crash/`, which the host reaches through `agent`.

mod agent;
mod blind_spots;
mod causes;
mod container;
mod controls;
mod explain;
mod fault_run;
mod faults;
mod file_system;
mod files;
mod finding;
mod findings;
mod forks;
mod groups;
mod layout;
mod limits;
mod marks;
mod minimize;
mod modes;
mod order;
mod page;
mod panics;
mod pipeline;
mod prepare;
mod record;
mod recovery;
mod replay;
mod report;
mod restart;
mod saved;
mod search;
mod settings;
mod shell;
mod states;
mod text;
mod validate;

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

pub use self::file_system::FileSystem;
pub use self::finding::{CrashFailure, CrashFinding, DifferingFile, FileDifference, LostBlock};
pub use self::marks::Marks;
pub use self::replay::CrashReplay;
pub use self::report::{
    CrashOutcome, CrashReport, CrashWarning, CrashWarningKind, FaultCoverage, ModelCoverage,
    RecoveryCoverage, UnrepeatedFailure,
};
use self::settings::{CheckSettings, DiskRole};
use super::trial::ProgressReporter;
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::crash::{CrashModel, IoFault};

/// The name of the extra disk that a crash test attaches to the VM and records.
const DISK_NAME: &str = "crash-test";
const SUBSETS_MAX: usize = 100;
const FORKS_MAX: usize = 256;
const DEFAULT_MODELS: [CrashModel; 3] =
    [CrashModel::Lazy, CrashModel::Eager, CrashModel::Reordered];

/// The user's workload, with its type erased.
type CrashWorkload<'a> = &'a dyn Fn(Vm, Marks) -> LocalBoxFuture<'a, Result<()>>;
/// The user's check, with its type erased. It receives the marks that were made before the crash.
type CrashCheck<'a> = &'a dyn Fn(Vm, Vec<String>) -> LocalBoxFuture<'a, Result<()>>;

/// Tests crash consistency: whether a program's data survives a power cut.
///
/// A crash test records a workload's writes to a new disk mounted at `/data`. It then reconstructs the states that a
/// power cut could leave on that disk, and runs your check on each state in a fork of the VM. [`Marks`] tell the check
/// which changes the program had acknowledged before the crash.
///
/// The three closures in this example are the setup, the workload and the check:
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
    disk_role: DiskRole,
    mount_options: String,
    size: String,
    limit_mib: u32,
    flush_delay: Option<Duration>,
    models: Option<Vec<CrashModel>>,
    is_portable: bool,
    /// Set by [`CrashTest::run`], whose workload cannot be repeated.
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
    real_boots: bool,
    workload_timeout: Duration,
    check_timeout: Duration,
    allowed_health: Vec<String>,
    /// The check and the workload, if they are shell commands. A finding stores them for its replay.
    check_command: Option<String>,
    workload_command: Option<String>,
    io_faults: Vec<IoFault>,
    faults_max: usize,
    tests_recovery: bool,
    recoveries_max: usize,
    finds_all: bool,
    progress: ProgressReporter,
}

impl Default for CrashTest {
    fn default() -> Self {
        Self::new()
    }
}

impl CrashTest {
    /// Creates a crash test with the default settings.
    pub fn new() -> Self {
        Self {
            file_system: FileSystem::Ext4,
            disk_role: DiskRole::Empty,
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
            real_boots: false,
            workload_timeout: Duration::from_mins(10),
            check_timeout: Duration::from_mins(2),
            allowed_health: Vec::new(),
            check_command: None,
            workload_command: None,
            io_faults: Vec::new(),
            faults_max: 100,
            tests_recovery: false,
            recoveries_max: 10,
            finds_all: false,
            progress: ProgressReporter::of_test(),
        }
    }

    /// Sets the file system. Default: ext4.
    pub fn file_system(mut self, file_system: FileSystem) -> Self {
        self.file_system = file_system;
        self
    }

    /// Mounts the disk at this directory, such as `/var/lib/postgresql`. The directory's files, owner and mode are
    /// copied to the disk. No process may be using it. Default: an empty `/data`.
    pub fn mount_point(mut self, path: impl Into<String>) -> Self {
        self.disk_role = DiskRole::for_mount_point(path.into());
        self
    }

    /// Tests the VM's [container](crate::VmBuilder::container), by making its volumes the recorded disk. This replaces
    /// the [mount point](CrashTest::mount_point).
    ///
    /// The container is running and healthy when the setup, the workload and the check begin. A crash state fails if
    /// the container exits on it, or does not become healthy within the [check's timeout](CrashTest::check_timeout).
    /// Shell commands still run in the VM, where `in-container PROGRAM` runs a program in the container.
    pub fn container(self) -> Self {
        Self { disk_role: DiskRole::ContainerVolumes, ..self }
    }

    /// Sets the models under which the workload is recorded. Default: lazy, eager and reordered.
    pub fn models(mut self, models: impl IntoIterator<Item = CrashModel>) -> Self {
        self.models = Some(models.into_iter().collect());
        self
    }

    /// Adds [`CrashModel::Portable`], which finds bugs that ext4's default settings hide. Default: off.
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

    /// Sets the options passed to `mount -o`. Default: `defaults`.
    pub fn mount_options(mut self, options: impl Into<String>) -> Self {
        self.mount_options = options.into();
        self
    }

    /// Sets the disk size, in the format that [`Disk::blank`](crate::Disk::blank) accepts. Default: `1G`.
    pub fn size(mut self, size: impl Into<String>) -> Self {
        self.size = size.into();
        self
    }

    /// Sets the maximum size of each recording, from 1 to 1024 MiB. Default: 256.
    pub fn limit_mib(mut self, limit_mib: u32) -> Self {
        self.limit_mib = limit_mib;
        self
    }

    /// Delays each flush during the workload. This exposes programs that acknowledge a write before its flush
    /// completes.
    ///
    /// The eager model ignores this setting. Default: up to 100 ms in the reordered model, and no delay in the others.
    pub fn flush_delay(mut self, delay: Duration) -> Self {
        self.flush_delay = Some(delay);
        self
    }

    /// Sets how many random subsets of the unflushed blocks to try when there are too many to try them all. With 0, the
    /// unflushed blocks are either all lost or all kept. Default: 4. Maximum: 100.
    pub fn subsets(mut self, count: usize) -> Self {
        self.subsets = count;
        self
    }

    /// Sets the seed for choosing random [subsets](CrashTest::subsets). Default: 0.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Tears writes at 512-byte sector boundaries. By default, writes are torn at 4 KiB block boundaries.
    pub fn by_sector(mut self, by_sector: bool) -> Self {
        self.by_sector = by_sector;
        self
    }

    /// Checks at most this many states, starting with the ones most likely to expose a bug.
    ///
    /// By default, every state of the first model is checked. Each other model is limited to that same number of states
    /// or 1,000, whichever is greater. A [strict](CrashTest::strict) test checks every state of every model.
    pub fn max_states(mut self, states: usize) -> Self {
        self.states_max = states;
        self
    }

    /// Stops checking new states once this much time has been spent on checks. Default: unlimited.
    pub fn max_time(mut self, time: Duration) -> Self {
        self.time_max = time;
        self
    }

    /// Sets how many forks run checks in parallel, memory permitting. Default: one per core, up to 8.
    pub fn forks(mut self, forks: usize) -> Self {
        self.forks = forks;
        self
    }

    /// Checks each state in a new fork. Use this if the check leaves data in the kernel or in a running server.
    ///
    /// By default, a fork is reused if the files, mounts and processes that the check left behind can be cleaned up.
    pub fn fresh_forks(mut self, fresh: bool) -> Self {
        self.fresh_forks = fresh;
        self
    }

    /// Reboots a new fork before each check, which is slow. Services that are enabled start before the disk is mounted.
    ///
    /// By default, the check only gets a new boot ID. The uptime, `/run` and running services stay as the setup left
    /// them.
    pub fn real_boots(mut self, real_boots: bool) -> Self {
        self.real_boots = real_boots;
        self
    }

    /// Sets the timeout that applies separately to the setup and to the workload. Default: 10 minutes.
    pub fn workload_timeout(mut self, timeout: Duration) -> Self {
        self.workload_timeout = timeout;
        self
    }

    /// Sets the timeout for mounting and checking one state. A state that times out counts as failed. Default: 2
    /// minutes.
    pub fn check_timeout(mut self, timeout: Duration) -> Self {
        self.check_timeout = timeout;
        self
    }

    /// Ignores matching health findings in the forks, like [`Test::allow_health`](super::Test::allow_health).
    pub fn allow_health(mut self, pattern: impl Into<String>) -> Self {
        self.allowed_health.push(pattern.into());
        self
    }

    /// Calls `f` with each progress message. By default, progress is printed to standard error.
    pub fn on_progress(mut self, f: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.progress = ProgressReporter::new(f);
        self
    }

    /// Runs the crash test under every selected [model](CrashModel).
    ///
    /// `setup` runs once in `vm`, and must not leave any process using the disk. The VM needs a free [disk
    /// slot](crate::VmBuilder::disk_slots) and cannot be [reverted](Vm::revert) afterwards.
    ///
    /// `workload` runs once per model and [fault](CrashTest::io_errors): first in `vm`, then in forks taken after the
    /// setup. It must use the VM that is passed to it, and must communicate with the check only through marks.
    ///
    /// `check` receives a fork taken after the setup, with a new boot ID and a crash state mounted, and the marks
    /// recorded before the crash. It rejects a state by returning an error or panicking. It must accept a disk that
    /// contains more changes than the marks promise. As a control, it is also run on a disk that it should reject, so
    /// even a passing test may print its panic message.
    ///
    /// If `FLEETBOX_REPLAY` is set to the name of a finding, only the check runs, and only on that state. For a finding
    /// that needs the page cache, the workload also runs again, with the same fault.
    ///
    /// # Errors
    /// A finding is returned in the report, not as an error.
    ///
    /// Returns [`ErrorKind::InvalidSpec`] if a setting is invalid, if the workload writes nothing or exceeds the size
    /// limit in the first recording, or if the check fails without a crash. Returns [`ErrorKind::TimedOut`] if the
    /// setup or workload times out. Errors from the setup, the first workload run, [`Vm::attach_disk`] and
    /// [`Vm::snapshot`] are propagated.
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

    /// Like [`CrashTest::run_all`], but for a workload that can run only once.
    ///
    /// This covers a single model. The default is the lazy model, which misses crashes between two system calls. The
    /// report warns about this gap unless you chose the [model](CrashTest::models) explicitly.
    ///
    /// # Errors
    /// Same as [`CrashTest::run_all`].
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
            None => Err(Error::new(ErrorKind::Internal, "the workload has already run")),
        };
        Self { runs_once: true, ..self }.run_all(vm, setup, once, check).await
    }

    /// Like [`CrashTest::run_all`], but takes three shell commands, which run with `sh -e` in the mount point.
    ///
    /// The workload adds marks as described in [`Marks::shell`]. The check receives the marks one per line, both on
    /// standard input and in the file `$FLEETBOX_MARKS`.
    ///
    /// # Errors
    /// Same as [`CrashTest::run_all`].
    pub async fn run_shell(
        self,
        vm: &Vm,
        setup: &str,
        workload: &str,
        check: &str,
    ) -> Result<CrashReport> {
        let mount_point = self.disk_role.mount_point().to_owned();
        let test = Self {
            check_command: Some(check.to_owned()),
            workload_command: Some(workload.to_owned()),
            ..self
        };
        test.run_all(
            vm,
            async |vm| shell::setup(vm, &mount_point, setup).await,
            async |_, marks| marks.shell(workload).await,
            async |vm, marks| shell::check(vm, &mount_point, check, marks).await,
        )
        .await
    }

    /// The models in the order in which they are recorded. The first one is special: the check itself is tested on its
    /// recording, and only a budget limits its states. Sorting gives that role to the lazy model if it is included,
    /// whatever order the user has listed them in.
    fn chosen_models(&self) -> Vec<CrashModel> {
        let defaults = if self.runs_once { &DEFAULT_MODELS[..1] } else { &DEFAULT_MODELS };
        let mut models = self.models.as_deref().unwrap_or(defaults).to_vec();
        if self.is_portable {
            models.push(CrashModel::Portable);
        }
        models.sort();
        models.dedup();
        models
    }

    /// Whether the user has limited the number of states or the time.
    fn has_budget(&self) -> bool {
        self.states_max != usize::MAX || self.time_max != Duration::MAX
    }

    /// The settings for mounting and checking a state, which a replay needs too.
    fn check_settings(&self) -> CheckSettings {
        CheckSettings {
            file_system: self.file_system.to_string(),
            disk_role: self.disk_role.clone(),
            mount_options: self.mount_options.clone(),
            check_command: self.check_command.clone(),
            allowed_health: self.allowed_health.clone(),
            check_timeout: self.check_timeout,
            real_boots: self.real_boots,
        }
    }
}
