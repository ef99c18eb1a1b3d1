//! Scenarios for connections to a guest, and for name resolution in it. They connect to the SSH server, because every
//! backend's guest runs one and it sends the first bytes.

use fleetbox::{ErrorKind, Result, Vm};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::has_guest;
use crate::shared::Scenarios;

const SSH_PORT: u16 = 22;
/// The discard port (RFC 863), on which no guest listens.
const REFUSED_PORT: u16 = 9;

async fn greets(mut stream: impl AsyncRead + Unpin) {
    let mut banner = [0; 4];
    stream.read_exact(&mut banner).await.unwrap();
    assert_eq!(&banner, b"SSH-");
}

#[fleetbox::test(with = super::shapes::lean)]
async fn on_one_fork(vm: &Vm) -> Result<()> {
    Scenarios::on(vm)
        .then(a_port_is_reached_through_a_socket)
        .then(a_port_nobody_listens_at_is_a_connect_error)
        .then(a_port_is_reached_through_a_loopback_address)
        .then(connections_at_once_do_not_mix)
        .then(the_guest_resolves_its_own_name)
        .then(a_reset_of_the_guest_arrives_as_one)
        .run()
        .await
}

async fn a_port_is_reached_through_a_socket(vm: &Vm) -> Result<()> {
    greets(vm.connect(SSH_PORT).await?).await;
    Ok(())
}

async fn a_port_nobody_listens_at_is_a_connect_error(vm: &Vm) -> Result<()> {
    let error = vm.connect(REFUSED_PORT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Connect);
    assert!(error.hint_text().is_some());
    Ok(())
}

async fn a_port_is_reached_through_a_loopback_address(vm: &Vm) -> Result<()> {
    let address = vm.forward(SSH_PORT).await?;
    assert!(address.ip().is_loopback());
    assert_eq!(vm.forward(SSH_PORT).await?, address, "a second call returned another address");
    greets(TcpStream::connect(address).await?).await;
    let everywhere = ([0, 0, 0, 0], 0).into();
    let error = vm.forward_at(SSH_PORT, everywhere).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidSpec);
    Ok(())
}

async fn connections_at_once_do_not_mix(vm: &Vm) -> Result<()> {
    let address = vm.forward(SSH_PORT).await?;
    let (one, two) = tokio::join!(vm.connect(SSH_PORT), vm.connect(SSH_PORT));
    let three = TcpStream::connect(address).await?;
    let one = one?;
    let two = two?;
    assert_ne!(one.local_addr()?, two.local_addr()?);
    tokio::join!(greets(three), greets(two), greets(one));
    Ok(())
}

/// Asks the name server directly, because /etc/hosts gives a guest a loopback address for its own name. The last four
/// bytes of the answer are the address (RFC 1035).
const LOOK_UP: &str = r#"
import socket, sys
server, name = sys.argv[1:]
labels = b"".join(bytes([len(part)]) + part.encode() for part in name.split("."))
asking = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
asking.settimeout(60)
asking.sendto(b"\x12\x34\1\0\0\1\0\0\0\0\0\0" + labels + b"\0\0\1\0\1", (server, 53))
print(socket.inet_ntoa(asking.recv(512)[-4:]))
"#;

async fn the_guest_resolves_its_own_name(vm: &Vm) -> Result<()> {
    needs!(has_guest(vm).await?, "guest");
    assert!(vm.ssh("getent hosts \"$(hostname)\"").await?.contains(vm.label()));
    let server = vm.ssh("ip -4 route show default | cut -d' ' -f3").await?;
    let full = format!("{}.fleetbox.internal", vm.name());
    for name in [vm.name(), vm.label(), &full] {
        let asked = vm.command("python3").args(["-c", LOOK_UP, &server, name]).run().await?;
        assert_eq!(asked.stdout_text(), vm.address().to_string(), "{name} by {server}");
    }
    Ok(())
}

/// Sends half an answer to each client, and resets the connection once the client has it.
const RESETS: &str = r#"
import socket, struct
server = socket.create_server(("", 7004))
print(flush=True)
while True:
    client, _ = server.accept()
    client.send(b"partial")
    client.recv(1)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
"#;

async fn a_reset_of_the_guest_arrives_as_one(vm: &Vm) -> Result<()> {
    needs!(has_guest(vm).await?, "guest");
    let mut server = vm.command("python3").args(["-c", RESETS]).spawn().await?;
    server.stdout.as_mut().unwrap().read_u8().await?;
    let published = vm.publish(7004, ([127, 0, 0, 1], 0).into()).await?;
    for address in [None, Some(vm.forward(7004).await?), Some(published)] {
        let mut stream = match address {
            Some(address) => TcpStream::connect(address).await?,
            None => vm.connect(7004).await?,
        };
        stream.read_exact(&mut [0; 7]).await?;
        stream.write_u8(0).await?;
        let end = stream.read(&mut [0]).await.map_err(|e| e.kind());
        assert_eq!(end, Err(std::io::ErrorKind::ConnectionReset), "{address:?}");
    }
    Ok(())
}
