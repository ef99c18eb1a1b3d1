//! `fleetbox up` starts VMs that keep running after it exits, and prints their states and addresses.
//!
//! The options decide what a name stands for: a VM, a cluster of numbered VMs (`-n`), a fork of a snapshot (`--from`)
//! or a Compose project. Independent starts run concurrently, and the failure of one does not stop the others.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::Path;

use fleetbox::{
    Cluster, ClusterBuilder, Compose, Error, PublishedPort, Snapshot, Vm, VmBuilder, VmInfo,
};
use tokio::task::JoinSet;

use super::{finish_output, report_errors};
use crate::args::Format;
use crate::args::start::Up;
use crate::harness::nested;
use crate::progress::ProgressDisplay;
use crate::{Outcome, exit_code, render, report};

pub(super) async fn run(args: Up) -> Outcome {
    // `up` would detach a test's VM, which would then outlive its test.
    if let Some(name) = args.names.iter().find(|name| nested::is_test_vm(name)) {
        let hint = format!("`fleetbox restart {name}` starts it if it is stopped");
        report::failed_with_hint(&format!("{name} belongs to the running test"), &hint);
        return Ok(exit_code::INVALID_REQUEST);
    }
    let display = if args.quiet { ProgressDisplay::quiet() } else { ProgressDisplay::new() };
    if let Some(path) = &args.compose {
        return up_compose(&args, &display, path).await;
    }

    let mut starts = begin_starts(&args, &display)?;
    let mut started = Vec::new();
    // The highest exit code of the failed starts. The VMs that did start are printed all the same.
    let mut worst = 0;
    while let Some(joined) = starts.tasks.join_next().await {
        match joined {
            Ok((position, Ok(vms))) => started.push((position, vms)),
            Ok((_, Err(error))) => worst = worst.max(report_errors([&error])),
            // The task has panicked.
            Err(_) => worst = exit_code::INTERNAL,
        }
    }

    // The starts finish in any order, but the VMs are printed in the order of the command line.
    started.sort_by_key(|(position, _)| *position);
    let vms: Vec<VmInfo> = started.into_iter().flat_map(|(_, vms)| vms).collect();
    Ok(worst.max(finish_output(print_vms(&vms, args.output.output))))
}

/// The starts that are in progress. Each task returns its position among them, and the VMs that it has started.
struct Starts {
    tasks: JoinSet<(usize, Result<Vec<VmInfo>, Error>)>,
    show_timings: bool,
}

impl Starts {
    fn add_vm(&mut self, builder: VmBuilder) {
        let position = self.tasks.len();
        let show_timings = self.show_timings;
        self.tasks.spawn(async move { (position, start_vm(builder, show_timings).await) });
    }

    fn add_cluster(&mut self, builder: ClusterBuilder) {
        let position = self.tasks.len();
        let show_timings = self.show_timings;
        self.tasks.spawn(async move { (position, start_cluster(builder, show_timings).await) });
    }
}

/// Spawns a task for each VM or cluster that the command line describes.
fn begin_starts(args: &Up, display: &ProgressDisplay) -> Result<Starts, Error> {
    let mut names: Vec<&String> = Vec::new();
    for name in &args.names {
        if !names.contains(&name) {
            names.push(name);
        }
    }

    let mut starts = Starts { tasks: JoinSet::new(), show_timings: args.timings };
    if let Some(count) = args.count {
        for name in names {
            let cluster = Cluster::builder(name).size(count);
            starts.add_cluster(configure_cluster(args, display, cluster));
        }
    } else if let Some(snapshot_name) = args.from.as_deref() {
        // Each name gets a fork of its own, which is a cluster if the snapshot contains several VMs.
        for name in names {
            let snapshot = Snapshot::find(snapshot_name)?;
            if snapshot.members().len() == 1 {
                let vm = configure_vm(args, snapshot.fork(name.as_str())?);
                starts.add_vm(vm.on_progress(display.sink(name)));
            } else {
                let cluster = snapshot.fork_cluster(name.as_str())?;
                starts.add_cluster(configure_cluster(args, display, cluster));
            }
        }
    } else if let [name] = names[..] {
        let vm = configure_vm(args, Vm::builder(name));
        starts.add_vm(vm.on_progress(display.sink(name)));
    } else {
        // VMs that are listed together form one cluster.
        let cluster = Cluster::of(names.iter().copied())?;
        starts.add_cluster(configure_cluster(args, display, cluster));
    }
    Ok(starts)
}

/// Starts a cluster with one VM for each service of a Compose file, and forwards the ports that the file publishes.
async fn up_compose(args: &Up, display: &ProgressDisplay, path: &Path) -> Outcome {
    if args.names.len() > 1 {
        report::failed_with_hint("--compose starts one cluster", "give at most one name");
        return Ok(exit_code::INVALID_REQUEST);
    }
    let compose = Compose::read_services(path, &args.services).await?;
    for warning in compose.warnings() {
        report::warning(warning);
    }
    let name = args.names.first().map_or(compose.name(), String::as_str);
    let builder = configure_cluster(args, display, compose.cluster(name));
    let infos = start_cluster(builder, args.timings).await?;
    let started = Cluster::find(name)?;
    for port in compose.ports() {
        publish(&started.vm(&port.service)?, &port).await?;
    }
    Ok(finish_output(print_vms(&infos, args.output.output)))
}

/// Forwards a host port to a service. It uses the port from the Compose file if it can, and otherwise any free one.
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

/// Starts a single VM. If the start fails, the VM is kept for inspection.
async fn start_vm(builder: VmBuilder, show_timings: bool) -> Result<Vec<VmInfo>, Error> {
    let vm = builder.start().await?;
    if show_timings {
        print_timings(&vm).await?;
    }

    // Give up this process's handle even if the VM's details cannot be read. The VM is detached, so it keeps running.
    let info = vm.info().await;
    vm.release().await;
    Ok(vec![info?])
}

/// Prints how long each stage of the start took, and the guest's boot report.
async fn print_timings(vm: &Vm) -> Result<(), Error> {
    let stages = vm.timings().stages();
    let report = match vm.boot_report().await {
        Ok(report) => report.to_string(),
        // The start itself has succeeded, so this is only a warning.
        Err(e) => format!("warning: {}", e.report()),
    };
    let rows = stages.iter().filter(|(_, took)| !took.is_zero());
    let rows =
        rows.map(|(stage, took)| format!("{:<18} {:>8.2} s\n", stage.as_str(), took.as_secs_f64()));
    let text = rows.collect::<Vec<_>>().concat();
    let total = vm.timings().total().as_secs_f64();
    eprintln!("{}: ready after {total:.2} s\n{text}{report}", vm.name());
    Ok(())
}

async fn start_cluster(builder: ClusterBuilder, show_timings: bool) -> Result<Vec<VmInfo>, Error> {
    let cluster = builder.start().await?;
    let mut infos = Vec::new();
    for vm in &cluster {
        if show_timings {
            print_timings(&vm).await?;
        }
        infos.push(vm.info().await);
    }

    // Give up this process's handles before returning an error from `info`. The VMs are detached, so they keep running.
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

/// Applies the options that the user gave. A *detached* VM keeps running after this process has exited.
fn configure_vm(args: &Up, vm: VmBuilder) -> VmBuilder {
    let mut builder = args.machine.apply_to(vm.detached(true));
    // Only call a setter for a flag that was given. The builder would take `false` as an explicit request too.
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
