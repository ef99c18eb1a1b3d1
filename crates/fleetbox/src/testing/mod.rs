//! Owns tests on machines: [`Test`], which `#[fleetbox::test]` expands to, and the types that a test takes and returns.
//! `conduct` runs a test. Only this part of the library writes to standard error, because a test has no other way to
//! report that it is skipped, waits or failed.

mod breakpoint;
pub(crate) mod bundle;
mod conduct;
pub(crate) mod crash;
mod end;
mod machines;
pub(crate) mod name;
mod outcome;
mod panic_place;
mod plan;
mod search;
mod setup;
pub(crate) mod setup_call;
mod setup_key;
mod shrink;
mod skipped;
mod start;
mod status;
mod trial;
mod voice;

use std::collections::BTreeSet;
use std::fmt;
use std::future::Future;
use std::time::Duration;

use self::conduct::Driver;
pub use self::crash::{
    CrashFailure, CrashFinding, CrashOutcome, CrashReplay, CrashReport, CrashTest, CrashWarning,
    CrashWarningKind, DifferingFile, FileDifference, FileSystem, LostBlock, ModelCoverage,
    UnrepeatedFailure,
};
pub use self::machines::Machines;
pub use self::outcome::Outcome;
pub use self::search::{FailingPlan, FaultSearch, History, Operation, SearchReport};
pub use self::setup::Setup;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::Result;
use crate::base::{background, env};
pub use crate::model::check::Requirement;
pub use crate::model::crash::CrashModel;
use crate::model::machine::{Backend, Capability};

type Options = Box<dyn FnOnce(VmBuilder) -> VmBuilder>;

/// A builder for a test with machines of its own. `#[fleetbox::test]` expands to it; use it directly to avoid the
/// macro. The machines have 1 GiB by default, start [warm](VmBuilder::warm) and are [ephemeral](VmBuilder::ephemeral).
///
/// ```no_run
/// use fleetbox::Cluster;
/// use fleetbox::testing::Test;
///
/// #[test]
/// fn a_node_finds_its_fellow() {
///     Test::new("a_node_finds_its_fellow")
///         .vms(2)
///         .vm(|vm| vm.memory_mib(512))
///         .run(async |nodes: Cluster| {
///             let first = nodes.vms().remove(0);
///             first.ssh(&format!("ping -c 1 {}", nodes.vms()[1].name())).await.unwrap();
///         });
/// }
/// ```
#[must_use = "nothing happens until `run`"]
pub struct Test {
    name: String,
    options: Vec<Options>,
    /// The options of single machines, each with its place.
    own: Vec<(usize, Options)>,
    setup: Option<Setup>,
    from: Option<String>,
    multi_thread: bool,
    names: Vec<String>,
    vms: Option<usize>,
    timeout: Option<Duration>,
    requires: Vec<Requirement>,
    panics: Option<String>,
    allowed: Vec<String>,
}

impl Test {
    /// Creates a test. The name should begin with the module's path, as `module_path!()` returns it. The machines'
    /// names consist of the last part of the test's name and a random suffix.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            options: Vec::new(),
            own: Vec::new(),
            setup: None,
            from: None,
            multi_thread: false,
            names: Vec::new(),
            vms: None,
            timeout: None,
            requires: Vec::new(),
            panics: None,
            allowed: Vec::new(),
        }
    }

    /// Creates a test of the attribute. One with cases has the name that libtest has given to its thread.
    #[doc(hidden)]
    pub fn marked(marked: &'static str, has_cases: bool) -> Self {
        // The whole text must stay in an optimised executable.
        let name = std::hint::black_box(marked).trim_start_matches(name::MARK).trim_end();
        let thread = std::thread::current();
        match name
            .split_once("::")
            .zip(thread.name().filter(|case| has_cases && case.contains("::")))
        {
            Some(((krate, _), case)) => Self::new(format!("{krate}::{case}")),
            None => Self::new(name),
        }
    }

    /// Gives the test forks of the machines that a set-up has prepared.
    pub fn setup(self, setup: Setup) -> Self {
        Self { setup: Some(setup), ..self }
    }

    /// Gives the test forks of the machines in a [snapshot](crate::Snapshot), in the order in which they joined their cluster.
    /// The test fails if there is no such snapshot, or if its options describe other machines.
    pub fn from(self, snapshot: impl Into<String>) -> Self {
        Self { from: Some(snapshot.into()), ..self }
    }

    /// Runs the body on a runtime with a thread for each processor. Default: it has only the test's thread.
    pub fn multi_thread(self) -> Self {
        Self { multi_thread: true, ..self }
    }

    /// Sets options of every machine. May be called several times.
    pub fn vm(mut self, options: impl FnOnce(VmBuilder) -> VmBuilder + 'static) -> Self {
        self.options.push(Box::new(options));
        self
    }

    /// Sets options of only the machine at that place among several, counted from 0. They come after those of
    /// [`Test::vm`]. The test fails if it has no such machine.
    pub fn vm_at(
        mut self,
        place: usize,
        options: impl FnOnce(VmBuilder) -> VmBuilder + 'static,
    ) -> Self {
        self.own.push((place, Box::new(options)));
        self
    }

    /// Sets the number of machines in a [`Cluster`](crate::Cluster); default 3. If the body takes VMs instead, their
    /// number follows from its arguments.
    pub fn vms(mut self, vms: usize) -> Self {
        self.vms = Some(vms);
        self
    }

    /// Sets the machines' [labels](Vm::label), in the order of the body's arguments, and so the size of a cluster. Underscores
    /// become hyphens. Default, and in the place of a name that is no host name: `node-1`, `node-2` and so on.
    pub fn names<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.names = names.into_iter().map(Into::into).collect();
        self
    }

    /// Limits the time of the body, without the start of its machines. The default is `FLEETBOX_TEST_TIMEOUT`, or no
    /// limit if that is not set. A body that takes longer is dropped, and the test fails. A body that blocks its thread
    /// cannot be dropped; its machines are destroyed anyway, so that its calls to them fail.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Skips the test, with a message, if the host lacks a feature. If `FLEETBOX_REQUIRE` names the feature, the test
    /// fails instead. [`Requirement::Nested`] also enables KVM inside the machines.
    pub fn requires(mut self, requirement: Requirement) -> Self {
        self.requires.push(requirement);
        self
    }

    /// Expects the body to panic with a message that contains `expected`. Every message contains an empty text. A body
    /// that does not panic fails the test, as do machines that do not start: that is no panic of the body. A test that is
    /// skipped passes.
    ///
    /// `#[fleetbox::test]` turns the attribute `#[should_panic]` into this call.
    pub fn should_panic(mut self, expected: impl Into<String>) -> Self {
        self.panics = Some(expected.into());
        self
    }

    /// Ignores findings about the machines' [health](Vm::health) that match the regular expression. It is applied to
    /// the `Display` form of a [`Finding`](crate::Finding). May be called several times; `.` allows everything.
    pub fn allow_health(mut self, pattern: impl Into<String>) -> Self {
        self.allowed.push(pattern.into());
        self
    }

    /// Starts the machines, runs `body` with them, checks their health, and destroys them. It destroys them even if the
    /// body panics, and then resumes the panic. If the process is killed, even by `kill -9`, its machines end, too.
    ///
    /// A failed test leaves a *bundle*: a directory with consoles, journals, commands and a page `index.html` that
    /// shows them. The test prints its path to standard error. With `FLEETBOX_KEEP=failed` the machines keep running,
    /// too, and the test prints how to log in.
    ///
    /// If this host cannot boot machines, the test prints why to standard error and returns as if it had passed, unless
    /// `FLEETBOX_REQUIRE` names a backend.
    ///
    /// # Panics
    /// If the machines do not start for another reason, if they have health problems after the body, if the body
    /// exceeds the timeout, or with the body's own panic. If a setting or pattern is invalid, it panics before any
    /// work.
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
        let driver = Driver::Own(runtime);
        // The body is called inside the runtime, and where its panic is caught.
        conduct::begin(self, &driver, |limit, machines| {
            driver.within(limit, async { body(machines).await })
        })
    }

    /// Like [`Test::run`], for a body that is not `async` and calls [`block`](crate::blocking::Block::block).
    ///
    /// # Panics
    /// As [`Test::run`]. A body that takes too long is not dropped; its machines are destroyed, so that its calls fail.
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
    pub fn run_blocking<M, T>(self, body: impl FnOnce(M) -> T) -> T
    where
        M: Machines,
        T: Outcome,
    {
        let driver = Driver::Shared(background::runtime());
        conduct::begin(self, &driver, |limit, machines| {
            let outcome = body(machines);
            limit.left().map(|_| outcome)
        })
    }
}

impl fmt::Debug for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Test").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Runs a [`Test`] with one VM in one call.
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
/// As [`Test::run`].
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

/// Whether `FLEETBOX_REQUIRE` names the backend.
///
/// The variable is a list of words, separated by commas. It chooses nothing: it turns tests that would be skipped into
/// failures. With the word of a backend that boots guests, such as `qemu`, a test fails if no machine boots
/// on this host, whichever backend would have run it, or if no backend has what the test needs and the named one would
/// have it. With the word of a [`Requirement`] or a [`Capability`], a test fails if it needs that feature and the host
/// lacks it. `FLEETBOX_BACKEND` chooses the backend.
///
/// # Errors
/// [`ErrorKind::InvalidSetting`](crate::ErrorKind::InvalidSetting) if the list has a word that is neither a
/// backend, a [`Requirement`] nor a [`Capability`].
pub fn required(backend: Backend) -> Result<bool> {
    Ok(Required::from_env()?.backends.contains(&backend))
}

/// The backends and requirements that `FLEETBOX_REQUIRE` names.
#[derive(Debug, Default)]
struct Required {
    backends: Vec<Backend>,
    requirements: Vec<Requirement>,
    capabilities: Vec<Capability>,
    /// Whether `FLEETBOX_EMULATION` insists that every VM runs on KVM.
    denies_emulation: bool,
}

impl Required {
    fn from_env() -> Result<Self> {
        let mut required = Self::of(&env::text(env::REQUIRE)?.unwrap_or_default())?;
        if env::denies_emulation()? {
            required.denies_emulation = true;
            required.requirements.push(Requirement::Kvm);
        }
        Ok(required)
    }

    fn of(list: &str) -> Result<Self> {
        let mut required = Self::default();
        for word in list.split(',').map(str::trim).filter(|word| !word.is_empty()) {
            if let Ok(requirement) = word.parse::<Requirement>() {
                required.requirements.push(requirement);
            } else if let Ok(capability) = word.parse::<Capability>() {
                required.capabilities.push(capability);
            } else {
                required.backends.push(word.parse()?);
            }
        }
        Ok(required)
    }

    /// Whether real guests are required, so that a test must not be skipped if they cannot boot.
    fn machines(&self) -> bool {
        self.denies_emulation || self.backends.iter().any(|backend| backend.capabilities().guest)
    }

    /// Whether one of these capabilities is required, or a backend that has it.
    fn names_one_of(&self, needs: &BTreeSet<Capability>) -> bool {
        let backends = || self.backends.iter().map(|backend| backend.capabilities());
        let is_required = |need: &Capability| {
            self.capabilities.contains(need) || backends().any(|can| can.guest && can.has(*need))
        };
        needs.iter().any(is_required)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_required_is_a_list_of_backends_and_requirements() {
        let required = Required::of("fake, qemu,nested").unwrap();
        assert_eq!(required.backends, [Backend::Fake, Backend::Qemu]);
        assert_eq!(required.requirements, [Requirement::Nested]);
        assert!(required.machines() && !Required::of("fake,kvm").unwrap().machines());
        assert!(Required::of("qemu,qemo").is_err());
        let lossy = BTreeSet::from([Capability::DiskLoss]);
        for (list, is_named) in
            [("qemu", true), ("cloud-hypervisor,kvm", false), ("disk_loss", true), ("fake", false)]
        {
            assert_eq!(Required::of(list).unwrap().names_one_of(&lossy), is_named, "{list}");
        }
    }
}
