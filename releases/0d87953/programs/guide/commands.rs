//! Commands, copies and connections.

use fleetbox::{Stdio, Vm};
use tokio::io::{AsyncBufReadExt, BufReader};

#[fleetbox::test(memory_mib = 1024)]
async fn commands_and_copies(vm: Vm) -> fleetbox::Result<()> {
    vm.copy_to("tests/files", "/tmp/files").await?;
    vm.command("systemctl").args(["restart", "ssh"]).sudo().run().await?;

    let connection = vm.connect(22).await?; // a TcpStream; the host needs no route
    let address = vm.forward(22).await?; // 127.0.0.1:PORT, for other programs
    println!("{address} {connection:?}");

    let mut child = vm.command("journalctl").arg("-f").sudo().stderr(Stdio::Null).spawn().await?;
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    println!("{:?}", lines.next_line().await?);
    drop(child); // ends the command
    Ok(())
}
