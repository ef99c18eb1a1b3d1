//! The journeys of the suite `lockouts`: guests that only the agent can reach, and guests that replace fleetbox's
//! programs.

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_temporary_firewall_is_waited_for() {
    super::run_with_arguments("lockout.sh", &["temporary_firewall"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_busy_sshd_gets_few_connections() {
    super::run_with_arguments("lockout.sh", &["busy_sshd"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_setup_that_moves_sshd_is_not_cached() {
    super::run_with_arguments("lockout.sh", &["setup_without_the_option"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn broken_sudo_and_accounts() {
    super::run_with_arguments("lockout.sh", &["accounts"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn broken_networks() {
    super::run_with_arguments("lockout.sh", &["networks"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn an_unloaded_driver_is_no_pass() {
    super::run_with_arguments("lockout.sh", &["without_the_driver"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn full_frozen_and_exhausted_guests() {
    super::run_with_arguments("lockout.sh", &["exhausted_guests"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_snapshot_fork_and_reboot() {
    super::run_with_arguments("lockout.sh", &["full_boot"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_lean_snapshot_fork_and_reboot() {
    super::run_with_arguments("lockout.sh", &["lean_boot"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_reboot_into_emergency_mode() {
    super::run_with_arguments("lockout.sh", &["bad_fstab"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn guests_without_an_agent() {
    super::run_with_arguments("lockout.sh", &["without_an_agent"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn ssh_works_after_a_wait_for_a_booting_guest() {
    super::run_with_arguments("lockout.sh", &["ssh_after_a_wait"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_crash_test_without_ssh_and_sudo() {
    super::run_with_arguments("lockout.sh", &["crash_test"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_fault_test_without_ssh_and_sudo() {
    super::run_with_arguments("lockout.sh", &["fault_test"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn sixteen_forks_at_once() {
    super::run_with_arguments("lockout.sh", &["sixteen_forks"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_hostile_agent_causes_no_pass_and_no_hang() {
    super::run_with_arguments("impostors.sh", &["agent"]);
}

#[test]
#[ignore = "./check --part lockouts prepares it"]
fn a_hostile_file_relay_gets_only_the_shared_files() {
    super::run_with_arguments("impostors.sh", &["shared_files"]);
}
