//! Starts, finds and runs keepers.
//!
//! Each CLI command is a new process, and would have to log in to the guest again. A *keeper* is a background process
//! that stays logged in to one VM, and runs commands for later CLI processes, which reach it through a Unix socket. It
//! exits when it has been idle for a while, or when the VM stops. `ssh::kept` defines the protocol.
//!
//! The holder, which runs the cluster's VMs, cannot keep the login instead: it has no SSH client, and may be on another
//! host. Callers send a keeper whole commands, because an SSH proxy would cost a second key exchange and a second
//! encryption.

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
use crate::base::error::Result;
use crate::base::text::hex;
use crate::control::client::Client;
use crate::model::record::VmRecord;
use crate::model::spec::Name;
use crate::ssh::{Session, kept};
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::store::{lock, optional};
use crate::sys::socket_path::SocketPath;
use crate::sys::{sleep, user};

/// A keeper exits after this long without a command.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

impl Engine {
    /// The path of the socket of this VM's keeper.
    ///
    /// Its name is a hash of everything that a caller and its keeper must agree on. A recreated VM has a new host key,
    /// and so gets a new keeper. So does a rebuilt `fleetbox` executable, or another `FLEETBOX_GUEST_SILENCE`, which
    /// sets the timeout of the keeper's connection.
    fn keeper_socket(&self, record: &VmRecord) -> Result<PathBuf> {
        let paths = Paths::from_env()?.open()?;
        let build_time = std::env::current_exe()?.metadata()?.mtime();
        let guest_silence = env::guest_silence()?;
        let key = format!("{} {} {build_time} {guest_silence:?}", self.identity(), record.host_key);
        make_private_dir(&paths.keepers())?;
        Ok(paths.keepers().join(hex(&Sha256::digest(key)[..12])))
    }

    /// Makes the session run its commands through a keeper. If none is running, `command` is spawned to become one.
    pub(crate) fn use_keeper(
        &self,
        record: &VmRecord,
        session: &Session,
        mut command: tokio::process::Command,
    ) -> Result<()> {
        // Under sudo, the socket would be in another user's state directory.
        if user::invoking_ids().is_some() {
            return Ok(());
        }
        // A keeper logs in to the host by itself, and could not prompt for a passphrase.
        if self.link().is_some_and(|link| link.activity.needs_terminal()) {
            return Ok(());
        }
        let path = self.keeper_socket(record)?;
        let socket = SocketPath::of(&path)?;
        // Without the lock, commands that start together would each replace the socket and start a keeper.
        let _lock =
            lock::lock_briefly(&Paths::from_env()?.open()?.keepers().with_extension("lock"))?;
        if UnixStream::connect(socket.path()).is_err() {
            // The socket is bound here and passed as standard input, so callers can connect before the keeper is ready.
            optional::remove_file(&path)?;
            command
                .stdin(OwnedFd::from(UnixListener::bind(socket.path())?))
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            // The keeper outlives this command. So it must not keep inherited pipes open while someone waits for them
            // to close, nor receive a Ctrl-C that is meant for this process group.
            crate::sys::fd::close_inherited_on_exec();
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

    /// Removes the keeper's socket, so that later commands get a new login.
    pub(crate) fn forget_keeper(&self, record: &VmRecord) -> Result<()> {
        optional::remove_file(&self.keeper_socket(record)?)
    }

    /// The keeper's main loop. Serves the listening socket on standard input until the keeper is idle or the VM stops.
    pub(crate) async fn keep(&self, record: &VmRecord, session: &Session) -> Result<()> {
        let path = self.keeper_socket(record)?;
        let own_inode = path.metadata()?.ino();
        let listener = UnixListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(true)?;
        let listener = tokio::net::UnixListener::from_std(listener)?;
        let client = self.client(&record.cluster);
        let mut commands = TaskSet::new();
        let mut last_used = tokio::time::Instant::now();

        let serve_until_idle = async {
            loop {
                let slept_before_s = sleep::slept_s();
                let idle_deadline = last_used + IDLE_TIMEOUT;
                let caller = tokio::select! {
                    accepted = listener.accept() => accepted?.0,
                    Some(served) = commands.join_next() => {
                        // A caller that only checked whether the keeper is alive does not count as a use.
                        let was_liveness_check = matches!(served, Ok(false));
                        if !was_liveness_check {
                            last_used = tokio::time::Instant::now();
                        }
                        continue;
                    }
                    () = tokio::time::sleep_until(idle_deadline), if commands.is_empty() => return Ok(()),
                };

                // If the host was suspended, the guest's clock is behind. A new login corrects it, but dropping the old
                // one would cut off any running commands.
                let host_has_slept = sleep::slept_s() - slept_before_s >= sleep::SUSPEND_MIN_S;
                if host_has_slept && commands.is_empty() {
                    session.reset();
                }

                // Whoever is served can run commands in the guest without a key, so other users are turned away.
                let own_uid = rustix::process::geteuid().as_raw();
                if caller.peer_cred().is_ok_and(|peer| peer.uid() == own_uid) {
                    commands.spawn(kept::socket::serve(session.clone(), caller));
                }
            }
        };
        let outcome: Result<()> = tokio::select! {
            stopped = wait_for_vm_stop(&client, &record.name) => stopped,
            idle = serve_until_idle => idle,
        };

        // Remove the socket before waiting for the remaining commands, so that new callers do not connect to a keeper
        // that no longer accepts. After `forget_keeper`, the path may belong to a newer keeper, whose socket must stay.
        if path.metadata().is_ok_and(|socket| socket.ino() == own_inode) {
            optional::remove_file(&path)?;
        }
        commands.join_all().await;
        outcome
    }
}

/// Returns when the VM is not running.
async fn wait_for_vm_stop(client: &Client, vm: &Name) -> Result<()> {
    // Subscribe to the holder's events before asking for the status, so that a stop in between is not missed.
    let mut hold = client.hold(None).await?;
    let is_running = client.status().await?.running(vm).is_some();
    if is_running {
        while hold.next().await?.vm != *vm {}
    }
    Ok(())
}

/// Removes the sockets of keepers that were killed, and returns their paths.
pub(super) fn remove_dead(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut dead = Vec::new();
    for entry in optional::entries(&paths.keepers())? {
        let path = entry.path();
        if SocketPath::of(&path).is_ok_and(|socket| UnixStream::connect(socket.path()).is_err()) {
            dead.push(path);
        }
    }
    for path in &dead {
        optional::remove_file(path)?;
    }
    Ok(dead)
}
