//! Scenarios for the guarantees of a [`Cluster`]. `net_faults` tests faults between members, and `boots` tests members
//! that stop and come back.

use std::net::IpAddr;

use fleetbox::{Cluster, ErrorKind, Result, Vm};

use super::shapes::{BACK, BACK_MTU, lean, small};
use super::{can, has_guest, until};
use crate::shared::Scenarios;
use crate::{require, unique};

/// Checks that the guest, if there is one, reaches sshd at these hosts.
pub(crate) async fn greets(from: &Vm, hosts: &[&str]) -> Result<()> {
    if has_guest(from).await? {
        let dial = r"for host; do exec 3<>/dev/tcp/$host/22 && read -rn 4 -t 60 -u 3 && echo $host $REPLY; done";
        let said = from.command("bash").args(["-c", dial, "bash"]).args(hosts).output().await?;
        let greetings: Vec<_> = hosts.iter().map(|host| format!("{host} SSH-")).collect();
        assert_eq!(said.stdout_text(), greetings.join("\n"), "from {}: {said:?}", from.label());
    }
    Ok(())
}

/// Checks that `from` reaches `to` by name on both networks, also over IPv6.
pub(super) async fn reaches(from: &Vm, to: &Vm) -> Result<()> {
    let names = ["", ".ip6", ".back", ".back.ip6"].map(|end| format!("{}{end}", to.label()));
    greets(from, &names.each_ref().map(String::as_str)).await
}

/// Waits until the guest, if there is one, cannot resolve the name any more. It may cache an answer for some seconds.
pub(super) async fn forgets(from: &Vm, name: &str) -> Result<()> {
    if has_guest(from).await? {
        let ask = format!("getent ahostsv4 {name}");
        until("the name's end", async || from.ssh(&ask).await.is_err_and(|e| e.output().is_some()))
            .await;
    }
    Ok(())
}

/// Checks that the guest cannot connect to sshd at the address.
async fn is_apart(from: &Vm, address: IpAddr) {
    let dial = format!("timeout 5 bash -c 'head -c 4 </dev/tcp/{address}/22'");
    let error = from.ssh(&dial).await.expect_err("the guest reaches the address");
    // An error with an output proves that the command ran in the guest and failed there.
    assert!(error.output().is_some(), "{}", error.report());
}

#[fleetbox::test(with = lean, vms = 2)]
async fn on_one_pair(nodes: &Cluster) -> Result<()> {
    Scenarios::on_cluster(nodes)
        .then(members_reach_each_other_by_name)
        .then(a_further_network_has_no_way_out)
        .then(a_network_breaks_alone)
        .then(a_cable_is_pulled)
        .run()
        .await
}

pub(super) async fn members_reach_each_other_by_name(nodes: &Cluster) -> Result<()> {
    assert_eq!(nodes[0].info().await?.holder_pid, nodes[1].info().await?.holder_pid);
    for vm in nodes {
        assert_eq!(vm.info().await?.cluster, nodes.name());
        assert_eq!(vm.ssh("hostname").await?, vm.label());
    }
    needs!(has_guest(&nodes[0]).await?, "guest");
    for (from, to) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
        let name = to.name();
        let label = to.label();
        let main = to.address();
        let names = format!("{name} {label} {name}.fleetbox.internal {name}.{BACK}");
        let found = from.ssh(&format!("getent hosts {names} | cut -d ' ' -f 1")).await?;
        assert_eq!(found, format!("{main}\n{main}\n{main}\n{}", to.address_on(BACK)?));
        let unknown = "! getent ahostsv4 nobody.fleetbox.internal";
        from.ssh(&format!("{unknown} && ! grep -e {name} -e {label} /etc/hosts")).await?;
        reaches(from, to).await?;
    }
    Ok(())
}

#[fleetbox::test(with = lean, vms = 1)]
async fn a_running_cluster_takes_one_in_and_forgets_one_that_is_removed(
    nodes: &Cluster,
) -> Result<()> {
    let first = &nodes[0].clone();
    let added = nodes.add("late").await?;
    let old = first.info().await?;
    let new = added.info().await?;
    assert_eq!((new.holder_pid, new.memory_mib), (old.holder_pid, old.memory_mib));
    reaches(first, &added).await?;
    reaches(&added, first).await?;
    nodes.remove("late").await?;
    assert_eq!(nodes.vm("late").unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(Vm::find(added.name()).unwrap_err().kind(), ErrorKind::NotFound);
    forgets(first, "late").await
}

/// Only members are on a further network. It has a subnet of its own.
async fn a_further_network_has_no_way_out(nodes: &Cluster) -> Result<()> {
    let first = &nodes[0];
    let second = &nodes[1];
    let subnet = |address| match address {
        IpAddr::V4(address) => address.octets()[..3].to_vec(),
        IpAddr::V6(_) => panic!("an address of IPv6"),
    };
    let there = [first.address_on(BACK)?, second.address_on(BACK)?];
    assert_ne!(there[0], there[1]);
    assert_eq!(subnet(there[0]), subnet(there[1]));
    assert_ne!(subnet(there[0]), subnet(first.address()));
    assert_eq!(first.address_on("front").unwrap_err().kind(), ErrorKind::NotFound);
    reaches(first, second).await?;
    let traffic = nodes.traffic().await?;
    let nics = traffic.iter().filter(|nic| nic.vm == first.name());
    let nics: Vec<_> = nics.map(|nic| (nic.network.as_str(), nic)).collect();
    assert_eq!(nics.iter().map(|nic| nic.0).collect::<Vec<_>>(), ["main", BACK]);
    if has_guest(first).await? {
        assert!(nics.iter().all(|(_, nic)| nic.sent > 0 && nic.received > 0), "{nics:?}");
        for host in [1, 2] {
            let [a, b, c] = subnet(there[0]).try_into().expect("three bytes");
            is_apart(first, [a, b, c, host].into()).await;
        }
    }
    Ok(())
}

/// A fault of one network leaves the other alone. Packets there may be large.
async fn a_network_breaks_alone(nodes: &Cluster) -> Result<()> {
    let first = &nodes[0];
    let second = &nodes[1];
    let [main, further] = [second.address(), second.address_on(BACK)?];
    let unknown = nodes.on_network("front").isolate(first.name()).await.unwrap_err();
    assert_eq!(unknown.kind(), ErrorKind::NotFound, "{}", unknown.report());
    for (network, apart, there) in [(BACK, further, main), ("main", main, further)] {
        let alone = nodes.on_network(network).isolate(first.name()).await?;
        let faults = nodes.faults().await?;
        assert_eq!(faults[0].network.as_deref(), Some(network));
        if has_guest(first).await? {
            is_apart(first, apart).await;
            first.ssh(&format!("timeout 60 bash -c 'head -c 4 </dev/tcp/{there}/22'")).await?;
        }
        alone.heal().await?;
    }
    if has_guest(first).await? {
        let headers_bytes = 28;
        let ping = format!("ping -c 3 -W 20 -M do -s {} {further}", BACK_MTU - headers_bytes);
        first.ssh(&ping).await?;
    }
    reaches(first, second).await
}

/// The guest sees that the link is down, and only that one.
async fn a_cable_is_pulled(nodes: &Cluster) -> Result<()> {
    let first = &nodes[0];
    let second = &nodes[1];
    needs!(can(first).await?.unplug, "cables to pull");
    let mac = first.info().await?.nics[0].mac.clone();
    let carriers = async || {
        let own = format!("cat $(dirname $(grep -l {mac} /sys/class/net/*/address))/carrier");
        let main = "cat /sys/class/net/$(ip -o -4 route show default | cut -d' ' -f5)/carrier";
        first.ssh(&format!("{own}; {main}")).await
    };
    assert_eq!(first.unplug("front").await.unwrap_err().kind(), ErrorKind::NotFound);
    let pulled = first.unplug(&mac).await?;
    until("the link's end", async || carriers().await.is_ok_and(|seen| seen == "0\n1")).await;
    pulled.heal().await?;
    until("the link's return", async || carriers().await.is_ok_and(|seen| seen == "1\n1")).await;
    // Until the NIC's IPv6 address is checked for duplicates, a connection would get the other NIC's as its source.
    let usable = "[ $(ip -o -6 address show scope global -tentative | wc -l) = 2 ]";
    until("the address", async || first.ssh(usable).await.is_ok()).await;
    reaches(first, second).await
}

/// Members of one side still reach each other, and the host reaches both sides.
#[fleetbox::test(with = lean, vms = 3)]
async fn a_partition_splits_it_in_two(nodes: &Cluster) -> Result<()> {
    let [first, second, third] = [&nodes[0], &nodes[1], &nodes[2]];
    needs!(has_guest(first).await?, "guest");
    let split = nodes.partition([vec![first, second], vec![third]]).await?;
    reaches(first, second).await?;
    for (from, to) in [(first, third), (third, second)] {
        tokio::join!(is_apart(from, to.address()), is_apart(from, to.address_on(BACK)?));
    }
    split.heal().await?;
    reaches(first, third).await?;
    reaches(third, second).await
}

#[tokio::test]
async fn a_destroyed_cluster_is_gone() -> Result<()> {
    let name = unique("gone");
    let started = Cluster::builder(&name).size(2).every(lean).start().await;
    let Some(nodes) = require::started(started)? else { return Ok(()) };
    let directory =
        nodes.vms()[0].console_path().ancestors().nth(2).unwrap_or("".as_ref()).to_owned();
    nodes.destroy().await?;
    nodes.destroy().await?;
    assert!(nodes.is_empty());
    assert_eq!(Cluster::find(&name).unwrap_err().kind(), ErrorKind::NotFound);
    nodes.close().await;
    assert_eq!(nodes.add(&format!("{name}-1")).await.unwrap_err().kind(), ErrorKind::NotRunning);
    until("the cluster directory's end", async || !directory.exists()).await;
    Ok(())
}

mod slow {
    use super::*;

    /// The guests get interfaces, by which they reach each other, and lose them again.
    #[fleetbox::test(with = small, vms = 2)]
    async fn a_nic_comes_and_goes(nodes: &Cluster) -> Result<()> {
        let first = &nodes[0];
        let second = &nodes[1];
        needs!(can(first).await?.hot_plug, "hot plug");
        assert_eq!(first.attach_nic("front").await.unwrap_err().kind(), ErrorKind::NotFound);
        let interface =
            |mac: &str| format!("grep -l {mac} /sys/class/net/*/address | cut -d/ -f5 | grep .");
        let mut nics = Vec::new();
        for (vm, address) in [(first, "10.99.0.1/24"), (second, "10.99.0.2/24")] {
            let nic = vm.attach_nic(BACK).await?;
            assert_eq!(vm.attach_nic(BACK).await.unwrap_err().kind(), ErrorKind::Conflict);
            until("the interface", async || vm.ssh(&interface(&nic.mac)).await.is_ok()).await;
            // udev renames the interface.
            let name = vm.ssh(&format!("sudo udevadm settle; {}", interface(&nic.mac))).await?;
            let up = format!("ip address add {address} dev {name} && ip link set {name} up");
            vm.command("sudo").args(["sh", "-c", &up]).run().await?;
            nics.push((vm, nic.mac));
        }
        first.ssh("ping -c 3 -W 20 10.99.0.2").await?;
        let traffic = nodes.traffic().await?;
        for (vm, mac) in nics {
            assert!(traffic.iter().any(|seen| seen.mac == mac && seen.sent > 0), "{traffic:?}");
            vm.detach_nic(&mac).await?;
            assert!(vm.ssh(&interface(&mac)).await.is_err(), "the interface is still there");
            assert_eq!(vm.detach_nic(&mac).await.unwrap_err().kind(), ErrorKind::NotFound);
        }
        reaches(first, second).await
    }
}
