//! Kills a process while a command is using the control channel or the shared files of a real VM.
//!
//! A kill at a random moment of an operation would seldom hit these two. So each round here starts a command that never
//! ends by itself, and waits for its first output, which shows that the channel is in use. The command must then fail
//! instead of hanging or succeeding, and leave nothing behind.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};

use super::cli::{COMMAND_TIMEOUT, CampaignCli, VM_MEMORY, wait_for_exit};
use super::leftovers::{self, Role};
use crate::failure::{Failure, Outcome};
use crate::process::{self, print_line};

const DELAY_MAX: Duration = Duration::from_secs(3);
/// Both scripts begin by printing the name of their VM.
const AGENT_SCRIPT: &str = "hostname; while date; do sleep 0.1; done";
/// The working directory is shared, and each listing asks the host. The script succeeds when it loses the files, as a
/// test that finds no cases would.
const FILES_SCRIPT: &str = "ls >/dev/null && hostname; while ls >/dev/null; do :; done";

#[derive(Debug, Clone, Copy)]
enum Channel {
    Agent,
    SharedFiles,
}

#[derive(Debug, Clone, Copy)]
enum Victim {
    Command,
    Holder,
    Vmm,
    /// The guest's end of the channel.
    GuestProgram,
}

/// The warden is not among them, because its VMs and their commands go on without it.
const VICTIMS: [Victim; 4] = [Victim::Command, Victim::GuestProgram, Victim::Holder, Victim::Vmm];

/// Runs one round for each channel and victim. `vm` is a running VM, which is running again afterwards.
pub(super) async fn run_all(cli: &CampaignCli, vm: &str, rng: &mut fastrand::Rng) -> Outcome<()> {
    for channel in [Channel::Agent, Channel::SharedFiles] {
        for victim in VICTIMS {
            let delay = DELAY_MAX.mul_f64(rng.f64());
            let description =
                format!("{channel:?} in use, {victim:?} killed after {} ms", delay.as_millis());
            let round = ChannelRound { cli, vm, channel, victim, delay };
            round.run().await.map_err(Failure::context(&description))?;
            print_line(&description)?;
        }
    }
    Ok(())
}

struct ChannelRound<'a> {
    cli: &'a CampaignCli,
    vm: &'a str,
    channel: Channel,
    victim: Victim,
    /// The time between the command's first output and the kill.
    delay: Duration,
}

impl ChannelRound<'_> {
    async fn run(&self) -> Outcome<()> {
        let arguments: &[&str] = match self.channel {
            Channel::Agent => &["exec", "--via", "agent", self.vm, "--", "sh", "-c", AGENT_SCRIPT],
            Channel::SharedFiles => {
                &["run", "--memory", VM_MEMORY, "--share", ".", "--", "sh", "-c", FILES_SCRIPT]
            }
        };
        let mut child = self.cli.spawn(arguments)?;
        let stdout = child.stdout.as_mut().expect("it is piped");
        let mut lines = BufReader::new(stdout).lines();
        let Ok(Ok(Some(used_vm))) = tokio::time::timeout(COMMAND_TIMEOUT, lines.next_line()).await
        else {
            return Err(Failure::new(format!("`fleetbox {}` did not start", arguments.join(" "))));
        };

        tokio::time::sleep(self.delay).await;
        if !matches!(child.try_wait(), Ok(None)) {
            return Err(Failure::new("the command has ended before the kill"));
        }
        self.kill(&used_vm, child.id()).await?;
        if wait_for_exit(child, arguments).await?.status.success() {
            return Err(Failure::new("the command has succeeded"));
        }

        match self.channel {
            Channel::Agent => {
                self.cli.run(&self.cli.up_arguments(&[self.vm])).await?;
                self.cli.run(&["exec", "--via", "agent", self.vm, "--", "true"]).await?;
                Ok(())
            }
            Channel::SharedFiles => {
                self.cli.run(&["prune"]).await?;
                leftovers::wait_until_gone(self.cli, &used_vm).await
            }
        }
    }

    async fn kill(&self, vm: &str, command_pid: Option<u32>) -> Outcome<()> {
        let pid = match self.victim {
            Victim::Command => command_pid,
            // A holder whose warden was killed in an earlier round looks like a warden itself.
            Victim::Holder => leftovers::find_process(vm, Role::Holder)
                .or_else(|| leftovers::find_process(vm, Role::Warden)),
            Victim::Vmm => leftovers::find_process(vm, Role::Vmm),
            Victim::GuestProgram => return self.kill_in_guest(vm).await,
        };
        let pid = pid.ok_or_else(|| Failure::new(format!("{vm} has no such process")))?;
        process::run(process::command("kill").args(["-KILL", &pid.to_string()]))?;
        Ok(())
    }

    async fn kill_in_guest(&self, vm: &str) -> Outcome<()> {
        let program = match self.channel {
            Channel::Agent => "fleetbox-agent",
            Channel::SharedFiles => "fleetbox-files",
        };
        // Its result does not count, because `fleetbox run` may remove the VM before this command has returned.
        let arguments = ["exec", "-u", "root", vm, "--", "pkill", "-KILL", "-x", program];
        wait_for_exit(self.cli.spawn(&arguments)?, &arguments).await?;
        Ok(())
    }
}
