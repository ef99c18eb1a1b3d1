//! Owns `net`: breaks and heals the network of running VMs. A fault lasts until it is healed, or until no VM of the
//! cluster runs.

use std::io::Write;
use std::path::Path;

use fleetbox::{Cluster, Direction, Error, ErrorKind, FaultGuard, FaultInfo, FaultKind};
use serde::Serialize;

use super::finish_output;
use crate::args::net::{Egress, Link, Net, NetCommand, OnNetwork, PolicyWord};
use crate::args::{Format, Output};
use crate::harness::nested::{find_vm, resolve};
use crate::{Outcome, render, report};

pub(super) async fn run(args: Net) -> Outcome {
    match args.command {
        NetCommand::Run { name, command } => {
            super::net_run::run(&find_cluster(&name).await?, &command).await
        }
        NetCommand::Isolate { vm, on } => {
            let cluster = on.restrict(cluster_of_vm(&vm).await?);
            keep_and_print(&cluster, cluster.isolate(&vm).await?).await
        }
        NetCommand::Partition { groups, on } => {
            let groups = parse_groups(&groups);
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
        NetCommand::Show { names, traffic: false, output } => show(names, &output).await,
        NetCommand::Show { names, traffic: true, output } => traffic(names, &output).await,
    }
}

impl OnNetwork {
    /// The cluster, with faults for the network that was named only.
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

/// The cluster that the VM of that name belongs to, or the cluster of that name.
pub(super) async fn find_cluster(name: &str) -> Result<Cluster, Error> {
    match cluster_of_vm(name).await {
        Err(e) if e.kind() == ErrorKind::NotFound => Cluster::find(&resolve(name)),
        found => found,
    }
}

/// Keeps the fault after this process ends, and prints its description, which includes the seed to repeat it.
async fn keep_and_print(cluster: &Cluster, fault: FaultGuard) -> Outcome {
    let id = fault.id();
    let faults = cluster.faults().await?;
    fault.keep().await?;
    match faults.iter().find(|fault| fault.id == id) {
        Some(fault) => Ok(finish_output(writeln!(std::io::stdout(), "{fault}"))),
        None => Ok(0),
    }
}

/// Groups are separated by `/`, members by `,` or a space. Without a `/`, each word is a group.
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
        return Ok(2);
    }
    let policy = match args.policy {
        PolicyWord::Allow => fleetbox::Egress::Allow,
        PolicyWord::Deny => fleetbox::Egress::Deny,
        PolicyWord::Only => fleetbox::Egress::only(args.destinations),
    };
    let cluster = find_cluster(&args.name).await?;
    let fault = match cluster.vm(&args.name) {
        Ok(_) if cluster.name() != args.name => cluster.egress_of(&args.name, policy).await?,
        _ => cluster.egress(policy).await?,
    };
    keep_and_print(&cluster, fault).await
}

/// Captures until a signal arrives. It listens for signals before the capture starts, so that no signal can end the
/// process without closing the file properly.
async fn capture(name: &str, write: &Path, network: Option<&str>) -> Outcome {
    let mut interrupted = Box::pin(crate::interrupted());
    let start = async {
        let stdout = std::io::stdout();
        if let Some(network) = network {
            let cluster = find_cluster(name).await?.on_network(network);
            return if write.as_os_str() == "-" {
                cluster.capture_to(stdout).await
            } else {
                cluster.capture(write).await
            };
        }
        match (find_vm(name), write.as_os_str() == "-") {
            (Ok(vm), false) => vm.capture(write).await,
            (Ok(vm), true) => vm.capture_to(stdout).await,
            (Err(e), _) if e.kind() != ErrorKind::NotFound => Err(e),
            (Err(_), false) => find_cluster(name).await?.capture(write).await,
            (Err(_), true) => find_cluster(name).await?.capture_to(stdout).await,
        }
    };
    let capture = tokio::select! {
        biased;
        () = &mut interrupted => return Ok(130),
        capture = start => capture?,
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

/// A row of `net show -o json`. Fields that a kind of fault does not have are left out.
#[derive(Debug, Default, Serialize)]
struct Row {
    cluster: String,
    id: u64,
    fault: &'static str,
    kept: bool,
    age_ms: u128,
    #[serde(skip_serializing_if = "Option::is_none")]
    vm: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    groups: Option<Vec<Vec<String>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<LinkRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk: Option<DiskRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    destinations: Option<Vec<String>>,
    /// The fault as one line of text.
    summary: String,
}

#[derive(Debug, Serialize)]
struct LinkRow {
    latency_ms: f64,
    jitter_ms: f64,
    loss: f64,
    duplicate: f64,
    reorder: f64,
    corrupt: f64,
    mtu: Option<u32>,
    direction: Option<Direction>,
    bandwidth_kbit_per_s: Option<u64>,
    seed: u64,
}

#[derive(Debug, Serialize)]
struct DiskRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    controller: Option<usize>,
    iops: Option<u64>,
    kib_per_s: Option<u64>,
    read_errors: bool,
    write_errors: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    flush_delay_us: Option<u128>,
}

impl Row {
    fn new(cluster: &str, info: FaultInfo) -> Self {
        let row = Self {
            cluster: cluster.to_owned(),
            id: info.id,
            fault: info.what.word(),
            kept: info.kept,
            age_ms: info.age.as_millis(),
            summary: info.to_string(),
            network: info.network,
            ..Self::default()
        };
        match info.what {
            FaultKind::Cut { from, to, .. } => Self { from: Some(from), to: Some(to), ..row },
            FaultKind::Partition { groups, .. } => Self { groups: Some(groups), ..row },
            FaultKind::Disk { vm, disk, name, controller, .. } => {
                let disk = DiskRow {
                    name,
                    controller,
                    iops: disk.iops,
                    kib_per_s: disk.kib_per_s,
                    read_errors: disk.read_errors,
                    write_errors: disk.write_errors,
                    flush_delay_us: disk.flush_delay.map(|delay| delay.as_micros()),
                };
                Self { vm: Some(vm), disk: Some(disk), ..row }
            }
            FaultKind::Unplug { vm, nic, .. } => Self { vm: Some(vm), nic: Some(nic), ..row },
            FaultKind::Isolate { vm, .. } => Self { vm: Some(vm), ..row },
            FaultKind::Link { vm, peer, impairment, seed, .. } => {
                let link = LinkRow {
                    latency_ms: impairment.latency.as_secs_f64() * 1000.0,
                    jitter_ms: impairment.jitter.as_secs_f64() * 1000.0,
                    loss: impairment.loss,
                    duplicate: impairment.duplicate,
                    reorder: impairment.reorder,
                    corrupt: impairment.corrupt,
                    mtu: impairment.mtu,
                    direction: impairment.direction,
                    bandwidth_kbit_per_s: impairment.bandwidth_kbit_per_s,
                    seed,
                };
                Self { vm: Some(vm), peer, link: Some(link), ..row }
            }
            FaultKind::Egress { vm, policy, .. } => {
                let (word, destinations) = match policy {
                    fleetbox::Egress::Allow => ("allow", None),
                    fleetbox::Egress::Deny => ("deny", None),
                    fleetbox::Egress::Only(destinations) => ("only", Some(destinations)),
                    _ => ("other", None),
                };
                Self { vm, policy: Some(word), destinations, ..row }
            }
            _ => row,
        }
    }
}

/// The clusters with these names, or all that there are.
async fn find_clusters(names: Vec<String>) -> Result<Vec<Cluster>, Error> {
    let mut found: Vec<Cluster> = Vec::new();
    let names = if names.is_empty() {
        let mut clusters = Vec::new();
        for info in super::without_unreachable_hosts(fleetbox::list().await?) {
            match info {
                Ok(info) => clusters.push(info.cluster),
                Err(error) if error.kind() == ErrorKind::StateRoot => {
                    report::warning(&error.to_string());
                }
                Err(error) => return Err(error),
            }
        }
        clusters
    } else {
        names
    };
    for name in names {
        let cluster = find_cluster(&name).await?;
        if found.iter().all(|known| known.name() != cluster.name()) {
            found.push(cluster);
        }
    }
    Ok(found)
}

async fn traffic(names: Vec<String>, output: &Output) -> Outcome {
    let mut nics = Vec::new();
    for cluster in find_clusters(names).await? {
        nics.extend(cluster.traffic().await?);
    }
    if nics.is_empty() {
        report::note("no running VMs");
    }
    Ok(finish_output(match output.output {
        Format::Json => render::json(&nics),
        Format::Text if nics.is_empty() => Ok(()),
        Format::Text => render::rows(
            &["NAME", "NETWORK", "MAC", "SENT", "RECEIVED", "LOST", "DROPPED"],
            nics.into_iter().map(|nic| {
                let counts =
                    [nic.sent, nic.received, nic.lost, nic.dropped].map(|count| count.to_string());
                [nic.vm, nic.network, nic.mac].into_iter().chain(counts).collect()
            }),
        ),
    }))
}

async fn show(names: Vec<String>, output: &Output) -> Outcome {
    let mut rows = Vec::new();
    for cluster in find_clusters(names).await? {
        let faults = cluster.faults().await?;
        rows.extend(faults.into_iter().map(|fault| Row::new(cluster.name(), fault)));
    }
    if rows.is_empty() {
        report::note("no active faults");
    }
    Ok(finish_output(match output.output {
        Format::Json => render::json(&rows),
        Format::Text if rows.is_empty() => Ok(()),
        Format::Text => render::rows(
            &["CLUSTER", "ID", "FAULT", "KEPT", "AGE"],
            rows.into_iter().map(|row| {
                let kept = if row.kept { "yes" } else { "no" };
                let age = format!("{} s", row.age_ms / 1000);
                vec![row.cluster, row.id.to_string(), row.summary, kept.to_owned(), age]
            }),
        ),
    }))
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
