//! Owns measuring what a user adds to a stock machine. The measurements need what `./check --part machines` builds, and
//! `virtiofsd` on PATH.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use fleetbox::{Vm, VmBuilder};

use super::bare::{Kept, OWN_TAP, Vmm};
use super::net::hand::Bridge;
use super::report::{Bound, Row};
use super::sample::{alone, in_turns, seconds, side_by_side};
use super::stage::{IMAGE, MEMORY_MIB, Stage, machine_name};
use crate::failure::{Failure, Outcome};
use crate::process;

const BOOTS: usize = 3;
const FILES: usize = 5000;
/// Prints how many milliseconds it takes to read the mount's files past the guest's cache.
const READ_ALL: &str = "echo 3 | sudo tee /proc/sys/vm/drop_caches >/dev/null; cd /src && began=$(date +%s%3N) && \
                        cat * >/dev/null && echo $(($(date +%s%3N) - began))";

fn plain() -> VmBuilder {
    Vm::builder(machine_name("own")).image(IMAGE).memory_mib(MEMORY_MIB).cpus(2).ephemeral(true)
}

fn small_kernel(stage: &Stage) -> PathBuf {
    stage.root.join("target/small-kernel/bzImage")
}

/// The seconds from a start to the first output.
fn start(stage: &Stage, builder: VmBuilder) -> Outcome<f64> {
    stage.wait(async {
        let began = Instant::now();
        let vm = builder.start().await?;
        vm.ssh("uname").await?;
        let took = began.elapsed();
        vm.destroy().await?;
        Ok(seconds(took))
    })
}

/// Starts a machine with the small kernel, and keeps what a bare VMM on that tap needs.
fn with_bare_twin(stage: &Stage, builder: VmBuilder, tap: &str) -> Outcome<(Vm, Kept)> {
    let kernel = small_kernel(stage).display().to_string();
    let vm = stage.wait(async { Ok(builder.kernel(&kernel).start().await?) })?;
    let original =
        |word: &str| Some(if word.ends_with("given-kernel") { &kernel } else { word }.to_owned());
    let kept = Kept::of(stage, &vm, tap)?.with_arguments(original);
    Ok((vm, kept))
}

pub(super) fn kernel(stage: &Stage) -> Outcome<Vec<Row>> {
    let (image, runs) = (stage.image()?, stage.runs_or(BOOTS));
    let (vm, kept) = with_bare_twin(stage, plain(), OWN_TAP)?;
    stage.wait(async { Ok(vm.destroy().await?) })?;
    let ours = |_| start(stage, plain().kernel(small_kernel(stage)));
    let bare = |_| kept.boot_apart(&image).map(seconds);
    let [ours, bare, stock] = in_turns(runs, [&ours, &bare, &|_| start(stage, plain())])?;
    let row = |name, peer, most, note| {
        Row::new(name, (ours, Some(peer)), "s", Bound::TimesAsLong(most), runs, note)
    };
    Ok(vec![
        row(
            "own-kernel",
            bare,
            1.05,
            "a boot without an initrd to the first output, against bare QEMU",
        ),
        row("own-kernel-stock", stock, 0.5, "the same, against the image's kernel and initrd"),
    ])
}

pub(super) fn devices(stage: &Stage) -> Outcome<Vec<Row>> {
    let full = plain()
        .warm(true)
        .disk("a:1G")
        .disk("b:1G,bus=scsi")
        .disk_slots(1)
        .tpm(true)
        .run_once("true");
    let (ours, peer) = (|_| start(stage, full.clone()), |_| start(stage, plain().warm(true)));
    // This makes the golden snapshots.
    side_by_side(1, ours, peer)?;
    let runs = stage.runs();
    let (ours, peer) = side_by_side(runs, ours, peer)?;
    let vm = stage.wait(async { Ok(full.start().await?) })?;
    let attach = alone(runs, |_| {
        stage.wait(async {
            let began = Instant::now();
            vm.attach_disk("late:1G").await?;
            let took = began.elapsed();
            vm.detach_disk("late").await?;
            Ok(seconds(took))
        })
    })?;
    stage.wait(async { Ok(vm.destroy().await?) })?;
    let note = "a warm start with two disks, a TPM and user data, against a plain one";
    Ok(vec![
        Row::new("own-warm", (ours, Some(peer)), "s", Bound::TimesAsLong(1.2), runs, note),
        Row::new(
            "own-attach",
            (attach, None),
            "s",
            Bound::AtMost(1.0),
            runs,
            "until the guest has the disk's link",
        ),
    ])
}

pub(super) fn mount(stage: &Stage) -> Outcome<Vec<Row>> {
    let (dir, socket, bridge) = (stage.file("mounted"), stage.file("virtiofs"), Bridge::make()?);
    let fill =
        |()| (0..FILES).try_for_each(|name| std::fs::write(dir.join(name.to_string()), [7; 1000]));
    std::fs::create_dir(&dir).and_then(fill).map_err(Failure::io("fill", &dir))?;
    let (vm, kept) = with_bare_twin(stage, plain().mount(&dir, "/src"), &bridge.taps[0])?;
    let kept =
        kept.with_arguments(|word| {
            let served = word.split_once(",fd=").filter(|_| word.starts_with("socket,id=live-"));
            Some(served.map_or_else(
                || word.to_owned(),
                |(id, _)| format!("{id},path={}", socket.display()),
            ))
        });
    let mut server = process::command("virtiofsd");
    server.args(std::env::var_os("FLEETBOX_MOUNT_CACHE").is_none().then_some("--cache=never"));
    server.args(["--log-level=error", "--shared-dir"]).arg(&dir).arg("--socket-path").arg(&socket);
    let mut server = Vmm(server.spawn().map_err(Failure::by("cannot run virtiofsd"))?);
    while !socket.exists() && matches!(server.0.try_wait(), Ok(None)) {
        stage.pause(Duration::from_millis(10))?;
    }
    let mut bare =
        Vmm(kept.command(&stage.image()?)?.spawn().map_err(Failure::by("cannot run QEMU"))?);
    kept.wait(stage, &mut bare)?;
    let ms = |said: &str| said.trim().parse::<f64>().map_err(Failure::by("the guest told no time"));
    let ours = |_| ms(&stage.wait(async { Ok(vm.ssh(READ_ALL).await?) })?);
    let peer = |_| ms(&String::from_utf8_lossy(&process::run(&mut kept.ssh(READ_ALL))?.stdout));
    let (ours, peer) = side_by_side(stage.runs(), ours, peer)?;
    drop(bare);
    stage.wait(async { Ok(vm.destroy().await?) })?;
    bridge.close()?;
    let note = "reading 5,000 files of 1,000 bytes, against virtiofsd and QEMU by hand";
    Ok(vec![Row::new(
        "own-mount",
        (ours, Some(peer)),
        "ms",
        Bound::TimesAsFast(0.8),
        stage.runs(),
        note,
    )])
}
