//! Scenarios that end a VM and check what is left of it.

use std::time::{Duration, Instant};

use fleetbox::{ErrorKind, Result, State, Vm};

use super::shapes::stock;
use super::{can, has_guest, until};
use crate::{require, unique};

#[fleetbox::test(with = |vm| vm.ephemeral(false))]
async fn a_killed_vmm_is_noticed_and_named(vm: &Vm) -> Result<()> {
    needs!(super::is_local(), "process on this host");
    let is_real = has_guest(vm).await?;
    let vmm = vmm(vm.info().await?.holder_pid.expect("a holder"));
    let mut waiting = vm.command("sleep").arg("600").spawn().await?;
    // A handle that does not keep the VM hears of its end, too.
    let found = Vm::find(vm.name())?;
    let mut also_waiting = found.command("sleep").arg("600").spawn().await?;
    let began = Instant::now();
    rustix::process::kill_process(vmm, rustix::process::Signal::KILL).unwrap();
    assert_eq!(also_waiting.wait().await.unwrap_err().kind(), ErrorKind::ConnectionLost);
    let lost = waiting.wait().await.unwrap_err();
    assert_eq!(lost.kind(), ErrorKind::ConnectionLost);
    assert!(began.elapsed() < Duration::from_secs(20), "the end was noticed late");
    // The fake's SSH server is part of the holder, which closes the connection before it knows the cause.
    let why = lost.report();
    assert!(why.contains("its VMM was killed by signal 9") || !is_real, "{why}");
    until("the end", async || vm.state().await.is_ok_and(|state| state == State::Stopped)).await;
    let error = vm.connect(22).await.unwrap_err();
    assert!(began.elapsed() < Duration::from_secs(20), "the end was noticed late");
    for error in [error, vm.ssh("true").await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::NotRunning);
        let report = error.report();
        assert!(report.contains("its VMM was killed by signal 9"), "{report}");
    }
    Ok(())
}

#[fleetbox::test(with = |vm| vm.ephemeral(false))]
async fn a_stopped_one_refuses_calls_at_once(vm: &Vm) -> Result<()> {
    vm.stop_within(Duration::ZERO).await?;
    let vm = &Vm::find(vm.name())?;
    let info = vm.info().await?;
    assert_eq!((info.state, info.holder_pid.is_some()), (State::Stopped, false));
    let began = Instant::now();
    let can = can(vm).await?;
    let mut refusals = vec![
        vm.ssh("true").await.map(drop),
        vm.connect(22).await.map(drop),
        vm.forward(22).await.map(drop),
        vm.copy_from("/etc/hostname", "unused").await.map(drop),
        vm.reboot().await,
        vm.reset().await,
    ];
    if can.pause {
        refusals.extend([vm.pause().await, vm.resume().await]);
    }
    if can.balloon {
        refusals.push(vm.set_balloon_mib(1).await);
    }
    for refused in refusals {
        let error = refused.expect_err("a call to a stopped machine succeeded");
        assert_eq!(error.kind(), ErrorKind::NotRunning, "{}", error.report());
        assert!(error.hint_text().is_some(), "{}", error.report());
    }
    assert!(began.elapsed() < Duration::from_secs(20), "calls to a stopped machine waited");
    Ok(())
}

#[tokio::test]
async fn a_destroyed_one_leaves_nothing() -> Result<()> {
    let name = unique("destroyed");
    let started = stock(Vm::builder(&name)).ephemeral(false).start().await;
    let Some(vm) = require::started(started)? else { return Ok(()) };
    let directory = vm.console_path().with_file_name("");
    assert_eq!(directory.exists(), super::is_local());
    // Two calls at the same time both succeed.
    let other = Vm::find(&name)?;
    let asked = tokio::join!(vm.destroy(), other.destroy());
    asked.0?;
    asked.1?;
    vm.destroy().await?;
    assert!(!directory.exists());
    assert_eq!(Vm::find(&name).unwrap_err().kind(), ErrorKind::NotFound);
    drop(vm);
    until("the holder's end", async || {
        !processes().iter().any(|process| process.line.contains(&name))
    })
    .await;
    until("the cluster directory's end", async || !directory.with_file_name("").exists()).await;
    Ok(())
}

/// The VMM, which is the holder's only child.
pub(crate) fn vmm(holder: u32) -> rustix::process::Pid {
    let mut children = processes()
        .into_iter()
        .filter(|process| process.parent == holder)
        .map(|process| process.pid);
    let vmm = children.next().expect("a monitor");
    assert_eq!(children.next(), None, "the holder has other children");
    rustix::process::Pid::from_raw(vmm.cast_signed()).unwrap()
}

pub(super) struct HostProcess {
    pub pid: u32,
    parent: u32,
    line: String,
}

/// All processes of the host. A Mac has no `/proc`, so `ps` lists them.
#[expect(clippy::disallowed_methods, reason = "`ps` only looks")]
pub(super) fn processes() -> Vec<HostProcess> {
    let words = ["-Aww", "-o", "pid=", "-o", "ppid=", "-o", "args="];
    let listed = std::process::Command::new("ps").args(words).output().unwrap();
    assert!(listed.status.success(), "{listed:?}");
    let process = |line: &str| {
        let mut numbers = line.split_whitespace().map(|word| word.parse().unwrap());
        HostProcess {
            pid: numbers.next().unwrap(),
            parent: numbers.next().unwrap(),
            line: line.to_owned(),
        }
    };
    String::from_utf8_lossy(&listed.stdout).lines().map(process).collect()
}
