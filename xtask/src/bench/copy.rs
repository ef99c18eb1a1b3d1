//! Measures copies into and out of a running guest, against scp with the same guest.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use super::context::{BenchContext, SharedGuest};
use super::report::{Bound, Row};
use super::sample::{seconds, side_by_side};
use crate::failure::{Failure, Outcome};
use crate::process;

const COPY_BYTES: u64 = 200_000_000;
const COPY_BOUND: Bound = Bound::TimesAsFast(0.8);
/// This directory is on the guest's disk, whereas /tmp may be in its memory.
const GUEST_DIR: &str = "/var/tmp";

pub(super) fn to_guest(context: &BenchContext) -> Outcome<Vec<Row>> {
    let guest = context.guest()?;
    let host_path = context.random_file("noise", COPY_BYTES)?;
    let guest_path = format!("{GUEST_DIR}/in");
    let remove_copy = || run_and_sync(context, guest, &format!("rm -f {guest_path}"));

    let ours = |_| {
        remove_copy()?;
        context.block_on(async {
            let began = Instant::now();
            guest.vm.copy_to(&host_path, &guest_path).await?;
            Ok(seconds(began.elapsed()))
        })
    };
    let peer = |_| {
        remove_copy()?;
        let destination = format!("{}:{guest_path}", guest.vm.name());
        process::time(scp(guest).arg(&host_path).arg(destination)).map(seconds)
    };
    let runs = context.runs();
    let figures = side_by_side(runs, ours, peer)?;
    remove_copy()?;

    let note = "`vm.copy_to` of one file with 200 MB of random data, against scp; both write into the \
                guest's page cache";
    Ok(vec![Row::new("copy-to-guest", figures, "s", COPY_BOUND, runs, note)])
}

pub(super) fn from_guest(context: &BenchContext) -> Outcome<Vec<Row>> {
    let guest = context.guest()?;
    let guest_path = format!("{GUEST_DIR}/out");
    run_and_sync(context, guest, &format!("head -c {COPY_BYTES} /dev/urandom > {guest_path}"))?;
    let host_path = context.temp_path("back");

    let ours = |_| {
        remove_if_exists(&host_path)?;
        context.block_on(async {
            let began = Instant::now();
            guest.vm.copy_from(&guest_path, &host_path).await?;
            Ok(seconds(began.elapsed()))
        })
    };
    let peer = |_| {
        remove_if_exists(&host_path)?;
        let source = format!("{}:{guest_path}", guest.vm.name());
        process::time(scp(guest).arg(source).arg(&host_path)).map(seconds)
    };
    let runs = context.runs();
    let figures = side_by_side(runs, ours, peer)?;

    check_length(&host_path)?;
    remove_if_exists(&host_path)?;
    run_and_sync(context, guest, &format!("rm -f {guest_path}"))?;

    let note = "`vm.copy_from` of one file with 200 MB of random data, against scp; both read from the \
                guest's page cache";
    Ok(vec![Row::new("copy-from-guest", figures, "s", COPY_BOUND, runs, note)])
}

/// Runs a shell command in the guest and then `sync`, so that pending writes do not slow down the next sample.
fn run_and_sync(context: &BenchContext, guest: &SharedGuest, command: &str) -> Outcome<()> {
    context.block_on(async {
        guest.vm.ssh(&format!("{command}; sync")).await?;
        Ok(())
    })
}

fn scp(guest: &SharedGuest) -> Command {
    let mut scp = process::command("scp");
    scp.arg("-q").arg("-F").arg(&guest.ssh_config);
    scp
}

fn remove_if_exists(path: &Path) -> Outcome<()> {
    match std::fs::remove_file(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(Failure::io("remove", path)),
    }
}

fn check_length(path: &Path) -> Outcome<()> {
    let length = path.metadata().map_err(Failure::io("look at", path))?.len();
    if length == COPY_BYTES {
        return Ok(());
    }
    Err(Failure::new(format!("{length} of {COPY_BYTES} bytes came out of the guest")))
}
