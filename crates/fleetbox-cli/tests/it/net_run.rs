//! Tests of `net run` on fake guests. `real` has the tests as an ordinary user.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use rustix::process::Signal;

use crate::home::{GONE, Home};
use crate::process::{FLEETBOX, Ran, signal, skipped};

/// Starts a daemon, and then runs the line. Both keep the output open, so waiting for the output shows that they have ended.
fn with_daemon(home: &Home, line: &str) -> Child {
    let script =
        format!("trap 'exit 9' TERM; setsid sh -c 'sleep 300; echo survived' & echo ready; {line}");
    let mut child = home
        .command(["net", "run", "db-1", "sh", "-c", &script])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    assert_eq!(
        BufReader::new(child.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(),
        "ready"
    );
    child
}

#[track_caller]
fn assert_ends(child: Child, code: i32, words: &[&str]) {
    let ran = Ran::from(child.wait_with_output().unwrap());
    assert_eq!(ran.stdout, "");
    ran.fails(code, words);
}

#[test]
fn a_host_program_reaches_members_by_name_and_leaves_nothing() {
    let home = Home::new();
    home.ok(["up", "db", "-n", "2", "--backend", "fake", "--memory", "256"]);
    let greeted = home.run(["net", "run", "db", "bash", "-c", "head -c 4 </dev/tcp/db-2/22"]);
    if greeted.stderr.contains("userspace switch") {
        return skipped("this host has no network namespaces");
    }
    assert_eq!(greeted.ok(), "SSH-");
    if rustix::process::geteuid().is_root() {
        // Like resolved on Arch Linux, the first source ends the search.
        let script = r#"echo 'hosts: dns [!SUCCESS=return] files' >"$1"; mount --bind "$1" /etc/nsswitch.conf
            "$0" net run db getent ahostsv4 db-2"#;
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut unshare = std::process::Command::new("unshare");
        unshare
            .envs(home.command(["ls"]).get_envs().filter_map(|(name, value)| Some((name, value?))));
        unshare.args(["--mount", "sh", "-ec", script, FLEETBOX]).arg(file.path());
        assert!(Ran::from(unshare.output().unwrap()).ok().contains("db-2"));
    }
    home.run(["net", "run", "db", "absent"]).fails(127, &["cannot run absent"]);
    assert_ends(with_daemon(&home, "exit 7"), 7, &[]);
    assert_ends(with_daemon(&home, "kill -USR1 $$"), 138, &[]);
    for (sent, code) in [(Signal::TERM, 9), (Signal::KILL, 137)] {
        let child = with_daemon(&home, "wait");
        signal(child.id(), sent);
        assert_ends(child, code, &[]);
    }
    let outliving = with_daemon(&home, "wait");
    home.ok(["down", "db"]);
    assert_ends(outliving, 137, &["db has stopped"]);
    home.run(["net", "run", "db", "true"]).refused(255, &["not running"]);
    home.assert_no_process_within(GONE);
}

#[test]
fn the_switch_and_a_remote_host_name_the_alternative() {
    let home = Home::new();
    Ran::from(
        home.command(["up", "web", "--backend", "fake"])
            .env("FLEETBOX_NETWORK", "switch")
            .output()
            .unwrap(),
    )
    .ok();
    home.run(["net", "run", "web", "true"]).refused(255, &["userspace switch", "fleetbox port"]);
    let mut test = home.command(["test", "--in-network", "--image", "absent", "--", "true"]);
    Ran::from(test.env("FLEETBOX_NETWORK", "switch").output().unwrap())
        .fails(255, &["cannot use --in-network"]);
    let host = format!("exec:{FLEETBOX} serve --stdio");
    home.run(["--host", &host, "net", "run", "web", "true"])
        .refused(255, &[&host, "fleetbox port"]);
}
