//! Run tests against VMs, test crash consistency, and search for failures with fault injection.
//!
//! - [`Test`] is the builder behind `#[fleetbox::test]`. It starts the VMs, runs the test body and cleans up.
//! - [`Setup`] prepares VMs once and gives each test its own fork.
//! - [`CrashTest`] checks that a program's data survives a power cut, and [`CrashReplay`] reopens a failing state.
//! - [`FaultTest`] finds the bugs of a replicated system, given commands that start it, write and read.
//! - [`FaultSearch`] runs your own workload and check under random fault plans.
//!
//! This is the only part of the library that writes to standard error, because a test has no other way to report that
//! it was skipped, is waiting or has failed.

// A test goes through the private files in this order, driven by `lifecycle`:
//
// 1. `plan` validates the `Test` and chooses a host. If that host cannot run the test, `skipped` reports it, unless
//    `required` makes it a failure.
// 2. If the test has a `Setup`, `setup_runner` finds its snapshot, or makes one by taking the setup function through
//    steps 3 to 5.
// 3. `start` boots or forks the VMs, while `status` shows the progress. `machines` converts them to the body's
//    arguments.
// 4. `running` calls the body, with a deadline from `time_limit` that a `breakpoint` suspends, and then checks the
//    guests' health.
// 5. After a failure, `bundle` writes the failure page. Finally, `running` destroys the VMs.
//
// These steps are synchronous, and wait for async work on the test's `runtime`. `external` drives them for
// `fleetbox test`, and `parts` builds on that for pytest. `crash` and `search` have pipelines of their own, and share
// `trial`, `shrink` and `verdict`.

mod breakpoint;
pub(crate) mod bundle;
pub(crate) mod crash;
pub(crate) mod external;
mod lifecycle;
mod machines;
pub(crate) mod name;
mod outcome;
mod panic_location;
pub(crate) mod parts;
mod plan;
mod required;
mod running;
mod runtime;
pub(crate) mod search;
mod setup;
pub(crate) mod setup_call;
mod setup_runner;
mod shrink;
mod skipped;
mod start;
mod status;
mod stderr;
mod time_limit;
mod trial;
mod verdict;

use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

pub use self::crash::{
    CrashFailure, CrashFinding, CrashOutcome, CrashReplay, CrashReport, CrashTest, CrashWarning,
    CrashWarningKind, DifferingFile, FaultCoverage, FileDifference, FileSystem, LostBlock,
    ModelCoverage, RecoveryCoverage, UnrepeatedFailure,
};
pub use self::machines::Machines;
pub use self::outcome::Outcome;
use self::required::Required;
use self::runtime::TestRuntime;
pub use self::search::{
    Anomaly, Availability, FailingPlan, FaultScenario, FaultSearch, FaultTest, History, Operation,
    SearchCoverage, SearchOutcome, SearchReport, SearchWarning, SearchWarningKind,
};
pub use self::setup::Setup;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::background;
use crate::base::error::Result;
pub use crate::model::check::Requirement;
pub use crate::model::crash::{CrashModel, InjectedFault, IoFault};
use crate::model::machine::Backend;

type Options = Box<dyn FnOnce(VmBuilder) -> VmBuilder>;

/// A builder for a test that gets its own VMs.
///
/// `#[fleetbox::test]` expands to this builder; use it directly if you prefer to avoid the macro. By default, the VMs
/// have 1 GiB of memory, start [warm](VmBuilder::warm) and are [ephemeral](VmBuilder::ephemeral).
///
/// ```no_run
/// use fleetbox::Vm;
/// use fleetbox::testing::Test;
///
/// // In a #[test] function:
/// Test::new("web_reaches_db")
///     .names(["web", "db"])
///     .vm(|vm| vm.memory_mib(512))
///     .run(async |(web, _db): (Vm, Vm)| {
///         web.ssh("ping -c 1 db").await.unwrap();
///     });
/// ```
#[must_use = "nothing happens until `run`"]
pub struct Test {
    name: String,
    options: Vec<Options>,
    /// Options for individual VMs, each with the VM's index.
    member_options: Vec<(usize, Options)>,
    setup: Option<Setup>,
    from: Option<String>,
    compose: Option<PathBuf>,
    services: Vec<String>,
    multi_thread: bool,
    names: Vec<String>,
    vms: Option<usize>,
    timeout: Option<Duration>,
    requires: Vec<Requirement>,
    expected_panic: Option<String>,
    allowed: Vec<String>,
    is_strict: bool,
}

impl Test {
    /// Creates a test. The name should start with the module path, as returned by `module_path!()`. The VMs are named
    /// after the last segment of the test name, plus a random suffix.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            options: Vec::new(),
            member_options: Vec::new(),
            setup: None,
            from: None,
            compose: None,
            services: Vec::new(),
            multi_thread: false,
            names: Vec::new(),
            vms: None,
            timeout: None,
            requires: Vec::new(),
            expected_panic: None,
            allowed: Vec::new(),
            is_strict: false,
        }
    }

    /// Creates a test for `#[fleetbox::test]`. The cases of a parameterized test share one function, so each takes its
    /// name from its thread, which libtest names after the case.
    #[doc(hidden)]
    pub fn marked(marked: &'static str, has_cases: bool) -> Self {
        // The macro passes the name with a marker in front. `fleetbox warm` finds the tests by searching the executable
        // for that marker, so the optimizer must not trim it away.
        let name = std::hint::black_box(marked).trim_start_matches(name::MARK).trim_end();
        let thread = std::thread::current();
        // A case is named `function::case`. A thread with another kind of name, such as `main`, identifies no case.
        let case = thread.name().filter(|case| has_cases && case.contains("::"));
        // A thread's name lacks the crate, so that part is taken from the function's name.
        match name.split_once("::").zip(case) {
            Some(((krate, _), case)) => Self::new(format!("{krate}::{case}")),
            None => Self::new(name),
        }
    }

    /// For `fleetbox test --strict`.
    #[doc(hidden)]
    pub fn strict_if(self, is_strict: bool) -> Self {
        Self { is_strict, ..self }
    }

    /// Runs the test on forks of the VMs that a [`Setup`] prepared.
    pub fn setup(self, setup: Setup) -> Self {
        Self { setup: Some(setup), ..self }
    }

    /// Runs the test on forks of the VMs in a [snapshot](crate::Snapshot), in the order in which they joined their
    /// cluster. The test fails if the snapshot does not exist or does not match the test's VM options.
    pub fn from(self, snapshot: impl Into<String>) -> Self {
        Self { from: Some(snapshot.into()), ..self }
    }

    /// Runs the test on one VM for each service of a [Compose file](crate::Compose). The services start once, and each
    /// test gets forks in which all of them are healthy.
    ///
    /// The body takes a [`Cluster`](crate::Cluster), or one VM for each service, [named](Test::names) after it.
    pub fn compose(self, path: impl Into<PathBuf>) -> Self {
        Self { compose: Some(path.into()), ..self }
    }

    /// Starts only these services of the [Compose file](Test::compose), and their dependencies.
    pub fn services<I: IntoIterator<Item: Into<String>>>(mut self, names: I) -> Self {
        self.services.extend(names.into_iter().map(Into::into));
        self
    }

    /// Runs the body on a multi-threaded runtime with one thread per CPU. By default, the runtime uses only the test's
    /// thread.
    pub fn multi_thread(self) -> Self {
        Self { multi_thread: true, ..self }
    }

    /// Configures every VM in the test. Can be called more than once.
    pub fn vm(mut self, options: impl FnOnce(VmBuilder) -> VmBuilder + 'static) -> Self {
        self.options.push(Box::new(options));
        self
    }

    /// Configures only the VM at index `place`, counting from 0. These options are applied after the options from
    /// [`Test::vm`]. The test fails if the index is out of range.
    pub fn vm_at(
        mut self,
        place: usize,
        options: impl FnOnce(VmBuilder) -> VmBuilder + 'static,
    ) -> Self {
        self.member_options.push((place, Box::new(options)));
        self
    }

    /// Sets the number of VMs in a [`Cluster`](crate::Cluster). Default: 3. If the body takes individual VMs, its
    /// arguments determine the number.
    pub fn vms(mut self, vms: usize) -> Self {
        self.vms = Some(vms);
        self
    }

    /// Sets the VM [labels](Vm::label), in the order of the body's arguments. For a cluster, this also sets the size.
    ///
    /// Underscores become hyphens. The default labels are `node-1`, `node-2` and so on; they also replace any name that
    /// is not a valid host name.
    pub fn names<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.names = names.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the timeout for the test body, not counting VM startup. Default: `FLEETBOX_TEST_TIMEOUT`, or no timeout if
    /// that is not set.
    ///
    /// On a timeout, the body's future is dropped and the test fails. A body that blocks its thread cannot be dropped,
    /// but its VMs are still destroyed, so its calls to them fail.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Skips the test with a message if the host lacks a feature. If `FLEETBOX_REQUIRE` lists the feature, the test
    /// fails instead. [`Requirement::Nested`] also enables KVM inside the VMs.
    pub fn requires(mut self, requirement: Requirement) -> Self {
        self.requires.push(requirement);
        self
    }

    /// Expects the body to panic with a message that contains `expected`. An empty string matches any panic.
    ///
    /// The test fails if the body does not panic. A failed VM start does not count as the expected panic. A skipped
    /// test passes.
    ///
    /// `#[fleetbox::test]` translates `#[should_panic]` into this call.
    pub fn should_panic(mut self, expected: impl Into<String>) -> Self {
        self.expected_panic = Some(expected.into());
        self
    }

    /// Ignores [health](Vm::health) findings that match this regular expression. The pattern is matched against the
    /// `Display` output of each [`Finding`](crate::Finding), so `.` allows everything. Can be called more than once.
    pub fn allow_health(mut self, pattern: impl Into<String>) -> Self {
        self.allowed.push(pattern.into());
        self
    }

    /// Starts the VMs, runs `body`, checks the VMs' health and destroys them.
    ///
    /// If the body panics, the VMs are destroyed before the panic resumes. They also stop if the process is killed,
    /// even by `kill -9`.
    ///
    /// A failed test writes a *failure bundle*: a directory that contains the consoles, journals and commands, along
    /// with a failure page (`index.html`) that displays them. The path is printed to standard error. With
    /// `FLEETBOX_KEEP=failed`, the VMs also keep running, and the test prints how to log in.
    ///
    /// If this host cannot boot VMs, the test prints the reason to standard error and returns as if it had passed,
    /// unless `FLEETBOX_REQUIRE` lists a backend or `FLEETBOX_STRICT` is set.
    ///
    /// # Panics
    /// Panics if the VMs fail to start for any other reason, if the body panics or times out, or if the health check
    /// finds problems. An invalid setting or pattern causes a panic before any work is done.
    pub fn run<M, T, F>(self, body: impl FnOnce(M) -> F) -> T
    where
        M: Machines,
        T: Outcome,
        F: Future<Output = T>,
    {
        use tokio::runtime::Builder;
        let mut builder = if self.multi_thread {
            Builder::new_multi_thread()
        } else {
            Builder::new_current_thread()
        };
        let runtime = builder
            .enable_all()
            .build()
            .unwrap_or_else(|e| panic!("failed to start a runtime for the test: {e}"));
        let runtime = TestRuntime::Own(runtime);
        // `body` may run code before it returns its future. The async block makes that code run inside the runtime too,
        // and its panic is caught like any other.
        lifecycle::begin(self, &runtime, |limit, machines| {
            runtime.within(limit, async { body(machines).await })
        })
    }

    /// Like [`Test::run`], but for a synchronous body that uses [`block`](crate::blocking::Block::block).
    ///
    /// ```no_run
    /// use fleetbox::blocking::Block;
    ///
    /// #[fleetbox::test]
    /// fn kernel_is_linux(vm: fleetbox::Vm) {
    ///     assert_eq!(vm.ssh("uname").block().unwrap(), "Linux");
    /// }
    /// # fn main() {}
    /// ```
    ///
    /// # Panics
    /// Panics in the same cases as [`Test::run`]. A body that times out cannot be interrupted, but its VMs are
    /// destroyed, so its calls to them fail.
    pub fn run_blocking<M, T>(self, body: impl FnOnce(M) -> T) -> T
    where
        M: Machines,
        T: Outcome,
    {
        let runtime = TestRuntime::Shared(background::runtime());
        lifecycle::begin(self, &runtime, |limit, machines| {
            let outcome = body(machines);
            // A blocking body cannot be cancelled, so its deadline is checked afterwards.
            limit.left().map(|_| outcome)
        })
    }
}

impl fmt::Debug for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Test").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A shorthand for running a [`Test`] with a single VM.
///
/// ```no_run
/// #[test]
/// fn kernel_is_linux() {
///     fleetbox::testing::run("kernel_is_linux", |vm| vm.memory_mib(1024), async |vm| {
///         assert_eq!(vm.ssh("uname").await.unwrap(), "Linux");
///     });
/// }
/// ```
///
/// # Panics
/// Panics in the same cases as [`Test::run`].
pub fn run<T, F>(
    test: &str,
    configure: impl FnOnce(VmBuilder) -> VmBuilder + 'static,
    body: impl FnOnce(Vm) -> F,
) -> T
where
    T: Outcome,
    F: Future<Output = T>,
{
    Test::new(test).vm(configure).run(body)
}

/// Returns whether `FLEETBOX_REQUIRE` lists this backend.
///
/// The variable is a comma-separated list that turns skipped tests into failures. It does not select a backend; use
/// `FLEETBOX_BACKEND` for that.
///
/// If it lists a backend that boots real guests, such as `qemu`, a test fails when this host cannot boot VMs, whichever
/// backend the test would have used. A test also fails when it needs a capability that the listed backend supports but
/// no available backend provides. If it lists a [`Requirement`] or [`Capability`], a test fails when it needs that
/// feature and the host lacks it.
///
/// # Errors
/// Returns [`ErrorKind::InvalidSetting`](crate::ErrorKind::InvalidSetting) if an entry is not a backend, a
/// [`Requirement`] or a [`Capability`].
///
/// [`Capability`]: crate::Capability
pub fn required(backend: Backend) -> Result<bool> {
    Ok(Required::from_env()?.backends.contains(&backend))
}
