//! The holder: the process that runs one cluster's VMMs and network until nobody needs them. It never downloads
//! anything, builds images or speaks SSH.
//!
//! ```text
//! caller ──re-exec──► warden ──fork──► holder (PID 1 of its PID namespace)
//!                       │                ├─ thread "network" in the cluster's network namespace
//!                       │                └─ VMMs, killed by the kernel when the holder dies
//!                       └─ waits, then removes what the holder left on disk
//! ```
//!
//! 1. The caller re-executes its own executable, and the hook in `entry.rs` calls [`enter`] before `main`.
//! 2. That process becomes the *warden* (`warden.rs`), which outlives the holder in order to clean up after it. It
//!    reads the caller's `Open` request and starts the holder.
//! 3. The holder drops the capabilities that it does not need (`privileges.rs`), starts its log (`log.rs`), takes the
//!    holder lock, creates the network (`net/`), and binds its control socket.
//! 4. `server.rs` accepts connections, and `request.rs` turns each request into calls on `state/`, which runs the VMMs
//!    through `backend/`.
//! 5. When the holder exits, `cleanup.rs` removes what is left on disk.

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
use std::os::fd::RawFd;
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

/// How long a new holder waits for the holder lock. The warden of a holder that has just exited may still hold it while
/// cleaning up.
const HOLDER_LOCK_TIMEOUT: Duration = Duration::from_mins(1);
/// The first descriptor after the standard streams and the control connection.
const FIRST_UNUSED_FD: RawFd = 4;
/// `OPEN_MAX` on macOS.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Runs this process in `role`, and never returns. `control` is the connection to the process that started it. This
/// must be called before `main`, while there is only one thread.
pub(crate) fn enter(role: Role, mut control: UnixStream) -> ! {
    // Rust's runtime would do this just before `main`, which this process never reaches.
    process::ignore_sigpipe();
    let start: fn(HolderConfig, &UnixStream) -> Result<StartOutcome> = match role {
        Role::Warden => warden::start_holder,
        // Without namespaces, the warden re-executes the program in this role instead of forking.
        Role::Holder => |config, _| warden::become_holder(config),
        // This never returns, so nothing below applies to a VMM.
        Role::Vmm => backend::run_vz_vmm(control),
    };
    prepare_process();

    // If the warden forks, `start` returns twice: once in the warden and once in the holder.
    match HolderConfig::read(&control).and_then(|config| start(config, &control)) {
        Ok(StartOutcome::Warden(warden)) => {
            drop(control);
            warden.wait();
            process::exit_now(0)
        }
        Ok(StartOutcome::Holder(config, passed_caller)) => {
            // A forked holder has inherited the caller's connection as `control`. In a re-executed one, `control` leads
            // to the warden, which has sent the caller's connection over it. That `control` is closed here, which the
            // warden waits for.
            let caller = passed_caller.unwrap_or(control);
            run_and_exit(config, caller)
        }
        Err(error) => {
            send_error(&mut control, &error);
            process::exit_now(1)
        }
    }
}

/// Detaches this process from the descriptors, umask, limits and session that it inherited from the caller.
fn prepare_process() {
    system::files::close_from(FIRST_UNUSED_FD);
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    raise_descriptor_limit();
    // The gateway allocates two large buffers for each guest connection, which should only cost memory when used.
    crate::sys::memory::map_large_blocks();
    // This cannot fail in a fresh process. If it did, the process would merely stay in its parent's session.
    let _ = rustix::process::setsid();
}

/// Drops privileges, runs the holder on a new thread, and exits when that thread ends.
fn run_and_exit(config: HolderConfig, mut caller: UnixStream) -> ! {
    if let Err(error) = privileges::limit_holder() {
        send_error(&mut caller, &error);
        process::exit_now(1)
    }

    // This code runs before `main`, so Rust's runtime has not set up the main thread's thread-locals, and tokio must
    // not run on it.
    let spawned =
        std::thread::Builder::new().name("holder".into()).spawn(move || run(&config, caller));
    // A new thread inherits its creator's capabilities, so the main thread can only drop its own after the spawn. It
    // only waits and exits, so it can ignore a failure.
    drop(privileges::limit_main_thread());

    let succeeded = spawned.is_ok_and(|thread| matches!(thread.join(), Ok(Ok(()))));
    process::exit_now(i32::from(!succeeded))
}

/// Raises the soft limit on open descriptors as far as allowed. The usual low limit only exists for programs that use
/// select(2).
fn raise_descriptor_limit() {
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current = match limit.maximum {
        Some(hard_limit) => Some(hard_limit),
        // On macOS the hard limit is infinite, but a soft limit above `OPEN_MAX` may be refused (setrlimit(2)).
        None => limit.current.map(|soft_limit| soft_limit.max(MACOS_OPEN_MAX)),
    };
    // Raising the soft limit up to the hard limit is always allowed. A failure would only mean fewer connections.
    let _ = rustix::process::setrlimit(rustix::process::Resource::Nofile, limit);
}

/// Parses a request. The protocol version is checked first, in the untyped JSON, because a request from another release
/// may have any shape and should fail with a version error, not a parse error.
fn parse_envelope(message: &serde_json::Value) -> Result<Envelope> {
    // Older protocols are accepted: the requests of protocol 1 (release 0d87953) are a subset of the current ones.
    let supported = 1..=u64::from(PROTOCOL);
    if let Some(protocol) = message["protocol"].as_u64()
        && !supported.contains(&protocol)
    {
        let version = message["version"].as_str().unwrap_or("from another release");
        return Err(protocol_mismatch_error(protocol, version));
    }
    json::from_value(message).map_err(malformed_request_error)
}

fn malformed_request_error(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    let version = env!("CARGO_PKG_VERSION");
    Error::new(ErrorKind::ProtocolMismatch, "cannot understand the request")
        .hint(format!("use fleetbox {version}, the version of this holder; check FLEETBOX_HOLDER and the fleetbox on PATH"))
        .source(source)
}

/// The error for a caller that speaks an unsupported protocol version.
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

/// Tells the caller why the holder could not start.
fn send_error(control: &mut UnixStream, error: &Error) {
    let reply = Reply::Error(WireError::from(error));
    if let Ok(mut line) = json::to_vec(&reply) {
        line.push(b'\n');
        // The caller may be gone. Then nobody reads the reply.
        drop(control.write_all(&line));
    }
}

/// Sets up the holder and serves requests until it is time to exit.
fn run(config: &HolderConfig, mut control: UnixStream) -> Result<()> {
    let HolderConfig { dir, network, label, started, .. } = config;
    log::start();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Error::new(ErrorKind::Internal, "cannot start a runtime").source(e))?;
    let outcome = runtime.block_on(async {
        let parts = acquire_parts(dir, *network, *started).await.inspect_err(|error| {
            ::log::error!("{}", error.report());
            send_error(&mut control, error);
        })?;
        server::serve(dir, label.clone(), parts, control).await
    });
    // Pending blocking work must not keep a holder alive.
    runtime.shutdown_background();
    outcome
}

/// The resources that a holder acquires before it tells the caller that it is ready.
struct HolderParts {
    /// The holder lock, which ensures that a cluster has only one holder.
    lock: Lock,
    listener: UnixListener,
    network: Network,
    /// The guests' DNS queries and outbound connections, which the gateway asks the holder to serve.
    requests: net::GatewayRequests,
    timeline: Appender,
}

async fn acquire_parts(
    dir: &ClusterPaths,
    network: NetworkKind,
    started: Instant,
) -> Result<HolderParts> {
    let lock_path = dir.holder_lock();
    let locked = tokio::time::timeout(HOLDER_LOCK_TIMEOUT, lock::lock(&lock_path, || ())).await;
    let Ok(lock) = locked else {
        let message = format!("another holder is already running {}", dir.dir().display());
        return Err(Error::new(ErrorKind::Conflict, message)
            .hint("the holder may be hung; check holder.log, and stop it with `fleetbox down`"));
    };
    let lock = lock?;

    // The network thread inherits its capabilities from this one, so they can only be dropped once it is running.
    let (network, requests) = Network::start(network)?;
    privileges::limit_runtime_thread()?;
    ::log::info!("the network is ready after {} us", started.elapsed().as_micros());

    let listener = bind(&dir.socket()).map_err(|e| Error::io("listen on", &dir.socket(), e))?;
    let timeline = Appender::open(dir)?;
    Ok(HolderParts { lock, listener, network, requests, timeline })
}

/// Binds the control socket. This process holds the holder lock, so any existing socket is stale and can be replaced.
fn bind(path: &Path) -> io::Result<UnixListener> {
    absent_is_none(nofollow::remove_file(path))?;
    let listener = UnixListener::bind(SocketPath::of(path)?.path())?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}
