//! Owns measuring warm starts. `start` compares a warm start with other tools, and
//! `restored` restores a machine without fleetbox.

mod bridge;
mod plain_restore;
pub(super) mod start;

use std::path::Path;
use std::time::{Duration, Instant};

use fleetbox::{Vm, VmBuilder};

use super::context::{BenchContext, IMAGE, MEMORY_MIB, vm_name};
use super::sample::seconds;
use crate::failure::Outcome;
use crate::process;

const CPUS: u32 = 2;

fn builder(name: &str) -> VmBuilder {
    Vm::builder(name).image(IMAGE).memory_mib(MEMORY_MIB).cpus(CPUS).ephemeral(true)
}

/// The same VM on the command line.
fn vm_options() -> [String; 3] {
    [format!("--image={IMAGE}"), format!("--cpus={CPUS}"), format!("--memory={MEMORY_MIB}")]
}

/// The seconds that `fleetbox test` takes for one command and its verdict.
fn time_test(cli: &Path, options: &[&str]) -> Outcome<f64> {
    let mut test = process::command(cli);
    test.args(["test", "--strict"]).args(vm_options()).args(options);
    process::time(test.args(["--", "fleetbox", "exec", "vm", "--", "true"])).map(seconds)
}

/// Starts a machine warm, and measures the time until its first output.
async fn time_warm_start(name: &str) -> Outcome<(Vm, Duration)> {
    let began = Instant::now();
    let vm = builder(name).warm(true).start().await?;
    vm.ssh("uname").await?;
    Ok((vm, began.elapsed()))
}

/// Starts a machine once, so that the golden snapshot exists.
fn ready(stage: &BenchContext) -> Outcome<()> {
    stage.image()?;
    stage.wait(async {
        let (vm, _) = time_warm_start(&vm_name("firstx")).await?;
        Ok(vm.destroy().await?)
    })
}
