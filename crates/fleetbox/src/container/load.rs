//! Owns loading a container image into a guest.
//!
//! `podman load` hashes and copies every layer several times, which is slow in an emulated guest. So the host decompresses
//! and verifies the layers, the guest's tar unpacks each one once, and the kernel's overlayfs combines them.

use std::cell::Cell;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

use super::archive::{CHUNK_BYTES, ImageArchive, UNPACKED_BYTES_MAX, damaged};
use super::image::ContainerImage;
use crate::api::vm::Vm;
use crate::api::vm::container::CONTAINER_DIR;
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::text::hex;
use crate::base::untrusted::console::harmless;
use crate::base::work;
use crate::guest::{container, packages};
use crate::ssh::attached::show_as;
use crate::ssh::{Child, Command, Stdio};
use crate::sys::packages::can_build_images;
use crate::sys::random;

/// For each command, and for the transfer of all layers.
const STEP_TIMEOUT: Duration = Duration::from_hours(1);
const CONNECT_TIMEOUT: Duration = Duration::from_mins(1);
/// How long the receiver may take to exit and explain itself, once a transfer has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// With [`CHUNK_BYTES`], this bounds the host's memory for an image of any size.
const CHUNKS_QUEUED: usize = 4;
const TAR_BLOCK_BYTES: usize = 512;

/// A [`root_command`] that is one line of shell.
pub(super) fn root_shell(vm: &Vm, what: &str, script: &str) -> Command {
    let mut command = vm.command("sh");
    command.args(["-c", script]);
    root_command(what, command)
}

/// Makes the command run as root. Errors show `what` in place of its text.
pub(super) fn root_command(what: &str, mut command: Command) -> Command {
    command.sudo().for_fleetbox().timeout(STEP_TIMEOUT);
    show_as(&mut command, what.to_owned());
    command
}

/// A stamp says that a step is complete. It is empty until then.
pub(super) async fn read_stamp(vm: &Vm, name: &str) -> Result<String> {
    // A fake guest's commands would run on the host.
    vm.able("run a container", |can| can.guest)?;
    let mut command = vm.command("cat");
    command.arg(format!("{CONTAINER_DIR}/{name}")).for_fleetbox().timeout(STEP_TIMEOUT);
    Ok(command.output().await?.stdout_text())
}

pub(super) async fn write_stamp(vm: &Vm, name: &str, text: &str) -> Result<()> {
    let mut command = root_shell(
        vm,
        "sync the container's files",
        r#"umask 022 && sync && echo "$1" >"$0" && sync"#,
    );
    command.args([&format!("{CONTAINER_DIR}/{name}"), text]).run().await.map(drop)
}

/// Installs podman and unpacks the image, unless the guest has that image already.
pub(super) async fn load(vm: &Vm, image: &ContainerImage, progress: &ProgressSink) -> Result<()> {
    let stamp = hex(&Sha256::digest(image.description.layer_digests.concat()));
    if read_stamp(vm, "image").await? == stamp {
        return Ok(());
    }
    let (archive, ()) = tokio::try_join!(image.archive(progress), prepare_guest(vm, progress))?;
    progress.begin(Stage::ContainerLoad);
    let transfer = tokio::time::timeout(STEP_TIMEOUT, transfer(vm, &archive, progress)).await;
    let late =
        |_| Error::new(ErrorKind::TimedOut, "the guest did not unpack the image within an hour");
    transfer.map_err(late)?.map_err(|e| e.within(format!("cannot load {}", image.reference)))?;
    write_stamp(vm, "image", &stamp).await
}

async fn prepare_guest(vm: &Vm, progress: &ProgressSink) -> Result<()> {
    // An interrupted load may have left some layers.
    let script = format!("rm -rf {CONTAINER_DIR}/layers");
    root_shell(vm, "remove old layers", &script).run().await?;
    require_program(vm, &["podman", "crun"], progress).await
}

/// Installs the packages, unless the guest has the program that the first one is named after.
pub(super) async fn require_program(
    vm: &Vm,
    packages: &[&str],
    progress: &ProgressSink,
) -> Result<()> {
    let program = packages[0];
    let mut search =
        root_shell(vm, "look for a program", r#"PATH=$PATH:/usr/libexec/podman command -v "$0""#);
    if search.arg(program).status().await?.success() {
        return Ok(());
    }
    progress.note(format!("installing {program} in the guest"));
    let mut install = root_command(&format!("install {program}"), vm.script(packages::INSTALL));
    let output = install.arg(packages::APT.text).args(packages).run().await.map_err(|e| {
        let mut hint = "let the VM reach its package mirror, or use an image that has it".to_owned();
        if can_build_images() {
            hint += ": fleetbox image build debian-12 --include podman,crun,catatonit --as debian-12-podman";
        }
        e.within(format!("the VM's image has no {program}, and it cannot be installed")).hint(hint)
    })?;
    let messages = harmless(&output.stderr);
    for warning in messages.lines().filter_map(|line| line.strip_prefix("fleetbox: ")).take(10) {
        progress.note(format!("{warning:.500}"));
    }
    Ok(())
}

async fn transfer(vm: &Vm, archive: &Arc<ImageArchive>, progress: &ProgressSink) -> Result<()> {
    let token = random::hex::<16>()?;
    let mut command = root_command("unpack the image", vm.python(&container::RECEIVE_LAYERS));
    command.arg(format!("{CONTAINER_DIR}/layers"));
    command.arg(archive.layers.len().to_string()).stdin_bytes(format!("{token}\n"));
    let mut receiver = command.stdout(Stdio::Piped).stderr(Stdio::Piped).spawn().await?;
    let sent = async {
        let port = read_port(&mut receiver).await?;
        for index in 0..archive.layers.len() {
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, vm.dial(port)).await;
            let mut connection = connected.ok().and_then(Result::ok).ok_or_else(|| {
                Error::new(ErrorKind::Connect, format!("cannot connect to the guest's port {port}"))
                    .hint("turn off the firewall in the VM's image")
            })?;
            connection.write_all(token.as_bytes()).await?;
            let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(CHUNKS_QUEUED);
            let write = async move {
                while let Some(chunk) = chunks.recv().await {
                    connection.write_all(&chunk).await?;
                }
                connection.shutdown().await.map_err(Error::from)
            };
            let (archive, progress) = (archive.clone(), progress.clone());
            let read = work::run("read an image layer", move |_| {
                read_layer(&archive, index, &sender, &progress)
            });
            tokio::try_join!(read, write)?;
        }
        Ok::<_, Error>(())
    };
    match sent.await {
        Ok(()) => require_success(receiver).await,
        Err(e) if e.kind() == ErrorKind::ImageUnreadable => Err(e),
        // The guest's own message says more than a broken connection.
        Err(e) => match tokio::time::timeout(EXIT_TIMEOUT, require_success(receiver)).await {
            Ok(Err(of_guest)) => Err(of_guest),
            _ => Err(e),
        },
    }
}

async fn read_port(receiver: &mut Child) -> Result<u16> {
    let mut line = String::new();
    if let Some(output) = &mut receiver.stdout {
        BufReader::new(output.take(16)).read_line(&mut line).await?;
    }
    line.trim()
        .parse()
        .map_err(|_| Error::new(ErrorKind::CommandFailed, "the guest did not name a port"))
}

async fn require_success(receiver: Child) -> Result<()> {
    let output = receiver.wait_with_output().await?;
    if output.status.success() {
        return Ok(());
    }
    Err(Error::new(ErrorKind::CommandFailed, "the guest could not unpack a layer")
        .detail(format!("{:.2000}", harmless(&output.stderr)))
        .hint("the guest needs Python 3, GNU tar, and a disk with room for the image"))
}

/// Sends the layer's tar stream, and checks it against the digest that the cache key was made from.
fn read_layer(
    archive: &ImageArchive,
    index: usize,
    chunks: &mpsc::Sender<Vec<u8>>,
    progress: &ProgressSink,
) -> Result<()> {
    let total = archive.layers.iter().map(|layer| layer.bytes).sum();
    let done = Cell::new(archive.layers[..index].iter().map(|layer| layer.bytes).sum::<u64>());
    let count = |bytes| done.update(|done| done + bytes);
    let mut layer = archive.read_layer(index, &count)?.take(UNPACKED_BYTES_MAX);
    let mut hash = Sha256::new();
    let mut buffer = vec![0; CHUNK_BYTES];
    let ended = |_| Error::new(ErrorKind::Io, "the transfer has ended");
    let mut sent_bytes = 0_usize;
    loop {
        let length =
            layer.read(&mut buffer).map_err(|e| damaged(&format!("layer {}: {e}", index + 1)))?;
        if length == 0 {
            break;
        }
        let chunk = buffer[..length].to_vec();
        hash.update(&chunk);
        chunks.blocking_send(chunk).map_err(ended)?;
        sent_bytes += length;
        progress.advance(Stage::ContainerLoad, done.get(), Some(total));
    }
    if format!("sha256:{}", hex(&hash.finalize())) != archive.description.layer_digests[index] {
        return Err(damaged(&format!("layer {} does not match its digest", index + 1)));
    }
    // umoci ends a layer right after its last file. Docker accepts that, but GNU tar only reads whole blocks.
    chunks
        .blocking_send(vec![0; sent_bytes.next_multiple_of(TAR_BLOCK_BYTES) - sent_bytes])
        .map_err(ended)
}
