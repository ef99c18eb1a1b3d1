//! Defines the subcommands and options of `fleetbox net`, which injects network faults, hot-plugs NICs and captures
//! packets. It also parses the `--egress` option of other commands, which restricts outbound traffic.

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
    /// Run a host program in a cluster's network, where it can reach VMs by name or address
    #[command(after_help = examples::NET_RUN)]
    Run {
        /// Name of the cluster or one of its VMs
        #[arg(add = ArgValueCompleter::new(complete::names))]
        name: String,
        /// Program and arguments
        #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
        command: Vec<std::ffi::OsString>,
    },
    /// Isolate a VM from other VMs and the outside world; `ssh` still works
    #[command(after_help = examples::NET_ISOLATE)]
    Isolate {
        /// VM name
        #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        vm: String,
        #[command(flatten)]
        on: OnNetwork,
    },
    /// Block all traffic between groups of VMs
    #[command(after_help = examples::NET_PARTITION)]
    Partition {
        /// VM names, with `/` between groups; without a `/`, each argument is its own group
        #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        groups: Vec<String>,
        #[command(flatten)]
        on: OnNetwork,
    },
    /// Block traffic from one VM to another, in that direction only
    #[command(after_help = examples::NET_CUT)]
    Cut {
        /// Source VM
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        from: String,
        /// Destination VM
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        to: String,
        #[command(flatten)]
        on: OnNetwork,
    },
    /// Unplug a NIC's cable, so that the guest sees the link go down
    #[command(after_help = examples::NET_UNPLUG)]
    Unplug {
        /// VM name
        #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        vm: String,
        /// MAC address of a NIC, or a network name to unplug all of the VM's NICs on that network
        #[arg(default_value = "main")]
        nic: String,
    },
    /// Add latency, packet loss or other impairments to a VM's link, or between two VMs
    #[command(after_help = examples::NET_LINK)]
    Link(Link),
    /// Control which destinations VMs can reach outside their cluster
    #[command(after_help = examples::NET_EGRESS)]
    Egress(Egress),
    /// Attach a NIC to a running VM and print its MAC address
    #[command(after_help = examples::NET_ATTACH)]
    Attach {
        /// VM name
        #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        vm: String,
        /// One of the cluster's extra networks, optionally followed by `:mac=ADDRESS` as in `up --nic`
        #[arg(value_parser = nic, value_name = "NETWORK")]
        nic: Nic,
    },
    /// Detach a NIC that was added with `net attach`
    #[command(after_help = examples::NET_DETACH)]
    Detach {
        /// VM name
        #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
        vm: String,
        /// MAC address of the NIC
        mac: String,
    },
    /// Capture packets for Wireshark or tcpdump until you press Ctrl-C
    #[command(after_help = examples::NET_CAPTURE)]
    Capture {
        /// VM name, or a cluster name to capture all traffic between its VMs
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// Output pcapng file (overwritten if it exists), or `-` for standard output
        #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath)]
        write: PathBuf,
        /// Capture all packets on this cluster network
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
    },
    /// Heal all network faults in a cluster
    #[command(after_help = examples::NET_HEAL)]
    Heal {
        /// Name of the cluster or one of its VMs
        #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::vms))]
        name: String,
    },
    /// List active network and disk faults
    #[command(after_help = examples::NET_SHOW)]
    Show {
        /// Names of clusters or their VMs [default: all clusters]
        #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::vms))]
        names: Vec<String>,
        /// List NICs instead, with the number of frames sent, received, lost and dropped by the gateway
        #[arg(long)]
        traffic: bool,
        #[command(flatten)]
        output: Output,
    },
}

/// The option that limits a fault to one network.
#[derive(Debug, ClapArgs)]
pub(crate) struct OnNetwork {
    /// Apply the fault only to this network: `main`, or one added with `--nic` [default: all networks]
    #[arg(long, value_name = "NETWORK")]
    pub network: Option<String>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Link {
    /// VM name
    #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::vms))]
    pub vm: String,
    /// VM at the other end of the link [default: all other VMs and the outside world]
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub peer: Option<String>,
    /// Latency to add in each direction
    #[arg(long, value_name = "TIME", value_parser = time_or_zero)]
    pub latency: Option<Duration>,
    /// Vary the latency by up to this much
    #[arg(long, value_name = "TIME", value_parser = time_or_zero, requires = "latency")]
    pub jitter: Option<Duration>,
    /// Fraction of frames to drop, such as 10% or 0.1
    #[arg(long, value_name = "FRACTION", value_parser = share)]
    pub loss: Option<f64>,
    /// Fraction of frames to duplicate
    #[arg(long, value_name = "FRACTION", value_parser = share)]
    pub duplicate: Option<f64>,
    /// Fraction of frames to deliver after the following frame
    #[arg(long, value_name = "FRACTION", value_parser = share)]
    pub reorder: Option<f64>,
    /// Fraction of frames to corrupt by flipping one bit
    #[arg(long, value_name = "FRACTION", value_parser = share)]
    pub corrupt: Option<f64>,
    /// Silently drop IP packets larger than this
    #[arg(long, value_name = "BYTES")]
    pub mtu: Option<u32>,
    /// Only impair traffic that the VM sends (`out`) or receives (`in`) [default: both]
    #[arg(long, value_name = "DIRECTION")]
    pub direction: Option<Direction>,
    /// Bandwidth limit per second, such as 512kbit, 10mbit or 1gbit
    #[arg(long, value_name = "RATE", value_parser = kbit_per_s)]
    pub bandwidth: Option<u64>,
    /// Random seed; reuse it to reproduce a run [default: random]
    #[arg(long, value_name = "NUMBER")]
    pub seed: Option<u64>,
    #[command(flatten)]
    pub on: OnNetwork,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Egress {
    /// VM name, or a cluster name to apply the policy to all of its VMs
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// `allow` everything that the host can reach, `deny` everything, or allow `only` the listed destinations
    #[arg(hide_possible_values = true)]
    pub policy: PolicyWord,
    /// Destinations for `only`: host names (`example.org`), wildcard domains (`*.example.org`), addresses or networks
    /// (`10.0.0.0/8`, `2001:db8::/32`), each with an optional port (`:443`)
    #[arg(value_name = "DESTINATION", required_if_eq("policy", "only"))]
    pub destinations: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum PolicyWord {
    /// Allow everything that the host can reach
    #[value(alias = "any")]
    Allow,
    /// Block all outbound traffic
    Deny,
    /// Allow only the listed destinations
    Only,
}

/// Parses `--egress`: `allow`, `deny`, or a comma-separated list of the destinations to allow.
pub(super) fn policy(text: &str) -> Result<fleetbox::Egress, Refused> {
    let keyword = |text: &str| PolicyWord::from_str(text, false).ok();
    match keyword(text) {
        Some(PolicyWord::Allow) => return Ok(fleetbox::Egress::Allow),
        Some(PolicyWord::Deny) => return Ok(fleetbox::Egress::Deny),
        // `only` is a keyword of `net egress`. Here, the list alone has that meaning, so the check below rejects it.
        Some(PolicyWord::Only) | None => {}
    }

    // A keyword inside the list, as in `deny,x.org`, must not be taken for a host name.
    let destinations: Vec<&str> = text.split(',').collect();
    if destinations.iter().any(|entry| entry.is_empty() || keyword(entry).is_some()) {
        let hint = "use deny, allow, or a list of destinations such as deb.debian.org,10.0.0.0/8";
        return Err(Refused::new("not an egress policy", hint));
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
