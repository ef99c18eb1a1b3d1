//! The recipe that sets up two VMs once, for a matrix of tests.

use fleetbox::wait::{file, port};
use fleetbox::{Result, Vm};

const ECHO: &str = "systemd-socket-activate --accept --inetd -l 0.0.0.0:7 cat";
const CLIENT: &str =
    "exec 3<>/dev/tcp/db/7; mkfifo -m 666 /run/ask; cat <>/run/ask >&3 & cat <&3 >/run/answers";

async fn connect(web: Vm, db: Vm) -> Result<()> {
    db.ssh(&format!("sudo systemd-run {ECHO}")).await?;
    db.wait(port(7)).await?;
    web.command("systemd-run").args(["bash", "-c", CLIENT]).sudo().run().await?;
    web.wait(file("/run/answers")).await
}

#[fleetbox::test(setup = connect, images = ["debian-12"], timeout = "5m")]
async fn the_connection_is_alive(web: &Vm, db: &Vm) -> Result<()> {
    web.ssh("hostname >/run/ask; until grep -x web /run/answers; do sleep 0.2; done").await?;
    assert_eq!(db.ssh("hostname -i").await?, db.address().to_string());
    Ok(())
}
