//! Commands, copies and connections.

use fleetbox::{Stdio, Vm};
use tokio::io::{AsyncBufReadExt, BufReader};

#[fleetbox::test(memory_mib = 1024)]
async fn commands_and_copies(vm: Vm) -> fleetbox::Result<()> {
    vm.copy_to("tests/files", "/tmp/files").await?;
    vm.command("systemctl").args(["restart", "ssh"]).sudo().run().await?;
    assert!(vm.ssh("cat /tmp/files/web.service").await?.contains("[Service]"));

    let connection = vm.connect(22).await?; // a TcpStream; the host needs no route
    let greeting = BufReader::new(connection).lines().next_line().await?;
    assert!(greeting.is_some_and(|line| line.starts_with("SSH-")));
    let address = vm.forward(22).await?; // 127.0.0.1:PORT, for other programs
    assert!(address.ip().is_loopback());

    let mut child = vm.shell("journalctl -fn1 -t sshd").sudo().stderr(Stdio::Null).spawn().await?;
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.next_line().await?.is_some_and(|line| line.contains("sshd")));
    drop(child); // ends the command
    Ok(())
}
