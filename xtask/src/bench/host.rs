//! Owns measuring another host against this one. `scripts/ssh-host` and `scripts/kubernetes-host` provide one.

use std::time::Instant;

use fleetbox::{Arch, Backend, Host, Vm};

use super::report::{Bound, Row};
use super::sample::{alone, ms, side_by_side};
use super::stage::{MEMORY_MIB, Stage, machine_name};
use crate::failure::{Failure, Outcome};
use crate::process;

const SCP: &str = r#"exec scp -q "$0" "scp${FLEETBOX_HOST#ssh}/noise""#;
const KUBECTL_CP: &str = r#"n=${FLEETBOX_HOST##*/}; pod=$(kubectl -n "$n" get pods -o name); exec kubectl -n "$n" cp "$0" "${pod#*/}:/tmp/noise""#;

fn timed<T>(stage: &Stage, work: impl Future<Output = fleetbox::Result<T>>) -> Outcome<(f64, T)> {
    let began = Instant::now();
    stage.wait(async { Ok(work.await?) }).map(|done| (ms(began.elapsed()), done))
}

pub(super) fn host(stage: &Stage) -> Outcome<Vec<Row>> {
    let address = std::env::var("FLEETBOX_HOST").map_err(Failure::by("FLEETBOX_HOST is needed"))?;
    let (is_pod, runs) = (address.starts_with("k8s"), stage.runs());
    let (far, near) = (Host::from_env()?, Host::at(stage.root.join("target/state"))?);
    let mut images = timed(stage, near.images())?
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
        timed(stage, async { tokio::try_join!(Box::pin(warm(&far)), Box::pin(warm(&near))) })?.1;
    let command = |vm: &Vm| Ok(timed(stage, vm.ssh("true"))?.0);
    let commands = side_by_side(30, |_| command(&there), |_| command(&here))?;
    timed(stage, async { there.destroy().await.and(here.destroy().await) })?;
    let ended = |(took, vm): (f64, Vm)| timed(stage, vm.destroy()).map(|_| took);
    let start = |host| {
        ended(timed(stage, async {
            let vm = warm(host).await?;
            vm.ssh("true").await.map(|_| vm)
        })?)
    };
    let starts = side_by_side(runs, |_| start(&far), |_| start(&near))?;

    // A guest would be slower than either way to its host.
    let vm = timed(stage, builder(&far).backend(Backend::Fake).start())?.1;
    let (noise, home) = (stage.noise("noise", 200_000_000)?, timed(stage, vm.ssh("pwd"))?.1);
    let peer = |_| {
        process::time(
            process::command("sh").args(["-c", if is_pod { KUBECTL_CP } else { SCP }]).arg(&noise),
        )
        .map(ms)
    };
    let copies = side_by_side(runs, |_| Ok(timed(stage, vm.copy_to(&noise, &home))?.0), peer)?;
    ended((0.0, vm))?;
    let known = alone(runs, |_| {
        Ok(timed(stage, fleetbox::images::pull(&image.to_string_lossy(), Arch::host(), drop))?.0)
    })?;

    let row = |name, (ours, peer), bound, note| {
        Row::new(name, (ours, Some(peer)), "ms", bound, runs, note)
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
            "host-copy",
            copies,
            if is_pod { Bound::Stated } else { Bound::TimesAsFast(0.8) },
            "200 MB into a fake guest, against scp or kubectl cp to its host",
        ),
        Row::new(
            "host-known",
            (known, None),
            "ms",
            Bound::Stated,
            runs,
            "naming a local image that the host has already",
        ),
    ])
}
