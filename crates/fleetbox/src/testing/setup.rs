//! The public [`Setup`] builder: a function that prepares VMs, and the inputs that identify its cached snapshot.
//! `setup_runner` runs it.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use super::Outcome;
use super::machines::{Fleet, Machines};
use super::setup_call::{SetupCall, SetupEnd, SetupReturn};
use crate::api::inputs::{ProjectView, SetupEnvironment, TestSources};
use crate::api::setup_cache::SetupIdentity;
use crate::base::env;

/// The timeout for a setup function, unless [`Setup::timeout`] sets another.
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(30);

type SetupFunction = Box<dyn Fn(Fleet, &SetupCall<'_>) -> SetupEnd>;

/// Preparation that runs once and is shared by many tests.
///
/// The first test that needs a setup runs its function and takes a snapshot of the VMs. Each test then gets its own
/// forks, with services still running and connections between the VMs still open. The `setup = …` option of
/// `#[fleetbox::test]` expands to this type.
///
/// ```no_run
/// use fleetbox::Vm;
/// use fleetbox::testing::{Setup, Test};
///
/// async fn install(vm: Vm) -> fleetbox::Result<()> {
///     vm.copy_to("site", "/var/tmp").await
/// }
///
/// let setup = Setup::new("install", "1", install);
/// Test::new("has_the_site").setup(setup).run(async |vm: Vm| {
///     vm.ssh("ls /var/tmp/site").await.unwrap();
/// });
/// ```
///
/// The setup runs again, and prints why, when its version, a file that it copies, a declared input, a fixture, a
/// container, the image or the VMM changes. `FLEETBOX_RERUN_SETUPS=1` forces that. The new snapshot replaces the old
/// one, and setups that have not been used for a week are removed at the same time.
///
/// fleetbox cannot see what else a Rust function reads. So the environment counts too, and every file of the project
/// that git does not ignore, except for its test functions. [`Setup::inputs_complete`] turns that off.
///
/// Nothing is saved if the function fails, times out, leaves a VM unhealthy or not running, or adds or removes cluster
/// members. In that case, the tests that were waiting for it also fail. Injected faults are not saved.
#[must_use]
pub struct Setup {
    pub(super) identity: SetupIdentity,
    /// Whether the function is a closure that has captured something.
    pub(super) has_captures: bool,
    /// The number of VMs that the function takes, or `None` for a cluster.
    pub(super) takes: Option<usize>,
    pub(super) timeout: Duration,
    pub(super) function: SetupFunction,
}

impl Setup {
    /// Creates a setup.
    ///
    /// `name` must be unique within the package; the function's path works well. `version` is any string that changes
    /// whenever the function does. The function must take the same VMs as the tests that use it.
    ///
    /// If it captures anything, pass that to [`Setup::value`]. Otherwise the setup runs once in each test run.
    pub fn new<M, T, F>(name: &str, version: &str, function: impl Fn(M) -> F + 'static) -> Self
    where
        M: Machines,
        T: Outcome,
        F: Future<Output = T> + 'static,
    {
        Self::called(name, version, move |machines, call| {
            SetupReturn::<true>::finish(function(machines), call)
        })
    }

    /// Creates a setup for `#[fleetbox::test]`, whose function may be async or blocking.
    #[doc(hidden)]
    pub fn called<M: Machines>(
        name: &str,
        version: &str,
        function: impl Fn(M, &SetupCall<'_>) -> SetupEnd + 'static,
    ) -> Self {
        let mut projects = ProjectView::default();
        projects.tests = TestSources::Rust;
        Self {
            identity: SetupIdentity {
                name: name.to_owned(),
                // A change to any of these named texts runs the setup again. The name appears in the reason, as in "its
                // code changed".
                parts: [("its code".to_owned(), version.to_owned())].into(),
                // The project and the environment count as inputs, until `inputs_complete` says otherwise.
                may_read_unseen: true,
                is_strict: env::is_strict(),
                projects,
                ..SetupIdentity::default()
            },
            // Function items and closures without captures are zero-sized.
            has_captures: size_of_val(&function) > 0,
            takes: M::VMS,
            timeout: DEFAULT_TIMEOUT,
            function: Box::new(move |fleet, call| function(M::take(fleet), call)),
        }
    }

    /// Adds host files and directories that the setup reads by itself, including the targets of their links. What it
    /// passes to [`Vm::copy_to`](crate::Vm::copy_to) is tracked automatically. The test fails if any of them is
    /// missing.
    pub fn inputs<I: IntoIterator<Item: Into<PathBuf>>>(mut self, paths: I) -> Self {
        self.identity.inputs.extend(paths.into_iter().map(Into::into));
        self
    }

    /// States that the setup reads nothing except what it copies and what is declared. Changes to the rest of the
    /// project or the environment then do not run it again.
    pub fn inputs_complete(mut self, are_complete: bool) -> Self {
        self.identity.may_read_unseen = !are_complete;
        self
    }

    /// Ignores changes to the paths that match these glob patterns. A pattern without a slash, such as `*.log`, matches
    /// a name at any depth. Other patterns start at the working directory. A pattern such as `$AWS_*` matches
    /// variables.
    pub fn exclude<I: IntoIterator<Item: Into<String>>>(mut self, patterns: I) -> Self {
        self.identity.exclusions.extend(patterns.into_iter().map(Into::into));
        self
    }

    /// Runs the setup again when one of these environment variables changes.
    pub fn env<I: IntoIterator<Item: AsRef<str>>>(self, names: I) -> Self {
        names.into_iter().fold(self, |setup, name| {
            let name = name.as_ref();
            let value = setup.identity.environment.get(name);
            setup.part(&format!("the variable {name}"), &format!("{value:?}"))
        })
    }

    /// Makes the setup depend on a parameter, by its `Debug` form. Each value has a snapshot of its own, so tests with
    /// different values do not replace each other's snapshots. Can be called more than once.
    pub fn value(mut self, value: impl fmt::Debug) -> Self {
        // JSON quoting keeps the values apart: 1 and 23 must differ from 12 and 3.
        self.identity.variant += &json!(format!("{value:?}")).to_string();
        self
    }

    /// Ignores the snapshots of earlier test runs, like `FLEETBOX_RERUN_SETUPS=1`. The tests of this run still share
    /// one.
    pub fn rerun(mut self, rerun: bool) -> Self {
        self.identity.is_forced = rerun;
        self
    }

    /// Adds a text whose change replaces the snapshot. `name` appears in the reason for the rerun, as in "NAME
    /// changed".
    #[doc(hidden)]
    pub fn part(mut self, name: &str, text: &str) -> Self {
        self.identity.parts.insert(name.to_owned(), text.to_owned());
        self
    }

    /// For `fleetbox test --strict`. A snapshot that was saved despite a warning must not satisfy it.
    #[doc(hidden)]
    pub fn strict(mut self) -> Self {
        self.identity.is_strict = true;
        self
    }

    /// For a function that runs a host command, and reports what that reads.
    #[doc(hidden)]
    pub fn external(mut self, tests: TestSources, environment: SetupEnvironment) -> Self {
        self.identity.projects.tests = tests;
        self.identity.environment = environment;
        self
    }

    /// Panics unless the function is defined in one of these crates. The macro cannot hash source code elsewhere, so it
    /// would miss changes. It passes the names of the test's own crate and of its package, which differ in an
    /// integration test.
    #[doc(hidden)]
    pub fn of_crates(self, crates: [&str; 2]) -> Self {
        let is_own = crates
            .iter()
            .any(|name| self.identity.name.starts_with(&(name.replace('-', "_") + "::")));
        assert!(
            is_own,
            "call the setup {} from a function in this crate, and list its source files in `setup_inputs`",
            self.identity.name
        );
        self
    }

    /// Sets the timeout for the setup function. Default: 30 minutes.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

impl fmt::Debug for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setup").field("name", &self.identity.name).finish_non_exhaustive()
    }
}
