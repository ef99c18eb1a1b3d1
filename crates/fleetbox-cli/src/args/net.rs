//! Owns the grammar of `net`. It must not run commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as ClapArgs, Subcommand, ValueEnum, ValueHint};
use clap_complete::ArgValueCompleter;
use fleetbox::{Direction, Nic};

use super::value::{Refused, kbit_per_s, nic, share, time_or_zero};
use super::{Output, examples};
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct Net {
    #[command(subcommand)]
    pub command: NetCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NetCommand {
    /// Run a program of this host inside a cluster's network, where it reaches the VMs by address and name
    #[command(after_help = examples::NET_RUN)]
    Run {
        /// Name of the cluster, or of one of its VMs
        #[arg(add = ArgValueCompleter::new(complete::names))]
        name: String,
        /// The program and its arguments
        #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
        command: Vec<std::ffi::OsString>,
    },
    /// Cut a machine off from all other machines and the outside world; `ssh` still reaches it
    #[command(after_help = examples::NET_ISOLATE)]
    Isolate {
        /// Name of the machine
        #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        vm: String,
        #[command(flatten)]
        on: OnNetwork,
    },
    /// Block all traffic between groups of machines
    #[command(after_help = examples::NET_PARTITION)]
    Partition {
        /// Names of machines, groups separated by `/`; without a `/` each word is a group
        #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        groups: Vec<String>,
        #[command(flatten)]
        on: OnNetwork,
    },
    /// Block traffic from one machine to another; the opposite direction stays open
    #[command(after_help = examples::NET_CUT)]
    Cut {
        /// The machine whose frames are dropped
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        from: String,
        /// The machine that no longer receives them
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        to: String,
        #[command(flatten)]
        on: OnNetwork,
    },
    /// Pull the cable of a machine's network card: the guest sees that the link is down
    #[command(after_help = examples::NET_UNPLUG)]
    Unplug {
        /// Name of the machine
        #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        vm: String,
        /// A network, for the machine's cards there, or the MAC address of a card
        #[arg(default_value = "main")]
        nic: String,
    },
    /// Impair the link of a machine, or the link between two machines: latency, loss, bandwidth, …
    #[command(after_help = examples::NET_LINK)]
    Link(Link),
    /// Set which destinations outside the cluster machines can reach
    #[command(after_help = examples::NET_EGRESS)]
    Egress(Egress),
    /// Attach a network card to a running machine, and print its MAC address
    #[command(after_help = examples::NET_ATTACH)]
    Attach {
        /// Name of the machine
        #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        vm: String,
        /// A further network of its cluster; with `:mac=ADDRESS` as in `up --nic`
        #[arg(value_parser = nic, value_name = "NETWORK")]
        nic: Nic,
    },
    /// Detach a network card that `net attach` attached
    #[command(after_help = examples::NET_DETACH)]
    Detach {
        /// Name of the machine
        #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        vm: String,
        /// The card's MAC address
        mac: String,
    },
    /// Write packets to a file for Wireshark and tcpdump, until Ctrl-C
    #[command(after_help = examples::NET_CAPTURE)]
    Capture {
        /// Name of a machine, or of a cluster for everything between its machines
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// The pcapng file, which is replaced if it exists; `-` is standard output
        #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        write: PathBuf,
        /// Write all packets of this network of the cluster
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
    },
    /// Heal all network faults of a cluster
    #[command(after_help = examples::NET_HEAL)]
    Heal {
        /// Name of the cluster, or of a machine in it
        #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::vms))]
        name: String,
    },
    /// List the active faults of networks and disks
    #[command(after_help = examples::NET_SHOW)]
    Show {
        /// Names of clusters, or of machines in them [default: all clusters]
        #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::vms))]
        names: Vec<String>,
        /// List the machines' network cards instead, with the frames that passed them, were lost, or were dropped by the gateway
        #[arg(long)]
        traffic: bool,
        #[command(flatten)]
        output: Output,
    },
}

/// The scope of a fault.
#[derive(Debug, ClapArgs)]
pub(crate) struct OnNetwork {
    /// Break only this network of the cluster, such as `main` or that of a `--nic` [default: all networks]
    #[arg(long, value_name = "NETWORK")]
    pub network: Option<String>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Link {
    /// Name of the machine
    #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
    pub vm: String,
    /// Name of the machine at the other end [default: all other machines and the outside world]
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub peer: Option<String>,
    /// Delay frames by this time, each way
    #[arg(long, value_name = "TIME", value_parser = time_or_zero)]
    pub latency: Option<Duration>,
    /// Vary the latency by up to this time
    #[arg(long, value_name = "TIME", value_parser = time_or_zero, requires = "latency")]
    pub jitter: Option<Duration>,
    /// Lose this share of the frames: 10% or 0.1
    #[arg(long, value_name = "SHARE", value_parser = share)]
    pub loss: Option<f64>,
    /// Deliver this share of the frames twice
    #[arg(long, value_name = "SHARE", value_parser = share)]
    pub duplicate: Option<f64>,
    /// Deliver this share of the frames after the next one
    #[arg(long, value_name = "SHARE", value_parser = share)]
    pub reorder: Option<f64>,
    /// Deliver this share of the frames with one wrong bit
    #[arg(long, value_name = "SHARE", value_parser = share)]
    pub corrupt: Option<f64>,
    /// Lose IP packets of more than this many bytes, and tell nobody
    #[arg(long, value_name = "BYTES")]
    pub mtu: Option<u32>,
    /// Impair only what the machine sends (out) or gets (in) [default: both]
    #[arg(long, value_name = "WORD")]
    pub direction: Option<Direction>,
    /// Limit the bandwidth to this rate per second: 512kbit, 10mbit, 1gbit
    #[arg(long, value_name = "RATE", value_parser = kbit_per_s)]
    pub bandwidth: Option<u64>,
    /// Random seed; reuse one to repeat a run [default: random]
    #[arg(long, value_name = "NUMBER")]
    pub seed: Option<u64>,
    #[command(flatten)]
    pub on: OnNetwork,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Egress {
    /// Name of a machine, or of a cluster for all its machines
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// Destinations that the guests may reach
    pub policy: PolicyWord,
    /// With `only`: host names (example.org), all names below a domain (*.example.org), addresses or networks
    /// (`10.0.0.0/8`, `2001:db8::/32`), each with or without a port (:443)
    #[arg(value_name = "DESTINATION", required_if_eq("policy", "only"))]
    pub destinations: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum PolicyWord {
    /// Everything the host reaches
    #[value(alias = "any")]
    Allow,
    /// Nothing
    Deny,
    /// The destinations that follow
    Only,
}

/// Parses the policy of a new machine: `allow`, `deny`, or destinations separated by commas.
pub(super) fn policy(text: &str) -> Result<fleetbox::Egress, Refused> {
    let word = |text: &str| PolicyWord::from_str(text, false).ok();
    match word(text) {
        Some(PolicyWord::Allow) => return Ok(fleetbox::Egress::Allow),
        Some(PolicyWord::Deny) => return Ok(fleetbox::Egress::Deny),
        Some(PolicyWord::Only) | None => {}
    }
    let destinations: Vec<&str> = text.split(',').collect();
    if destinations.iter().any(|text| text.is_empty() || word(text).is_some()) {
        let hint = "write deny, allow, or destinations such as deb.debian.org,10.0.0.0/8";
        return Err(Refused::new("not a policy", hint));
    }
    Ok(fleetbox::Egress::only(destinations))
}

#[cfg(test)]
mod tests {
    use fleetbox::Egress;

    use super::*;

    #[test]
    fn a_policy_is_a_word_or_a_list() {
        assert_eq!(policy("deny"), Ok(Egress::Deny));
        assert_eq!(policy("allow"), Ok(Egress::Allow));
        assert_eq!(policy("any"), Ok(Egress::Allow));
        assert_eq!(policy("x.org:80,10.0.0.0/8"), Ok(Egress::only(["x.org:80", "10.0.0.0/8"])));
        for bad in ["", "only", "x.org,", "deny,x.org", "x.org,any"] {
            assert!(policy(bad).is_err(), "{bad}");
        }
    }
}
