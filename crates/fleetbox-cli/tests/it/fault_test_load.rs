//! Long-lived clients, preloads, steps and parallel runs of `fault test`, on the fake backend.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use crate::process::{Ran, until};
use crate::project::{Project, SOON};

const ONE_KILL: &str = "--scenarios kill-leader --repeats 0";

/// `on_restart` runs before a restarted server, and `on_request` before the client handles a request.
pub(crate) fn line(on_restart: &str, on_request: &str, options: &str) -> String {
    format!(
        r"fleetbox fault test --vms 1 --max-plans 0 --shrink-runs 0 {options} \
        --start 'if [ -e pid ]; then {on_restart}; fi; touch data; echo $BASHPID >pid; exec sleep 999' \
        --client 'while read -r id verb value; do {on_request}
            if ! {{ read -r pid <pid && read -r _ _ state _ </proc/$pid/stat && [[ $state = [RSD] ]]; }} 2>/dev/null; then echo $id fail
            elif [ $verb = read ]; then echo $id ok $(<data)
            else echo $value >>data; echo $id ok; fi
        done'"
    )
}

fn test(on_restart: &str, on_request: &str, options: &str) -> Ran {
    let project = Project::new();
    let ran = project.run(&line(on_restart, on_request, options));
    project.home.assert_no_cluster_within(SOON);
    ran
}

#[track_caller]
fn says(ran: &Ran, code: i32, words: &[&str]) {
    let is_said = |word: &&str| ran.stdout.contains(word) || ran.stderr.contains(word);
    assert!(ran.code == code && words.iter().all(is_said), "{ran:?}");
}

#[test]
fn preloaded_values_are_checked() {
    let options = format!("{ONE_KILL} --preload 50 --preload-command 'seq 100000 >>data'");
    says(
        &test("sed -i /^7$/d data", ":", &options),
        1,
        &["the final read lacks 7, which", "writes preloaded: 10"],
    );
    says(&test(":", ":", "--preload-command 'echo full >&2; exit 3'"), 2, &["exit code 3: full"]);
}

#[test]
fn a_value_that_is_lost_while_loading_is_found() {
    let options = format!(
        "{ONE_KILL} --interval 50ms --preload-command 'seq 8 >>data; seq -f \"stored %g\" 9'"
    );
    says(&test(":", ":", &options), 1, &["the final read lacks 9, which"]);
}

#[test]
fn loaded_values_may_be_late_where_reads_are_stale() {
    let options =
        format!("{ONE_KILL} --interval 50ms --allow-stale --preload-command 'seq 9 >late'");
    let ran = test(":", "if [ $verb = write ] && mv late due; then cat due >>data; fi", &options);
    says(&ran, 0, &["reads showed 9 of its values"]);
}

#[test]
fn a_restart_does_not_hide_what_a_step_has_broken() {
    let options = "--interval 50ms --recovery-timeout 6s --repeats 0 --scenarios step-rolling --step 'compact=touch wedged'";
    let ran = test("rm wedged", "[ ! -e wedged ] || { echo $id fail; continue; }", options);
    says(&ran, 1, &["no recovery", "after the step"]);
}

#[test]
fn reads_that_only_fail_under_load_cause_no_outage_after_a_step() {
    let fails_beside_writes = "if [[ $verb = read && -e busy ]]; then
        before=$(<data); sleep 1; [[ $before = $(<data) ]] || { echo $id fail; continue; }
    fi";
    let options = "--interval 50ms --recovery-timeout 6s --repeats 0 --scenarios step-rolling --step 'grow=touch busy'";
    says(&test("rm -f busy", fails_beside_writes, options), 0, &["passed"]);
}

#[test]
fn compare_and_set_must_recover_too() {
    let register = r"case $verb in
        read) echo $id ok $(tail -n 1 data); continue ;;
        cas) [[ ! -e restarted && ${value% *} = $(tail -n 1 data) ]] || { echo $id fail; continue; }; value=${value#* } ;;
    esac";
    let options = format!("{ONE_KILL} --interval 50ms --recovery-timeout 6s --client-cas");
    says(&test("touch restarted", register, &options), 1, &["no compare-and-set succeeded"]);
}

#[test]
fn no_write_hides_what_a_register_lost_in_a_restart() {
    // A restarted server accepts writes before it answers reads, so that a write always wins the race.
    let register = "if [ $verb = read ]; then
        if [ ! -e starting ] && kill -0 $(<pid); then echo $id ok $(tail -n 1 data); else echo $id fail; fi
        continue
    fi";
    let options = format!("{ONE_KILL} --register --interval 50ms --operation-timeout 2s");
    let loses = "touch starting; rm data; { sleep 2; rm starting; exec sleep 999; } & :";
    says(&test(loses, register, &options), 1, &["found no value in the register"]);

    let reads_need_a_write = format!("{register}; rm -f starting");
    let options = format!("{options} --recovery-timeout 8s --strict");
    says(&test("touch starting", &reads_need_a_write, &options), 0, &[]);
}

#[test]
fn a_client_that_breaks_its_protocol_never_passes() {
    for (on_request, why) in [
        ("echo $id fail", "was due"),
        ("yes", "printed 'y' when"),
        ("cat /dev/zero", "more than 4 MiB"),
        ("echo $id fine; continue", "which is no reply"),
        ("[ $((++count)) -lt 20 ] || { echo oops >&2; exit; }", "the client exited: oops"),
        ("[ ! -e restarted ] || echo hello", "printed 'hello'"),
    ] {
        says(&test("touch restarted", on_request, ONE_KILL), 2, &[why]);
    }
    let impatient = format!("{ONE_KILL} --operation-timeout 1s");
    says(&test(":", "[ $((++count)) -lt 20 ] || sleep 999", &impatient), 2, &["timed out"]);
}

#[test]
fn a_client_may_exit_while_its_server_is_down() {
    says(
        &test(":", "kill -0 $(<pid)", &format!("{ONE_KILL} --interval 50ms --strict")),
        0,
        &["passed"],
    );
}

#[test]
fn a_client_that_is_slow_to_start_again_causes_no_outage() {
    let loading = "kill -0 $(<pid); [ ! -e restarted ] || until [ $SECONDS -ge 6 ]; do :; done";
    let options =
        format!("{ONE_KILL} --interval 50ms --operation-timeout 3s --recovery-timeout 20s");
    says(&test("touch restarted", loading, &options), 0, &["passed"]);
}

#[test]
fn a_fast_client_causes_no_finding() {
    // Writes take no time. Like many servers, this one takes longer to read a larger set, and only returns the first page.
    let project = Project::new();
    project.write(
        "client.py",
        "import os, sys, time
data = open('data', 'a', buffering=1)
for line in sys.stdin:
    request, verb, *value = line.split()
    if open(f'/proc/{int(open(\"pid\").read())}/stat').read().split()[2] not in 'RSD':
        print(request, 'fail', flush=True)
    elif verb == 'write':
        data.write(value[0] + '\\n')
        print(request, 'ok', flush=True)
    else:
        values = open('data').read().split('\\n')[:-1][:100_000]
        time.sleep(len(values) / 4000)
        print(request, 'ok', *values, flush=True)
",
    );
    project.write("plan", "0s +30s isolate node-1");
    let ran = project.run(
        r#"fleetbox fault test --vms 1 --strict --plan plan --repeats 1 --recovery-timeout 30s \
        --start 'touch data; echo $BASHPID >pid; exec sleep 999' --ready 'test -s pid' --client "python3 $PWD/client.py""#,
    );
    says(&ran, 0, &["passed"]);
}

#[test]
fn a_step_has_its_effect_or_is_reported() {
    let with_step = |command: &str, plan: &str| {
        let test = line(
            "[ -e upgraded ]",
            ":",
            &format!(
                "--interval 50ms --recovery-timeout 6s --repeats 1 --plan plan --step 'up={command}'"
            ),
        );
        Project::new().run(&format!("printf '{plan}' >plan; {test}"))
    };
    let alone = "0s +1s run node-1 up";
    let while_killed = r"0s +1500ms kill node-1\n1s +100ms run node-1 up";
    says(&with_step("sleep 3; touch upgraded", while_killed), 0, &["faults: 2"]);
    says(
        &with_step("touch upgraded; kill -0 $(<pid)", while_killed),
        0,
        &["failed until they were healed"],
    );
    says(
        &with_step("echo busy; false", alone),
        5,
        &["step up failed on node-1: exit code 1: busy"],
    );
    says(&with_step("sleep 999", alone), 5, &["did not end within"]);
    says(&with_step("true", "0s +1s run node-1 down"), 2, &["names an unknown step"]);
}

#[test]
#[ignore = "./check --part hosts prepares it"]
fn with_two_hosts_each_runs_a_scenario() {
    let project = Project::new();
    let options = "--interval 50ms --scenarios kill-leader,pause-leader --setup true --check 'fleetbox ssh node-1 pwd >>places'";
    let mut command = project.command(&line(":", ":", options));
    says(
        &command.env("FLEETBOX_HOST", "ssh://lab,ssh://lab2").output().unwrap().into(),
        0,
        &["faults: 2"],
    );
    let places = project.read("places");
    assert!(places.contains("/lab/") && places.contains("/lab2/"), "{places}");
}

#[test]
fn an_outage_that_only_happens_in_parallel_is_neither_a_finding_nor_a_pass() {
    let shared = tempfile::tempdir().unwrap();
    let once = format!("! mkdir {}/slow || exec sleep 998", shared.path().display());
    let ran = test(
        &once,
        ":",
        "--interval 50ms --recovery-timeout 10s --jobs 2 --scenarios kill-leader,kill-leader",
    );
    says(
        &ran,
        5,
        &["may have overloaded the host", "not in a run by itself", "scenarios: kill-leader"],
    );
}

/// A test whose two jobs are both in the middle of a scenario, which would take minutes.
struct StuckJobs {
    project: Project,
    test: Child,
    /// The home directory of each fake guest.
    guests: Vec<PathBuf>,
}

impl StuckJobs {
    fn start(variables: &str) -> Self {
        let shared = tempfile::tempdir_in("/tmp").unwrap();
        // The guests of an SSH host belong to its user.
        std::fs::set_permissions(&shared, PermissionsExt::from_mode(0o777)).unwrap();
        let marks = shared.path().join("marks");
        let on_restart = format!("pwd >>{}; exec sleep 998", marks.display());
        let options =
            "--interval 50ms --recovery-timeout 5m --jobs 2 --scenarios kill-leader,kill-leader";
        let project = Project::new();
        let mut command =
            project.command(&format!("exec env {variables} {}", line(&on_restart, ":", options)));
        let test = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let guests = || std::fs::read_to_string(&marks).unwrap_or_default();
        until("both servers restart", SOON, || guests().lines().count() == 2);
        Self { project, test, guests: guests().lines().map(PathBuf::from).collect() }
    }

    fn end_after(mut self, script: &str) -> Ran {
        assert!(self.guests.iter().all(|home| home.exists()));
        self.project.run(&format!("test={}; {script}", self.test.id())).ok();
        until("the test ends", SOON, || self.test.try_wait().unwrap().is_some());
        until("the VMs are gone", SOON, || !self.guests.iter().any(|home| home.exists()));
        self.project.home.assert_no_process_within(SOON);
        self.test.wait_with_output().unwrap().into()
    }
}

#[test]
fn ctrl_c_ends_all_jobs() {
    says(&StuckJobs::start("").end_after("kill -INT $test"), 130, &[]);
}

#[test]
#[ignore = "./check --part hosts prepares it"]
fn with_a_host_that_disappears_the_test_ends_and_names_it() {
    let config = Path::new(&std::env::var("LAB").unwrap()).join("config.d/vanishing");
    std::fs::write(&config, "Host vanishing\n Port 2202\n User lab2\n").unwrap();
    let jobs = StuckJobs::start("FLEETBOX_HOST=ssh://vanishing FLEETBOX_HOST_GRACE=5");
    // That port refuses connections.
    std::fs::write(&config, "Host vanishing\n Port 23\n").unwrap();
    says(&jobs.end_after("pkill -KILL -x ssh -P $test"), 3, &["ssh://vanishing"]);
}

#[test]
#[ignore = "./check --part hosts prepares it"]
fn with_a_new_pid_namespace_host_commands_run() {
    Project::new().run("env -u FLEETBOX_HOST unshare --pid --fork --mount-proc sh -c 'fleetbox test -- fleetbox exec vm -- true; exit $?'").ok();
}
