//! Owns the machine that the scenarios share: its settings, its start after a scenario that ended it, and its removal.
//! It must not judge a scenario.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use fleetbox::{Backend, Result, State, Vm, VmBuilder};

/// These differ from the defaults, but do not make the boot slower.
pub(super) const CPUS: u32 = 3;
pub(super) const MEMORY_MIB: u32 = 1024;
pub(super) const DISK_GIB: u32 = 7;

/// The time limit for events that normally follow at once, on a busy host.
const SOON: Duration = Duration::from_mins(2);

pub(super) struct Bed {
    pub backend: Backend,
    pub name: String,
    pub image: String,
    /// The machine's handle; `None` after a scenario that ended the machine.
    pub vm: Option<Vm>,
    /// Whether a scenario failed, so that the machine may be in any state.
    pub doubted: bool,
    /// The properties that must stay the same over all starts.
    pub first: Option<(IpAddr, String)>,
}

impl Bed {
    pub(super) fn new(backend: Backend) -> Self {
        let name = crate::unique(&format!("conforms-{backend}").replace('_', "-"));
        let image = fleetbox::DEFAULT_IMAGE.to_owned();
        Self { backend, name, image, vm: None, doubted: false, first: None }
    }

    /// Whether the machine has an operating system of its own.
    pub(super) fn has_guest(&self) -> bool {
        self.backend != Backend::Fake
    }

    pub(super) fn builder(&self) -> VmBuilder {
        Vm::builder(&self.name)
            .backend(self.backend)
            .image(&self.image)
            .cpus(CPUS)
            .memory_mib(MEMORY_MIB)
            .disk_gib(DISK_GIB)
    }

    /// Starts the machine. It is created only if it does not exist.
    pub(super) async fn start(&mut self) -> Result<()> {
        let vm = self.builder().start().await?;
        if self.first.is_none() {
            self.first = Some((vm.address(), vm.info().await?.created_at));
        }
        self.vm = Some(vm);
        Ok(())
    }

    /// Provides a running machine for the next scenario. A machine that does not answer after a failure is replaced.
    pub(super) async fn make_ready(&mut self) -> Result<()> {
        if std::mem::take(&mut self.doubted) && !self.answers().await {
            self.vm = None;
            if Vm::find(&self.name).is_ok() && self.start().await.is_err() {
                self.clear().await;
            }
        }
        if self.vm.is_none() && Vm::find(&self.name).is_err() {
            self.first = None;
        }
        if self.vm.is_none() { self.start().await } else { Ok(()) }
    }

    async fn answers(&self) -> bool {
        let Some(vm) = &self.vm else { return false };
        vm.state().await.is_ok_and(|state| state == State::Running)
            && vm.command("true").timeout(SOON).run().await.is_ok()
    }

    /// The running machine.
    pub(super) fn vm(&self) -> &Vm {
        self.vm.as_ref().expect("the machine was started for this scenario")
    }

    pub(super) async fn clear(&mut self) {
        self.vm = None;
        if let Ok(vm) = Vm::find(&self.name)
            && let Err(e) = vm.destroy().await
        {
            eprintln!("{} is left behind: {}", self.name, e.report());
        }
    }
}

/// Waits until the condition holds, which must be soon.
pub(crate) async fn until(what: &str, holds: impl AsyncFnMut() -> bool) {
    until_within(SOON, what, holds).await;
}

/// Waits until the condition holds, within a limit.
pub(super) async fn until_within(
    limit: Duration,
    what: &str,
    mut holds: impl AsyncFnMut() -> bool,
) {
    let began = Instant::now();
    let mut pause = Duration::from_millis(5);
    while !holds().await {
        assert!(began.elapsed() < limit, "{what} did not happen within {limit:?}");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(250));
    }
}
