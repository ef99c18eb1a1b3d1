//! Tests the keeper, which keeps an SSH connection open between CLI commands.

use std::io::Read;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::home::{GONE, Home};
use crate::process::{self, Ran};

fn keepers(home: &Home) -> Vec<u32> {
    home.processes()
        .into_iter()
        .filter(|pid| process::describe(&[*pid]).contains("keeper"))
        .collect()
}

fn signal_keeper(home: &Home, signal: Signal) {
    let [keeper] = keepers(home)[..] else { panic!("{}", process::describe(&home.processes())) };
    kill_process(Pid::from_raw(keeper.cast_signed()).unwrap(), signal).unwrap();
}

#[test]
fn one_keeper_serves_the_commands_and_goes_with_its_machine() {
    let home = Home::new();
    home.up("web");
    home.ok(["exec", "--new-login", "web", "true"]);
    assert_eq!(keepers(&home), [0; 0]);
    home.ok(["snapshot", "save", "web", "saved"]);
    for change in ["restart web", "fault reset web", "snapshot revert web", "down web", "rm -f web"]
    {
        assert_eq!(home.ok(["exec", "web", "echo", "one"]).trim(), "one");
        assert_eq!(home.run(["ssh", "web", "exit 7"]).code, 7);
        assert_eq!(keepers(&home).len(), 1, "before {change}");
        home.run(change.split(' ')).ok();
        if change.starts_with("down") || change.starts_with("rm") {
            home.assert_no_process_within(GONE);
            assert_eq!(home.run(["exec", "web", "true"]).code, 255);
            home.up("web");
        }
    }
    home.ok(["exec", "web", "true"]);
}

#[test]
fn a_keeper_that_hangs_or_dies_runs_no_command_twice() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let count = format!("echo >>{}/runs", dir.path().display());
    home.up("web");
    home.ok(["ssh", "web", &count]);
    signal_keeper(&home, Signal::STOP);
    home.ok(["ssh", "web", &count]);
    signal_keeper(&home, Signal::CONT);

    let mut running = home.command(["ssh", "web", &format!("{count}; echo; sleep 600")]);
    let mut running = running.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    running.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    signal_keeper(&home, Signal::KILL);
    Ran::from(running.wait_with_output().unwrap()).refused(255, &["does not retry"]);
    home.ok(["ssh", "web", &count]);
    assert_eq!(std::fs::read(dir.path().join("runs")).unwrap().len(), 4);
}
