//! The fake backend, which tests how fleetbox's processes work together without running a VM: the caller, the engine
//! that manages a host's VMs, and the holder that runs one cluster of them. A test that passes here proves nothing
//! about real VMs.
//!
//! An idle shell stands in for the VMM, so that there is a process to kill. The "guest" is a set of servers in the
//! holder, and a private *home* directory on the host stands in for its disk.
//!
//! `boot` reads the guest's keys from the cloud-init seed, fills the home directory from a `layer`, and unpacks each
//! `fixture`. Then `guest` accepts SSH connections and spawns commands on the host, whose streams `command` relays. All
//! connections are `pausable`, and `fault` lets a test make a step fail.

mod command;
mod fault;
mod fixture;
mod pausable;
pub(crate) mod guest;
mod layer;

use std::io::{self, Write};
use std::net::SocketAddrV4;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use rustix::fs::OFlags;
use serde_json::Value;
use tokio::net::{TcpListener, UdpSocket};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use self::guest::FakeGuest;
use self::pausable::{PausableStream, Paused};
use super::{BackendVm, BootPlan, exit};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::holder::backend::contract::{EndWatch, SaveBarrier, SaveOutcome, VmFuture};
use crate::holder::net::Network;
use crate::model::impairment::DiskImpairment;
use crate::model::saved::SavePlan;
use crate::model::spec::Name;
use crate::sys::nofollow;

const SSH_PORT: u16 = 22;
/// The fake guest also runs an echo service (RFC 862) over TCP and UDP, for tests of connections.
const ECHO_PORT: u16 = 7;
const DATAGRAM_BYTES_MAX: usize = 65_535;

struct FakeVm {
    /// Asks for the process to be killed, with the reason to report.
    end: mpsc::Sender<&'static str>,
    ended: EndWatch,
    /// Restarts the SSH server, which ends all its connections and commands.
    reboot: Box<dyn Fn() + Send + Sync>,
    paused: watch::Sender<bool>,
    home: PathBuf,
    state_dir: PathBuf,
}

/// Boots the fake VM. Its guest accepts connections when this returns.
pub(super) async fn boot(
    plan: &BootPlan,
    network: &Network,
    ports: &[u32],
) -> Result<impl BackendVm + use<>> {
    let failed = |step: &'static str| {
        move |e: io::Error| {
            Error::new(ErrorKind::BackendUnavailable, format!("cannot {step}")).source(e)
        }
    };
    if plan.restore.is_some() {
        fault::inject(&plan.state_dir, &plan.vm, "restore").await?;
    }

    // The holder listens at the guest's address on its behalf.
    let ssh_address = SocketAddrV4::new(plan.address, SSH_PORT);
    let ssh = network.listen_at(ssh_address).await.map_err(failed("listen as the fake guest"))?;
    let echo_address = SocketAddrV4::new(plan.address, ECHO_PORT);
    let tcp_echo = network.listen_at(echo_address).await.and_then(TcpListener::from_std);
    let tcp_echo = tcp_echo.map_err(failed("serve echo"))?;
    let udp_echo = network.bind_udp_at(echo_address).await.and_then(UdpSocket::from_std);
    let udp_echo = udp_echo.map_err(failed("serve echo"))?;

    // The home directory is only filled at the first boot, so that the guest's files survive a restart.
    // `guest_from_seed` creates it, so the check comes before that.
    let (paused, is_paused) = watch::channel(false);
    let is_first_boot = !home_dir(plan).exists();
    let guest = guest_from_seed(plan, is_paused.clone()).map_err(failed("read the seed"))?;
    let home = guest.home.clone();
    if is_first_boot {
        layer::read(&plan.layers, &home).map_err(failed("read the fake guest's files"))?;
    }
    write_console(&plan.console).map_err(failed("write the console"))?;

    // No frame crosses these taps, but network faults are applied to them. Without taps, only those faults fail.
    let mut taps = Vec::new();
    for number in ports {
        match network.port(*number).await {
            Ok(tap) => taps.push(tap),
            Err(e) => log::warn!("the fake guest lacks a tap: {}", e.report()),
        }
    }
    let child = spawn_idle_vmm(&plan.program).map_err(failed("run the fake VMM"))?;

    // A reboot replaces the SSH server's task, and the VM's end aborts whichever task is current.
    let ssh_task = Arc::new(Mutex::new(serve_ssh(&ssh, &guest)));
    let echo_task = tokio::spawn(async move {
        tokio::join!(serve_echo(tcp_echo, is_paused), echo_datagrams(udp_echo));
    });

    let (end, end_requests) = mpsc::channel(1);
    let (ended_sender, ended) = watch::channel(None);
    let ssh_task_to_abort = ssh_task.clone();
    tokio::spawn(async move {
        let reason = reap(child, end_requests).await;
        unpoisoned(&ssh_task_to_abort).abort();
        echo_task.abort();
        ended_sender.send_replace(Some(reason));
        // The kernel is slow to remove a tap, and nothing should wait for that.
        tokio::task::spawn_blocking(move || drop(taps));
    });

    let console = plan.console.clone();
    let reboot = Box::new(move || {
        let mut ssh_task = unpoisoned(&ssh_task);
        ssh_task.abort();
        *ssh_task = serve_ssh(&ssh, &guest);
        if let Err(e) = write_console(&console) {
            log::warn!("cannot write the fake console: {e}");
        }
    });
    Ok(FakeVm { end, ended, reboot, paused, home, state_dir: plan.state_dir.clone() })
}

/// Spawns the shell that stands in for the VMM. It waits for input that never comes, and so exits if the holder dies.
fn spawn_idle_vmm(shell: &Path) -> io::Result<Child> {
    #[expect(clippy::disallowed_methods, reason = "a backend starts its VMM")]
    let mut command = std::process::Command::new(shell);
    command.args(["-c", "read -r forever"]).stdin(Stdio::piped()).stdout(Stdio::null());
    Command::from(command).kill_on_drop(true).spawn()
}

/// Spawns the SSH server on a clone of the listener, so that the listener itself survives a reboot.
fn serve_ssh(ssh: &std::net::TcpListener, guest: &FakeGuest) -> JoinHandle<()> {
    let listener = ssh.try_clone().and_then(TcpListener::from_std);
    let guest = guest.clone();
    tokio::spawn(async move {
        let served = match listener {
            Ok(listener) => guest::serve(listener, guest).await,
            Err(e) => Err(e),
        };
        if let Err(e) = served {
            log::warn!("the fake guest ended: {e}");
        }
    })
}

async fn serve_echo(listener: TcpListener, paused: Paused) {
    while let Ok((stream, _)) = listener.accept().await {
        let stream = PausableStream::new(stream, paused.clone());
        tokio::spawn(async move {
            let (mut read, mut write) = tokio::io::split(stream);
            // An echo ends when the peer disconnects.
            drop(tokio::io::copy(&mut read, &mut write).await);
        });
    }
}

async fn echo_datagrams(socket: UdpSocket) {
    let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        // Errors are ignored, since UDP may lose a datagram anyway.
        if let Ok((length, peer)) = socket.recv_from(&mut datagram).await {
            drop(socket.send_to(&datagram[..length], peer).await);
        }
    }
}

/// Waits until the fake VMM exits, and returns the reason. Kills it on request, or when the [`FakeVm`] is dropped.
async fn reap(mut child: Child, mut end_requests: mpsc::Receiver<&'static str>) -> String {
    // `wait` would close the child's input, and the child would then exit.
    let _open_stdin = child.stdin.take();
    let mut requested_reason: Option<&'static str> = None;
    loop {
        tokio::select! {
            status = child.wait() => {
                return match requested_reason {
                    Some(reason) => reason.to_owned(),
                    // The flags say that the guest did not shut down, and that memory did not run out.
                    None => exit::describe(status, false, false),
                };
            }
            reason = end_requests.recv(), if requested_reason.is_none() => {
                requested_reason = Some(reason.unwrap_or("it was cut off"));
                // This only fails if the child is already gone, which `wait` reports.
                drop(child.start_kill());
            }
        }
    }
}

/// Writes the console lines from which the engine recognizes the stages of a boot.
fn write_console(console: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
    let mut file = nofollow::open_file(console, flags)?;
    file.write_all(b"Linux version 0 (fake)\nsystemd[1]: fake\nCloud-init v. 0 fake\n")
}

/// Reads the guest's configuration from the cloud-init seed, as a real guest does. Also creates its home directory.
fn guest_from_seed(plan: &BootPlan, paused: Paused) -> io::Result<FakeGuest> {
    let config = crate::disk::seed::read_user_data(&plan.seed)?;
    let text = |value: &Value| {
        value.as_str().map(str::to_owned).ok_or_else(|| io::Error::other("the seed lacks a value"))
    };
    let user = &config["users"][0];
    let home = home_dir(plan);
    std::fs::create_dir_all(&home)?;
    Ok(FakeGuest {
        host_key_private_openssh: crate::disk::seed::host_key_private(&config)
            .ok_or_else(|| io::Error::other("the seed has no host key"))?,
        authorized_key: text(&user["ssh_authorized_keys"][0])?,
        user: text(&user["name"])?,
        hostname: text(&config["hostname"])?,
        home,
        mounted: fixture::mount(plan, &config)?,
        paused,
    })
}

fn home_dir(plan: &BootPlan) -> PathBuf {
    plan.seed.with_file_name("guest")
}

/// Writes a snapshot's files. Only the disk has real content.
fn save_files(home: &Path, plan: &SavePlan) -> io::Result<()> {
    std::fs::write(&plan.memory, b"")?;
    std::fs::write(&plan.device, b"fake")?;
    layer::write(home, &plan.disk)
}

impl FakeVm {
    /// Kills the fake VMM and waits for its exit, which is reported with this reason.
    async fn end(&self, reason: &'static str) -> Result<()> {
        // The channel is full or closed if the VM is already ending.
        let _ = self.end.try_send(reason);
        drop(self.ended.clone().wait_for(Option::is_some).await);
        Ok(())
    }
}

impl BackendVm for FakeVm {
    fn power_button(&self) -> VmFuture<'_, ()> {
        Box::pin(async {
            fault::inject(&self.state_dir, &Name::new("fake")?, "stop").await?;
            self.end("the guest shut down").await
        })
    }

    fn reset(&self) -> VmFuture<'_, ()> {
        (self.reboot)();
        self.paused.send_replace(false);
        Box::pin(async { Ok(()) })
    }

    fn pause(&self) -> VmFuture<'_, ()> {
        self.paused.send_replace(true);
        Box::pin(async { Ok(()) })
    }

    fn resume(&self) -> VmFuture<'_, ()> {
        self.paused.send_replace(false);
        Box::pin(async { Ok(()) })
    }

    /// Never called: this backend has no balloon.
    fn set_balloon(&self, _mib: u32) -> VmFuture<'_, ()> {
        Box::pin(async {
            Err(Error::new(ErrorKind::Unsupported, "the fake backend has no balloon"))
        })
    }

    /// There is no disk to impair: tests only check who asks for a fault, and how long it lasts.
    fn set_disk(&self, _disk: DiskImpairment) -> VmFuture<'_, ()> {
        Box::pin(async { fault::inject(&self.state_dir, &Name::new("fake")?, "impair").await })
    }

    /// There is no memory to save: tests only check who saves and restores, and when.
    fn save<'a>(
        &'a self,
        plan: &'a SavePlan,
        paused: bool,
        _ports: Vec<OwnedFd>,
        barrier: &'a SaveBarrier,
    ) -> VmFuture<'a, SaveOutcome> {
        Box::pin(async move {
            fault::inject(&self.state_dir, &plan.vm, "save").await?;
            let began = Instant::now();
            self.paused.send_replace(true);
            let all_paused = barrier.wait().await;
            let saved = save_files(&self.home, plan);
            self.paused.send_replace(paused);
            if !all_paused {
                return Err(Error::new(
                    ErrorKind::HolderDied,
                    "another VM that had to be saved at the same instant could not be saved",
                ));
            }
            saved.map_err(|e| Error::io("save to", &plan.memory, e))?;
            Ok(SaveOutcome { paused: began.elapsed() })
        })
    }

    fn copy_disk<'a>(&'a self, target: &'a Path) -> VmFuture<'a, ()> {
        Box::pin(async move {
            layer::write(&self.home, target).map_err(|e| Error::io("write", target, e))
        })
    }

    fn kill(&self) -> VmFuture<'_, ()> {
        Box::pin(self.end("it was cut off"))
    }

    fn ended(&self) -> EndWatch {
        self.ended.clone()
    }

    /// Never reports a reset. The holder watches resets because a guest may boot another kernel, and this guest has
    /// none.
    fn resets(&self) -> watch::Receiver<u32> {
        watch::channel(0).1
    }
}
