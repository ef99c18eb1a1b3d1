//! Tests a VM's lifecycle from `up` to `rm`: what each command keeps and what it deletes.

use crate::home::{GONE, Home};
use crate::process::{has_tool, run};

#[test]
fn a_machine_that_was_stopped_comes_up_as_itself() {
    let home = Home::new();
    home.up("web");
    home.ok(["ssh", "web", "--", "echo kept > kept"]);
    let before = home.rows();
    let known_hosts = home.cluster("web").join("web/known_hosts");
    let key = std::fs::read(&known_hosts).unwrap();

    home.ok(["down", "web"]);
    home.ok(["down", "web"]);
    home.assert_no_process_within(GONE);
    assert!(!home.socket("web").exists());
    assert_eq!(home.state("web").as_deref(), Some("stopped"));

    let again = home.run(["start", "web"]);
    assert_eq!(again.code, 0, "its backend is its own: {again:?}");
    assert_eq!(home.rows(), before);
    assert_eq!(std::fs::read(&known_hosts).unwrap(), key);
    assert_eq!(home.ok(["ssh", "web", "--", "cat kept"]), "kept\n");
}

#[test]
fn stopping_and_starting_at_once_never_meets_a_dying_holder() {
    let home = Home::new();
    for _ in 0..8 {
        home.up("web");
        assert_eq!(home.ok(["ssh", "web", "--", "hostname"]), "web\n");
        home.ok(["down", "web", "--grace", "0"]);
    }
    for _ in 0..8 {
        home.up("web");
        home.ok(["rm", "-f", "web"]);
        assert_eq!(home.ok(["ls", "-q"]), "");
    }
}

#[test]
fn options_of_a_machine_that_exists_are_kept_and_said() {
    let home = Home::new();
    home.up("web");
    let ran = home.run(["up", "web", "--backend", "fake", "--cpus", "7"]);
    assert!(ran.stderr.contains("web already exists and keeps its"), "{ran:?}");
    assert_eq!(home.rows()[0]["cpus"], 2);
}

#[test]
fn what_a_machine_reaches_of_the_host_is_asked_for_and_stays_its_own() {
    let home = Home::new();
    let ports = ["--host-port", "5432", "--host-port", "80", "--allow-foreign-senders"];
    let asked = [&ports[..], &["--egress", "deb.debian.org:80,10.0.0.0/8"]].concat();
    home.run([&["up", "web", "--backend", "fake"], &asked[..]].concat()).ok();
    let said = |home: &Home| {
        let row = &home.rows()[0];
        ["host_ports", "allow_foreign_senders", "egress"].map(|key| row[key].to_string())
    };
    let kept = ["[80,5432]", "true", r#"{"only":["deb.debian.org:80","10.0.0.0/8"]}"#];
    assert_eq!(said(&home), kept);
    home.ok(["down", "web", "--grace", "0"]);
    let again = home.run(["up", "web", "--backend", "fake", "--host-port", "22"]);
    assert!(again.stderr.contains("host_ports [80,5432], not [22]"), "{again:?}");
    assert_eq!(said(&home), kept);
    assert!(!again.stderr.contains("egress"), "{again:?}");
    home.run(["up", "db", "--backend", "fake", "--host-port", "0"]).fails(2, &["--host-port"]);
    home.run(["up", "db", "--backend", "fake", "--egress", "deny,x.org"]).fails(2, &["--egress"]);
    home.run(["up", "db", "--backend", "fake", "--egress", "::1"]).fails(2, &["::1", "host_port"]);
}

#[test]
fn a_machine_keeps_its_nics_on_further_networks() {
    let home = Home::new();
    let nics = ["--nic", "back", "--nic", "back:bare", "--nic", "front"];
    home.run([&["up", "node-1", "--backend", "fake"], &nics[..]].concat()).ok();
    home.ok(["up", "node-2", "--backend", "fake", "--nic", "front"]);
    let said = |at: usize| home.rows()[at]["nics"].clone();
    let first = said(0);
    let second = said(1);
    assert_eq!(first[0]["network"], "back");
    assert_eq!(first[0]["address"], "10.213.78.10");
    assert_eq!((&first[1]["network"], first[1]["address"].is_null()), (&first[0]["network"], true));
    // The second VM is on the network that the first one made.
    assert_eq!(first[2]["address"], "10.213.79.10");
    assert_eq!(second[0]["address"], "10.213.79.11");
    home.ok(["down", "node-1", "--grace", "0"]);
    home.up("node-1");
    assert_eq!(said(0), first);
    for bad in ["Back", "back:x", "ip6"] {
        home.run(["up", "db", "--backend", "fake", "--nic", bad]).fails(2, &["--nic"]);
    }
    let twice = ["up", "db", "--backend", "fake", "--nic", "back", "--nic", "back"];
    home.run(twice).fails(2, &["two NICs", "back:bare"]);
}

#[test]
fn one_member_of_a_cluster_ends_without_the_others() {
    let home = Home::new();
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    home.ok(["rm", "-f", "node-1"]);
    assert_eq!(home.ok(["ssh", "node-2", "--", "hostname"]), "node-2\n");
    home.up("node-1");
    assert_eq!(home.ok(["ssh", "node-1", "--", "hostname"]), "node-1\n");
    home.ok(["down", "node-2"]);
    assert_eq!(home.state("node-1").as_deref(), Some("running"));
}

#[test]
fn several_start_all_or_none() {
    let home = Home::new();
    let ran = home.run(["up", "good", "Bad", "--backend", "fake"]);
    assert_eq!(ran.stdout, "");
    ran.refused(2, &["\"Bad\""]);
    home.assert_untouched();
}

#[test]
fn a_record_that_cannot_be_read_does_not_hide_the_others() {
    let home = Home::new();
    home.up("good");
    home.up("hurt");
    home.ok(["down", "hurt"]);
    let record = home.cluster("hurt").join("hurt/config.json");
    let kept = std::fs::read(&record).unwrap();
    std::fs::write(&record, b"{").unwrap();
    let ran = home.run(["ls", "-q"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (3, "good\nhurt\n"), "{}", ran.stderr);
    ran.refused(3, &["config.json"]);
    // The error names the right directory.
    let said = home.run(["up", "hurt"]).refused(3, &["config.json"]);
    assert!(said.contains(home.cluster("hurt").join("hurt").to_str().unwrap()), "{said}");
    std::fs::write(&record, kept).unwrap();
}

#[test]
fn a_copied_state_dir_is_private() {
    use std::os::unix::fs::PermissionsExt;
    let home = Home::new();
    home.up("web");
    let root = home.path().join("deep/state");
    let ran: crate::process::Ran = home
        .command(["up", "web", "--backend", "fake"])
        .env("FLEETBOX_HOME", &root)
        .output()
        .unwrap()
        .into();
    ran.ok();
    for dir in ["", "keys", "clusters", "clusters/web", "clusters/web/web"] {
        let mode = root.join(dir).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o700, "{dir}");
    }
    for file in ["keys/id_ed25519", "clusters/web/holder.sock", "clusters/web/web/seed.img"] {
        let mode = root.join(file).metadata().unwrap().permissions().mode() & 0o077;
        assert_eq!(mode, 0, "{file}");
    }
    let ran: crate::process::Ran =
        home.command(["rm", "-f", "web"]).env("FLEETBOX_HOME", &root).output().unwrap().into();
    ran.ok();
    crate::process::until("the removal", GONE, || !root.join("clusters/web").exists());
}

#[test]
fn a_state_dir_may_be_anywhere() {
    let home = Home::below(&format!("100%h Büro/{}", "deep/".repeat(25)));
    assert!(home.path().as_os_str().len() > 143);
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    home.ok(["ssh", "node-1", "--", "echo kept > kept"]);
    assert_eq!(home.rows().len(), 2);
    home.ok(["inspect", "node-1"]);
    let config = home.path().join("ssh_config");
    std::fs::write(&config, home.ok(["ssh-config"])).unwrap();
    if has_tool("ssh") {
        let mut ssh = home.program("ssh");
        ssh.arg("-F").arg(&config).args(["-o", "BatchMode=yes", "node-1", "cat kept"]);
        assert_eq!(run(&mut ssh, b"").ok(), "kept\n");
    }
    home.ok(["snapshot", "save", "node-1", "one"]);
    home.ok(["up", "copy", "--from", "one"]);
    assert_eq!(home.ok(["ssh", "copy", "--", "cat kept"]), "kept\n");
    home.ok(["down", "node-1"]);
    home.up("node-1");
    assert_eq!(home.ok(["ssh", "node-1", "--", "cat kept"]), "kept\n");
    home.ok(["rm", "-f", "node", "copy"]);
    home.assert_untouched();
}
