//! Owns measuring another host against this one. `scripts/ssh-host` and `scripts/kubernetes-host` provide one.

use std::fs::File;
use std::io::{Read, Write};
use std::time::{Duration, Instant};

use fleetbox::{Arch, Backend, Host, Vm};

use super::report::{Bound, Row};
use super::sample::{alone, seconds, side_by_side};
use super::stage::{MEMORY_MIB, Stage, machine_name};
use crate::failure::{Failure, Outcome};
use crate::process;

const DELAY: Duration = Duration::from_millis(50);
const SSH_SERVE: &str = r#"exec ssh "$host" "${FLEETBOX_HOST_COMMAND:-fleetbox}" serve --stdio"#;
const KUBECTL_SERVE: &str = r#"n=${host##*/}; exec kubectl -n "$n" exec -i "$(kubectl -n "$n" get pods -o name)" -- fleetbox serve --stdio"#;
const SCP: &str = r#"exec scp -q "$0" "scp${FLEETBOX_HOST#ssh}/noise""#;
const KUBECTL_CP: &str = r#"n=${FLEETBOX_HOST##*/}; pod=$(kubectl -n "$n" get pods -o name); exec kubectl -n "$n" cp "$0" "${pod#*/}:/tmp/noise""#;

/// The address of the host behind a link whose round trips take [`DELAY`] longer.
#[expect(clippy::disallowed_methods, reason = "the delay is what is measured")]
fn delayed(stage: &Stage, serve: &str) -> Outcome<String> {
    let [early, late] = ["early", "late"].map(|name| stage.file(name));
    process::run(process::command("mkfifo").args([&early, &late]))?;
    let address = format!("exec:({serve}) <'{}' & exec cat >'{}'", late.display(), early.display());
    let (sent, due) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let (mut from, mut piece) = (File::open(early).ok()?, [0; 4096]);
        while let Ok(count @ 1..) = from.read(&mut piece) {
            sent.send((Instant::now(), piece[..count].to_vec())).ok()?;
        }
        Some(())
    });
    std::thread::spawn(move || {
        let mut to = File::create(late)?;
        due.iter().try_for_each(|(at, piece)| {
            std::thread::sleep(DELAY.saturating_sub(at.elapsed()));
            to.write_all(&piece)
        })
    });
    Ok(address)
}

pub(super) fn host(stage: &Stage) -> Outcome<Vec<Row>> {
    let address = std::env::var("FLEETBOX_HOST").map_err(Failure::by("FLEETBOX_HOST is needed"))?;
    let (is_pod, runs) = (address.starts_with("k8s"), stage.runs());
    let (far, near) = (Host::from_env()?, Host::at(stage.root.join("target/state"))?);
    let mut images = stage
        .timed(near.images())?
        .1
        .into_iter()
        .filter(|it| it.reference == "debian-12-small" && it.arch == Arch::host());
    let image = images
        .find_map(|it| it.path)
        .ok_or_else(|| Failure::new("run ./check first, for its image"))?;
    let builder = |host| {
        Vm::builder(machine_name("host")).host(host).cpus(1).memory_mib(MEMORY_MIB).ephemeral(true)
    };
    let warm = |host| builder(host).image(image.to_string_lossy()).warm(true).start();

    let (there, here) =
        stage.timed(async { tokio::try_join!(Box::pin(warm(&far)), Box::pin(warm(&near))) })?.1;
    let command = |vm: &Vm| Ok(stage.timed(vm.ssh("true"))?.0);
    // A new fork restarts services for some seconds.
    side_by_side(100, |_| command(&there), |_| command(&here))?;
    let commands = side_by_side(30, |_| command(&there), |_| command(&here))?;
    let serve = format!("host='{address}'; {}", if is_pod { KUBECTL_SERVE } else { SSH_SERVE });
    let distant = stage.timed(Host::connect(&delayed(stage, &serve)?))?.1;
    let distant = stage.timed(distant.find(there.name()))?.1;
    let (slow, fast) = side_by_side(30, |_| command(&distant), |_| command(&there))?;
    stage.timed(async { there.destroy().await.and(here.destroy().await) })?;
    let ended = |(took, vm): (f64, Vm)| stage.timed(vm.destroy()).map(|_| took);
    let start = |host| {
        ended(stage.timed(async {
            let vm = warm(host).await?;
            vm.ssh("true").await.map(|_| vm)
        })?)
    };
    let starts = side_by_side(runs, |_| start(&far), |_| start(&near))?;

    // A guest would be slower than either way to its host.
    let vm = stage.timed(builder(&far).backend(Backend::Fake).start())?.1;
    let (noise, home) = (stage.noise("noise", 200_000_000)?, stage.timed(vm.ssh("pwd"))?.1);
    let peer = |_| {
        process::time(
            process::command("sh").args(["-c", if is_pod { KUBECTL_CP } else { SCP }]).arg(&noise),
        )
        .map(seconds)
    };
    let copies = side_by_side(runs, |_| Ok(stage.timed(vm.copy_to(&noise, &home))?.0), peer)?;
    ended((0.0, vm))?;
    let known = alone(runs, |_| {
        Ok(stage.timed(fleetbox::images::pull(&image.to_string_lossy(), Arch::host(), drop))?.0)
    })?;

    let row = |name, (ours, peer): (f64, f64), bound, note| {
        Row::new(name, (ours * 1e3, Some(peer * 1e3)), "ms", bound, runs, note)
    };
    Ok(vec![
        row(
            "host-start",
            starts,
            Bound::TimesAsLong(if is_pod { 1.3 } else { 1.15 }),
            "a warm start to its first output, against this host",
        ),
        row("host-command", commands, Bound::Stated, "`true`, against this host"),
        row(
            "host-round-trips",
            (slow - fast, DELAY.as_secs_f64()),
            Bound::Stated,
            "what `true` takes longer over a delayed link, against that delay",
        ),
        row(
            "host-copy",
            copies,
            if is_pod { Bound::Stated } else { Bound::TimesAsFast(0.8) },
            "200 MB into a fake guest, against scp or kubectl cp to its host",
        ),
        Row::new(
            "host-known",
            (known * 1e3, None),
            "ms",
            Bound::Stated,
            runs,
            "naming a local image that the host has already",
        ),
    ])
}
