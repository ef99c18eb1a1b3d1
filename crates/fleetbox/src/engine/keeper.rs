//! Owns the life of a keeper, which keeps the connection to one VM for the command `fleetbox`: its socket, its start
//! and its end.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use super::handle::Engine;
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::erased::task::TaskSet;
use crate::base::error::{Error, Result};
use crate::base::text::hex;
use crate::model::record::VmRecord;
use crate::ssh::{Session, kept};
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::store::{lock, optional};
use crate::sys::socket_path::SocketPath;
use crate::sys::{sleep, user};

const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

impl Engine {
    /// A VM that is made again has another host key, and so another keeper. So has another build of the command.
    fn keeper_socket(&self, record: &VmRecord) -> Result<PathBuf> {
        let (paths, built) =
            (Paths::from_env()?.open()?, std::env::current_exe()?.metadata()?.mtime());
        let key =
            format!("{} {} {built} {:?}", self.identity(), record.host_key, env::guest_silence()?);
        make_private_dir(&paths.keepers())?;
        Ok(paths.keepers().join(hex(&Sha256::digest(key)[..12])))
    }

    /// Makes the session run its commands through a keeper, which `command` starts if there is none.
    pub(crate) fn use_keeper(
        &self,
        record: &VmRecord,
        session: &Session,
        mut command: tokio::process::Command,
    ) -> Result<()> {
        // Under sudo the socket would be in the tree of another user.
        if user::invoking_ids().is_some() {
            return Ok(());
        }
        // A keeper logs in to the host by itself, and could not prompt for a passphrase.
        if self.link().is_some_and(|link| link.activity.needs_terminal()) {
            return Ok(());
        }
        let path = self.keeper_socket(record)?;
        let socket = SocketPath::of(&path)?;
        // Commands that start together would otherwise each replace the socket, and start a keeper each.
        let _turn =
            lock::lock_briefly(&Paths::from_env()?.open()?.keepers().with_extension("lock"))?;
        if UnixStream::connect(socket.path()).is_err() {
            optional::remove_file(&path)?;
            command
                .stdin(OwnedFd::from(UnixListener::bind(socket.path())?))
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            crate::sys::fd::withhold_inherited();
            command.process_group(0).spawn()?;
        }
        drop(session.keeper().set(path));
        Ok(())
    }

    /// Makes the session run its commands through the keeper, if there already is one.
    pub(crate) fn join_keeper(&self, record: &VmRecord, session: &Session) -> Result<()> {
        let path = self.keeper_socket(record)?;
        if user::invoking_ids().is_none() && path.exists() {
            drop(session.keeper().set(path));
        }
        Ok(())
    }

    /// Later commands get a new login.
    pub(crate) fn forget_keeper(&self, record: &VmRecord) -> Result<()> {
        optional::remove_file(&self.keeper_socket(record)?)
    }

    /// Serves the listener that is standard input, until it was idle for a while, or the VM ends.
    pub(crate) async fn keep(&self, record: &VmRecord, session: &Session) -> Result<()> {
        let path = self.keeper_socket(record)?;
        let own = path.metadata()?.ino();
        let listener = UnixListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(true)?;
        let (listener, client, mut commands) = (
            tokio::net::UnixListener::from_std(listener)?,
            self.client(&record.cluster),
            TaskSet::new(),
        );
        let ended = async {
            let mut hold = client.hold(None).await?;
            let runs = client.status().await?.running(&record.name).is_some();
            while runs && hold.next().await?.vm != record.name {}
            Ok::<_, Error>(())
        };
        let mut used = tokio::time::Instant::now();
        let served = async {
            loop {
                let slept_before_s = sleep::slept_s();
                let caller = tokio::select! {
                    accepted = listener.accept() => accepted?.0,
                    Some(done) = commands.join_next() => {
                        if !matches!(done, Ok(false)) {
                            used = tokio::time::Instant::now();
                        }
                        continue;
                    }
                    () = tokio::time::sleep_until(used + IDLE_TIMEOUT), if commands.is_empty() => return Ok(()),
                };
                // After a sleep of the host, a new login sets the guest's clock.
                if sleep::slept_s() - slept_before_s >= sleep::NOTICED_S_MIN && commands.is_empty()
                {
                    session.reset();
                }
                if caller
                    .peer_cred()
                    .is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw())
                {
                    commands.spawn(kept::socket::serve(session.clone(), caller));
                }
            }
        };
        let outcome = tokio::select! {
            ended = ended => ended,
            served = served => served,
        };
        if path.metadata().is_ok_and(|socket| socket.ino() == own) {
            optional::remove_file(&path)?;
        }
        commands.join_all().await;
        outcome
    }
}

/// Removes the sockets of keepers that were killed.
pub(super) fn remove_dead(paths: &Paths) -> Result<Vec<PathBuf>> {
    let is_dead = |path: &PathBuf| {
        SocketPath::of(path).is_ok_and(|socket| UnixStream::connect(socket.path()).is_err())
    };
    let dead: Vec<_> = optional::entries(&paths.keepers())?
        .into_iter()
        .map(|entry| entry.path())
        .filter(is_dead)
        .collect();
    dead.iter().try_for_each(|path| optional::remove_file(path)).map(|()| dead)
}
