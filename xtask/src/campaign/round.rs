//! Owns one round: start an operation, kill a process at a random moment, and check that the next commands mend
//! everything.

use std::time::Duration;

use super::cli::CampaignCli;
use super::leftovers::{self, Role};
use super::print_line;
use crate::failure::{Failure, Outcome};

/// The operations that are interrupted. `KEPT` is a machine that lives as long as the campaign, `SAVED` a snapshot of
/// it, and `NEW` a name that each round has for itself.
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
/// The latest moment of the kill after the operation's start, over the fake backend and with real machines.
const LATEST: [Duration; 2] = [Duration::from_millis(1200), Duration::from_secs(12)];

/// The content of the file `kept` in the snapshot. Each round writes its number there.
const SAVED: &str = "saved";

/// The shell command that writes the file `kept`, so that a power cut does not lose it.
fn write_marker_command(content: impl std::fmt::Display) -> String {
    format!("echo {content} > kept && sync")
}

/// What is killed.
#[derive(Debug, Clone, Copy)]
enum Victim {
    Command,
    Process(Role),
}
const VICTIMS: [Victim; 4] = [
    Victim::Command,
    Victim::Process(Role::Warden),
    Victim::Process(Role::Holder),
    Victim::Process(Role::Vmm),
];

/// Runs all rounds, and then removes everything that they share.
pub(super) async fn run_all(field: &CampaignCli, rounds: u32, seed: u64) -> Outcome<()> {
    let kind = if field.is_fake() { "the fake backend" } else { "real machines" };
    print_line(&format!("{rounds} rounds over {kind}, seed {seed}"))?;
    let (kept, saved) = (format!("{}-kept", field.prefix), format!("{}-saved", field.prefix));
    field.run(&field.up(&[&kept])).await?;
    field.run(&["exec", &kept, "--", "sh", "-c", &write_marker_command(SAVED)]).await?;
    field.run(&["snapshot", "save", &kept, &saved]).await?;
    let mut dice = fastrand::Rng::with_seed(seed);
    for number in 0..rounds {
        let round = Round {
            field,
            kept: &kept,
            saved: &saved,
            new: format!("{}-{number}x", field.prefix),
            operation: OPERATIONS[dice.usize(..OPERATIONS.len())],
            victim: VICTIMS[dice.usize(..VICTIMS.len())],
            after: LATEST[usize::from(!field.is_fake())].mul_f64(dice.f64()),
        };
        let what = format!(
            "round {number}: `{}`, {:?} killed after {} ms",
            round.operation,
            round.victim,
            round.after.as_millis()
        );
        let outcome = round.run(number).await;
        outcome.map_err(Failure::context(format!(
            "{what}, seed {seed}, in {}",
            field.home().display()
        )))?;
        print_line(&what)?;
    }
    field.run(&["rm", "--force", &kept]).await?;
    field.run(&["snapshot", "rm", &saved]).await?;
    leftovers::wait_until_gone(field, &field.prefix).await
}

struct Round<'a> {
    field: &'a CampaignCli,
    kept: &'a str,
    saved: &'a str,
    new: String,
    operation: &'static str,
    victim: Victim,
    after: Duration,
}

impl Round<'_> {
    async fn run(&self, number: u32) -> Outcome<()> {
        let Self { field, kept, .. } = self;
        field.run(&["exec", kept, "--", "sh", "-c", &write_marker_command(number)]).await?;
        self.interrupt().await?;
        // Any command mends what a killed process left, so the order of the next two must not matter.
        let next: [&[&str]; 2] = [&["ls", "--output", "json"], &["prune"]];
        for words in [next[number as usize % 2], next[(number as usize + 1) % 2]] {
            field.run(words).await?;
        }
        field.run(&field.up(&[kept])).await?;
        let read = field.run(&["exec", kept, "--", "cat", "kept"]).await?;
        let reverted = self.operation.starts_with("snapshot revert") && read == SAVED;
        if read != number.to_string() && !reverted {
            return Err(Failure::new(format!("{kept} lost a synced file: it has {read:?}")));
        }
        let machines = ["a", "b", "c"].map(|member| format!("{}-{member}", self.new));
        let mut words = vec!["rm", "--force"];
        words.extend(machines.iter().map(String::as_str));
        field.run(&words).await?;
        field.run(&["snapshot", "rm", "--force", &self.new]).await?;
        leftovers::wait_until_gone(field, &self.new).await
    }

    /// Runs the operation, and kills the victim while it runs. If there is no such process, it kills the command.
    async fn interrupt(&self) -> Outcome<()> {
        let line = self.operation.replace("NEW", &self.new);
        let line = line.replace("KEPT", self.kept).replace("SAVED", self.saved);
        let mut words: Vec<&str> = line.split(' ').collect();
        if words[0] == "up" {
            let names = words.split_off(1);
            words = self.field.up(&names);
            // A copy of a snapshot has the snapshot's options.
            if names.contains(&"--from") {
                words = [&["up"], names.as_slice()].concat();
            }
        }
        let child = self.field.spawn(&words)?;
        tokio::time::sleep(self.after).await;
        let victim = match self.victim {
            Victim::Command => None,
            Victim::Process(role) => {
                // The round's own machines come first, because they are in the middle of something.
                let [own, all] = [self.new.as_str(), &self.field.prefix].map(leftovers::processes);
                let mut found = own.into_iter().chain(all);
                found.find(|(_, found)| *found == role).map(|(pid, _)| pid)
            }
        };
        // A command that has ended already has no pid.
        if let Some(pid) = victim.or(child.id()) {
            let kill = ["-KILL", &pid.to_string()].map(str::to_owned);
            // The process may end by itself at this moment, which makes `kill` fail.
            let _ = crate::process::run(crate::process::command("kill").args(kill));
        }
        // The operation may succeed or fail; it must end.
        self.field.end(child, &words).await.map(drop)
    }
}
