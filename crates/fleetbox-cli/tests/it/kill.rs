//! Kills fleetbox's processes at various moments, and checks that no process is left running.

use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::home::{GONE, Home};
use crate::process::{self, Ran, alive, parent, signal, until};

/// The VMs that the re-executed test binary starts: a name, a name with `!` for an ephemeral VM, or names
/// separated by commas for a cluster that is called like the first.
const VICTIM: &str = "FLEETBOX_TEST_VICTIM";

/// Stands for a user's program that holds a VM or a cluster. The tests below start it and kill it.
#[test]
#[ignore = "the other tests of this file start it as a process of its own"]
fn victim() {
    let Ok(name) = std::env::var(VICTIM) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        if name.contains(',') {
            let cluster = fleetbox::Cluster::of(name.split(',')).unwrap();
            let cluster = cluster.backend(fleetbox::Backend::Fake).start().await.unwrap();
            println!("\nholds {}", cluster.len());
            return std::future::pending::<()>().await;
        }
        let vm = fleetbox::Vm::builder(name.trim_end_matches('!'))
            .backend(fleetbox::Backend::Fake)
            .ephemeral(name.ends_with('!'))
            .start()
            .await
            .unwrap();
        println!("\nholds {}", vm.ssh("hostname").await.unwrap());
        std::future::pending::<()>().await;
    });
}

/// Starts the victim and waits until its VM answers.
fn start_victim(home: &Home, name: &str) -> Child {
    let mut command = home.program(std::env::current_exe().unwrap());
    command.args(["--exact", "kill::victim", "--ignored", "--nocapture"]).env(VICTIM, name);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let found = lines.by_ref().map_while(Result::ok).any(|line| line.starts_with("holds "));
    assert!(found, "the program ended before it held a VM");
    child
}

/// The pid of a cluster's holder, which the kernel knows as the peer of its socket.
pub(crate) fn holder(home: &Home, cluster: &str) -> u32 {
    let stream = UnixStream::connect(home.socket(cluster)).unwrap();
    let peer = rustix::net::sockopt::socket_peercred(&stream).unwrap();
    peer.pid.as_raw_nonzero().get().cast_unsigned()
}

#[test]
fn a_program_that_is_killed_leaves_neither_process_nor_socket() {
    let home = Home::new();
    let mut child = start_victim(&home, "web");
    // These are the program, its warden, its holder and the VMM.
    assert!(home.processes().len() >= 4, "{}", process::describe(&home.processes()));
    child.kill().unwrap();
    child.wait().unwrap();
    home.assert_no_process_within(GONE);
    assert!(!home.socket("web").exists());
    assert_eq!(home.state("web").as_deref(), Some("stopped"), "its disk stays");
    home.up("web");
}

#[test]
fn a_killed_programs_throw_away_machine_goes_with_its_disk() {
    let home = Home::new();
    let mut child = start_victim(&home, "web!");
    assert_eq!(home.state("web").as_deref(), Some("running"));
    child.kill().unwrap();
    child.wait().unwrap();
    home.assert_no_process_within(GONE);
    home.assert_no_cluster_within(GONE);
}

#[test]
fn a_killed_program_takes_its_cluster_along() {
    let home = Home::new();
    let mut child = start_victim(&home, "node-1,db,web");
    // These are the program, its warden, its holder and three VMMs.
    assert!(home.processes().len() >= 6, "{}", process::describe(&home.processes()));
    let addresses = |home: &Home| -> Vec<String> {
        home.rows().iter().map(|row| row["address"].to_string()).collect()
    };
    let before = addresses(&home);
    child.kill().unwrap();
    child.wait().unwrap();
    home.assert_no_process_within(GONE);
    assert!(!home.socket("node").exists());
    for vm in ["node-1", "db", "web"] {
        assert_eq!(home.state(vm).as_deref(), Some("stopped"), "its disk stays");
    }
    home.ok(["up", "web", "db", "--backend", "fake"]);
    assert_eq!(addresses(&home), before);
}

#[test]
fn a_killed_holder_takes_its_machines_along() {
    let home = Home::new();
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    home.ok(["ssh", "node-1", "--", "echo kept > kept; sleep 1000 >/dev/null 2>&1 &"]);
    signal(holder(&home, "node"), Signal::KILL);
    home.assert_no_process_within(GONE);
    assert!(!home.socket("node").exists(), "the warden removes it");
    assert_eq!(home.state("node-1").as_deref(), Some("stopped"));
    assert_eq!(home.state("node-2").as_deref(), Some("stopped"));
    home.run(["ssh", "node-1", "--", "true"]).refused(255, &["not running"]);
    home.up("node-1");
    assert_eq!(home.ok(["ssh", "node-1", "--", "cat kept"]), "kept\n");
}

#[test]
fn a_holder_told_to_end_ends_with_all_it_holds() {
    let home = Home::new();
    home.up("web");
    signal(holder(&home, "web"), Signal::TERM);
    home.assert_no_process_within(GONE);
    assert!(!home.socket("web").exists());
}

#[test]
fn a_killed_warden_is_not_missed() {
    let home = Home::new();
    home.up("web");
    let holder = holder(&home, "web");
    let warden = parent(holder);
    assert!(home.processes().contains(&warden), "{}", process::describe(&home.processes()));
    signal(warden, Signal::KILL);
    until("the warden's end", GONE, || !alive(warden));
    assert_eq!(home.ok(["ssh", "web", "--", "hostname"]), "web\n");
    home.ok(["down", "web"]);
    home.assert_no_process_within(GONE);
    assert!(!home.socket("web").exists());

    // If both are killed at once, a stale socket is left, which the next start replaces.
    home.up("web");
    let holder = self::holder(&home, "web");
    signal(parent(holder), Signal::KILL);
    signal(holder, Signal::KILL);
    home.assert_no_process_within(GONE);
    assert!(home.socket("web").exists(), "who removed it?");
    assert_eq!(home.state("web").as_deref(), Some("stopped"));
    home.up("web");
    assert_eq!(home.ok(["ssh", "web", "--", "hostname"]), "web\n");
}

#[test]
fn without_a_warden_all_ends_with_its_owner_too() {
    let home = Home::new();
    let mut child = start_victim(&home, "web!");
    signal(parent(holder(&home, "web")), Signal::KILL);
    child.kill().unwrap();
    child.wait().unwrap();
    home.assert_no_process_within(GONE);
    home.assert_no_cluster_within(GONE);

    home.up("web");
    signal(parent(holder(&home, "web")), Signal::KILL);
    home.ok(["rm", "-f", "web"]);
    home.assert_untouched();
}

#[test]
fn what_nobody_was_left_to_remove_is_gone_after_any_command() {
    for next in [&["ls"][..], &["image", "ls"], &["up", "other", "--backend", "fake"]] {
        let home = Home::new();
        let mut child = start_victim(&home, "web!");
        let holder = holder(&home, "web");
        signal(parent(holder), Signal::KILL);
        signal(holder, Signal::KILL);
        child.kill().unwrap();
        child.wait().unwrap();
        home.assert_no_process_within(GONE);
        assert!(home.cluster("web").join("web").exists(), "who removed it?");
        // A dying process has its locks a little longer than its environment, by which it is found.
        let lock = std::fs::File::open(home.cluster("web").join("holder.lock")).unwrap();
        lock.lock().unwrap();
        drop(lock);
        let ran = home.run(next);
        assert_eq!(ran.code, 0);
        let left = std::fs::read_dir(home.cluster("web")).map(Iterator::count);
        assert!(left.is_err(), "{next:?} left {left:?} files: {ran:?}");
    }
}

#[test]
fn a_forked_process_keeps_no_machine_after_the_end_of_its_parent() {
    use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
    let home = Home::new();
    let mut child = start_victim(&home, "web!");
    // This process now has the connections of the program, as one that the program forked would.
    let pid = Pid::from_child(&child);
    let program = pidfd_open(pid, PidfdFlags::empty()).unwrap();
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", child.id())).unwrap().flatten();
    let sockets = descriptors.filter(|descriptor| {
        let place = std::fs::read_link(descriptor.path());
        place.is_ok_and(|place| place.to_string_lossy().starts_with("socket:"))
    });
    let kept: Vec<_> = sockets
        .map(|socket| socket.file_name().to_string_lossy().parse().unwrap())
        .map(|number| pidfd_getfd(&program, number, PidfdGetfdFlags::empty()).unwrap())
        .collect();
    assert!(!kept.is_empty());
    child.kill().unwrap();
    child.wait().unwrap();
    home.assert_untouched();
    drop(kept);
}

#[test]
fn a_vmm_that_is_killed_is_a_machine_that_stopped() {
    let home = Home::new();
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    let holder = holder(&home, "node");
    let vmms: Vec<u32> =
        home.processes().into_iter().filter(|pid| parent(*pid) == holder).collect();
    assert_eq!(vmms.len(), 2, "{}", process::describe(&home.processes()));
    signal(vmms[0], Signal::KILL);
    let running = || home.rows().iter().filter(|row| row["state"] == "running").count();
    until("one machine less", GONE, || running() == 1);
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    assert_eq!(running(), 2);
}

#[test]
fn an_up_that_is_killed_leaves_a_running_machine_or_none() {
    let mut running = 0;
    let mut seen_none = 0;
    for delay_ms in (0..60).step_by(4) {
        let home = Home::new();
        let mut child = home.command(["up", "web", "--backend", "fake"]).spawn_quietly();
        std::thread::sleep(Duration::from_millis(delay_ms));
        child.kill().unwrap();
        child.wait().unwrap();
        settle(&home, "web");
        if home.state("web").as_deref() == Some("running") {
            running += 1;
            assert_eq!(home.ok(["ssh", "web", "--", "hostname"]), "web\n", "after {delay_ms} ms");
        } else {
            seen_none += 1;
            assert!(!home.socket("web").exists(), "after {delay_ms} ms");
        }
        // The next start must work with whatever was left.
        home.up("web");
    }
    assert!(seen_none > 0, "every moment was too late: {running}");
}

/// Waits until either no process of the state directory is left, or the VM is running.
#[track_caller]
fn settle(home: &Home, name: &str) {
    until("an end or a machine", GONE, || {
        home.processes().is_empty() || home.state(name).as_deref() == Some("running")
    });
    // The VM may have run only for a moment more, until its holder noticed the end of its owner.
    if home.state(name).as_deref() != Some("running") {
        home.assert_no_process_within(GONE);
    }
}

#[test]
fn interrupting_an_up_ends_with_130_and_leaves_nothing_running() {
    let mut interrupted = 0;
    for delay_ms in (10..60).step_by(10) {
        let home = Home::new();
        let mut child = home.command(["up", "web", "--backend", "fake"]).spawn_quietly();
        std::thread::sleep(Duration::from_millis(delay_ms));
        signal(child.id(), Signal::INT);
        let ran: Ran = collect(&mut child);
        match ran.code {
            // The signal arrived after the command released the VM, but before it printed the VM.
            130 if home.state("web").as_deref() == Some("running") => {}
            130 if ran.stdout.is_empty() => {
                interrupted += 1;
                home.assert_no_process_within(GONE);
                assert!(!home.socket("web").exists());
            }
            0 => assert_eq!(home.state("web").as_deref(), Some("running")),
            code => panic!("ended with {code} after {delay_ms} ms: {ran:?}"),
        }
    }
    assert!(interrupted > 0, "no interrupt came in time");
}

#[test]
fn an_interrupted_start_of_several_leaves_all_or_none() {
    let mut interrupted = 0;
    for delay_ms in (20..200).step_by(20) {
        let home = Home::new();
        let words = ["up", "node-1", "db", "web", "--backend", "fake"];
        let mut child = home.command(words).spawn_quietly();
        std::thread::sleep(Duration::from_millis(delay_ms));
        signal(child.id(), Signal::INT);
        let ran: Ran = collect(&mut child);
        assert!([0, 130].contains(&ran.code), "after {delay_ms} ms: {ran:?}");
        // The signal may have come when all were up already.
        let began = std::time::Instant::now();
        while ran.code == 130 && began.elapsed() < GONE && !home.rows().is_empty() {}
        match home.rows().len() {
            0 => {
                interrupted += 1;
                home.assert_untouched();
            }
            left => assert_eq!(left, 3, "after {delay_ms} ms: {ran:?}"),
        }
    }
    assert!(interrupted > 0, "no interrupt came in time");
}

#[test]
fn a_holder_killed_in_the_middle_of_a_boot_is_a_typed_error() {
    let mut failed = 0;
    for _ in 0..10 {
        let home = Home::new();
        let mut child = home.command(["up", "web", "--backend", "fake"]).spawn_quietly();
        // The socket exists before the VM does.
        until("a holder", Duration::from_secs(20), || home.socket("web").exists());
        // The socket exists a moment before the holder listens on it.
        until("a holder that listens", GONE, || UnixStream::connect(home.socket("web")).is_ok());
        signal(holder(&home, "web"), Signal::KILL);
        let ran = collect(&mut child);
        home.assert_no_process_within(GONE);
        assert!(!home.socket("web").exists());
        // If the VM was ready before the kill, the command may succeed or fail with another message.
        if ran.code != 0 && !ran.stderr.contains("ready after") {
            failed += 1;
            ran.refused(3, &["web: ", "holder"]);
            home.up("web");
        }
    }
    assert!(failed > 0, "the holder was never killed in time");
}

fn collect(child: &mut Child) -> Ran {
    let mut stdout = String::new();
    let mut stderr = String::new();
    std::io::Read::read_to_string(&mut child.stdout.take().unwrap(), &mut stdout).unwrap();
    std::io::Read::read_to_string(&mut child.stderr.take().unwrap(), &mut stderr).unwrap();
    let status = child.wait().unwrap();
    let mut ran =
        Ran::from(std::process::Output { status, stdout: Vec::new(), stderr: Vec::new() });
    ran.stdout = stdout;
    ran.stderr = stderr;
    ran
}

trait SpawnQuietly {
    fn spawn_quietly(&mut self) -> Child;
}

impl SpawnQuietly for std::process::Command {
    fn spawn_quietly(&mut self) -> Child {
        self.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }
}
