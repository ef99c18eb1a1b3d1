//! Runs the scripts in `tests/journeys`. Each uses several features together on real guests, as a user would.

mod with_lockouts;
mod with_witnesses;

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::process::FLEETBOX;

/// Runs the script in an empty directory. Its output is the test's.
fn run_journey(name: &str) {
    run_with_arguments(name, &[]);
}

fn run_with_arguments(name: &str, arguments: &[&str]) {
    let journeys = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/journeys");
    let binaries = Path::new(FLEETBOX).parent().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let mut bash = Command::new("bash");
    bash.arg(journeys.join(name)).args(arguments).current_dir(&directory).stdin(Stdio::null());
    bash.env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()));
    let status = bash.status().unwrap();
    remove_setups_of(directory.path());
    assert!(status.success(), "{name} failed");
}

/// Each takes about 400 MB, and is useless without its project.
fn remove_setups_of(project: &Path) {
    let listed =
        Command::new(FLEETBOX).args(["snapshot", "inputs", "-o", "json"]).output().unwrap();
    let setups: Vec<Value> = serde_json::from_slice(&listed.stdout).unwrap_or_default();
    for setup in setups {
        if setup["inputs"].to_string().contains(project.to_str().unwrap()) {
            let name = setup["snapshot"].as_str().unwrap();
            Command::new(FLEETBOX).args(["snapshot", "rm", "--force", name]).status().unwrap();
        }
    }
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_service_under_fleetbox_test() {
    run_journey("service.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_pinned_image_that_is_no_longer_published() {
    run_journey("vanished-pin.sh");
}

mod runner {
    #[test]
    #[ignore = "./check --part journeys prepares it"]
    fn cargo_and_nextest() {
        super::run_with_arguments("runner.sh", &["with_cargo"]);
    }

    #[test]
    #[ignore = "./check --part journeys prepares it"]
    fn go_test() {
        super::run_with_arguments("runner.sh", &["with_go"]);
    }

    #[test]
    #[ignore = "./check --part journeys prepares it"]
    fn meson() {
        super::run_with_arguments("runner.sh", &["with_meson"]);
    }

    #[test]
    #[ignore = "./check --part journeys prepares it"]
    fn odd_files_lost_files_and_a_hang() {
        super::run_with_arguments("runner.sh", &["with_odd_files"]);
    }

    #[test]
    #[ignore = "./check --part journeys prepares it"]
    fn the_hosts_root() {
        super::run_with_arguments("runner.sh", &["with_the_hosts_root"]);
    }

    #[test]
    #[ignore = "./check --part journeys prepares it"]
    fn a_remote_host_gets_only_what_was_asked_for() {
        super::run_with_arguments("runner.sh", &["on_a_remote_host"]);
    }
}

#[test]
#[ignore = "./check --part qemus prepares it"]
fn with_no_deprecated_input_for_qemu() {
    run_journey("qemu-forms.sh");
}

#[test]
#[ignore = "./check --part stand-ins prepares it"]
fn with_an_older_c_library_in_the_guest() {
    run_with_arguments("runner.sh", &["with_an_older_c_library"]);
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_firewall_that_drops_everything() {
    run_with_arguments("lockout.sh", &["firewall"]);
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn pytest_and_testinfra_on_a_shared_vm_with_a_changing_setup() {
    run_journey("pytest.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn the_readmes_crash_test_of_sqlite_and_its_correct_twin() {
    run_journey("readme-crash.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn crashes_with_io_errors_and_recovery() {
    run_journey("crash-modes.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_fault_search_with_a_custom_lean_kernel_on_the_switch() {
    run_journey("fault-search.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_fault_test_of_a_broken_and_a_correct_raft() {
    run_journey("fault-test.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn damaged_files_and_a_power_cut_at_a_flush() {
    run_journey("storage-faults.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_derived_image_with_user_data_disks_and_a_live_mount() {
    run_journey("first-boot.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_container_is_only_healthy_once_its_own_server_runs() {
    run_journey("container.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_correct_module_and_a_broken_replacement_of_a_stock_one() {
    run_journey("kernel-module.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn named_scenarios_on_a_correct_and_a_broken_systemd_service() {
    run_journey("fault-systemd.sh");
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_fault_that_does_nothing_never_passes() {
    run_with_arguments("fault-cases.sh", &["two_faults_that_do_nothing"]);
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_fault_test_of_a_broken_and_a_correct_register() {
    run_with_arguments("fault-cases.sh", &["single_register"]);
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_fault_test_with_a_long_lived_client_and_a_step() {
    run_with_arguments("fault-load.sh", &["client_and_step"]);
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_fault_test_misses_a_member_that_never_rejoins() {
    run_with_arguments("fault-cases.sh", &["lost_member"]);
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn a_fault_test_sees_and_can_allow_an_exit() {
    run_with_arguments("fault-cases.sh", &["exits_of_servers"]);
}

#[test]
#[ignore = "./check --part journeys prepares it"]
fn clients_in_a_correct_and_a_broken_container() {
    run_with_arguments("fault-cases.sh", &["compose", "kill-leader", "1"]);
}

mod with_modules {
    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn a_module_that_never_ran_is_reported() {
        super::run_with_arguments("kernel-cases.sh", &["unused_modules"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn a_rebuilt_module_replaces_the_old_one_or_fails_the_test() {
        super::run_with_arguments("kernel-cases.sh", &["rebuilt_modules"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn a_deliberate_reset_is_no_problem() {
        super::run_with_arguments("kernel-cases.sh", &["deliberate_resets"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn a_quiet_console_hides_no_report() {
        super::run_with_arguments("kernel-cases.sh", &["quiet_console"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn reports_count_during_a_boot_after_a_reboot_and_in_a_flood() {
        super::run_with_arguments("kernel-cases.sh", &["reports"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn only_the_given_build_passes_as_itself() {
        super::run_with_arguments("kernel-cases.sh", &["builds"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn a_restart_says_that_it_keeps_an_old_module() {
        super::run_with_arguments("kernel-cases.sh", &["restart"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn hangs_explain_themselves() {
        super::run_with_arguments("kernel-cases.sh", &["hangs"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn a_full_boot_does_not_load_the_stock_module() {
        super::run_with_arguments("kernel-cases.sh", &["cold_start"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn a_golden_snapshot_does_not_load_the_stock_module() {
        super::run_with_arguments("kernel-cases.sh", &["warm_start"]);
    }

    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn dkms_installs_beside_the_given_modules() {
        super::run_with_arguments("kernel-cases.sh", &["dkms"]);
    }
}

mod with_changes {
    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_fork_keeps_changes_and_identity_with_netplan() {
        super::run_with_arguments("reconfigured.sh", &["with_netplan"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_fork_keeps_changes_and_identity_with_networkd() {
        super::run_with_arguments("reconfigured.sh", &["with_networkd"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_lean_fork_keeps_changes_and_identity() {
        super::run_with_arguments("reconfigured.sh", &["with_lean_boot"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_fork_repeats_only_the_user_data_of_every_boot() {
        super::run_with_arguments("reconfigured.sh", &["user_data"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn an_early_power_cut_keeps_the_setups_writes() {
        super::run_with_arguments("reconfigured.sh", &["setup_and_power_cut"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_fork_reboots_without_cloud_init() {
        super::run_with_arguments("reconfigured.sh", &["without_cloud_init"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_fork_reboots_with_cloud_init_disabled() {
        super::run_with_arguments("reconfigured.sh", &["with_cloud_init_disabled"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_fork_reboots_without_vfat() {
        super::run_with_arguments("reconfigured.sh", &["without_vfat"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_read_only_etc_is_named() {
        super::run_with_arguments("reconfigured.sh", &["read_only_etc"]);
    }

    #[test]
    #[ignore = "./check --part reconfigured prepares it"]
    fn a_reboot_without_a_network_fails_early() {
        super::run_with_arguments("reconfigured.sh", &["replaced_network"]);
    }
}

mod with_debug_kernel {
    #[test]
    #[ignore = "./check --part kernel prepares it"]
    fn planted_bugs_fail_with_their_reports_and_their_twins_pass() {
        super::run_journey("debug-kernel.sh");
    }
}

mod like_docker {
    #[test]
    #[ignore = "./check --part containers prepares it"]
    fn the_vms_own_server_makes_no_container_healthy() {
        super::run_with_arguments("container.sh", &["all"]);
    }

    #[test]
    #[ignore = "./check --part containers prepares it"]
    fn a_service_on_another_network_has_no_access() {
        super::run_with_arguments("compose.sh", &["networks"]);
    }

    #[test]
    #[ignore = "./check --part containers prepares it"]
    fn compose_services_see_what_they_see_under_docker() {
        super::run_journey("like-docker.sh");
    }
}

mod with_other_podman {
    #[test]
    #[ignore = "./check --part podmans prepares it"]
    fn of_debian_11() {
        super::run_with_arguments("podman-versions.sh", &["debian-11"]);
    }

    #[test]
    #[ignore = "./check --part podmans prepares it"]
    fn of_debian_13_with_apparmor() {
        super::run_with_arguments("podman-versions.sh", &["debian-13-podman"]);
    }
}

mod with_a_replaced_image {
    #[test]
    #[ignore = "./check --part long prepares it"]
    fn the_replacement_boots() {
        super::run_with_arguments("vanished-pin.sh", &["all"]);
    }
}

mod with_many_boots {
    #[test]
    #[ignore = "./check --part doctor prepares it"]
    fn the_full_trial_of_doctor() {
        super::run_journey("doctor.sh");
    }
}

mod with_etcd {
    #[test]
    #[ignore = "./check --part etcd prepares it"]
    fn only_linearizable_reads_pass_a_fault_test() {
        super::run_journey("etcd.sh");
    }
}

mod with_docker {
    #[test]
    #[ignore = "needs scripts/with-docker"]
    fn the_expected_answers_are_dockers() {
        super::run_with_arguments("like-docker.sh", &["docker"]);
    }

    #[test]
    #[ignore = "needs scripts/with-docker"]
    fn images_from_real_builders_and_stores() {
        super::run_journey("container-tools.sh");
    }
}

mod over_ssh {
    #[test]
    #[ignore = "needs scripts/ssh-host"]
    fn pytest_with_compose_from_a_restored_cache() {
        super::run_journey("compose.sh");
    }
}

mod over_kubernetes {
    #[test]
    #[ignore = "needs scripts/kubernetes-host"]
    fn a_lean_guest_in_a_pod() {
        super::run_journey("pod.sh");
    }
}
