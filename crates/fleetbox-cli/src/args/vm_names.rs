//! The list of VM or cluster names that `wait`, `health` and the subcommands of `fault` and `container` take.

use clap::Args as ClapArgs;
use clap_complete::ArgValueCompleter;

use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct VmNames {
    /// VM or cluster names; a cluster name selects all of its VMs
    #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
}
