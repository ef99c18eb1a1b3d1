//! Tests guests that resemble other distributions. `./check --part stand-ins` builds their images.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use fleetbox::testing::Test;
use fleetbox::{Capability, Cluster, Egress, Result, Vm};

use crate::MEMORY_MIB;
use crate::conformance::{booted, greets, until};

const CERTIFICATE: &str = "tests/it/guest/certificate.pem";
/// Prints what differs between members, and then what must print nothing.
const IDENTITY: &str = r#"set -e
hostname
ip -o address show scope global | awk '{ print $4 }'
grep fleetbox.internal /etc/hosts | awk '{ print $1, $3 }'
ip -4 route show default | grep -q via && ip -6 route show default | grep -q via || ip route show table all
systemctl is-system-running --wait >/dev/null || systemctl --failed
# cloud-init's class for Fedora tries the host name once before D-Bus runs.
grep -E '\[(WARNING|ERROR|DEPRECATED)\]' /var/log/cloud-init.log | grep -v 'Failed to set the hostname' || true
grep -qF "$0" /etc/ssl/certs/ca-certificates.crt || echo the certificate is not trusted
journalctl -q -b -u ssh -p err | grep -i bind || true"#;

/// Checks that the second member has nothing of its golden snapshot, and that both find each other.
async fn is_itself(nodes: &Cluster) -> Result<()> {
    let vm = &nodes[1];
    let address = nodes[1].address();
    let certificate = std::fs::read_to_string(CERTIFICATE).unwrap();
    let found = vm
        .command("sh")
        .args(["-c", IDENTITY, certificate.lines().nth(1).unwrap()])
        .sudo()
        .run()
        .await?;
    let expected = format!("node-2\n{address}/24\nfdc5:2eca:8db9::11/64\n{address} node-2");
    assert_eq!(found.stdout_text(), expected);
    greets(&nodes[0], &["node-2", "node-2.ip6.fleetbox.internal"]).await?;
    greets(vm, &["node-1"]).await
}

/// Makes the guest look as if its host had slept for an hour, and logs in anew.
async fn catches_up(vm: &Vm) -> Result<()> {
    let slept = vm.console_path().with_file_name("host-slept");
    let before: i64 = std::fs::read_to_string(&slept).unwrap().parse().unwrap();
    vm.ssh("sudo date -s '-1 hour'").await?;
    std::fs::write(&slept, (before - 3600).to_string()).unwrap();
    let there: u64 = Vm::find(vm.name())?.ssh("date +%s").await?.parse().unwrap();
    assert!(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().abs_diff(there) < 120);
    Ok(())
}

/// `stand-in` is a line of shell that succeeds in a fork of the image. The test's end has the health verdict.
fn lives(image: &'static str, traits: &str) -> Result<()> {
    let test = Test::new(format!("stand_ins::{image}")).vms(2).vm(move |vm| {
        let vm = vm.image(image).memory_mib(MEMORY_MIB).cpus(1).egress(Egress::Deny);
        // The backend that has this also pulls cables.
        vm.ca_certificate(CERTIFICATE).needs(Capability::HotPlug)
    });
    test.timeout(Duration::from_mins(30)).run(async |nodes: Cluster| {
        let first = &nodes[0];
        let vm = &nodes[1];
        assert!(!booted(first) && !booted(vm));
        vm.ssh(traits).await?;
        is_itself(&nodes).await?;

        let pulled = vm.unplug("main").await?;
        // NetworkManager gives up a NIC after 6 s without a carrier.
        first.ssh(&format!("sleep 10; ! sudo ping -c 1 -W 5 {}", vm.address())).await?;
        pulled.heal().await?;
        let ping = "sudo ping -c 1 -W 2 node-2 && sudo ping -c 1 -W 2 node-2.ip6.fleetbox.internal";
        until("the link's return", async || first.ssh(ping).await.is_ok()).await;
        is_itself(&nodes).await?;

        vm.reboot().await?;
        is_itself(&nodes).await?;

        let time_service = "systemctl is-active chrony systemd-timesyncd";
        vm.ssh(time_service).await?;
        vm.clock_jump(1000).await?;
        vm.ssh(&format!("sudo systemd-run -q --wait true && ! {time_service}")).await?;

        catches_up(first).await?;
        let began = Instant::now();
        let grace = Duration::from_mins(3);
        first.stop_within(grace).await?;
        assert!(began.elapsed() < grace, "the guest did not shut down");
        Ok(())
    })
}

#[test]
#[ignore = "needs its image"]
fn debian_11() -> Result<()> {
    lives("debian-11", "systemctl is-active networking")
}

#[test]
#[ignore = "needs its image"]
fn debian_sid() -> Result<()> {
    lives("debian-sid", "test ! -e /sys/module/button -a -e /usr/libexec/ssh/sshd-session")
}

#[test]
#[ignore = "needs its image"]
fn fedora() -> Result<()> {
    let labels =
        "sudo restorecon -nv /etc/hostname /etc/hosts /etc/machine-id /etc/ssh/ssh_host_*key";
    lives(
        "fedora-like",
        &format!(
            "test -e /sys/fs/selinux/enforce -a -e /sys/firmware/efi && ! {labels} 2>&1 | grep . >&2"
        ),
    )
}

#[test]
#[ignore = "needs its image"]
fn ubuntu() -> Result<()> {
    lives("ubuntu-like", "systemctl is-active ssh.socket && mountpoint /boot")
}
