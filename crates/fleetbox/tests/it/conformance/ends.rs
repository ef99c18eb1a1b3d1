//! Owns the scenarios that reboot or end the machine, and check what is left of it.

use std::time::{Duration, Instant};

use fleetbox::{ErrorKind, Result, State, Vm};
use tokio::net::TcpStream;

use super::bed::{Bed, until};
use super::machine::boot_id;

/// A systemd unit that records each polite shutdown on the disk.
const UNIT: &str = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStop=/bin/sh -c 'echo polite >> /var/lib/stops; sync'\n\
                    [Install]\nWantedBy=multi-user.target\n";

/// Checks the properties that must be the same after each start.
async fn is_itself(bed: &Bed) -> Result<()> {
    let (address, created_at) = bed.first.clone().expect("a first start");
    let info = bed.vm().info().await?;
    assert_eq!((bed.vm().address(), info.created_at), (address, created_at));
    assert_eq!(info.state, State::Running);
    // The login itself checks that the host key is the same.
    assert_eq!(bed.vm().ssh("hostname").await?, bed.name);
    Ok(())
}

pub(super) async fn a_reboot_is_a_new_boot_of_the_same_disk(bed: &mut Bed) -> Result<()> {
    let (vm, holder) = (bed.vm(), bed.vm().info().await?.holder_pid);
    let before = boot_id(vm).await?;
    vm.ssh("echo rebooted > kept").await?;
    let console = vm.console_log().await?;
    vm.reboot().await?;
    assert!(vm.console_log().await?.starts_with(&console), "the reboot has erased the console");
    assert_ne!(boot_id(vm).await?, before);
    assert_eq!(vm.ssh("cat kept").await?, "rebooted");
    assert_eq!(vm.info().await?.holder_pid, holder);
    is_itself(bed).await
}

pub(super) async fn a_reset_is_a_new_boot_of_the_same_disk(bed: &mut Bed) -> Result<()> {
    let vm = bed.vm();
    let before = boot_id(vm).await?;
    vm.ssh("echo reset > kept; sync").await?;
    if bed.backend.capabilities().pause {
        vm.pause().await?;
    }
    vm.reset().await?;
    assert_ne!(boot_id(vm).await?, before);
    assert_eq!(vm.ssh("cat kept").await?, "reset");
    is_itself(bed).await
}

pub(super) async fn a_stop_is_polite_even_to_a_paused_one(bed: &mut Bed) -> Result<()> {
    let vm = bed.vm.take().expect("a machine");
    if bed.has_guest() {
        vm.command("tee")
            .arg("/etc/systemd/system/stops.service")
            .sudo()
            .stdin_bytes(UNIT)
            .run()
            .await?;
        vm.ssh("sudo systemctl enable --now stops.service").await?;
    }
    vm.ssh("echo stopped > kept").await?;
    if bed.backend.capabilities().pause {
        vm.pause().await?;
    }
    let forwarded = vm.forward(22).await?;
    vm.stop_within(Duration::from_mins(3)).await?;
    assert_eq!(vm.state().await?, State::Stopped);
    vm.stop().await?;
    until("the forwarded port's end", async || TcpStream::connect(forwarded).await.is_err()).await;
    drop(vm);
    bed.start().await?;
    assert_eq!(bed.vm().ssh("cat kept").await?, "stopped");
    if bed.has_guest() {
        assert_eq!(bed.vm().ssh("cat /var/lib/stops").await?, "polite");
    }
    is_itself(bed).await
}

pub(super) async fn a_power_cut_keeps_what_was_synced(bed: &mut Bed) -> Result<()> {
    let vm = bed.vm.take().expect("a machine");
    vm.ssh("echo synced > kept; sync").await?;
    if bed.has_guest() && bed.backend.capabilities().disk_faults {
        writes_fail(&vm).await?;
    }
    let began = Instant::now();
    vm.power_cut().await?;
    assert_eq!(vm.state().await?, State::Stopped);
    assert!(began.elapsed() < Duration::from_secs(25), "the power cut waited for the guest");
    vm.power_cut().await?;
    drop(vm);
    bed.start().await?;
    assert_eq!(bed.vm().ssh("cat kept").await?, "synced");
    if bed.has_guest() {
        assert_eq!(
            bed.vm().ssh("cat /var/lib/stops").await?,
            "polite",
            "the power cut shut the guest down"
        );
    }
    is_itself(bed).await
}

/// Makes writes fail for a moment. Afterwards the guest's file system refuses writes until the guest boots again.
async fn writes_fail(vm: &Vm) -> Result<()> {
    let failing = vm.disk("root").write_errors().apply().await?;
    let error = vm.ssh("echo after > after && sync after").await.unwrap_err();
    assert!(error.output().is_some(), "{}", error.report());
    failing.heal().await
}

pub(super) async fn a_killed_monitor_is_noticed_and_named(bed: &mut Bed) -> Result<()> {
    let vm = bed.vm.take().expect("a machine");
    let monitor = monitor(vm.info().await?.holder_pid.expect("a holder"));
    let mut waiting = vm.command("sleep").arg("600").spawn().await?;
    // A handle that does not keep the machine hears of its end, too.
    let found = Vm::find(&bed.name)?;
    let mut also_waiting = found.command("sleep").arg("600").spawn().await?;
    let began = Instant::now();
    rustix::process::kill_process(monitor, rustix::process::Signal::KILL).unwrap();
    assert_eq!(also_waiting.wait().await.unwrap_err().kind(), ErrorKind::ConnectionLost);
    let lost = waiting.wait().await.unwrap_err();
    assert_eq!(lost.kind(), ErrorKind::ConnectionLost);
    assert!(began.elapsed() < Duration::from_secs(20), "the end was noticed late");
    // The fake's SSH server is part of the holder, which closes the connection before it knows the cause.
    let why = lost.report();
    assert!(why.contains("its monitor was killed by signal 9") || !bed.has_guest(), "{why}");
    until("the end", async || vm.state().await.is_ok_and(|state| state == State::Stopped)).await;
    let error = vm.connect(22).await.unwrap_err();
    assert!(began.elapsed() < Duration::from_secs(20), "the end was noticed late");
    for error in [error, vm.ssh("true").await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::NotRunning);
        let report = error.report();
        assert!(report.contains("its monitor was killed by signal 9"), "{report}");
    }
    bed.vm = Some(vm);
    Ok(())
}

pub(super) async fn a_stopped_one_refuses_calls_at_once(bed: &mut Bed) -> Result<()> {
    bed.vm().stop().await?;
    let vm = Vm::find(&bed.name)?;
    let info = vm.info().await?;
    assert_eq!((info.state, info.holder_pid.is_some()), (State::Stopped, false));
    let began = Instant::now();
    let can = bed.backend.capabilities();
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
    // The console of a stopped machine can still be read.
    assert!(!vm.console_log().await?.is_empty());
    Ok(())
}

pub(super) async fn a_destroyed_one_leaves_nothing(bed: &mut Bed) -> Result<()> {
    let vm = bed.vm.take().expect("a machine");
    let directory = vm.console_path().parent().unwrap().to_owned();
    assert!(directory.exists());
    // Two calls at the same time both succeed.
    let other = Vm::find(&bed.name)?;
    let asked = tokio::join!(vm.destroy(), other.destroy());
    asked.0?;
    asked.1?;
    vm.destroy().await?;
    assert!(!directory.exists());
    assert_eq!(Vm::find(&bed.name).unwrap_err().kind(), ErrorKind::NotFound);
    drop(vm);
    until("the holder's end", async || {
        !processes().iter().any(|process| process.line.contains(&bed.name))
    })
    .await;
    until("the cluster directory's end", async || !directory.parent().unwrap().exists()).await;
    Ok(())
}

/// The monitor, which is the holder's only child.
pub(crate) fn monitor(holder: u32) -> rustix::process::Pid {
    let mut children = processes()
        .into_iter()
        .filter(|process| process.parent == holder)
        .map(|process| process.pid);
    let monitor = children.next().expect("a monitor");
    assert_eq!(children.next(), None, "the holder has other children");
    rustix::process::Pid::from_raw(monitor.cast_signed()).unwrap()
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
