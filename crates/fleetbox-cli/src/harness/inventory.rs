//! The Ansible inventory of a test's VMs.

use std::path::Path;

use fleetbox::__private::{label_of, new_error};
use fleetbox::{Cluster, ErrorKind, Result};
use serde_json::{Value, json};

use crate::args::test::InventoryGroup;

/// Refuses a group with a member that is not one of the test's VMs.
pub(crate) fn check_groups(groups: &[InventoryGroup], labels: &[String]) -> Result<()> {
    for InventoryGroup { name, members } in groups {
        let is_known =
            |member: &&String| labels.iter().any(|label| label_of(label) == label_of(member));
        if let Some(unknown) = members.iter().find(|member| !is_known(member)) {
            let message =
                format!("the group {name} contains \"{unknown}\", which is not a VM of the test");
            let hint = format!("the labels are: {}", labels.join(", "));
            return Err(new_error(ErrorKind::InvalidSpec, message, Some(&hint)));
        }
    }
    Ok(())
}

pub(super) fn inventory(
    cluster: &Cluster,
    groups: &[InventoryGroup],
    ssh_config: &Path,
) -> Result<Value> {
    let labels: Vec<_> = cluster.vms().iter().map(|vm| vm.label().to_owned()).collect();
    check_groups(groups, &labels)?;
    let ssh_args = format!("-F {}", crate::render::shell_word(ssh_config.as_os_str()));
    let mut inventory = json!({ "all": { "vars": { "ansible_ssh_common_args": ssh_args } } });
    for vm in cluster {
        inventory["all"]["hosts"][vm.label()] = json!({
            // Ansible shares connections by host name, so a label could lead it to the VM of another test.
            "ansible_host": vm.name(),
            // A project's `group_vars` outrank the variables of `all`, but not those of a host.
            "ansible_ssh_common_args": ssh_args,
        });
    }
    for InventoryGroup { name, members } in groups {
        for member in if members.is_empty() { &labels } else { members } {
            inventory["all"]["children"][name]["hosts"][label_of(member)] = json!({});
        }
    }
    Ok(inventory)
}
