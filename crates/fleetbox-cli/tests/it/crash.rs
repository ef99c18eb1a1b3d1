//! Tests the `crash` commands and write cache faults.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::{Value, json};

use crate::home::{GONE, Home};
use crate::process::Ran;

const TEST: [&str; 6] =
    ["crash", "test", "--workload", "date > a; mark a", "--check", "xargs -r ls"];

#[test]
fn bad_settings_are_refused_before_a_machine_starts() {
    let home = Home::new();
    for (option, said) in [
        ("--limit=2G", "1 to 1024 MiB"),
        ("--subsets=101", "0 to 100"),
        ("--mount-point=//.", "root file system"),
        ("--mount-point=data", "absolute"),
        ("--mount-point=/srv/..", "absolute"),
        ("--mount-point=/proc/sys", "not stored on a disk"),
        ("--allow-outside=log", "absolute"),
        ("--size=big", "size"),
        ("--flush-delay=1m", "10s"),
        ("--allow-health=(", "regular"),
    ] {
        home.run(TEST.into_iter().chain([option])).refused(2, &[said]);
    }
    home.run(TEST.into_iter().chain(["--portable", "--fs=xfs"])).refused(2, &["use ext4"]);
    home.run(["crash", "replay", "absent"]).refused(1, &["absent"]);
    assert!(home.clusters().is_empty());
}

#[test]
fn a_blackout_needs_one_cluster_and_faults_of_caches_a_cache() {
    let home = Home::new();
    home.up("plain");
    home.run(["fault", "power-cut", "plain", "--torn", "1"]).refused(3, &["cannot lose"]);
    home.run(["fault", "disk", "plain", "--flush-delay", "1s"]).refused(3, &["cannot lose"]);
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    home.run(["fault", "blackout", "node", "plain"]).refused(1, &["plain"]);
    home.ok(["fault", "blackout", "node"]);
    assert_eq!(
        ["node-1", "node-2", "plain"].map(|vm| home.state(vm).unwrap()),
        ["stopped", "stopped", "running"]
    );
    home.ok(["rm", "-f", "node", "plain"]);
}

#[test]
#[ignore = "the part lost-writes runs it"]
fn only_a_finding_stays_and_it_needs_its_image() {
    let (home, Some(image)) = (Home::new(), crate::real::image()) else { return };
    let imported = home.ok(["image", "import", image.to_str().unwrap(), "own"]);
    let test = || {
        home.command(TEST.into_iter().chain([
            "--image=own",
            "--backend=qemu",
            "--memory=512",
            "-ojson",
        ]))
    };
    let steps =
        ["file system at", "saving", "recording", "states to check", "checked", "confirming"];
    for (step, signal) in steps.into_iter().flat_map(|step| [(step, "-KILL"), (step, "-INT")]) {
        let mut child = test().stderr(Stdio::piped()).spawn().unwrap();
        assert!(
            BufReader::new(child.stderr.take().unwrap())
                .lines()
                .any(|line| line.unwrap().contains(step))
        );
        std::thread::sleep(std::time::Duration::from_millis(300));
        assert!(
            home.program("kill")
                .args([signal, &child.id().to_string()])
                .status()
                .unwrap()
                .success()
        );
        assert_eq!(child.wait().unwrap().code(), (signal == "-INT").then_some(130));
        home.assert_no_process_within(GONE);
        assert!(
            !home.ok(["snapshot", "ls"]).contains("crash-") && home.clusters().is_empty(),
            "{step} {signal}"
        );
    }

    let output = test().output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((output.status.code(), &report["finding"]["lost_marks"]), (Some(1), &json!(["a"])));
    assert_eq!(report["outcome"], "failed");
    assert_eq!(report["finding"]["files"][0]["difference"], "missing");
    let name = report["finding"]["name"].as_str().unwrap();
    assert_eq!(home.ok(["crash", "shell", name, "ls"]), "lost+found\n");
    home.ok(["crash", "replay", name, "--check", "true"]);
    let image = imported.trim().split_once(' ').unwrap().1;
    Ran::from(
        home.program("sh")
            .args(["-c", r#"chmod u+w "$0"; echo changed >> "$0""#, image])
            .output()
            .unwrap(),
    )
    .ok();
    let output = home.command(["crash", "replay", name]).output().unwrap();
    assert!(
        output.status.code() > Some(1)
            && String::from_utf8_lossy(&output.stderr).contains("changed"),
        "{output:?}"
    );
}
