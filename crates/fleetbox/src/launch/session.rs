//! Owns the SSH session of a VM: its keys, and how its connections are dialled. It must not run anything over it.

use std::sync::Arc;

use tokio::net::TcpStream;

use super::held::FoundWatch;
use crate::control::client::Client;
use crate::control::message::SocketKind;
use crate::error::{Error, ErrorKind, Result};
use crate::model::spec::Name;
use crate::ssh::keys::{self, KeyKind};
use crate::ssh::{Session, SshTarget};
use crate::store::paths::Paths;
use crate::store::record::VmRecord;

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
    Ok(Session::new(SshTarget {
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
    }))
}

pub(crate) async fn dial(client: &Client, vm: &Name, port: u16) -> Result<TcpStream> {
    let fd = client.connect(vm, port, SocketKind::Tcp).await?;
    let stream = std::net::TcpStream::from(fd);
    stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)).map_err(|e| {
        Error::new(ErrorKind::Connect, format!("cannot use the connection to port {port}"))
            .source(e)
    })
}
