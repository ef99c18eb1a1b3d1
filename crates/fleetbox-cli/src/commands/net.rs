//! `fleetbox net` injects and heals network faults in running VMs, hot-plugs NICs, and captures packets.
//!
//! In the library, a fault ends when its guard is dropped. The CLI exits right away, so it tells the cluster to keep
//! each fault until it is healed, or until the cluster's last VM stops. `net run` and `net show` have their own files.
//!
//! Inside `fleetbox test`, a VM can also be named by its short label, such as `db`. `find_vm` and `resolve` translate
//! such a name to the real one.

use std::io::Write;
use std::path::Path;

use fleetbox::{Capture, Cluster, Error, ErrorKind, FaultGuard};

use super::{finish_output, net_run, net_show};
use crate::args::net::{Egress, Link, Net, NetCommand, OnNetwork, PolicyWord};
use crate::harness::nested::{find_vm, resolve};
use crate::{Outcome, exit_code, report};

pub(super) async fn run(args: Net) -> Outcome {
    match args.command {
        NetCommand::Run { name, command } => {
            net_run::run(&find_cluster(&name).await?, &command).await
        }
        NetCommand::Isolate { vm, on } => {
            let cluster = on.restrict(cluster_of_vm(&vm).await?);
            keep_and_print(&cluster, cluster.isolate(&vm).await?).await
        }
        NetCommand::Partition { groups, on } => {
            let groups = parse_groups(&groups);
            // All the VMs must be in one cluster, so any of them identifies it.
            let first = groups.iter().flatten().next().cloned().unwrap_or_default();
            let cluster = on.restrict(cluster_of_vm(&first).await?);
            keep_and_print(&cluster, cluster.partition(groups).await?).await
        }
        NetCommand::Cut { from, to, on } => {
            let cluster = on.restrict(cluster_of_vm(&from).await?);
            keep_and_print(&cluster, cluster.cut(&from, &to).await?).await
        }
        NetCommand::Unplug { vm, nic } => {
            let cluster = cluster_of_vm(&vm).await?;
            keep_and_print(&cluster, find_vm(&vm)?.unplug(&nic).await?).await
        }
        NetCommand::Attach { vm, nic } => {
            let nic = find_vm(&vm)?.attach_nic(nic).await?;
            Ok(finish_output(writeln!(std::io::stdout(), "{}", nic.mac)))
        }
        NetCommand::Detach { vm, mac } => {
            find_vm(&vm)?.detach_nic(&mac).await?;
            Ok(0)
        }
        NetCommand::Link(args) => link(args).await,
        NetCommand::Egress(args) => egress(args).await,
        NetCommand::Capture { name, write, network } => {
            capture(&name, &write, network.as_deref()).await
        }
        NetCommand::Heal { name } => {
            find_cluster(&name).await?.heal().await?;
            Ok(0)
        }
        NetCommand::Show { names, traffic: false, output } => {
            net_show::faults(names, &output).await
        }
        NetCommand::Show { names, traffic: true, output } => {
            net_show::traffic(names, &output).await
        }
    }
}

impl OnNetwork {
    /// Returns a handle whose faults apply only to the network of `--network`, if that was given.
    fn restrict(&self, cluster: Cluster) -> Cluster {
        match &self.network {
            Some(network) => cluster.on_network(network),
            None => cluster,
        }
    }
}

/// The cluster that a VM belongs to.
async fn cluster_of_vm(vm: &str) -> Result<Cluster, Error> {
    Cluster::find(&find_vm(vm)?.info().await?.cluster)
}

/// Finds a cluster by the name of one of its VMs or, if there is no such VM, by its own name.
pub(super) async fn find_cluster(name: &str) -> Result<Cluster, Error> {
    match cluster_of_vm(name).await {
        Err(e) if e.kind() == ErrorKind::NotFound => Cluster::find(&resolve(name)),
        found => found,
    }
}

/// Makes the fault outlive this process, and prints its description, which includes the seed needed to repeat it.
async fn keep_and_print(cluster: &Cluster, fault: FaultGuard) -> Outcome {
    // The guard only identifies the fault, so its description comes from the cluster's list of active faults. Fetch
    // that list before `keep`: if the request fails, the guard is dropped, and the failed command leaves no fault
    // behind.
    let id = fault.id();
    let faults = cluster.faults().await?;
    fault.keep().await?;
    // The list lacks the fault if another process has healed it, or the cluster has stopped.
    match faults.iter().find(|fault| fault.id == id) {
        Some(fault) => Ok(finish_output(writeln!(std::io::stdout(), "{fault}"))),
        None => Ok(0),
    }
}

/// Parses the arguments of `net partition`. Groups are separated by `/`, and their members by commas or spaces. Without
/// any `/`, each word is a group.
fn parse_groups(words: &[String]) -> Vec<Vec<String>> {
    let line = words.join(" ");
    let groups: Vec<&str> =
        if line.contains('/') { line.split('/').collect() } else { line.split(' ').collect() };
    let members = |group: &str| {
        group.split([',', ' ']).filter(|vm| !vm.is_empty()).map(str::to_owned).collect()
    };
    groups.into_iter().map(members).collect()
}

async fn link(args: Link) -> Outcome {
    let cluster = args.on.restrict(cluster_of_vm(&args.vm).await?);
    let mut link = match &args.peer {
        Some(peer) => cluster.link_between(&args.vm, peer),
        None => cluster.link(&args.vm),
    };
    if let Some(latency) = args.latency {
        link = link.latency(latency);
    }
    if let Some(jitter) = args.jitter {
        link = link.jitter(jitter);
    }
    // Each `share` is a fraction of the frames, from 0 to 1.
    if let Some(share) = args.loss {
        link = link.loss(share);
    }
    if let Some(share) = args.duplicate {
        link = link.duplicate(share);
    }
    if let Some(share) = args.reorder {
        link = link.reorder(share);
    }
    if let Some(share) = args.corrupt {
        link = link.corrupt(share);
    }
    if let Some(bytes) = args.mtu {
        link = link.mtu(bytes);
    }
    if let Some(direction) = args.direction {
        link = link.only(direction);
    }
    if let Some(kbit_per_s) = args.bandwidth {
        link = link.bandwidth_kbit_per_s(kbit_per_s);
    }
    if let Some(seed) = args.seed {
        link = link.seed(seed);
    }
    keep_and_print(&cluster, link.apply().await?).await
}

async fn egress(args: Egress) -> Outcome {
    if args.policy != PolicyWord::Only && !args.destinations.is_empty() {
        report::failed_with_hint(
            "destinations require the `only` policy",
            "use `only`, or remove the destinations",
        );
        return Ok(exit_code::INVALID_REQUEST);
    }
    // `PolicyWord` is the keyword on the command line, and `fleetbox::Egress` the library's complete policy.
    let policy = match args.policy {
        PolicyWord::Allow => fleetbox::Egress::Allow,
        PolicyWord::Deny => fleetbox::Egress::Deny,
        PolicyWord::Only => fleetbox::Egress::only(args.destinations),
    };
    let cluster = find_cluster(&args.name).await?;

    // A name that is both a VM's and its cluster's means the whole cluster.
    let is_single_vm = cluster.vm(&args.name).is_ok() && cluster.name() != args.name;
    let fault = if is_single_vm {
        cluster.egress_of(&args.name, policy).await?
    } else {
        cluster.egress(policy).await?
    };
    keep_and_print(&cluster, fault).await
}

/// Captures packets until Ctrl-C or SIGTERM.
async fn capture(name: &str, file: &Path, network: Option<&str>) -> Outcome {
    // One future listens for signals from before the start until the end. With a gap, a signal could kill the process
    // before it has closed the file properly.
    let mut interrupted = Box::pin(crate::interrupted());
    let capture = tokio::select! {
        biased;
        () = &mut interrupted => return Ok(exit_code::INTERRUPTED),
        capture = start_capture(name, file, network) => capture?,
    };
    eprintln!("capturing; press Ctrl-C to stop");
    interrupted.await;

    let captured = capture.stop().await?;
    let lost = match captured.lost {
        0 => String::new(),
        lost => format!(", {lost} lost"),
    };
    eprintln!("{} frames{lost}", captured.frames);
    Ok(0)
}

/// Starts capturing the traffic of one network, of one VM, or of a whole cluster. The file `-` means standard output.
async fn start_capture(name: &str, file: &Path, network: Option<&str>) -> Result<Capture, Error> {
    let to_stdout = file.as_os_str() == "-";
    // With `--network`, the name only identifies the cluster. Without it, a VM's name takes precedence over a
    // cluster's.
    let cluster = match network {
        Some(network) => find_cluster(name).await?.on_network(network),
        None => match find_vm(name) {
            Ok(vm) if to_stdout => return vm.capture_to(std::io::stdout()).await,
            Ok(vm) => return vm.capture(file).await,
            Err(e) if e.kind() == ErrorKind::NotFound => find_cluster(name).await?,
            Err(e) => return Err(e),
        },
    };
    if to_stdout {
        cluster.capture_to(std::io::stdout()).await
    } else {
        cluster.capture(file).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_written_with_or_without_spaces() {
        let expected = [vec!["a".to_owned(), "b".to_owned()], vec!["c".to_owned()]];
        for words in [
            &["a,b", "/", "c"][..],
            &["a,b/c"],
            &["a", "b", "/", "c"],
            &["a,", "b", "/c"],
            &["a,b", "c"],
        ] {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            assert_eq!(parse_groups(&words), expected, "{words:?}");
        }
    }
}
