//! `cargo xtask campaign`: stress tests that use the CLI as a user does.
//!
//! By default it runs rounds that each kill one of fleetbox's processes at a random moment, and then check that no data
//! is lost and nothing is left behind (`round`). Real VMs get further rounds for the control channel and the shared
//! files (`channels`). With `--soak`, it instead uses one cluster for a long time and watches for leaks (`soak`). All
//! run their commands through `cli`, and look for stray processes and files with `leftovers`.

mod channels;
mod cli;
mod leftovers;
mod round;
mod soak;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::runtime::Runtime;

use self::cli::{CampaignCli, VmKind};
use crate::failure::{Failure, Outcome};
use crate::process;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds on the fake backend, which take a few seconds each
    #[arg(long, value_name = "N", default_value_t = 200)]
    rounds: u32,
    /// Number of rounds with real VMs
    #[arg(long, value_name = "N", default_value_t = 20)]
    real: u32,
    /// Seed for all random choices [default: the time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Instead of killing, use a cluster for this many minutes, and watch whether its holder or the state directory
    /// grows
    #[arg(long, value_name = "MINUTES")]
    soak: Option<u64>,
    /// With --soak: use real VMs
    #[arg(long, requires = "soak")]
    real_machines: bool,
}

/// Runs the campaign. A failed round is an error that names the seed. A soak that finds a leak returns false.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let fleetbox = build_cli(root)?;
    let runtime = Runtime::new().map_err(Failure::context("cannot start a runtime"))?;

    if let Some(minutes) = args.soak {
        let kind = if args.real_machines { VmKind::Real } else { VmKind::Fake };
        let cli = CampaignCli::new(&fleetbox, kind)?;
        return runtime.block_on(soak::run(root, &cli, Duration::from_mins(minutes)));
    }

    let seed = args.seed.unwrap_or_else(seconds_since_epoch);
    for (kind, rounds) in [(VmKind::Fake, args.rounds), (VmKind::Real, args.real)] {
        if rounds == 0 {
            continue;
        }
        let mut cli = CampaignCli::new(&fleetbox, kind)?;
        if let Err(failure) = runtime.block_on(round::run_all(&cli, rounds, seed)) {
            cli.keep_state_dir();
            return Err(failure);
        }
    }
    Ok(true)
}

/// Builds the CLI with the options of `./check`, which include the fake backend, and returns its path.
fn build_cli(root: &Path) -> Outcome<PathBuf> {
    let mut cargo = process::cargo(root);
    cargo.args(["build", "--locked", "--workspace", "--all-features", "--all-targets"]);
    process::run(&mut cargo)?;
    let xtask = std::env::current_exe().map_err(Failure::context("cannot find this program"))?;
    Ok(xtask.with_file_name("fleetbox"))
}

fn seconds_since_epoch() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
