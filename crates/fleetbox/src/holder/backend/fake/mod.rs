//! Owns the fake backend: a process that does nothing in place of the VMM, and an SSH server that runs commands on
//! the host in place of the guest. It tests callers, control and holder across processes; it must not be taken as a
//! proof of anything about VMs.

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

/// Besides SSH, the fake guest serves echo (RFC 862), for tests of connections.
const SSH_PORT: u16 = 22;
const ECHO_PORT: u16 = 7;

struct FakeVm {
    end: mpsc::Sender<&'static str>,
    ended: EndWatch,
    reboot: Box<dyn Fn() + Send + Sync>,
    paused: watch::Sender<bool>,
    home: PathBuf,
    state_dir: PathBuf,
}

/// Boots the fake VM. Its guest answers when this returns.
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
    let at = |port| SocketAddrV4::new(plan.address, port);
    let ssh = network.listen_at(at(SSH_PORT)).await.map_err(failed("listen as the fake guest"))?;
    let echo = network.listen_at(at(ECHO_PORT)).await.and_then(TcpListener::from_std);
    let echo = echo.map_err(failed("serve echo"))?;
    let datagrams = network.bind_udp_at(at(ECHO_PORT)).await.and_then(UdpSocket::from_std);
    let datagrams = datagrams.map_err(failed("serve echo"))?;
    let (paused, pause) = watch::channel(false);
    let is_new = !home_dir(plan).exists();
    let guest = guest_from_seed(plan, pause.clone()).map_err(failed("read the seed"))?;
    let home = guest.home.clone();
    if is_new {
        layer::read(&plan.layers, &home).map_err(failed("read the fake guest's files"))?;
    }
    write_console(&plan.console).map_err(failed("write the console"))?;
    #[expect(clippy::disallowed_methods, reason = "a backend starts its monitor")]
    let mut command = std::process::Command::new(&plan.program);
    // The process reads until the holder's end of the pipe closes, which happens only when the holder dies.
    command.args(["-c", "read -r forever"]).stdin(Stdio::piped()).stdout(Stdio::null());
    // The tap carries nothing, but faults of the network need it. Without it such faults fail and all else works.
    let mut taps = Vec::new();
    for number in ports {
        match network.port(*number).await {
            Ok(tap) => taps.push(tap),
            Err(e) => log::warn!("the fake guest lacks a tap: {}", e.report()),
        }
    }
    let child =
        Command::from(command).kill_on_drop(true).spawn().map_err(failed("run the fake VMM"))?;

    let (end, end_asked) = mpsc::channel(1);
    let (ended_sender, ended) = watch::channel(None);
    let serving: Arc<Mutex<JoinHandle<()>>> = Arc::new(Mutex::new(serve(&ssh, &guest)));
    let echoing = tokio::spawn(async move {
        tokio::join!(serve_echo(echo, pause), echo_datagrams(datagrams));
    });
    let (serving_end, console) = (serving.clone(), plan.console.clone());
    tokio::spawn(async move {
        let why = reap(child, end_asked).await;
        unpoisoned(&serving_end).abort();
        echoing.abort();
        ended_sender.send_replace(Some(why));
        // The kernel is slow to remove a tap, and nothing must wait for that.
        tokio::task::spawn_blocking(move || drop(taps));
    });
    let reboot = Box::new(move || {
        let mut serving = unpoisoned(&serving);
        serving.abort();
        *serving = serve(&ssh, &guest);
        if let Err(e) = write_console(&console) {
            log::warn!("cannot write the fake console: {e}");
        }
    });
    Ok(FakeVm { end, ended, reboot, paused, home, state_dir: plan.state_dir.clone() })
}

fn serve(ssh: &std::net::TcpListener, guest: &FakeGuest) -> JoinHandle<()> {
    let (listener, guest) = (ssh.try_clone().and_then(TcpListener::from_std), guest.clone());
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
    let mut datagram = vec![0; 65_535];
    loop {
        // A question that cannot be answered is lost, as datagrams are.
        if let Ok((length, peer)) = socket.recv_from(&mut datagram).await {
            drop(socket.send_to(&datagram[..length], peer).await);
        }
    }
}

async fn reap(mut child: Child, mut end_asked: mpsc::Receiver<&'static str>) -> String {
    // `wait` would close the child's input, and the child would exit.
    let _forever = child.stdin.take();
    let mut asked = None;
    loop {
        tokio::select! {
            status = child.wait() => {
                return asked.map_or_else(|| exit::describe(status, false, false), str::to_owned);
            }
            why = end_asked.recv(), if asked.is_none() => {
                asked = Some(why.unwrap_or("it was cut off"));
                // This fails only if the child is gone already, which `wait` reports.
                drop(child.start_kill());
            }
        }
    }
}

/// Writes the lines by which a real guest's console shows its stages.
fn write_console(console: &Path) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
    let mut file = nofollow::open_file(console, flags)?;
    file.write_all(b"Linux version 0 (fake)\nsystemd[1]: fake\nCloud-init v. 0 fake\n")
}

/// Reads the guest's configuration from the seed, as a real guest does.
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

fn save_files(home: &Path, plan: &SavePlan) -> io::Result<()> {
    std::fs::write(&plan.memory, b"")?;
    std::fs::write(&plan.device, b"fake")?;
    layer::write(home, &plan.disk)
}

impl FakeVm {
    async fn end(&self, why: &'static str) -> Result<()> {
        // The channel is full or closed if the VM is ending already.
        let _ = self.end.try_send(why);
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
            let all_still = barrier.wait().await;
            let saved = save_files(&self.home, plan);
            self.paused.send_replace(paused);
            if !all_still {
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

    /// There is no kernel that could be another one after a reset.
    fn resets(&self) -> watch::Receiver<u32> {
        watch::channel(0).1
    }
}
