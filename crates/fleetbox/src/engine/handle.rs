//! Owns [`Engine`]: where it runs, and the ways to its holders and guests.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use super::answer::{EngineLease, Launched};
use super::held::FoundWatch;
use super::remote::link::HostLink;
use super::remote::{login, relay};
use super::ssh_config::ssh_config;
use super::{keys, session};
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Listeners, ProgressSink};
use crate::control::client::{Client, Hold};
use crate::model::record::{VmId, VmRecord};
use crate::model::spec::Name;
use crate::ssh::keys::KeyKind;
use crate::ssh::{Session, shell_word};
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_atomic};

/// The owner of a state root. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Engine {
    pub(super) site: EngineSite,
    pub(super) listeners: Listeners,
    /// The hosts among which none is chosen yet. Until then, operations go to the first.
    pub(super) pool: Arc<[Arc<HostLink>]>,
    /// The memory that the chosen host keeps free until the start.
    pub(super) claim: Arc<Mutex<EngineLease>>,
}

#[derive(Clone)]
pub(super) enum EngineSite {
    Local(Paths),
    Remote(Arc<HostLink>),
}

impl Engine {
    pub(crate) fn from_env() -> Result<Self> {
        match env::text(env::HOST)? {
            Some(address) => Self::remote(&address),
            None => Ok(Self::on(EngineSite::Local(Paths::from_env()?))),
        }
    }

    pub(crate) fn at(root: &Path) -> Result<Self> {
        Ok(Self::on(EngineSite::Local(Paths::at(root)?)))
    }

    /// The first request connects.
    pub(crate) fn remote(address: &str) -> Result<Self> {
        let pool = HostLink::all(address)?;
        let first = Self::on(EngineSite::Remote(pool[0].clone()));
        Ok(Self { pool, ..first })
    }

    pub(super) fn on(site: EngineSite) -> Self {
        Self { site, listeners: Listeners::default(), pool: Arc::default(), claim: Arc::default() }
    }

    /// The same engine with these receivers for the events of its operations, one for each machine.
    pub(crate) fn telling(&self, sinks: impl IntoIterator<Item = ProgressSink>) -> Self {
        Self { listeners: Listeners(sinks.into_iter().collect()), ..self.clone() }
    }

    /// The state root, for an action that needs it to be this process's.
    pub(crate) fn only_here(&self, action: &str) -> Result<&Paths> {
        match &self.site {
            EngineSite::Local(paths) => Ok(paths),
            EngineSite::Remote(link) => Err(Error::new(
                ErrorKind::Unsupported,
                format!("cannot {action} on the host {link}"),
            )
            .hint("run this on that host itself, or unset FLEETBOX_HOST")),
        }
    }

    /// What goes before a shell command that is to use this engine. Empty for the default one.
    pub(crate) fn setting(&self) -> String {
        let (name, value) = match &self.site {
            EngineSite::Local(_)
                if env::path(env::HOME).is_none()
                    && Self::from_env().is_ok_and(|it| it == *self) =>
            {
                return String::new();
            }
            EngineSite::Local(paths) => (env::HOME, paths.root().to_string_lossy()),
            EngineSite::Remote(link) => (env::HOST, link.address.as_str().into()),
        };
        format!("{name}={} ", shell_word(&value))
    }

    /// The holder of a cluster.
    pub(crate) fn client(&self, cluster: &Name) -> Client {
        match &self.site {
            EngineSite::Local(paths) => Client::new(paths.cluster(cluster).socket()),
            EngineSite::Remote(link) => relay::client(link, cluster),
        }
    }

    /// The SSH session of a VM; nothing is dialled yet.
    pub(crate) fn session(
        &self,
        record: &VmRecord,
        watch: Option<Arc<FoundWatch>>,
    ) -> Result<Session> {
        match &self.site {
            EngineSite::Local(paths) => session::session_with(
                &paths.open()?,
                record,
                &self.client(&record.cluster),
                None,
                watch,
            ),
            EngineSite::Remote(link) => Ok(login::session(link, record, watch)),
        }
    }

    /// The caller's session and hold for a VM that was just started. The start's lease must still live.
    pub(crate) async fn take_over(&self, vm: &mut Launched) -> Result<(Session, Hold)> {
        if let Some(live) = vm.live.take() {
            return Ok(live);
        }
        let session = match &self.site {
            EngineSite::Local(_) => self.session(&vm.record, None)?,
            EngineSite::Remote(link) => login::take_over(link, vm).await?,
        };
        Ok((session, self.client(&vm.record.cluster).hold(Some(&vm.record.name)).await?))
    }

    pub(crate) fn console_path(&self, vm: &VmId) -> Result<PathBuf> {
        Ok(self.only_here("name a console's file")?.member(vm).console())
    }

    pub(crate) fn ssh_config(&self, record: &VmRecord, fleetbox: &Path) -> Result<String> {
        let kind = KeyKind::of(&record.host_key);
        let (key, link) = (
            now(self.client_key(kind))?,
            match &self.site {
                EngineSite::Local(paths) => {
                    return Ok(ssh_config(
                        record,
                        [
                            &paths.key(kind.name()),
                            &paths.member(&record.id()).known_hosts(),
                            fleetbox,
                        ],
                        (env::HOME, paths.root()),
                    ));
                }
                EngineSite::Remote(link) => link,
            },
        );
        // The entry must say nothing but what is written here.
        Name::new(&record.user)?;
        let paths = Paths::from_env()?.open()?;
        let identity = paths
            .key(&crate::base::text::hex(&Sha256::digest(link.to_string() + kind.name())[..8]));
        let known_hosts = identity.with_extension(record.name.as_str());
        make_private_dir(&paths.keys())?;
        write_atomic(&identity, key.private_openssh().as_bytes())?;
        write_atomic(
            &known_hosts,
            keys::known_hosts_line(&[record.name.as_str()], &record.host_key).as_bytes(),
        )?;
        Ok(ssh_config(
            record,
            [&identity, &known_hosts, fleetbox],
            (env::HOST, link.address.as_ref()),
        ))
    }

    /// The caller's own directory for the bundles of failed tests.
    pub(crate) fn bundle_dir() -> Result<PathBuf> {
        Ok(Paths::from_env()?.open()?.bundles())
    }
}

// Public handles have these traits, and all that changes in an engine is behind locks.
impl std::panic::UnwindSafe for Engine {}
impl std::panic::RefUnwindSafe for Engine {}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.site {
            EngineSite::Local(paths) => paths.root().fmt(f),
            EngineSite::Remote(link) => write!(f, "{link}"),
        }
    }
}

impl PartialEq for Engine {
    fn eq(&self, other: &Self) -> bool {
        format!("{self:?}") == format!("{other:?}")
    }
}

/// Blocks on an operation that only reads or writes files, in or outside of a runtime. A local one is ready at once, and a
/// remote one is driven by its link's thread.
pub(crate) fn now<T>(operation: impl Future<Output = T>) -> T {
    struct Unpark(std::thread::Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    // A task that has used up its budget would wait for the runtime, which this thread blocks.
    let mut operation = std::pin::pin!(tokio::task::unconstrained(operation));
    loop {
        match operation.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(done) => return done,
            Poll::Pending => std::thread::park(),
        }
    }
}
