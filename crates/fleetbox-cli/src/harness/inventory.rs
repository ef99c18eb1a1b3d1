//! Builds the Ansible inventory of a test's VMs, so that a playbook in the test's command can address each VM by its
//! label, or by a group that the user has defined.

use std::path::Path;

use fleetbox::__private::{label_of, new_error};
use fleetbox::{Cluster, ErrorKind, Result};
use serde_json::{Value, json};

use crate::args::test::InventoryGroup;

/// Fails if a group has a member that is not one of the test's VMs. `label_of` normalizes both sides, so that a Compose
/// service such as `My_DB` matches its label `my-db`.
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

/// The inventory in Ansible's JSON format. Ansible reaches the VMs with the SSH configuration in the file `ssh_config`.
pub(super) fn inventory(
    cluster: &Cluster,
    groups: &[InventoryGroup],
    ssh_config: &Path,
) -> Result<Value> {
    let labels: Vec<_> = cluster.vms().iter().map(|vm| vm.label().to_owned()).collect();
    // The labels of a snapshot or a Compose file were not known when the command line was checked.
    check_groups(groups, &labels)?;

    let ssh_args = format!("-F {}", crate::render::shell_word(ssh_config.as_os_str()));
    let mut inventory = json!({ "all": { "vars": { "ansible_ssh_common_args": ssh_args } } });
    for vm in cluster {
        inventory["all"]["hosts"][vm.label()] = json!({
            // Ansible shares SSH connections by host name. Other tests use the same labels, so with the label as the
            // host name it could reach another test's VM. The VM's name is unique.
            "ansible_host": vm.name(),
            // This is repeated for each host, because a project's `group_vars` override the variables of `all`, but not
            // the variables of a host.
            "ansible_ssh_common_args": ssh_args,
        });
    }

    for InventoryGroup { name, members } in groups {
        // A group that lists no members contains all VMs.
        let members = if members.is_empty() { &labels } else { members };
        for member in members {
            inventory["all"]["children"][name]["hosts"][label_of(member)] = json!({});
        }
    }
    Ok(inventory)
}
