//! Owns commands in a guest of another host. That host's engine logs in, and is their [keeper](crate::ssh::kept).
//!
//! A login lasts as long as a stream of its own. Each command is one more stream, which names the login.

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
use crate::engine::held::FoundWatch;
use crate::engine::session::{self, numbered};
use crate::model::agent::AgentState;
use crate::model::record::{VmId, VmRecord};
use crate::ssh::Session;
use crate::ssh::kept::{self, FarKeeper, KeptReader, KeptWire, KeptWriter};
use crate::store::paths::Paths;

#[derive(Serialize, Deserialize)]
struct LoginOpening {
    number: u64,
    vm: VmId,
    /// A handle must not reach a later VM of the same name.
    host_key: String,
}

struct EngineKeeper {
    link: Arc<HostLink>,
    vm: VmId,
    host_key: String,
    agent: AgentState,
    watch: Option<Arc<FoundWatch>>,
    login: Mutex<Option<RemoteLogin>>,
}

struct RemoteLogin {
    number: u64,
    /// Why the caller has ended it.
    logout_reason: Arc<SetOnce<String>>,
    /// Has its stream.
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

pub(in crate::engine) fn session(
    link: &Arc<HostLink>,
    record: &VmRecord,
    watch: Option<Arc<FoundWatch>>,
) -> Session {
    Session::far(record.label().to_string(), EngineKeeper::new(link, record, watch))
}

/// A session that goes on with the login of a start.
pub(in crate::engine) async fn take_over(link: &Arc<HostLink>, vm: &Launched) -> Result<Session> {
    let keeper = EngineKeeper::new(link, &vm.record, None);
    let stream = keeper.open("login", vm.login).await?;
    *unpoisoned(&keeper.login) = Some(RemoteLogin::new(vm.login, async { Ok(stream) }));
    Ok(Session::far(vm.record.label().to_string(), keeper))
}

impl EngineKeeper {
    fn new(link: &Arc<HostLink>, record: &VmRecord, watch: Option<Arc<FoundWatch>>) -> Self {
        Self {
            link: link.clone(),
            vm: record.id(),
            host_key: record.host_key.clone(),
            agent: record.agent,
            watch,
            login: Mutex::default(),
        }
    }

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

impl FarKeeper for EngineKeeper {
    fn dial(&self) -> BoxFuture<'_, Result<KeptWire>> {
        Box::pin(async move {
            if let Some(watch) = &self.watch {
                watch.begin().await;
            }
            let (number, logout_reason) = {
                let next = numbered::draw()?;
                let mut login = unpoisoned(&self.login);
                login.take_if(|login| login.task.is_finished());
                let login =
                    login.get_or_insert_with(|| RemoteLogin::new(next, self.open("login", next)));
                (login.number, login.logout_reason.clone())
            };
            let OpenStream { reader, writer } = self.open("command", number).await?;
            Ok::<KeptWire, _>((
                Box::new(RemoteCommandReader { reader, link: self.link.clone(), logout_reason }),
                Box::new(writer),
            ))
        })
    }

    fn agent_state(&self) -> AgentState {
        self.agent
    }

    fn log_out(&self, why: &str) {
        if let Some(login) = unpoisoned(&self.login).take() {
            drop(login.logout_reason.set(why.to_owned()));
        }
    }
}

struct RemoteCommandReader {
    reader: StreamReader,
    link: Arc<HostLink>,
    logout_reason: Arc<SetOnce<String>>,
}

impl KeptReader for RemoteCommandReader {
    fn receive(&mut self) -> BoxFuture<'_, Result<(u8, Bytes)>> {
        Box::pin(async move {
            let part = tokio::select! {
                biased;
                part = self.reader.receive() => part,
                why = self.logout_reason.wait() => return Err(Error::new(ErrorKind::ConnectionLost, why)),
            };
            let part = self.link.explain_failure(part).await?;
            if part.0 == stream::MESSAGE
                && let ServerMessage::Failed(error) = parse_reply(&part.1)?
            {
                return Err(error);
            }
            Ok(part)
        })
    }
}

impl KeptReader for StreamReader {
    fn receive(&mut self) -> BoxFuture<'_, Result<(u8, Bytes)>> {
        Box::pin(async move { self.part().await?.ok_or_else(|| garbled("a message is missing")) })
    }
}

impl KeptWriter for StreamWriter {
    fn send<'a>(&'a mut self, kind: u8, content: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.part(kind, content))
    }
}

/// Whichever stream comes first makes the session.
async fn read_login_session(paths: &Paths, reader: &mut StreamReader) -> Result<Session> {
    let LoginOpening { number, vm, host_key } = reader.message().await?;
    numbered::get_or_add(number, || {
        let record = VmRecord::read(&paths.member(&vm))?
            .ok_or_else(|| Error::not_running(vm.name.as_str()))?;
        let client = Client::new(paths.cluster(&vm.cluster).socket());
        session::session(&paths.open()?, &VmRecord { host_key, ..record }, &client)
    })
}

pub(super) async fn serve_login(paths: &Paths, reader: &mut StreamReader) -> Result<()> {
    let session = read_login_session(paths, reader).await?;
    reader.ended().await;
    session.close();
    Ok(())
}

pub(super) async fn serve_command(
    paths: &Paths,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    kept::serve(&read_login_session(paths, reader).await?, reader, writer).await?;
    // A stream that is dropped here is reset, and the caller may still have output to read.
    reader.ended().await;
    Ok(())
}
