//! Owns the SSH session of a VM: its keys, and how its connections are dialled.

mod host_sleep;

use std::path::PathBuf;
use std::sync::Arc;

use tokio::net::TcpStream;

use super::held::FoundWatch;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::Client;
use crate::control::message::SocketKind;
use crate::engine::keys;
use crate::model::record::VmRecord;
use crate::model::spec::Name;
use crate::ssh::keys::KeyKind;
use crate::ssh::{Dial, Session, SshTarget};
use crate::store::paths::Paths;

/// The SSH session of a VM; nothing is dialled yet.
pub(crate) fn session(paths: &Paths, record: &VmRecord, client: &Client) -> Result<Session> {
    watched_session(paths, record, client, None)
}

/// The same for a VM that the caller does not keep running. Its end cuts the connections off, too.
pub(crate) fn session_of_found(
    paths: &Paths,
    record: &VmRecord,
    client: &Client,
) -> Result<Session> {
    let watch = Arc::new(FoundWatch::new(client.clone(), record.name.clone()));
    let session = watched_session(paths, record, client, Some(watch.clone()))?;
    watch.of(&session);
    Ok(session)
}

fn watched_session(
    paths: &Paths,
    record: &VmRecord,
    client: &Client,
    watch: Option<Arc<FoundWatch>>,
) -> Result<Session> {
    let (client, vm) = (client.clone(), record.name.clone());
    let client_key = keys::installation_key(paths, KeyKind::of(&record.host_key))?;
    let target = SshTarget {
        vm: record.label().to_string(),
        user: record.user.clone(),
        client_key,
        host_key: record.host_key.clone(),
        dial: Arc::new(move |port| {
            let (client, vm, watch) = (client.clone(), vm.clone(), watch.clone());
            Box::pin(async move {
                if let Some(watch) = watch
                    && let Err(e) = watch.begin().await
                {
                    // If the machine does not run, dialling tells why.
                    log::debug!("{vm} is not watched: {}", e.report());
                }
                dial(&client, &vm, port).await
            })
        }),
    };
    if !record.backend.capabilities().clock {
        return Ok(Session::new(target));
    }
    let file = paths.cluster(&record.cluster).member(&record.name).host_slept();
    Ok(Session::new(SshTarget { dial: after_sleep(target.clone(), file), ..target }))
}

/// Dials like the target. The first connection after a sleep of the host finds the guest's clock set.
fn after_sleep(target: SshTarget, file: PathBuf) -> Dial {
    Arc::new(move |port| {
        let (target, slept_s) = (target.clone(), host_sleep::since_last(&file));
        Box::pin(async move {
            if let Some(slept_s) = slept_s
                && let Err(e) = host_sleep::catch_up(Session::new(target.clone()), slept_s).await
            {
                // A guest that is still booting has the host's time.
                log::info!("the clock of {} is not set after a sleep: {}", target.vm, e.report());
            }
            (target.dial)(port).await
        })
    })
}

pub(crate) async fn dial(client: &Client, vm: &Name, port: u16) -> Result<TcpStream> {
    let fd = client.connect(vm, port, SocketKind::Tcp).await?;
    let stream = std::net::TcpStream::from(fd);
    stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).map_err(|e| {
        Error::new(ErrorKind::Connect, format!("cannot use the connection to port {port}"))
            .source(e)
    })
}
