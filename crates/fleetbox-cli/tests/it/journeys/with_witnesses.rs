//! The journeys of the suite `fault-cases`: fault tests whose verdicts are known.

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn what_a_follower_has_not_stored_is_found() {
    super::run_with_arguments("fault-chain.sh", &["disks"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_lasting_divergence_is_not_called_stale() {
    super::run_with_arguments("fault-chain.sh", &["lasting_divergence"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_correct_register_passes_on_forks() {
    super::run_with_arguments("fault-cases.sh", &["correct_register"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_member_that_is_only_partly_back_is_found() {
    super::run_with_arguments("fault-cases.sh", &["partial_returns"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_lagging_follower_shows_a_broken_snapshot_transfer() {
    super::run_with_arguments("fault-load.sh", &["snapshot_transfer"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_replayed_plan_leaves_the_follower_as_far_behind() {
    super::run_with_arguments("fault-load.sh", &["replayed_snapshot_transfer"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_correct_store_passes_the_scenarios_for_load_in_parallel() {
    super::run_with_arguments("fault-load.sh", &["load_scenarios"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_server_that_does_not_survive_a_fork_is_started_again() {
    super::run_with_arguments("fault-load.sh", &["afraid_of_forks"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_member_that_boots_again_gets_the_time_of_its_fork() {
    super::run_with_arguments("fault-load.sh", &["clocks_after_a_boot"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_read_survives_the_pause_of_its_vm() {
    super::run_with_arguments("fault-cases.sh", &["lease_across_a_pause"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn every_kind_of_fault_is_seen() {
    super::run_with_arguments("fault-cases.sh", &["faults_that_work"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn no_shell_hides_an_exit() {
    super::run_with_arguments("fault-cases.sh", &["hidden_exits"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_service_cannot_crash_between_two_scans() {
    super::run_with_arguments("fault-cases.sh", &["exit_between_scans"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_fault_that_is_undone_never_passes() {
    super::run_with_arguments("fault-cases.sh", &["undone_faults"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn what_the_baseline_turns_off_is_stated() {
    super::run_with_arguments("fault-cases.sh", &["standards"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn two_and_five_members() {
    super::run_with_arguments("fault-cases.sh", &["sizes"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_kill_waits_for_a_large_server() {
    super::run_with_arguments("fault-cases.sh", &["large_server"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_compose_service_that_restarts_itself() {
    super::run_with_arguments("fault-cases.sh", &["compose", "pause-leader,blackout", "2"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_recovery_begins_when_its_container_runs() {
    super::run_with_arguments("fault-cases.sh", &["slow_container"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn textbook_bugs_of_replication_are_found() {
    super::run_with_arguments("fault-textbook.sh", &["replication"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_log_without_checksums_is_found_and_a_safe_rejoin_passes() {
    super::run_with_arguments("fault-textbook.sh", &["damaged_log"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_compaction_in_place_is_found_and_one_by_rename_passes() {
    super::run_with_arguments("fault-textbook.sh", &["compaction"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn kills_and_slow_disks_each_find_their_bug() {
    super::run_with_arguments("fault-load.sh", &["one_member"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn packet_loss_and_steps_on_preloaded_forks() {
    super::run_with_arguments("fault-load.sh", &["two_members"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn every_kind_of_fault_is_missed_if_it_does_nothing() {
    super::run_with_arguments("fault-cases.sh", &["faults_that_do_nothing"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_register_that_trusts_the_wall_clock_is_found() {
    super::run_with_arguments("fault-cases.sh", &["register"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn all_three_bugs_of_a_raft_are_found() {
    super::run_with_arguments("fault-test.sh", &["all"]);
}

#[test]
#[ignore = "./check --part fault-cases prepares it"]
fn a_watchdog_may_end_a_paused_service() {
    super::run_with_arguments("fault-systemd.sh", &["watchdog"]);
}
