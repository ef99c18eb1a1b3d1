//! Owns the life of a holder: it is entered before `main` in a re-executed process, and runs one cluster until nobody
//! needs it. It must not download, build images or speak SSH.
//!
//! ```text
//! caller ──re-exec──► warden ──fork──► holder (pid 1 of its pid namespace)
//!                       │                ├─ thread "network" in the cluster's network namespace
//!                       │                └─ VMMs, killed by the kernel when the holder dies
//!                       └─ waits, then removes what the holder left on disk
//! ```

pub(crate) mod backend;
pub(crate) mod cleanup;
pub(crate) mod entry;
mod log;
pub(crate) mod net;
#[cfg(target_os = "linux")]
mod privileges;
#[cfg(not(target_os = "linux"))]
mod no_privileges;
mod request;
mod server;
mod state;
mod warden;

use std::io::{self, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use self::warden::{HolderConfig, StartOutcome};
use crate::base::absent::absent_is_none;
use crate::base::erased::json;
use crate::base::error::wire::WireError;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::PROTOCOL;
use crate::control::message::{Envelope, Reply};
use crate::model::machine::NetworkKind;
use crate::store::lock::{self, Lock};
use crate::store::paths::ClusterPaths;
use crate::store::timeline::Appender;
use crate::sys::reexec::Role;
use crate::sys::socket_path::SocketPath;
use crate::sys::{nofollow, process, system};
use net::Network;

#[cfg(not(target_os = "linux"))]
use self::no_privileges as privileges;

/// How long a new holder waits for the lock of the holder before it: the warden of a holder that just exited may still
/// be cleaning up.
const HOLDER_LOCK_TIMEOUT: Duration = Duration::from_mins(1);

/// Runs in that role and never returns. It must be called before `main`, while the process has one thread.
pub(crate) fn enter(role: Role, mut control: UnixStream) -> ! {
    process::ignore_sigpipe();
    let begin: fn(HolderConfig, &UnixStream) -> Result<StartOutcome> = match role {
        Role::Warden => warden::start_holder,
        Role::Holder => |config, _| warden::become_holder(config),
        Role::Vmm => backend::run_vz_vmm(control),
    };
    system::files::close_from(4);
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    raise_descriptor_limit();
    // The gateway has two buffers for each connection of a guest.
    crate::sys::memory::map_large_blocks();
    // A fresh process may always do this; a failure would leave it in the session of the process that started it.
    let _ = rustix::process::setsid();
    match HolderConfig::read(&control).and_then(|config| begin(config, &control)) {
        Ok(StartOutcome::Warden(warden)) => {
            drop(control);
            warden.wait();
            process::exit_now(0)
        }
        Ok(StartOutcome::Holder(config, caller)) => {
            let mut control = caller.unwrap_or(control);
            if let Err(error) = privileges::limit_holder() {
                send_error(&mut control, &error);
                process::exit_now(1)
            }
            // tokio must not run on a thread whose locals were never set up by `main`.
            let run = std::thread::Builder::new()
                .name("holder".into())
                .spawn(move || run(&config, control));
            // This thread only waits and exits, so it may ignore a failure to give up its privileges.
            drop(privileges::limit_main_thread());
            let run = run.map(std::thread::JoinHandle::join);
            process::exit_now(i32::from(!matches!(run, Ok(Ok(Ok(()))))))
        }
        Err(error) => {
            send_error(&mut control, &error);
            process::exit_now(1)
        }
    }
}

/// Raises the limit of descriptors to the most allowed: the usual limit is for programs that use select(2).
fn raise_descriptor_limit() {
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    // On macOS the hard limit is infinite, and a soft limit above `OPEN_MAX` may be refused (setrlimit(2)).
    limit.current = limit.maximum.or(limit.current.map(|now| now.max(10_240)));
    // Raising the limit up to the hard limit is always allowed; if it failed, there would be fewer connections.
    let _ = rustix::process::setrlimit(rustix::process::Resource::Nofile, limit);
}

/// Parses a request after checking its protocol version: a request of another release may have any form.
fn parse_envelope(said: &serde_json::Value) -> Result<Envelope> {
    // The requests of release 0d87953, which has protocol 1, are a part of today's.
    let protocol = said["protocol"].as_u64();
    if let Some(protocol) =
        protocol.filter(|protocol| !(1..=u64::from(PROTOCOL)).contains(protocol))
    {
        return Err(protocol_mismatch_error(
            protocol,
            said["version"].as_str().unwrap_or("from another release"),
        ));
    }
    json::from_value(said).map_err(malformed_request_error)
}

fn malformed_request_error(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    let version = env!("CARGO_PKG_VERSION");
    Error::new(ErrorKind::ProtocolMismatch, "cannot understand the request")
        .hint(format!("use fleetbox {version}, the version of this holder; check FLEETBOX_HOLDER and the fleetbox on PATH"))
        .source(source)
}

/// The refusal for a peer of another protocol version.
fn protocol_mismatch_error(protocol: u64, version: &str) -> Error {
    Error::new(
        ErrorKind::ProtocolMismatch,
        format!(
            "the caller speaks protocol {protocol} (fleetbox {version}), but this holder speaks {PROTOCOL} (fleetbox {})",
            env!("CARGO_PKG_VERSION"),
        ),
    )
    .hint(format!(
        "use fleetbox {0} for these VMs, or stop them with {0}'s `fleetbox down` and start them again",
        env!("CARGO_PKG_VERSION")
    ))
}

fn send_error(control: &mut UnixStream, error: &Error) {
    let reply = Reply::Error(WireError::from(error));
    if let Ok(mut line) = json::to_vec(&reply) {
        line.push(b'\n');
        // The caller may be gone. Then nobody reads the reply.
        drop(control.write_all(&line));
    }
}

/// Runs the holder itself.
fn run(config: &HolderConfig, mut control: UnixStream) -> Result<()> {
    let HolderConfig { dir, network, label, started, .. } = config;
    log::start();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Error::new(ErrorKind::Internal, "cannot start a runtime").source(e))?;
    let outcome = runtime.block_on(async {
        let ready = acquire_parts(dir, *network, *started).await.inspect_err(|error| {
            ::log::error!("{}", error.report());
            send_error(&mut control, error);
        })?;
        server::serve(dir, label.clone(), ready, control).await
    });
    // Pending blocking work must not keep a holder alive.
    runtime.shutdown_background();
    outcome
}

/// The parts that a holder has before it reports that it is ready.
struct HolderParts {
    lock: Lock,
    listener: UnixListener,
    network: Network,
    requests: net::GatewayRequests,
    timeline: Appender,
}

async fn acquire_parts(
    dir: &ClusterPaths,
    network: NetworkKind,
    started: Instant,
) -> Result<HolderParts> {
    let lock_path = dir.holder_lock();
    let lock = tokio::time::timeout(HOLDER_LOCK_TIMEOUT, lock::lock(&lock_path, || ()))
        .await
        .map_err(|_| {
            Error::new(
                ErrorKind::Conflict,
                format!("another holder is already running {}", dir.dir().display()),
            )
            .hint("the holder may be hung; check holder.log, and stop it with `fleetbox down`")
        })??;
    let (network, requests) = Network::start(network)?;
    privileges::limit_runtime_thread()?;
    ::log::info!("the network is ready after {} us", started.elapsed().as_micros());
    let listener = bind(&dir.socket()).map_err(|e| Error::io("listen on", &dir.socket(), e))?;
    let timeline = Appender::open(dir)?;
    Ok(HolderParts { lock, listener, network, requests, timeline })
}

/// Binds the control socket. The holder has the cluster's holder lock, so it may replace a stale socket.
fn bind(path: &Path) -> io::Result<UnixListener> {
    absent_is_none(nofollow::remove_file(path))?;
    let listener = UnixListener::bind(SocketPath::of(path)?.path())?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}
