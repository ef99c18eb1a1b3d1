//! Tests of the installed service. It is installed once for each image and build, and each test gets a fork.

use fleetbox::wait::command;
use fleetbox::{Result, Vm};

const TALLYD: &str = env!("CARGO_BIN_EXE_tallyd");
const INPUTS: [&str; 2] = [TALLYD, "deploy"];
const ASK: &str = "cat </dev/tcp/127.0.0.1/7000";

async fn install(server: Vm) -> Result<()> {
    server.copy_to(TALLYD, "/tmp").await?;
    server.copy_to("deploy", "/tmp").await?;
    server
        .ssh("sudo cp /tmp/tallyd /usr/local/bin && sudo cp /tmp/deploy/* /etc/systemd/system")
        .await?;
    restart(&server).await
}

async fn restart(server: &Vm) -> Result<()> {
    server.ssh("sudo systemctl restart tallyd").await?;
    server.wait(command("ss -ltn | grep :7000").succeeds()).await
}

#[fleetbox::test(setup = install, setup_inputs = INPUTS, images = ["debian-12", "debian-13"])]
async fn the_first_client_is_number_one(server: &Vm) -> Result<()> {
    assert_eq!(server.ssh(ASK).await?, "1");
    Ok(())
}

#[fleetbox::test(setup = install, setup_inputs = INPUTS, images = ["debian-12", "debian-13"])]
async fn the_count_outlives_a_restart(server: &Vm) -> Result<()> {
    server.ssh(ASK).await?;
    restart(server).await?;
    assert_eq!(server.ssh(ASK).await?, "2");
    Ok(())
}
