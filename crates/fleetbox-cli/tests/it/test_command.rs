//! Tests of `fleetbox test`, and of the commands that scripts use with it.

use std::path::Path;

use serde_json::Value;

use crate::home::Home;
use crate::process::{alive, until};
use crate::project::{Project, SOON};

/// A fake guest's `journalctl` prints this file.
const OOPS: &str = "fleetbox ssh vm 'echo kernel: kernel BUG at a.c:7! >> ~/journal'";

#[track_caller]
fn page(stderr: &str) -> String {
    let path = stderr.lines().find_map(|line| line.strip_prefix("failure page: ")).expect(stderr);
    std::fs::read_to_string(path).unwrap()
}

#[test]
fn nested_calls_use_labels_and_appear_on_the_failure_page() {
    let project = Project::new();
    project.home.up("web");
    let script = r#"
        echo $FLEETBOX_VMS $FLEETBOX_VM_DB_1_ADDRESS
        cd /
        fleetbox exec -e TOKEN=secret web -- sh -c 'echo $((6 * 7))answer | tee file'
        ssh -F "$FLEETBOX_SSH_CONFIG" web cat file
        fleetbox net partition web / db-1 >&2
        fleetbox rm -f web
        exit 3"#;
    let ran = project.test("--vms web,db-1", script);
    assert!(
        ran.code == 3 && ran.stdout == "web db-1 10.213.77.11\n42answer\n42answer\n",
        "{ran:?}"
    );
    let page = page(&ran.stderr);
    for text in ["42answer", "net partition", "exited with code 3"] {
        assert!(page.contains(text), "{text}");
    }
    assert!(!page.contains("secret"));
    assert_eq!(project.home.ok(["ls", "-q"]).trim(), "web", "only the user's own VM is left");
}

#[test]
fn an_unhealthy_guest_fails_a_command_that_succeeds() {
    let project = Project::new();
    for then in [
        "true",
        "fleetbox down vm",
        "fleetbox rm -f vm",
        "fleetbox fault power-cut vm",
        "fleetbox fault blackout vm",
    ] {
        project.test("", &format!("{OOPS}; {then}")).fails(4, &["a.c:7", "--allow-health"]);
    }
    project.test("--allow-health a.c:7", &format!("{OOPS}; fleetbox health vm")).ok();
    let ran =
        project.test("", &format!("fleetbox health vm; {OOPS}; fleetbox health vm || exit 9"));
    assert!(ran.code == 9 && ran.stdout.contains("a.c:7"), "{ran:?}");
    assert!(project.home.rows().is_empty());
}

#[test]
fn a_setup_is_cached_until_its_script_or_an_input_changes() {
    let project = Project::new();
    let test = || {
        project.test(
            "--setup 'sh -e install' --setup-input input",
            "fleetbox ssh vm 'cat got; rm got'",
        )
    };
    project.write("install", "printf x >> runs; echo noise; fleetbox cp input vm:got");
    for input in ["one", "one", "two"] {
        project.write("input", input);
        assert_eq!(test().ok(), input);
    }
    assert_eq!(project.read("runs"), "xx");
    project.write("install", "exit 7");
    let ran = test();
    assert!(
        ran.code == 255 && page(&ran.stderr).contains("code 7") && !ran.stderr.contains("panicked"),
        "{ran:?}"
    );
    assert!(project.home.rows().is_empty());
}

#[test]
fn a_test_that_cannot_run_fails() {
    let project = Project::new();
    project.run("fleetbox test -- no-such-program").fails(127, &["no-such-program", "hint"]);
    project.test("--vms Web", "").fails(255, &["Web"]);
    project.test("--setup true --setup-input absent", "").fails(255, &["absent"]);
    // A Rust test would be skipped.
    project
        .run("FLEETBOX_BACKEND= FLEETBOX_OFFLINE=1 fleetbox test -- true")
        .fails(255, &["error"]);
    project.test("--teardown 'exit 5'", "").fails(255, &["the teardown exited with code 5"]);
    assert!(project.home.rows().is_empty());
}

#[test]
fn a_command_that_has_checked_nothing_is_a_warning_or_inconclusive() {
    let project = Project::new();
    for (script, doubt) in [
        ("true", "never contacted its VMs"),
        ("fleetbox exec vm true; ! fleetbox exec mv false", "was refused: no VM"),
        ("! fleetbox exec -w /absent vm false", "was refused: cannot start the command"),
    ] {
        let ran = project.test("", script);
        assert!(ran.code == 0 && ran.stderr.contains(doubt), "{ran:?}");
        project.test("--strict", script).fails(5, &[doubt]);
    }
    project.test("--strict", "! fleetbox exec -w / vm ls absent").ok();
    project.test("--strict", r#"ssh -F "$FLEETBOX_SSH_CONFIG" vm true"#).ok();
    // The snapshot of the first run must not hide the idle setup from the second.
    assert!(project.test("--setup true", "").stderr.contains("warning: the setup `true` never"));
    project.test("--setup true --strict", "").fails(255, &["it never contacted"]);
}

/// Reading the journal first would give the command time to finish.
#[test]
fn a_power_cut_during_a_command_is_not_delayed_by_the_health_check() {
    let script = format!(
        "{OOPS}; fleetbox ssh vm 'touch busy; sleep 600' &
        fleetbox wait vm --command 'test -e busy'
        fleetbox fault power-cut vm"
    );
    Project::new().test("", &script).ok();
}

#[test]
fn the_vagrant_recipe_runs_the_whole_script() {
    let page = include_str!("../../../../docs/src/from-vagrant.md");
    let recipe = page.split("--setup '").nth(1).unwrap().split('\'').next().unwrap();
    let project = Project::new();
    project.write("provision.sh", "cat >/dev/null\nexit 7\n");
    // A fake guest shares the host's users and /var/tmp.
    let recipe = recipe.replace("-u root", "").replace("/var/tmp/", "");
    project.test(&format!("--setup '{recipe}'"), "").fails(255, &["code 7"]);
}

#[test]
fn nothing_is_left_however_the_test_ends() {
    let project = Project::new();
    let script = "fleetbox fault power-cut vm; fleetbox restart vm; fleetbox exec vm true
        echo $FLEETBOX_TEST_DIR > directory
        trap '' TERM; sleep 600 & trap - TERM
        echo $! > child";
    let assert_nothing_is_left = || {
        let child = project.read("child").parse().unwrap();
        until("the child is gone", SOON, || !alive(child));
        assert!(!Path::new(&project.read("directory")).exists());
        project.home.assert_no_process_within(SOON);
        project.home.assert_no_cluster_within(SOON);
        project.write("child", "");
    };
    project.test("", script).ok();
    assert_nothing_is_left();
    for (signal, code) in [("KILL", 137), ("TERM", 130)] {
        project.write("body", &format!("{script}; kill -{signal} $PPID; wait"));
        assert_eq!(project.run("fleetbox test -- sh -e body || exit $?").code, code);
        assert_nothing_is_left();
    }
    project.test("--test-timeout 1s", "sleep 6000").fails(124, &["within 1s", "failure page"]);
    project.home.assert_no_process_within(SOON);
}

#[test]
fn the_command_can_read_the_terminal_and_gives_it_back() {
    if !crate::process::has_tool("script") {
        return;
    }
    let project = Project::new();
    project
        .write("session", "fleetbox test -- sh -c 'read a; echo $a > got'; read b; echo $b >> got");
    project.run("printf 'one\\ntwo\\n' | timeout 120 script -qec 'sh -e session' /dev/null").ok();
    assert_eq!(project.read("got"), "one\ntwo");
}

#[test]
fn the_error_file_tells_our_255_from_the_guests() {
    let project = Project::new();
    project.home.up("web");
    let error_of = |call: &str, code| {
        assert_eq!(project.run(&format!("fleetbox --error-file errors {call}")).code, code);
        serde_json::from_str::<Value>(&project.read("errors")).ok()
    };
    let missing = error_of("ssh absent true", 255).unwrap();
    assert!(missing["kind"] == "not_found" && missing["hint"].is_string(), "{missing}");
    assert_eq!(error_of("ssh web 'echo error: x >&2; exit 255'", 255), None);
    assert_eq!(error_of("wait web", 2).unwrap()["kind"], "usage");
}

#[test]
fn wait_and_health_work_outside_a_test() {
    let project = Project::new();
    project.home.up("vm");
    project.run("fleetbox wait vm --any --port 22 --file /never; fleetbox health vm").ok();
    project
        .run("fleetbox wait vm --port 22 --file /never --timeout 1s")
        .fails(4, &["/never", "--timeout"]);
    let ran = project.run(&format!("{OOPS}; fleetbox health vm -o json"));
    assert!(ran.code == 4 && ran.stdout.contains("a.c:7"), "{ran:?}");
    project.run("fleetbox down vm; fleetbox health vm").fails(1, &["not running"]);
}

#[test]
fn a_search_finds_the_store_that_acknowledges_during_a_partition() {
    let project = Project::new();
    project.run("fleetbox up node -n 2").ok();
    let search = |workload: &str, check: &str| {
        let plan = "--seed 1 --kinds partition --over 3s --mean-gap 100ms --mean-length 3s";
        let budget = "--max-plans 1 --shrink-runs 0 --repeats 0 --timeout 10s";
        project.run(&format!(
            "fleetbox fault search node {plan} {budget} --workload '{workload}' --check '{check}'"
        ))
    };
    // The timeline shows a partition even to an operation that is slower than the whole plan.
    let store = |code| {
        format!(
            "if fleetbox fault timeline node-1 | grep -q partition; then exit {code}; fi
        echo $FLEETBOX_OPERATION >> $FLEETBOX_CLUSTER"
        )
    };
    let check = "touch $FLEETBOX_CLUSTER; cmp $FLEETBOX_CLUSTER $FLEETBOX_ACKNOWLEDGED";
    let broken = search(&store(0), check);
    assert!(broken.code == 1 && broken.stdout.contains("partition"), "{broken:?}");
    let correct = search(&store(1), check);
    assert!(correct.code == 0 && !correct.stderr.contains("cannot detect"), "{correct:?}");
    // It loses nothing, but it also never accepts a write again.
    assert!(correct.stderr.contains("nothing was acknowledged after"), "{correct:?}");
    search("sleep 1; false", check).fails(2, &["never exited with code 0"]);
    assert!(search("sleep 1", "true").stderr.contains("cannot detect lost operations"));
    assert_eq!(project.home.rows().len(), 2);
}

#[test]
fn a_test_runs_on_a_remote_host() {
    let project = Project::new();
    let far = Home::new();
    let host =
        format!("--host 'exec:FLEETBOX_HOME={} fleetbox serve --stdio'", far.path().display());
    let script = r#"fleetbox fault power-cut vm; fleetbox restart vm
        port=$(fleetbox port vm 22 | cut -d : -f 2)
        bash -c "head -c 4 </dev/tcp/127.0.0.1/$port"
        ssh -F "$FLEETBOX_SSH_CONFIG" vm ls prepared"#;
    project.write("body", script);
    // An engine that has lost its caller waits for twice the grace time, so it would still be there at the end.
    let setup = "--setup 'fleetbox exec vm touch prepared'";
    let ran =
        project.run(&format!("FLEETBOX_HOST_GRACE=1h fleetbox test {host} {setup} -- sh -e body"));
    assert_eq!(ran.ok(), "SSH-prepared\n");
    project.test(&host, OOPS).fails(4, &["a.c:7"]);
    project.test(&format!("{host} --in-network"), "").fails(255, &["fleetbox port"]);
    assert!(far.rows().is_empty() && project.home.clusters().is_empty());
    far.assert_no_cluster_within(SOON);
    far.assert_no_process_within(SOON);
}
