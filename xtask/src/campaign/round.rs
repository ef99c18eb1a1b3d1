//! Runs the rounds of a campaign. Each starts a random operation, kills a random process while it runs, and checks that
//! the following commands recover.
//!
//! One *long-lived VM* exists through all rounds. Each round first writes its number to a *marker* file there, and must
//! find it again afterwards. Everything that the round has created must then be removable without leftovers.

use std::time::Duration;

use super::channels;
use super::cli::{CampaignCli, wait_for_exit};
use super::leftovers::{self, Role};
use crate::failure::{Failure, Outcome};
use crate::process::{self, print_line};

/// The operations that are interrupted. `KEPT` stands for the long-lived VM, `SAVED` for a snapshot of it, and `NEW`
/// for a name that only this round uses.
const OPERATIONS: [&str; 10] = [
    "up NEW-a NEW-b NEW-c",
    "up NEW-a",
    "up NEW-a --from SAVED",
    "snapshot save KEPT NEW",
    "snapshot revert KEPT",
    "restart KEPT",
    "down KEPT",
    "fault power-cut KEPT",
    "cp /usr/share/doc KEPT:NEW",
    "exec KEPT -- sleep 1",
];
/// The longest time between the start of the operation and the kill.
const FAKE_DELAY_MAX: Duration = Duration::from_millis(1200);
const REAL_DELAY_MAX: Duration = Duration::from_secs(12);

const MARKER_FILE: &str = "kept";
/// The content of the marker file in the snapshot.
const MARKER_IN_SNAPSHOT: &str = "saved";

/// The process that is killed.
#[derive(Debug, Clone, Copy)]
enum Victim {
    /// The `fleetbox` command that runs the operation.
    Command,
    Process(Role),
}

const VICTIMS: [Victim; 4] = [
    Victim::Command,
    Victim::Process(Role::Warden),
    Victim::Process(Role::Holder),
    Victim::Process(Role::Vmm),
];

/// Creates the long-lived VM and its snapshot, runs all rounds, and removes both again.
pub(super) async fn run_all(cli: &CampaignCli, rounds: u32, seed: u64) -> Outcome<()> {
    let kind = if cli.is_fake() { "the fake backend" } else { "real VMs" };
    print_line(&format!("{rounds} rounds over {kind}, seed {seed}"))?;

    let long_lived_vm = format!("{}-kept", cli.prefix);
    let snapshot = format!("{}-saved", cli.prefix);
    cli.run(&cli.up_arguments(&[&long_lived_vm])).await?;
    write_marker(cli, &long_lived_vm, MARKER_IN_SNAPSHOT).await?;
    cli.run(&["snapshot", "save", &long_lived_vm, &snapshot]).await?;

    let delay_max = if cli.is_fake() { FAKE_DELAY_MAX } else { REAL_DELAY_MAX };
    let mut rng = fastrand::Rng::with_seed(seed);
    for number in 0..rounds {
        let round = Round {
            cli,
            number,
            long_lived_vm: &long_lived_vm,
            snapshot: &snapshot,
            // Without the `x`, the name of round 1 would be a prefix of the name of round 10.
            new_name: format!("{}-{number}x", cli.prefix),
            operation: OPERATIONS[rng.usize(..OPERATIONS.len())],
            victim: VICTIMS[rng.usize(..VICTIMS.len())],
            delay: delay_max.mul_f64(rng.f64()),
        };
        let description = round.describe();
        let context = format!("{description}, seed {seed}, in {}", cli.state_dir().display());
        round.run().await.map_err(Failure::context(context))?;
        print_line(&description)?;
    }
    if !cli.is_fake() {
        channels::run_all(cli, &long_lived_vm, &mut rng).await?;
    }

    cli.run(&["rm", "--force", &long_lived_vm]).await?;
    cli.run(&["snapshot", "rm", &snapshot]).await?;
    leftovers::wait_until_gone(cli, &cli.prefix).await
}

/// Writes the marker file and syncs it, so that not even a power cut may lose it.
async fn write_marker(cli: &CampaignCli, vm: &str, content: &str) -> Outcome<()> {
    let script = format!("echo {content} > {MARKER_FILE} && sync");
    cli.run(&["exec", vm, "--", "sh", "-c", &script]).await?;
    Ok(())
}

struct Round<'a> {
    cli: &'a CampaignCli,
    number: u32,
    long_lived_vm: &'a str,
    snapshot: &'a str,
    /// The value of `NEW` in the operation.
    new_name: String,
    operation: &'static str,
    victim: Victim,
    /// The time between the start of the operation and the kill.
    delay: Duration,
}

impl Round<'_> {
    fn describe(&self) -> String {
        let Self { number, operation, victim, delay, .. } = self;
        format!("round {number}: `{operation}`, {victim:?} killed after {} ms", delay.as_millis())
    }

    async fn run(&self) -> Outcome<()> {
        write_marker(self.cli, self.long_lived_vm, &self.number.to_string()).await?;
        self.run_operation_and_kill().await?;

        // Any command has to clean up after a killed process, so the rounds alternate which one comes first.
        let mut commands: [&[&str]; 2] = [&["ls", "--output", "json"], &["prune"]];
        if self.number % 2 == 1 {
            commands.reverse();
        }
        for arguments in commands {
            self.cli.run(arguments).await?;
        }

        self.check_marker().await?;
        self.remove_new_vms_and_snapshot().await
    }

    async fn run_operation_and_kill(&self) -> Outcome<()> {
        let line = self
            .operation
            .replace("NEW", &self.new_name)
            .replace("KEPT", self.long_lived_vm)
            .replace("SAVED", self.snapshot);
        let mut arguments: Vec<&str> = line.split(' ').collect();
        // A new VM gets the campaign's options, unless it is a fork, which has the options of its snapshot.
        if arguments[0] == "up" && !arguments.contains(&"--from") {
            arguments = self.cli.up_arguments(&arguments[1..]);
        }

        let child = self.cli.spawn(&arguments)?;
        tokio::time::sleep(self.delay).await;

        // If no process has the chosen role right now, the command is killed instead.
        if let Some(pid) = self.find_victim().or(child.id()) {
            // `kill` fails if the process has just exited by itself, which is fine.
            let _ = process::run(process::command("kill").args(["-KILL", &pid.to_string()]));
        }

        // The operation may succeed or fail, but it must not hang.
        wait_for_exit(child, &arguments).await?;
        Ok(())
    }

    /// Returns the PID of a warden, holder or VMM to kill.
    fn find_victim(&self) -> Option<u32> {
        let Victim::Process(role) = self.victim else { return None };
        // The round's own VMs are preferred, because they are in the middle of the operation.
        leftovers::find_process(&self.new_name, role)
            .or_else(|| leftovers::find_process(&self.cli.prefix, role))
    }

    /// Starts the long-lived VM if it has stopped, and checks that it still has this round's marker.
    async fn check_marker(&self) -> Outcome<()> {
        let vm = self.long_lived_vm;
        self.cli.run(&self.cli.up_arguments(&[vm])).await?;
        let marker = self.cli.run(&["exec", vm, "--", "cat", MARKER_FILE]).await?;

        // An interrupted revert may or may not have happened.
        let was_reverted =
            self.operation.starts_with("snapshot revert") && marker == MARKER_IN_SNAPSHOT;
        if marker != self.number.to_string() && !was_reverted {
            return Err(Failure::new(format!("{vm} lost a synced file: it has {marker:?}")));
        }
        Ok(())
    }

    /// Removes everything that any of the operations could have created, and checks that nothing of it remains.
    async fn remove_new_vms_and_snapshot(&self) -> Outcome<()> {
        let [a, b, c] = ["a", "b", "c"].map(|member| format!("{}-{member}", self.new_name));
        self.cli.run(&["rm", "--force", &a, &b, &c]).await?;
        self.cli.run(&["snapshot", "rm", "--force", &self.new_name]).await?;
        leftovers::wait_until_gone(self.cli, &self.new_name).await
    }
}
