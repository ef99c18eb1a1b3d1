//! Owns the campaign: rounds in which a process of fleetbox is killed at a random moment. After each round it checks
//! that nothing is left and that nothing is lost. It uses the command only, as a user does.

mod leftovers;
mod cli;
mod round;
mod soak;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use self::cli::CampaignCli;
use crate::failure::{Failure, Outcome};
use crate::process;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Rounds over the fake backend, which takes a few seconds for each
    #[arg(long, value_name = "N", default_value_t = 200)]
    rounds: u32,
    /// Rounds over real machines, which boot in each
    #[arg(long, value_name = "N", default_value_t = 20)]
    real: u32,
    /// The number that decides all random choices [default: the time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Instead of killing, use a cluster for this many minutes, and watch whether its holder or the state directory grows
    #[arg(long, value_name = "MINUTES")]
    soak: Option<u64>,
    /// With --soak: use real machines
    #[arg(long, requires = "soak")]
    real_machines: bool,
}

/// Runs the rounds. A round that leaves or loses something is an error, which names the seed.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let program = build(root)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(Failure::context("cannot start a runtime"))?;
    runtime.block_on(async {
        if let Some(minutes) = args.soak {
            let field = CampaignCli::new(&program, !args.real_machines)?;
            return soak::run(root, &field, Duration::from_secs(minutes * 60)).await;
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let seed = args.seed.unwrap_or_else(|| now.map_or(0, |now| now.as_secs()));
        for (rounds, fake) in [(args.rounds, true), (args.real, false)] {
            if rounds > 0 {
                let mut field = CampaignCli::new(&program, fake)?;
                if let Err(failure) = round::run_all(&field, rounds, seed).await {
                    field.keep();
                    return Err(failure);
                }
            }
        }
        Ok(true)
    })
}

/// Builds the command, with the features that the tests use, and returns its path.
fn build(root: &Path) -> Outcome<PathBuf> {
    let mut cargo = process::cargo(root);
    process::run(cargo.args([
        "build",
        "--locked",
        "--workspace",
        "--all-features",
        "--all-targets",
    ]))?;
    let own = std::env::current_exe().map_err(Failure::context("cannot find this program"))?;
    Ok(own.with_file_name("fleetbox"))
}

fn print_line(text: &str) -> Outcome<()> {
    writeln!(std::io::stdout(), "{text}").map_err(Failure::context("cannot print"))
}
