//! Measures how long it takes to pack a host directory into a fixture drive, against `mke2fs -d`.

use std::path::Path;
use std::time::SystemTime;

use fleetbox::{Progress, Stage, Vm};
use tokio::sync::mpsc;

use super::context::{BenchContext, IMAGE, MEMORY_MIB, vm_name};
use super::report::{Bound, Row};
use super::sample::{ms, side_by_side};
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

const SMALL_FILES: usize = 5000;
const FILES_PER_DIR: usize = 100;
const SMALL_FILE_BYTES: usize = 3000;
const LARGE_FILE_BYTES: u64 = 300_000_000;
const NOTE: &str = "from the start of packing to the last write into the drive, against the whole \
    process of `mke2fs -d` into a sparse file, without a journal or zeroed inode tables; 5,000 files \
    of 3,000 bytes in 50 directories and one of 300 MB, in the page cache as far as they fit";

pub(super) fn pack(context: &BenchContext) -> Outcome<Vec<Row>> {
    context.image()?;
    let dir = context.temp_path("fixture");
    write_files(context, &dir)?;
    // Writing the new files to disk in the background would disturb the measurement.
    process::run(process::command("sync").arg("--file-system").arg(&dir))?;

    let ours = |run: usize| {
        let name = vm_name(&format!("pack{run}x"));
        let packing_ms = context.block_on(time_packing(&name, &dir));
        context.destroy_if_exists(&name)?;
        packing_ms
    };
    let peer = |_| time_mke2fs(&dir, &context.temp_path("fixture.img"));
    let runs = context.runs();
    let figures = side_by_side(runs, ours, peer)?;
    Ok(vec![Row::new("fixture", figures, "ms", Bound::TimesAsLong(1.1), runs, NOTE)])
}

fn write_files(context: &BenchContext, dir: &Path) -> Outcome<()> {
    for number in 0..SMALL_FILES {
        let path = dir.join(format!("dir-{}/file-{number}", number / FILES_PER_DIR));
        fs::write(&path, [number as u8; SMALL_FILE_BYTES])?;
    }
    let large = context.random_file("large", LARGE_FILE_BYTES)?;
    fs::rename(&large, &dir.join("large"))
}

/// Returns the milliseconds that mke2fs takes to pack `dir`.
fn time_mke2fs(dir: &Path, image: &Path) -> Outcome<f64> {
    let mut mke2fs = process::command("mke2fs");
    mke2fs.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
    mke2fs.args(["-q", "-F", "-t", "ext4", "-m", "0", "-O", "^has_journal"]);
    mke2fs.args(["-E", "lazy_itable_init=1,root_owner=0:0"]);
    mke2fs.arg("-d").arg(dir).arg(image).arg("512M");
    let took = process::time(&mut mke2fs)?;
    std::fs::remove_file(image).map_err(Failure::io("remove", image))?;
    Ok(ms(took))
}

/// Returns the milliseconds that fleetbox takes to pack `dir`.
///
/// The library only packs a fixture as part of a start. So this starts a VM, and cancels the start as soon as the VMM
/// runs. Packing lasts from its progress event until the drive's modification time.
async fn time_packing(name: &str, dir: &Path) -> Outcome<f64> {
    let (sender, mut begun_stages) = mpsc::unbounded_channel();
    let start = Vm::builder(name)
        .image(IMAGE)
        .memory_mib(MEMORY_MIB)
        .ephemeral(true)
        .fixture(dir, "/srv/fixture")
        .on_progress(move |event| {
            if let Progress::Begin(stage) = event {
                // Nobody receives this after the start is cancelled.
                let _ = sender.send((stage, SystemTime::now()));
            }
        })
        .start();
    // The start stays alive until this function returns, so the VM's files still exist after the loop.
    tokio::pin!(start);

    let mut packing_began = None;
    loop {
        tokio::select! {
            biased;
            Some((stage, time)) = begun_stages.recv() => match stage {
                Stage::Pack => packing_began = Some(time),
                Stage::Kernel => break,
                _ => {}
            },
            started = &mut start => {
                started?;
                break;
            }
        }
    }
    let Some(packing_began) = packing_began else {
        return Err(Failure::new("the start did not report that it packs its fixtures"));
    };

    let drive = Vm::find(name)?.console_path().with_file_name("fixture-0.img");
    let last_write = drive.metadata().and_then(|metadata| metadata.modified());
    let last_write = last_write.map_err(Failure::io("look at", &drive))?;
    Ok(ms(last_write.duration_since(packing_began).unwrap_or_default()))
}
