//! Loads a container image into a guest, and installs podman there if it is missing.
//!
//! `podman load` hashes and copies every layer several times, which is slow in an emulated guest. So the host
//! decompresses and verifies the layers, the guest's tar unpacks each one once, and the kernel's overlayfs combines
//! them.
//!
//! Each completed step leaves a *stamp*, a small file in the guest that lets a later start skip the step.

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

/// The timeout for each guest command, and for the transfer of all layers.
const STEP_TIMEOUT: Duration = Duration::from_hours(1);
const CONNECT_TIMEOUT: Duration = Duration::from_mins(1);
/// How long the receiver may take to exit and print its error, once a transfer has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// With [`CHUNK_BYTES`], this bounds the host's memory for an image of any size.
const CHUNKS_QUEUED: usize = 4;
const TAR_BLOCK_BYTES: usize = 512;
const INSTALL_WARNINGS_MAX: usize = 10;
/// The limit for the receiver's first line of output, which contains its port.
const PORT_LINE_BYTES_MAX: u64 = 16;

/// Returns a [`root_command`] that runs a shell script. Further arguments become `$0`, `$1` and so on.
pub(super) fn root_shell(vm: &Vm, description: &str, script: &str) -> Command {
    let mut command = vm.command("sh");
    command.args(["-c", script]);
    root_command(description, command)
}

/// Makes the command run as root. Errors show `description` instead of its command line.
pub(super) fn root_command(description: &str, mut command: Command) -> Command {
    command.sudo().for_fleetbox().timeout(STEP_TIMEOUT);
    show_as(&mut command, description.to_owned());
    command
}

/// Returns the text of a stamp, or an empty string if its step has not been completed.
pub(super) async fn read_stamp(vm: &Vm, name: &str) -> Result<String> {
    // The fake backend has no real guest, and would run these commands on the host.
    vm.require_capability("run a container", |can| can.guest)?;
    let mut command = vm.command("cat");
    command.arg(format!("{CONTAINER_DIR}/{name}")).for_fleetbox().timeout(STEP_TIMEOUT);
    Ok(command.output().await?.stdout_text())
}

/// Records that a step is complete.
pub(super) async fn write_stamp(vm: &Vm, name: &str, text: &str) -> Result<()> {
    // Sync before writing too, so that a power cut cannot keep the stamp and lose the step's files.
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

    // Exporting the image on the host and installing podman in the guest are both slow, so they overlap.
    let (archive, ()) = tokio::try_join!(image.archive(progress), prepare_guest(vm, progress))?;
    progress.begin(Stage::ContainerLoad);
    let Ok(transferred) =
        tokio::time::timeout(STEP_TIMEOUT, transfer(vm, &archive, progress)).await
    else {
        return Err(Error::new(
            ErrorKind::TimedOut,
            "the guest did not unpack the image within an hour",
        ));
    };
    transferred.map_err(|e| e.within(format!("cannot load {}", image.reference)))?;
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
    // The script's own warnings have this prefix, unlike the package manager's output.
    let warnings = messages.lines().filter_map(|line| line.strip_prefix("fleetbox: "));
    for warning in warnings.take(INSTALL_WARNINGS_MAX) {
        progress.note(format!("{warning:.500}"));
    }
    Ok(())
}

/// Streams the layers to the *receiver*, a guest program that unpacks them (`guest/container/receive_layers.py`).
///
/// Each layer travels over its own plain TCP connection, because decrypting SSH would take an emulated guest longer
/// than unpacking. Other VMs can reach the receiver's port too, so it only accepts connections that begin with a random
/// token.
async fn transfer(vm: &Vm, archive: &Arc<ImageArchive>, progress: &ProgressSink) -> Result<()> {
    let token = random::hex::<16>()?;
    let mut command = root_command("unpack the image", vm.python(&container::RECEIVE_LAYERS));
    command.arg(format!("{CONTAINER_DIR}/layers"));
    command.arg(archive.layers.len().to_string()).stdin_bytes(format!("{token}\n"));
    let mut receiver = command.stdout(Stdio::Piped).stderr(Stdio::Piped).spawn().await?;

    let send_layers = async {
        let port = read_port(&mut receiver).await?;
        // The receiver numbers the layers in the order of their connections, so they are sent one at a time.
        for index in 0..archive.layers.len() {
            send_layer(vm, port, &token, archive, index, progress).await?;
        }
        Ok::<_, Error>(())
    };
    match send_layers.await {
        Ok(()) => require_success(receiver).await,
        // The archive is at fault, and the guest could only complain about the truncated stream.
        Err(e) if e.kind() == ErrorKind::ImageUnreadable => Err(e),
        // If the receiver failed, the host only sees a broken connection, so prefer the receiver's own error.
        Err(e) => match tokio::time::timeout(EXIT_TIMEOUT, require_success(receiver)).await {
            Ok(Err(guest_error)) => Err(guest_error),
            _ => Err(e),
        },
    }
}

/// Sends the token and then one layer to the receiver, over a new connection.
async fn send_layer(
    vm: &Vm,
    port: u16,
    token: &str,
    archive: &Arc<ImageArchive>,
    index: usize,
    progress: &ProgressSink,
) -> Result<()> {
    let Ok(Ok(mut connection)) = tokio::time::timeout(CONNECT_TIMEOUT, vm.dial(port)).await else {
        let message = format!("cannot connect to the guest's port {port}");
        return Err(
            Error::new(ErrorKind::Connect, message).hint("turn off the firewall in the VM's image")
        );
    };
    connection.write_all(token.as_bytes()).await?;

    // Decompressing and hashing would block the runtime, so a worker thread does that and passes on the chunks. It
    // needs no cancel flag, because its next send fails once this future is dropped.
    let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(CHUNKS_QUEUED);
    let write = async move {
        while let Some(chunk) = chunks.recv().await {
            connection.write_all(&chunk).await?;
        }
        connection.shutdown().await.map_err(Error::from)
    };
    let archive = archive.clone();
    let progress = progress.clone();
    let read =
        work::run("read an image layer", move |_| read_layer(&archive, index, &sender, &progress));
    tokio::try_join!(read, write)?;
    Ok(())
}

/// Reads the port number that the receiver prints once it is listening.
async fn read_port(receiver: &mut Child) -> Result<u16> {
    let mut line = String::new();
    if let Some(output) = &mut receiver.stdout {
        BufReader::new(output.take(PORT_LINE_BYTES_MAX)).read_line(&mut line).await?;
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

/// Decompresses a layer into `chunks`, and verifies it against the digest that the cache key was made from. This
/// blocks.
fn read_layer(
    archive: &ImageArchive,
    index: usize,
    chunks: &mpsc::Sender<Vec<u8>>,
    progress: &ProgressSink,
) -> Result<()> {
    // Progress counts the bytes stored in the archive, because the decompressed size is not known in advance.
    let total_bytes = archive.layers.iter().map(|layer| layer.bytes).sum();
    let earlier_bytes: u64 = archive.layers[..index].iter().map(|layer| layer.bytes).sum();
    let done_bytes = Cell::new(earlier_bytes);
    let on_read = |bytes| done_bytes.update(|done| done + bytes);

    let mut layer = archive.read_layer(index, &on_read)?.take(UNPACKED_BYTES_MAX);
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
        progress.advance(Stage::ContainerLoad, done_bytes.get(), Some(total_bytes));
    }

    // The layer is read only once, so the guest already has it by now. After an error no stamp is written, and the next
    // load removes the layers.
    let digest = format!("sha256:{}", hex(&hash.finalize()));
    if digest != archive.description.layer_digests[index] {
        return Err(damaged(&format!("layer {} does not match its digest", index + 1)));
    }

    // The image builder umoci ends a layer right after its last file, without padding. Docker accepts that, but GNU tar
    // only reads whole blocks.
    let padding_bytes = sent_bytes.next_multiple_of(TAR_BLOCK_BYTES) - sent_bytes;
    chunks.blocking_send(vec![0; padding_bytes]).map_err(ended)
}
