//! A tunnel of `WireGuard` between two machines, and through a partition.

use fleetbox::wait::command;
use fleetbox::{Cluster, Vm};

/// Creates the VM's private key and returns its public key.
async fn public_key(vm: &Vm) -> fleetbox::Result<String> {
    let make = "umask 027; cd /etc/systemd/network && openssl genpkey -algorithm X25519 -outform DER -out key.der
        tail -c 32 key.der | base64 > wg0.key && chgrp systemd-network wg0.key
        openssl pkey -inform DER -in key.der -pubout -outform DER | tail -c 32 | base64";
    let made = vm.command("sh").args(["-c", make]).sudo().run().await?;
    Ok(made.stdout_text())
}

async fn open(vm: &Vm, address: &str, peer: &Vm, peer_key: &str) -> fleetbox::Result<()> {
    let device = format!(
        "[NetDev]\nName=wg0\nKind=wireguard\n\
         [WireGuard]\nPrivateKeyFile=/etc/systemd/network/wg0.key\nListenPort=51820\n\
         [WireGuardPeer]\nPublicKey={peer_key}\nEndpoint={}:51820\nAllowedIPs=10.9.0.0/24\n",
        peer.address()
    );
    let network = format!("[Match]\nName=wg0\n[Network]\nAddress={address}/24\n");
    for (file, text) in [("wg0.netdev", device), ("wg0.network", network)] {
        let write = format!("sudo tee /etc/systemd/network/{file} >/dev/null");
        vm.shell(write).stdin_bytes(text).run().await?;
    }
    vm.ssh("sudo networkctl reload").await.map(drop)
}

#[fleetbox::test(vms = 2, memory_mib = 1024)]
async fn the_tunnel_outlives_a_partition(nodes: Cluster) -> fleetbox::Result<()> {
    let [a, b] = &nodes.vms()[..] else { panic!("expected two VMs") };
    let key_a = public_key(a).await?;
    let key_b = public_key(b).await?;
    open(a, "10.9.0.1", b, &key_b).await?;
    open(b, "10.9.0.2", a, &key_a).await?;
    let reaches = || command("ping -c 1 -W 5 10.9.0.2").succeeds();
    a.wait(reaches()).await?;

    let split = nodes.partition([[a.name()], [b.name()]]).await?;
    assert!(a.ssh("ping -c 2 -W 5 10.9.0.2").await.is_err());
    split.heal().await?;
    a.wait(reaches()).await
}
