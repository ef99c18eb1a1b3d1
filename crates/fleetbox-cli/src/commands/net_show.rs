//! `fleetbox net show` lists the active network and disk faults, or with `--traffic` the frame counts of each NIC.

use fleetbox::{Cluster, Direction, Error, ErrorKind, FaultInfo, FaultKind};
use serde::Serialize;

use super::finish_output;
use super::net::find_cluster;
use crate::args::{Format, Output};
use crate::{Outcome, render, report};

/// A row of `net show -o json`. Fields that a kind of fault does not have are left out.
#[derive(Debug, Default, Serialize)]
struct Row {
    cluster: String,
    id: u64,
    /// The kind of fault.
    fault: &'static str,
    /// Whether the fault outlives the process that injected it.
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
    /// Flattens the library's description into one object. Its enums are non-exhaustive, so a kind of fault that is not
    /// listed here still gets the common fields and the summary.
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

/// Finds the clusters with these names, without duplicates. No names means all clusters.
async fn find_clusters(names: Vec<String>) -> Result<Vec<Cluster>, Error> {
    let names = if names.is_empty() { all_cluster_names().await? } else { names };
    let mut clusters: Vec<Cluster> = Vec::new();
    for name in names {
        let cluster = find_cluster(&name).await?;
        if clusters.iter().all(|known| known.name() != cluster.name()) {
            clusters.push(cluster);
        }
    }
    Ok(clusters)
}

/// Returns the cluster name of each VM. A VM whose files in the state directory cannot be read only causes a warning.
async fn all_cluster_names() -> Result<Vec<String>, Error> {
    let mut names = Vec::new();
    for entry in super::without_unreachable_hosts(fleetbox::list().await?) {
        match entry {
            Ok(info) => names.push(info.cluster),
            Err(error) if error.kind() == ErrorKind::StateRoot => {
                report::warning(&error.to_string());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(names)
}

pub(super) async fn traffic(names: Vec<String>, output: &Output) -> Outcome {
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

pub(super) async fn faults(names: Vec<String>, output: &Output) -> Outcome {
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
