//! Owns `up`: starts VMs concurrently and prints their state and addresses.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::Path;

use fleetbox::{
    Cluster, ClusterBuilder, Compose, Error, PublishedPort, Snapshot, Vm, VmBuilder, VmInfo,
};
use tokio::task::JoinSet;

use super::finish_output;
use crate::args::Format;
use crate::args::start::Up;
use crate::harness::nested;
use crate::progress::ProgressDisplay;
use crate::{Outcome, render, report};

pub(super) async fn run(args: Up) -> Outcome {
    // `up` would detach the VM, so that it outlives its test.
    if let Some(name) = args.names.iter().find(|name| nested::is_test_vm(name)) {
        let hint = format!("`fleetbox restart {name}` starts it if it is stopped");
        report::failed_with_hint(&format!("{name} belongs to the running test"), &hint);
        return Ok(2);
    }
    let display = if args.quiet { ProgressDisplay::quiet() } else { ProgressDisplay::new() };
    let timings = args.timings;
    if let Some(path) = &args.compose {
        return up_compose(&args, &display, path).await;
    }
    let mut starts: JoinSet<(usize, Result<Vec<VmInfo>, Error>)> = JoinSet::new();
    let mut names: Vec<&String> = Vec::new();
    for name in &args.names {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    match (args.count, names.as_slice()) {
        (None, names) if args.from.is_some() => {
            for (place, name) in names.iter().enumerate() {
                match fork_builder(&args, &display, name)? {
                    ForkBuilder::Vm(vm) => {
                        starts.spawn(async move { (place, start_vm(vm, timings).await) })
                    }
                    ForkBuilder::Cluster(all) => {
                        starts.spawn(async move { (place, start_cluster(all, timings).await) })
                    }
                };
            }
        }
        (None, [name]) => {
            let vm = configure_vm(&args, Vm::builder(*name)).on_progress(display.sink(name));
            starts.spawn(async move { (0, start_vm(vm, timings).await) });
        }
        (None, names) => {
            let cluster = configure_cluster(&args, &display, Cluster::of(names.iter().copied())?);
            starts.spawn(async move { (0, start_cluster(cluster, timings).await) });
        }
        (Some(count), prefixes) => {
            for (place, prefix) in prefixes.iter().enumerate() {
                let cluster = Cluster::builder(*prefix).size(count);
                let cluster = configure_cluster(&args, &display, cluster);
                starts.spawn(async move { (place, start_cluster(cluster, timings).await) });
            }
        }
    }
    let mut infos: Vec<(usize, Vec<VmInfo>)> = Vec::new();
    let mut worst = 0;
    while let Some(joined) = starts.join_next().await {
        match joined {
            Ok((place, Ok(started))) => infos.push((place, started)),
            Ok((_, Err(error))) => {
                report::error(&error);
                worst = worst.max(crate::code_of(&error));
            }
            Err(_) => worst = 70,
        }
    }
    infos.sort_by_key(|(place, _)| *place);
    let infos: Vec<VmInfo> = infos.into_iter().flat_map(|(_, infos)| infos).collect();
    Ok(worst.max(finish_output(print_vms(&infos, args.output.output))))
}

async fn up_compose(args: &Up, display: &ProgressDisplay, path: &Path) -> Outcome {
    if args.names.len() > 1 {
        report::failed_with_hint("--compose starts one cluster", "give at most one name");
        return Ok(2);
    }
    let compose = Compose::read_services(path, &args.services).await?;
    for warning in compose.warnings() {
        report::warning(warning);
    }
    let name = args.names.first().map_or(compose.name(), String::as_str);
    let infos =
        start_cluster(configure_cluster(args, display, compose.cluster(name)), args.timings)
            .await?;
    let started = Cluster::find(name)?;
    for port in compose.ports() {
        publish(&started.vm(&port.service)?, &port).await?;
    }
    Ok(finish_output(print_vms(&infos, args.output.output)))
}

/// Forwards the port that the file names, or else any free one.
async fn publish(vm: &Vm, port: &PublishedPort) -> Result<(), Error> {
    let PublishedPort { service, target, .. } = port;
    if port.is_udp {
        report::warning(&format!(
            "{service}: UDP port {target} is only reachable inside the cluster"
        ));
        return Ok(());
    }
    let wanted = (Ipv4Addr::LOCALHOST, port.published.unwrap_or(0));
    let address = match vm.forward_at(*target, wanted.into()).await {
        Ok(address) => address,
        Err(e) => {
            report::warning(&format!("{service}: using another host port: {}", e.message()));
            vm.forward(*target).await?
        }
    };
    // Writing fails if nobody reads standard error any more; the port is forwarded all the same.
    drop(writeln!(std::io::stderr(), "{}: port {target} is at {address}", vm.name()));
    Ok(())
}

/// The VM or cluster that `--from` starts from a snapshot.
enum ForkBuilder {
    Vm(VmBuilder),
    Cluster(ClusterBuilder),
}

fn fork_builder(args: &Up, display: &ProgressDisplay, name: &str) -> Result<ForkBuilder, Error> {
    let snapshot = Snapshot::find(args.from.as_deref().unwrap_or_default())?;
    Ok(if snapshot.members().len() == 1 {
        let vm = configure_vm(args, snapshot.fork(name)?);
        ForkBuilder::Vm(vm.on_progress(display.sink(name)))
    } else {
        ForkBuilder::Cluster(configure_cluster(args, display, snapshot.fork_cluster(name)?))
    })
}

/// Starts a single VM. If the start fails, the VM is kept for inspection.
async fn start_vm(vm: VmBuilder, timings: bool) -> Result<Vec<VmInfo>, Error> {
    let vm = vm.start().await?;
    if timings {
        print_timings(&vm).await?;
    }
    let info = vm.info().await;
    vm.release().await;
    Ok(vec![info?])
}

/// Prints how long each stage of the start took, and the guest's boot report.
async fn print_timings(vm: &Vm) -> Result<(), Error> {
    let stages = vm.timings().stages();
    let report = match vm.boot_report().await {
        Ok(report) => report.to_string(),
        // The start itself has succeeded.
        Err(e) => format!("warning: {}", e.report()),
    };
    let rows = stages.iter().filter(|(_, took)| !took.is_zero());
    let rows = rows.map(|(stage, took)| {
        let (stage, seconds) = (stage.as_str(), took.as_secs_f64());
        format!("{stage:<18} {seconds:>8.2} s\n")
    });
    let text = rows.collect::<Vec<_>>().concat();
    let total = vm.timings().total().as_secs_f64();
    eprintln!("{}: ready after {total:.2} s\n{text}{report}", vm.name());
    Ok(())
}

async fn start_cluster(cluster: ClusterBuilder, timings: bool) -> Result<Vec<VmInfo>, Error> {
    let cluster = cluster.start().await?;
    let mut infos = Vec::new();
    for vm in &cluster {
        if timings {
            print_timings(&vm).await?;
        }
        infos.push(vm.info().await);
    }
    cluster.close().await;
    infos.into_iter().collect()
}

fn configure_cluster(
    args: &Up,
    display: &ProgressDisplay,
    builder: ClusterBuilder,
) -> ClusterBuilder {
    let builder = builder.every(|vm| configure_vm(args, vm)).on_progress(display.cluster_sink());
    match args.at_once {
        Some(boots) => builder.boots_at_once(boots),
        None => builder,
    }
}

fn configure_vm(args: &Up, vm: VmBuilder) -> VmBuilder {
    let mut builder = args.machine.apply_to(vm.detached(true));
    if args.warm {
        builder = builder.warm(true);
    }
    if args.durable {
        builder = builder.durable(true);
    }
    if args.host_routable {
        builder = builder.host_routable(true);
    }
    builder
}

fn print_vms(infos: &[VmInfo], format: Format) -> std::io::Result<()> {
    if format == Format::Json {
        return render::json(&infos);
    }
    let mut out = std::io::stdout().lock();
    for vm in infos {
        write!(out, "{} {} {}", vm.name, vm.state, vm.address)?;
        match vm.host_address {
            Some(address) => writeln!(out, " {address}")?,
            None => writeln!(out)?,
        }
    }
    Ok(())
}
