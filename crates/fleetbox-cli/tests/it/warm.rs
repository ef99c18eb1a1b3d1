//! Tests snapshots and golden snapshots with many processes: one process creates the snapshot and all of them use it.
//! Whenever a process is killed, the snapshot is either complete or absent.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::home::Home;
use crate::process::{Ran, until};

const SOON: Duration = Duration::from_mins(2);

fn warm(home: &Home) -> Command {
    home.command(["run", "--backend", "fake", "--", "true"])
}

#[track_caller]
fn ran(command: &mut Command) -> Ran {
    Ran::from(command.output().unwrap())
}

/// The rows of `snapshot ls`, by name and kind.
fn snapshots(home: &Home) -> Vec<(String, String)> {
    let rows = home.ok(["snapshot", "ls", "-o", "json"]);
    let rows: Vec<serde_json::Value> = serde_json::from_str(&rows).unwrap();
    let text = |row: &serde_json::Value, key: &str| row[key].as_str().unwrap().to_owned();
    rows.iter().map(|row| (text(row, "name"), text(row, "kind"))).collect()
}

fn golden(home: &Home) -> String {
    let rows = snapshots(home);
    let golden: Vec<_> = rows.iter().filter(|(_, kind)| kind == "golden").collect();
    assert_eq!(golden.len(), 1, "{rows:?}");
    golden[0].0.clone()
}

fn dir(home: &Home) -> PathBuf {
    home.path().join("cache/golden").join(golden(home))
}

/// The directory of the only VM in a snapshot.
fn saved(snapshot: &std::path::Path) -> PathBuf {
    let entries = std::fs::read_dir(snapshot).unwrap().flatten();
    entries.map(|entry| entry.path()).find(|path| path.is_dir()).unwrap()
}

fn quiet_child(mut command: Command) -> Child {
    command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

#[test]
fn two_processes_have_one_golden_snapshot() {
    let home = Home::new();
    let children: Vec<Child> = (0..4).map(|_| quiet_child(warm(&home))).collect();
    for mut child in children {
        assert!(child.wait().unwrap().success());
    }
    let first = dir(&home);
    let made = first.metadata().unwrap().modified().unwrap();
    ran(&mut warm(&home)).ok();
    assert_eq!(dir(&home).metadata().unwrap().modified().unwrap(), made, "it was made again");
    assert!(home.rows().is_empty(), "a golden machine is no VM that stays");
}

#[test]
fn a_golden_snapshot_is_never_listed_and_its_stages_are_told() {
    let home = Home::new();
    let mut command = warm(&home);
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut seen = false;
    while child.try_wait().unwrap().is_none() {
        let is_golden = |dir: &PathBuf| dir.to_string_lossy().contains("/golden-");
        seen |= home.clusters().iter().any(is_golden);
        let listed = home.ok(["ls", "-q"]);
        assert!(!listed.contains("golden"), "{listed}");
    }
    assert!(seen, "it was made too fast");
    let ran = Ran::from(child.wait_with_output().unwrap());
    assert!(ran.code == 0 && ran.stderr.contains("booting the kernel"), "{ran:?}");
    assert!(!ran.stderr.contains("about a minute"), "{ran:?}");
}

#[test]
fn a_warm_start_lists_its_stages_only_with_verbose() {
    let home = Home::new();
    ran(&mut warm(&home)).ok();
    let plain = ran(&mut warm(&home)).stderr;
    assert!(plain.lines().count() == 1 && plain.contains(": ready after "), "{plain}");
    let verbose = home.run(["-v", "run", "--backend", "fake", "--", "true"]).stderr;
    assert!(verbose.contains(": restore\n") && verbose.contains(", restore "), "{verbose}");
}

#[test]
fn a_start_waits_for_whoever_makes_the_same_and_says_so() {
    let home = Home::new();
    ran(&mut warm(&home)).ok();
    let key = golden(&home);
    home.ok(["snapshot", "rm", &key]);
    let lock = File::open(home.path().join("cache/golden").join(format!("{key}.lock"))).unwrap();
    lock.lock().unwrap();
    let said = home.path().join("said");
    let mut command = warm(&home);
    command.stdout(Stdio::null()).stderr(File::create(&said).unwrap());
    let mut child = command.spawn().unwrap();
    let waits = || std::fs::read_to_string(&said).unwrap().contains("waiting for another process");
    until("the word that it waits", SOON, waits);
    drop(lock);
    assert!(child.wait().unwrap().success());
    assert_eq!(golden(&home), key);
}

type Damage = fn(&std::path::Path);

#[test]
fn a_damaged_one_is_told_and_made_anew() {
    let home = Home::new();
    ran(&mut warm(&home)).ok();
    let damages: [(&str, Damage); 4] = [
        ("the memory", |dir| std::fs::write(saved(dir).join("memory"), "other").unwrap()),
        ("the state", |dir| std::fs::write(saved(dir).join("device"), "other").unwrap()),
        ("no memory", |dir| std::fs::remove_file(saved(dir).join("memory")).unwrap()),
        ("the record", |dir| std::fs::write(dir.join("snapshot.json"), "{").unwrap()),
    ];
    for (what, damage) in damages {
        damage(&dir_of_any(&home));
        let again = ran(&mut warm(&home));
        assert_eq!(again.code, 0, "{what}: {}", again.stderr);
        assert!(
            again.stderr.contains("recreating the golden snapshot: "),
            "{what}: {}",
            again.stderr
        );
        let after = ran(&mut warm(&home));
        assert!(!after.stderr.contains("recreating"), "{what}: {}", after.stderr);
    }
    std::fs::remove_file(dir(&home).join("snapshot.json")).unwrap();
    ran(&mut warm(&home)).ok();
    golden(&home);
}

#[test]
fn a_damaged_one_that_is_in_use_is_passed_over() {
    let home = Home::new();
    home.ok(["up", "web", "--warm", "--backend", "fake"]);
    std::fs::write(saved(&dir(&home)).join("device"), "other").unwrap();
    let beside = ran(&mut warm(&home));
    assert_eq!(beside.code, 0, "{}", beside.stderr);
    assert!(beside.stderr.contains("a cold boot: "), "{}", beside.stderr);
    assert!(beside.stderr.contains("is in use"), "{}", beside.stderr);
    home.ok(["rm", "-f", "web"]);
    let again = ran(&mut warm(&home));
    assert!(again.stderr.contains("recreating the golden snapshot: "), "{}", again.stderr);
    golden(&home);
}

#[test]
fn one_that_cannot_be_saved_or_restored_costs_once_and_is_told_in_the_vmms_words() {
    for step in ["save", "restore"] {
        let home = Home::new();
        let fault = home.path().join(format!("fake-{step}"));
        std::fs::write(&fault, "its own words").unwrap();
        let said = || {
            let ran = ran(&mut warm(&home));
            assert_eq!(ran.code, 0, "{step}: {}", ran.stderr);
            ran.stderr
        };
        let first = said();
        let second = said();
        for said in [&first, &second] {
            assert!(
                said.contains("a cold boot") && said.contains("its own words"),
                "{step}: {said}"
            );
        }
        assert!(
            first.contains("once to save a snapshot")
                && !second.contains("once to save a snapshot"),
            "{step}: {second}"
        );
        assert_eq!(snapshots(&home), []);
        // The hint works.
        let file = second.split_whitespace().find(|word| word.ends_with(".given-up")).unwrap();
        for file in [&fault, &PathBuf::from(file)] {
            std::fs::remove_file(file).unwrap();
        }
        assert!(!said().contains("a cold boot"), "{step}");
        golden(&home);
    }
}

#[test]
fn a_kill_says_nothing_about_a_golden_snapshot() {
    let home = Home::new();
    for (step, is_kept) in [("save", false), ("restore", true)] {
        let fault = home.path().join(format!("fake-{step}"));
        std::fs::write(&fault, "killed").unwrap();
        let killed = ran(&mut warm(&home));
        assert!(killed.code != 0 && killed.stderr.contains("killed by signal 9"), "{killed:?}");
        std::fs::remove_file(fault).unwrap();
        let next = ran(&mut warm(&home));
        assert!(next.code == 0 && !next.stderr.contains("a cold boot"), "{step}: {next:?}");
        assert_eq!(next.stderr.contains("once to save a snapshot"), !is_kept, "{step}: {next:?}");
    }
}

#[test]
fn a_fork_that_fails_has_the_vmms_words() {
    let home = Home::new();
    home.up("web");
    home.ok(["snapshot", "save", "web", "one"]);
    std::fs::write(home.path().join("fake-restore"), "its own words").unwrap();
    home.run(["up", "copy", "--from", "one"]).fails(3, &["cannot restore", "its own words"]);
}

/// The directory of the first golden snapshot, even if its record cannot be read.
fn dir_of_any(home: &Home) -> PathBuf {
    let entries = std::fs::read_dir(home.path().join("cache/golden")).unwrap().flatten();
    entries.map(|entry| entry.path()).find(|path| path.is_dir()).unwrap()
}

#[test]
fn whoever_is_killed_while_it_is_made_leaves_none_or_a_whole_one() {
    let home = Home::new();
    // The kills cover the time from an empty state directory to a complete golden snapshot.
    for step in 0..20 {
        if let Some((key, _)) = snapshots(&home).pop() {
            // The last killed process may still be ending.
            until("its removal", SOON, || home.run(["snapshot", "rm", &key]).code == 0);
        }
        let mut child = quiet_child(warm(&home));
        std::thread::sleep(Duration::from_millis(step * 6));
        child.kill().unwrap();
        child.wait().unwrap();
        let listed = home.run(["snapshot", "ls"]);
        // The command prints a note if there is no snapshot. An incomplete one would be an error.
        let is_clean = listed.stderr.is_empty() || listed.stderr.starts_with("no snapshots");
        assert!(listed.code == 0 && is_clean, "after {step} steps: {}", listed.stderr);
        let next = ran(&mut warm(&home));
        assert_eq!(next.code, 0, "after {step} steps: {}", next.stderr);
        golden(&home);
    }
    // VMs that killed processes had started disappear when their holders end.
    until("the end of all machines", SOON, || {
        home.ok(["prune"]);
        home.rows().is_empty()
    });
}

#[test]
fn an_ambiguous_id_deletes_nothing() {
    let home = Home::new();
    ran(&mut warm(&home)).ok();
    let key = golden(&home);
    let twin = dir(&home).with_file_name(format!("{}{}", &key[..4], "0".repeat(28)));
    std::fs::create_dir(&twin).unwrap();
    std::fs::write(twin.join("snapshot.json"), "{").unwrap();
    home.run(["snapshot", "rm", &key[..4]]).refused(1, &["several", &key]);
    assert_eq!(snapshots(&home).len(), 2);
}

#[test]
fn a_budget_is_kept_but_not_with_what_is_used() {
    let home = Home::new();
    let within = |budget: &str, words: &[&str]| {
        let mut command = home.command(words);
        ran(command.env("FLEETBOX_CACHE_GIB", budget))
    };
    within("0", &["up", "web", "--warm", "--backend", "fake"]).ok();
    let key = golden(&home);
    let refused = home.run(["snapshot", "rm", &key[..8]]);
    assert_eq!(refused.code, 1);
    assert!(refused.stderr.contains("is in use"), "{}", refused.stderr);
    within("0", &["snapshot", "save", "web", "one"]).ok();
    assert_eq!(golden(&home), key);
    assert_eq!(snapshots(&home).len(), 2);
    // The previous snapshot is deleted: it exceeds the budget, and no VM uses it.
    within("0", &["snapshot", "save", "web", "next"]).ok();
    assert_eq!(snapshots(&home).len(), 2);
    within("5", &["snapshot", "save", "web", "two"]).ok();
    assert_eq!(snapshots(&home).len(), 3);
    let refused = within("much", &["snapshot", "save", "web", "three"]);
    assert!(refused.stderr.contains("FLEETBOX_CACHE_GIB=much"), "{}", refused.stderr);
    home.ok(["rm", "-f", "web"]);
    home.ok(["snapshot", "rm", &key[..8], "next", "two"]);
    assert_eq!(snapshots(&home), []);
}

#[test]
fn a_snapshot_of_another_vmm_boots_from_its_disks_and_says_so() {
    let home = Home::new();
    home.up("web");
    home.ok(["snapshot", "save", "web", "one"]);
    let record = home.path().join("snapshots/one/snapshot.json");
    let text = std::fs::read_to_string(&record).unwrap();
    let fork = |vm: &str| {
        let said = home.run(["up", vm, "--from", "one"]).fails(0, &[]);
        let is_restored = home.ok(["fault", "timeline", vm]).contains("restored");
        assert_ne!(is_restored, said.contains("booting from the snapshot's disks"), "{said}");
        said
    };
    for (from, to, told) in [
        ("\"program\": \"", "\"program\": \"/other", "the VMM is /"),
        ("\"host\": \"", "\"host\": \"another", "the processor or kernel is "),
        ("\"machine\": \"", "\"machine\": \"0", "configure the VM differently"),
    ] {
        std::fs::write(&record, text.replace(from, to)).unwrap();
        assert!(fork("copy").contains(told), "{told}");
        home.run(["snapshot", "revert", "copy"])
            .fails(0, &["booting from the snapshot's disks", told]);
        home.ok(["rm", "-f", "copy"]);
    }
    // Format 1 describes the VM in another way, so only an attempt tells.
    let first = text
        .replacen("\"format\": 3", "\"format\": 1", 1)
        .replace("\"machine\": \"", "\"machine\": \"0");
    let mut first: serde_json::Value = serde_json::from_str(&first).unwrap();
    first["members"][0]["maker"]["host"] = "".into();
    std::fs::write(&record, first.to_string()).unwrap();
    assert!(!fork("restored").contains("booting from"));
    std::fs::write(home.path().join("fake-restore"), "its own words").unwrap();
    assert!(fork("refused").contains("its own words"));
    home.run(["snapshot", "revert", "refused"]).fails(0, &["booting from the snapshot's disks"]);
}

#[test]
fn what_cannot_be_saved_or_made_is_said() {
    let home = Home::new();
    home.up("web");
    home.ok(["snapshot", "save", "web", "one"]);
    for (words, told) in [
        (&["snapshot", "save", "web", "one"][..], "there is already a snapshot named"),
        (&["snapshot", "save", "webb", "two"], "did you mean web?"),
        (&["snapshot", "save", "web", "No"], "not allowed in a host name"),
        (&["up", "copy", "--from", "on"], "did you mean one?"),
        (&["up", "copy", "--from", "one", "--memory", "64G"], "remove these options"),
        (&["snapshot", "rm", "on"], "did you mean one?"),
    ] {
        let refused = home.run(words);
        assert_ne!(refused.code, 0, "{words:?}");
        assert!(refused.stderr.contains(told), "{words:?}: {}", refused.stderr);
    }
    home.ok(["down", "--grace", "0", "web"]);
    let refused = home.run(["snapshot", "save", "web", "late"]);
    assert!(refused.stderr.contains("not running"), "{}", refused.stderr);
    assert_eq!(snapshots(&home).len(), 1);
    // VMs that were started from a snapshot do not need it.
    home.ok(["up", "copy", "--from", "one"]);
    home.ok(["down", "--grace", "0", "copy"]);
    home.ok(["snapshot", "rm", "one"]);
    home.ok(["up", "copy"]);
    home.ok(["rm", "-f", "web", "copy"]);
}
