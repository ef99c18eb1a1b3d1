//! Runs commands in a guest on a remote host.
//!
//! The caller does not speak SSH itself. The host's engine logs in to the guest, and takes whole commands, in the
//! protocol of a [keeper](crate::ssh::kept): a process that stays logged in and runs commands for others. That saves
//! round trips, and lets the caller reuse the login from the VM's start.
//!
//! A login is identified by a random number, and lasts as long as the caller keeps a `login` stream open. Each command
//! uses a separate `command` stream, which names the login.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;
use tokio::task::JoinHandle;

use super::link::{HostLink, OpenStream};
use super::stream::{self, ServerMessage, StreamReader, StreamWriter};
use super::transport;
use crate::base::codec::{garbled, parse_reply};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::control::client::Client;
use crate::engine::answer::Launched;
use crate::engine::held::UnheldVmWatch;
use crate::engine::session::{self, numbered};
use crate::model::agent::AgentState;
use crate::model::record::{VmId, VmRecord};
use crate::ssh::Session;
use crate::ssh::kept::{self, KeeperReader, KeeperStream, KeeperWriter, RemoteKeeper};
use crate::store::paths::Paths;

/// The first message of a `login` or `command` stream.
#[derive(Serialize, Deserialize)]
struct LoginOpening {
    number: u64,
    vm: VmId,
    /// The pinned host key of the caller's VM. It keeps a handle from reaching a later VM with the same name.
    host_key: String,
}

/// The caller's access to one guest through a remote engine. It opens a login when a command needs one.
struct EngineKeeper {
    link: Arc<HostLink>,
    vm: VmId,
    host_key: String,
    agent: AgentState,
    /// Notices the VM's end and cuts its commands off. Only set for a caller that does not itself keep the VM running.
    watch: Option<Arc<UnheldVmWatch>>,
    login: Mutex<Option<RemoteLogin>>,
}

/// A login that the caller keeps open. Dropping it closes the `login` stream, and the engine then logs out.
struct RemoteLogin {
    number: u64,
    /// Set when the caller logs out, which fails the commands that are still running.
    logout_reason: Arc<SetOnce<String>>,
    /// Owns the `login` stream, and finishes when that stream ends.
    task: JoinHandle<Result<()>>,
}

impl RemoteLogin {
    fn new(number: u64, stream: impl Future<Output = Result<OpenStream>> + Send + 'static) -> Self {
        let task = transport::runtime().spawn(async {
            stream.await?.reader.ended().await;
            Ok(())
        });
        Self { number, logout_reason: Arc::default(), task }
    }
}

impl Drop for RemoteLogin {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A session for a remote VM. It logs in when it is first used.
pub(in crate::engine) fn session(
    link: &Arc<HostLink>,
    record: &VmRecord,
    watch: Option<Arc<UnheldVmWatch>>,
) -> Session {
    Session::remote(record.label().to_string(), EngineKeeper::new(link, record, watch))
}

/// A session that continues the login that the engine made when it started the VM.
pub(in crate::engine) async fn take_over(link: &Arc<HostLink>, vm: &Launched) -> Result<Session> {
    let keeper = EngineKeeper::new(link, &vm.record, None);
    // Open the stream now, while the start's lease still keeps that login alive.
    let stream = keeper.open("login", vm.login).await?;
    *unpoisoned(&keeper.login) = Some(RemoteLogin::new(vm.login, async { Ok(stream) }));
    Ok(Session::remote(vm.record.label().to_string(), keeper))
}

impl EngineKeeper {
    fn new(link: &Arc<HostLink>, record: &VmRecord, watch: Option<Arc<UnheldVmWatch>>) -> Self {
        Self {
            link: link.clone(),
            vm: record.id(),
            host_key: record.host_key.clone(),
            agent: record.agent,
            watch,
            login: Mutex::default(),
        }
    }

    /// The number and logout signal of the current login. If there is none, or its stream has ended, this begins a new
    /// one.
    ///
    /// The caller chooses the number, so the first command can name the login without waiting for the `login` stream to
    /// open. That saves a round trip.
    fn current_login(&self) -> Result<(u64, Arc<SetOnce<String>>)> {
        let new_number = numbered::new_number()?;
        let mut login = unpoisoned(&self.login);
        login.take_if(|login| login.task.is_finished());
        let login = login
            .get_or_insert_with(|| RemoteLogin::new(new_number, self.open("login", new_number)));
        Ok((login.number, login.logout_reason.clone()))
    }

    /// Opens a `login` or `command` stream. The future does not borrow `self`, so it can be spawned.
    fn open(
        &self,
        kind: &'static str,
        number: u64,
    ) -> impl Future<Output = Result<OpenStream>> + use<> {
        let opening = LoginOpening { number, vm: self.vm.clone(), host_key: self.host_key.clone() };
        let link = self.link.clone();
        async move { link.open(kind, &opening).await }
    }
}

impl RemoteKeeper for EngineKeeper {
    fn dial(&self) -> BoxFuture<'_, Result<KeeperStream>> {
        Box::pin(async move {
            if let Some(watch) = &self.watch {
                watch.begin().await;
            }
            let (number, logout_reason) = self.current_login()?;
            let OpenStream { reader, writer } = self.open("command", number).await?;
            let reader = RemoteCommandReader { reader, link: self.link.clone(), logout_reason };
            Ok::<KeeperStream, _>((Box::new(reader), Box::new(writer)))
        })
    }

    fn agent_state(&self) -> AgentState {
        self.agent
    }

    fn log_out(&self, reason: &str) {
        if let Some(login) = unpoisoned(&self.login).take() {
            drop(login.logout_reason.set(reason.to_owned()));
        }
    }
}

/// Reads a `command` stream on the caller's side. It turns a logout, a lost link or the engine's failure into an error.
struct RemoteCommandReader {
    reader: StreamReader,
    link: Arc<HostLink>,
    logout_reason: Arc<SetOnce<String>>,
}

impl KeeperReader for RemoteCommandReader {
    fn receive(&mut self) -> BoxFuture<'_, Result<(u8, Bytes)>> {
        Box::pin(async move {
            let part = tokio::select! {
                biased;
                part = self.reader.receive() => part,
                reason = self.logout_reason.wait() => return Err(Error::new(ErrorKind::ConnectionLost, reason)),
            };
            let (kind, content) = self.link.explain_failure(part).await?;
            // The keeper protocol has part kinds of its own, so a message comes from the engine itself.
            if kind == stream::MESSAGE
                && let ServerMessage::Failed(error) = parse_reply(&content)?
            {
                return Err(error);
            }
            Ok((kind, content))
        })
    }
}

impl KeeperReader for StreamReader {
    fn receive(&mut self) -> BoxFuture<'_, Result<(u8, Bytes)>> {
        Box::pin(async move { self.part().await?.ok_or_else(|| garbled("a message is missing")) })
    }
}

impl KeeperWriter for StreamWriter {
    fn send<'a>(&'a mut self, kind: u8, content: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.part(kind, content))
    }
}

/// Reads a stream's first message, and returns the engine's session for the login that it names.
///
/// A new login's first `command` stream may arrive before its `login` stream, so either may create the session.
async fn read_login_session(paths: &Paths, reader: &mut StreamReader) -> Result<Session> {
    let LoginOpening { number, vm, host_key } = reader.message().await?;
    numbered::get_or_add(number, || {
        let record = VmRecord::read(&paths.member(&vm))?
            .ok_or_else(|| Error::not_running(vm.name.as_str()))?;
        let client = Client::new(paths.cluster(&vm.cluster).socket());
        // Pin the caller's host key rather than the recorded one, in case the VM has been replaced.
        session::session(&paths.open()?, &VmRecord { host_key, ..record }, &client)
    })
}

/// The engine's side of a `login` stream: it keeps the session alive until the stream ends.
pub(super) async fn serve_login(paths: &Paths, reader: &mut StreamReader) -> Result<()> {
    let session = read_login_session(paths, reader).await?;
    reader.ended().await;
    session.close();
    Ok(())
}

/// The engine's side of a `command` stream.
pub(super) async fn serve_command(
    paths: &Paths,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    kept::serve(&read_login_session(paths, reader).await?, reader, writer).await?;
    // Dropping the stream now would reset it, while the caller may still have output to read.
    reader.ended().await;
    Ok(())
}
