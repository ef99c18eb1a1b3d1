//! Tests `fault` and `prune`.

use crate::home::Home;

#[test]
fn machines_are_broken_by_name_or_all_of_a_cluster() {
    let home = Home::new();
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    home.ok(["fault", "pause", "node"]);
    assert!(["node-1", "node-2"].iter().all(|vm| home.state(vm).unwrap() == "paused"));
    home.ok(["fault", "resume", "node-1"]);
    assert_eq!(home.state("node-1").unwrap(), "running");
    home.ok(["fault", "reset", "node-2"]);
    assert_eq!(home.state("node-2").unwrap(), "running");
    home.ok(["fault", "power-cut", "node-1"]);
    assert_eq!(home.state("node-1").unwrap(), "stopped");
    home.run(["fault", "pause", "node-1"]).refused(1, &["not running"]);
    home.run(["fault", "pause", "node-9"]).refused(1, &["did you mean node-"]);
    // Fake guests have no memory and no clock of their own.
    home.run(["fault", "memory", "node-2", "--take-mib", "64"]).refused(3, &["cannot"]);
    home.run(["fault", "clock", "node-2", "--by=-1h"]).refused(3, &["cannot"]);
    home.run(["fault", "clock", "node-2", "--by", "soon"]).fails(2, &["--by"]);
    home.ok(["rm", "-f", "node"]);
}

#[test]
fn a_bad_disk_stays_until_it_is_healed_and_networks_are_apart() {
    let home = Home::new();
    home.ok(["up", "node", "-n", "2", "--backend", "fake", "--durable"]);
    assert!(home.ok(["ls", "-o", "json"]).contains("\"durable\": true"));
    home.ok(["fault", "disk", "node", "--iops", "20", "--write-errors"]);
    home.ok(["net", "isolate", "node-1"]);
    let shown = home.ok(["net", "show", "node", "-o", "json"]);
    let shown: Vec<serde_json::Value> = serde_json::from_str(&shown).unwrap();
    let bad = shown.iter().find(|fault| fault["vm"] == "node-2").unwrap();
    assert_eq!((&bad["fault"], &bad["disk"]["iops"]), (&"disk".into(), &20.into()));
    assert_eq!(bad["summary"], "disk node-2 --iops 20 --write-errors");
    home.ok(["net", "heal", "node"]);
    assert_eq!(home.ok(["net", "show", "node"]).matches("disk node-").count(), 2);
    home.ok(["fault", "disk", "node-1", "--heal"]);
    assert!(!home.ok(["net", "show", "node"]).contains("node-1"));
    home.run(["fault", "disk", "node-2"]).fails(2, &["--iops"]);
    home.run(["fault", "disk", "node-2", "--iops", "0"]).refused(2, &["use 1 to"]);
    home.run(["fault", "disk", "node-2", "--iops", "5", "--heal"]).fails(2, &["--heal"]);
    // Fake guests have no disk of their own that could be filled.
    home.run(["fault", "disk", "node-2", "--leave-mib", "0"]).refused(3, &["cannot"]);
    home.ok(["down", "node-2"]);
    home.run(["fault", "disk", "node-2", "--iops", "5"]).refused(1, &["not running"]);
    home.ok(["rm", "-f", "node"]);
}

#[test]
fn prune_tells_what_it_removed_and_spares_the_rest() {
    let home = Home::new();
    home.ok(["up", "kept", "--backend", "fake"]);
    assert_eq!(home.ok(["prune"]), "");
    let left = home.path().join("clusters/left/.new-half");
    std::fs::create_dir_all(&left).unwrap();
    let removed = home.ok(["prune", "-o", "json"]);
    let removed: Vec<String> = serde_json::from_str(&removed).unwrap();
    assert!(removed.contains(&left.display().to_string()), "{removed:?}");
    assert!(!left.exists());
    assert_eq!(home.state("kept").unwrap(), "running");
    home.ok(["rm", "-f", "kept"]);
}

#[test]
fn a_member_does_not_come_back_without_its_fault() {
    let home = Home::new();
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    home.ok(["fault", "disk", "node-1", "--write-errors"]);
    home.ok(["fault", "power-cut", "node-1"]);
    let refusal = home.path().join("fake-impair");
    std::fs::write(&refusal, "no such device").unwrap();
    home.run(["up", "node-1"]).fails(4, &["cannot apply the active faults"]);
    assert_eq!(home.state("node-1").unwrap(), "stopped");
    std::fs::remove_file(refusal).unwrap();
    home.ok(["up", "node-1"]);
    home.ok(["rm", "-f", "node"]);
}

/// A real VMM refuses the button while it exits after its guest's shutdown, and may be slow to answer on a busy host.
#[test]
fn a_refused_power_button_does_not_shorten_the_grace_period() {
    let home = Home::new();
    home.up("web");
    std::fs::write(home.path().join("fake-stop"), "the connection is closed").unwrap();
    let began = std::time::Instant::now();
    home.ok(["down", "web", "--grace", "2s"]);
    assert!(began.elapsed().as_secs() >= 2, "the power was cut after {:?}", began.elapsed());
    assert!(home.ok(["fault", "timeline", "web"]).contains("it was cut off"));
}

#[test]
fn a_reboot_that_becomes_a_reset_says_so() {
    let home = Home::new();
    home.up("web");
    // A fake guest refuses to reboot.
    let restarted = home.run(["restart", "web"]);
    assert_eq!(restarted.code, 0);
    assert!(restarted.stderr.contains("reset without a shutdown"), "{}", restarted.stderr);
    home.ok(["rm", "-f", "web"]);
}

#[test]
fn a_restart_obeys_the_boot_timeout() {
    let home = Home::new();
    home.up("web");
    let output = home.command(["restart", "web"]).env("FLEETBOX_BOOT_TIMEOUT", "1ms").output();
    crate::process::Ran::from(output.unwrap())
        .refused(4, &["did not respond", "FLEETBOX_BOOT_TIMEOUT"]);
}
