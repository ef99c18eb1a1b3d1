//! The verdicts of `fault test` and `fault search` on the fake backend, whose guests run real processes on this host.

use std::process::Stdio;

use serde_json::Value;

use crate::process::{Ran, until};
use crate::project::{Project, SOON};

/// The server does nothing, but the clients only succeed while it is running.
const SERVE: &str = "touch data; echo $BASHPID >pid; while echo serving; do sleep 1; done";
const IS_UP: &str = r#"grep -q "^State:.[RSD]" /proc/$(cat pid)/status"#;
const ADD: &str = "echo $FLEETBOX_VALUE >>data";
const ONE_KILL: &str = "--scenarios kill-leader --max-plans 0 --shrink-runs 0 --repeats 0";

struct Store<'a> {
    /// Runs before the server, but only after a kill.
    on_restart: &'a str,
    start: &'a str,
    write: &'a str,
    read: &'a str,
    guard: &'a str,
    vms: &'a str,
}

const CORRECT: Store<'_> = Store {
    on_restart: ":",
    start: SERVE,
    write: ADD,
    read: "cat data",
    guard: IS_UP,
    vms: "--vms 1",
};

impl Store<'_> {
    fn line(&self, options: &str) -> String {
        let Self { on_restart, start, write, read, guard, vms } = self;
        format!(
            "fleetbox fault test {vms} {options} --interval 200ms --operation-timeout 2s \
             --start 'if [ -e pid ]; then {on_restart}; fi; {start}' \
             --write '{guard}; {write}' --read '{guard}; {read}'"
        )
    }

    fn test(&self, options: &str) -> Ran {
        let project = Project::new();
        let ran = project.run(&self.line(options));
        project.home.assert_no_cluster_within(SOON);
        ran
    }
}

#[track_caller]
fn reports(ran: &Ran, code: i32, words: &[&str]) {
    assert!(ran.code == code && words.iter().all(|word| ran.stdout.contains(word)), "{ran:?}");
}

#[test]
fn a_finding_is_shrunk_stored_and_can_be_tested_again() {
    let project = Project::new();
    let broken = Store { on_restart: r#"rm data; echo "<b>""#, ..CORRECT };
    let ran = project.run(
        &broken.line("--scenarios pause-leader,kill-leader --shrink-runs 1 --repeats 1 -o json"),
    );
    reports(
        &ran,
        1,
        &["lost writes in scenario kill-leader", "+2.500s kill @leader", "1 of 1 repeats"],
    );
    assert!(ran.stderr.find("it is saved").unwrap() < ran.stderr.find("shrinking").unwrap());
    let finding = &serde_json::from_str::<Value>(&ran.stdout).unwrap()["finding"];
    let page = std::fs::read_to_string(finding["page"].as_str().unwrap()).unwrap();
    assert!(page.contains("[fleetbox: killed]") && page.contains("&lt;b&gt;"), "{page}");

    let plan = &finding["plan_file"];
    let again =
        format!("--strict --repeats 1 --plan {plan} --check 'cp $FLEETBOX_HISTORY history'");
    let still_broken = project.run(&broken.line(&again));
    reports(&still_broken, 1, &["lost writes in the given plan, with the finding's measurements"]);
    assert!(!still_broken.stderr.contains("running once without faults"), "{still_broken:?}");
    // A pass never rests on stored measurements.
    let fixed = project.run(&CORRECT.line(&again));
    reports(&fixed, 0, &["passed", "faults: 1"]);
    assert!(fixed.stderr.contains("paused servers should acknowledge nothing"), "{fixed:?}");
    assert!(project.read("history").contains("kill node-1"));
    project
        .run(&format!("fleetbox up a >&2; fleetbox fault replay a {plan}"))
        .fails(2, &["fault test --plan"]);
}

#[test]
fn a_member_that_has_only_caught_up_in_memory_is_found() {
    // The first recovery moves the data to a file that the next one throws away.
    let read = "cat data; [ ! -e memory ] || cat memory";
    let ran = Store { on_restart: "mv data memory", read, ..CORRECT }.test(ONE_KILL);
    reports(&ran, 1, &["lost writes", "kill node-1, to check what it has stored"]);
}

#[test]
fn a_printed_scenario_runs_and_waits_for_its_end_condition() {
    let project = Project::new();
    let run_with = |condition: &str| {
        let edit = format!("sed 's/kill @leader/isolate @leader {condition}/' >plan");
        project
            .run(&format!("fleetbox fault scenario kill-leader --vms 1 --fault-length 1s | {edit}"))
            .ok();
        project.run(&CORRECT.line("--plan plan --repeats 1 --recovery-timeout 4s --strict --check 'cp $FLEETBOX_HISTORY history'"))
    };
    reports(&run_with("--until writes=15"), 0, &["passed"]);
    let history = project.read("history");
    let during_fault = history.split("nemesis").nth(1).unwrap().lines();
    let writes = during_fault.filter(|it| it.contains(r#""add""#) && it.contains(r#""ok""#));
    assert!(writes.count() >= 15, "{history}");
    reports(&run_with("--until writes=9999 --at-most 2s"), 0, &["a follower that falls more than"]);
    reports(&run_with("--until writes=9999"), 5, &["of the 9999 writes that it waits for"]);

    project.run("echo 0s +5s kill @follower-0 >plan").ok();
    project.run(&CORRECT.line("--plan plan")).fails(2, &["is not a role", "@follower-1"]);
    project.run("fleetbox fault scenario bridge --vms 2").fails(2, &["needs 3 members"]);
    project.run("fleetbox fault scenario blackout --vms a,a,b").fails(2, &["listed twice"]);
    project.run("fleetbox fault scenario step-rolling --step compact=true | grep compact").ok();
    project.run("fleetbox fault scenario blackout --number 2").fails(2, &["has no plan 2"]);
}

#[test]
fn the_preparation_counts_toward_the_time_limit() {
    let options =
        "--jobs 1 --max-time 10s --preload-command 'sleep 10' --scenarios pause-leader,kill-leader";
    reports(
        &CORRECT.test(options),
        0,
        &["the time ran out before scenario kill-leader", "thin evidence"],
    );
}

#[test]
fn a_daemon_that_exits_by_itself_is_a_finding() {
    let start = &format!("({SERVE}) &");
    let ran = Store { start, on_restart: "(echo corrupt log; sleep 1; exit 3) & :", ..CORRECT }
        .test(ONE_KILL);
    reports(&ran, 1, &["a crash", "exited with code 3", "corrupt log"]);
}

#[test]
fn a_server_that_never_works_again_is_a_finding() {
    let ran = Store { on_restart: "sleep 100", ..CORRECT }
        .test(&format!("{ONE_KILL} --recovery-timeout 10s"));
    reports(&ran, 1, &["no recovery", "node-1: exit code 2"]);
    assert!(!ran.stdout.contains("--operation-timeout"), "{ran:?}");
}

#[test]
fn an_outage_of_timeouts_names_the_options_that_end_it() {
    let write = &format!("[ ! -e slow ] || sleep 3; {ADD}");
    let slowed = Store { on_restart: "touch slow", write, ..CORRECT };
    let ran = slowed.test(&format!("{ONE_KILL} --recovery-timeout 10s"));
    reports(&ran, 1, &["no recovery", "timed out after 2.0 s", "raise --operation-timeout"]);

    let patient = slowed.line(ONE_KILL).replace("--operation-timeout 2s", "--operation-timeout 9s");
    reports(&Project::new().run(&patient), 0, &["passed"]);
}

#[test]
fn reads_that_only_fail_under_load_are_no_finding() {
    let read = "[ ! -e busy ] || [ $(($(date +%s) - $(stat -c %Y data))) -gt 2 ]; cat data";
    let ran = Store { on_restart: "touch busy", read, ..CORRECT }
        .test(&format!("{ONE_KILL} --recovery-timeout 10s"));
    reports(&ran, 0, &["passed"]);
}

#[test]
fn storage_faults_that_cannot_happen_never_pass() {
    CORRECT.test("--scenarios damage-leader").fails(2, &["no files to damage"]);
    CORRECT.test("--scenarios blackout --damage data").fails(2, &["none of the chosen scenarios"]);
    CORRECT.test("--damage data").fails(2, &["needs 3 members"]);
    reports(&CORRECT.test("--scenarios cut-after-ack --max-plans 0"), 5, &["add --durable"]);
    // The files of a fake guest are the host's.
    Project::new()
        .run("fleetbox test --vms a -- fleetbox fault damage a data")
        .fails(3, &["damage a file"]);
}

#[test]
fn a_register_that_goes_back_is_not_linearizable() {
    let write = "echo $FLEETBOX_VALUE >$$; mv $$ data";
    let broken =
        Store { write, read: "cat old || cat data", on_restart: "rm -f old; : >old", ..CORRECT };
    reports(
        &broken.test(&format!("{ONE_KILL} --register")),
        1,
        &["linearizability violation in scenario", "no value"],
    );
}

#[test]
fn a_command_that_never_succeeds_is_refused() {
    let register = Store { write: "echo $FLEETBOX_VALUE >$$; mv $$ data", ..CORRECT };
    register
        .test(&format!("{ONE_KILL} --cas no-such-program"))
        .fails(2, &["no compare-and-set succeeded", "not found"]);
    CORRECT.test("--ready false --recovery-timeout 2s").fails(2, &["--ready still fails"]);
    CORRECT.test("--no-scenarios --max-plans 0").fails(2, &["has no faults"]);
}

#[test]
fn an_allowed_exit_is_counted_and_any_other_is_a_finding() {
    let fenced = Store { on_restart: "[ -e fenced ] || { touch fenced; exit 3; }", ..CORRECT };
    reports(
        &fenced.test(&format!("{ONE_KILL} --strict --allow-exit 3")),
        0,
        &["allowed or explained: 1"],
    );
    reports(
        &fenced.test(&format!("{ONE_KILL} --allow-exit 4")),
        1,
        &["exited with code 3", "--allow-exit"],
    );
}

#[test]
fn clients_that_do_not_need_the_server_prove_nothing() {
    reports(&Store { guard: ":", ..CORRECT }.test(""), 5, &["while all servers were paused"]);
    let without_server = Store { guard: ":", start: "touch data", ..CORRECT };
    reports(
        &without_server.test(ONE_KILL),
        5,
        &["left no server on node-1", "kill-leader did not run"],
    );
}

#[test]
fn a_check_that_runs_out_of_time_is_inconclusive() {
    reports(&CORRECT.test("--check 'sleep 100' --check-timeout 1s"), 5, &["did not finish"]);
}

#[test]
fn broken_clients_are_explained() {
    Store { write: "sleep 100", ..CORRECT }
        .test("--recovery-timeout 5s")
        .fails(2, &["0 writes", "timed out", "serving"]);
    Store { read: "yes", ..CORRECT }
        .test("--recovery-timeout 5s")
        .fails(2, &["reads still fail", "more than 4 MiB"]);
    Store { read: r#"printf "\377\033[2Jjunk""#, ..CORRECT }
        .test("")
        .fails(2, &["junk", "--read must print"]);
    Store { write: ":", ..CORRECT }.test("").fails(2, &["single quotes"]);
}

#[test]
fn broken_servers_and_options_are_explained() {
    Store { start: "./missing", ..CORRECT }
        .test("")
        .fails(2, &["does not start a server", "./missing"]);
    CORRECT.test("--leader false --recovery-timeout 5s").fails(2, &["no member is the leader"]);
    let two = Store { vms: "--vms 2", ..CORRECT };
    two.test("--leader true --allow-stale --recovery-timeout 5s")
        .fails(2, &["several members", "node-1, node-2"]);
    two.test("--scenarios bridge").fails(2, &["needs 3 members"]);
    CORRECT.test("--clients 0").fails(2, &["1 to 32"]);
    Store { vms: "node --lean", ..CORRECT }.test("").fails(2, &["--lean"]);
}

#[test]
fn ctrl_c_prints_a_summary_and_leaves_nothing() {
    let project = Project::new();
    let read = &format!("touch {}; cat data", project.file("running").display());
    let mut command = project.command(&format!("exec {}", Store { read, ..CORRECT }.line("")));
    let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    until("a client runs", SOON, || project.file("running").exists());
    project.run(&format!("kill -INT {}", child.id())).ok();
    let ran = child.wait_with_output().unwrap().into();
    reports(&ran, 130, &["inconclusive: ", "the test was interrupted"]);
    project.home.assert_no_cluster_within(SOON);
    project.home.assert_no_process_within(SOON);
}

#[test]
fn a_search_doubts_a_pass_that_proves_little() {
    let project = Project::new();
    project.write("plan", "0s +1s power-cut node-2");
    project.run("fleetbox up node -n 2").ok();
    let search =
        "fleetbox fault search node --plan plan --repeats 1 --timeout 10s --check true -o json";
    // This only fails after the fault if the cluster's name stands for the fork.
    let workload = "--workload '! fleetbox fault timeline node | grep -qi power'";
    let doubts = ["wrong_cluster", "no_recovery", "check_ignores_loss"];
    reports(&project.run(&format!("{search} {workload}")), 0, &doubts);
    reports(&project.run(&format!("{search} --strict --workload 'sleep 1'")), 5, &["inconclusive"]);
    let crash = format!("{search} --workload 'sleep 2' --start 'exit 7'");
    reports(&project.run(&crash), 1, &["the server on node-2 exited with code 7"]);
}
