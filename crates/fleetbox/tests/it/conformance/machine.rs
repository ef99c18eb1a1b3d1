//! Scenarios for a running VM: its identity and size, pausing, the balloon and the clock.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use fleetbox::{ErrorKind, Result, State, Vm};

use super::fixtures::{CPUS, DISK_GIB, MEMORY_MIB};
use super::{boot_id, can, has_guest, until, until_within};
use crate::shared::Scenarios;

/// A guest that is not paused answers within this time.
const STANDS_STILL: Duration = Duration::from_secs(2);
/// A clock that stood still for this time is clearly wrong.
const STANDS_LONG: Duration = Duration::from_secs(5);
/// The time limit for the balloon. The guest gives up memory page by page, and an emulated one exits to the VMM for
/// each page.
const BALLOON_WAIT: Duration = Duration::from_mins(3);

#[fleetbox::test]
async fn on_one_fork(vm: &Vm) -> Result<()> {
    Scenarios::on(vm)
        .then(a_start_returns_what_was_asked_for)
        .then(a_start_of_a_running_one_joins_it)
        .then(the_console_has_what_the_guest_writes)
        .then(the_host_key_is_the_pinned_one)
        .then(the_user_has_the_name_and_sudo)
        .then(the_system_is_whole)
        .then(what_the_backend_or_the_machine_cannot_do_is_refused_at_once)
        .then(a_paused_one_stands_still_and_goes_on)
        .then(a_start_of_a_paused_one_resumes_it)
        .then(a_clock_jumps_both_ways)
        .run()
        .await
}

async fn a_start_returns_what_was_asked_for(vm: &Vm) -> Result<()> {
    assert_eq!(vm.state().await?, State::Running);
    let info = vm.info().await?;
    assert_eq!((info.name.as_str(), info.state), (vm.name(), State::Running));
    assert_eq!(std::net::IpAddr::V4(info.address), vm.address());
    assert_eq!((info.cpus, info.memory_mib, info.disk_gib), (2, crate::MEMORY_MIB, 20));
    assert_eq!(info.image, fleetbox::DEFAULT_IMAGE);
    assert_eq!(info.arch, fleetbox::Arch::host());
    let runs = super::ends::processes().iter().any(|process| Some(process.pid) == info.holder_pid);
    assert_eq!(runs, super::is_local());
    let listed: Vec<_> = fleetbox::list().await?.into_iter().flatten().collect();
    let listed = listed.iter().find(|listed| listed.name == vm.name()).expect("a row in the list");
    assert_eq!((listed.state, listed.address), (State::Running, info.address));
    Ok(())
}

async fn a_start_of_a_running_one_joins_it(vm: &Vm) -> Result<()> {
    let before = boot_id(vm).await?;
    let joined = Vm::start(vm.name()).await?;
    assert_eq!(joined.info().await?.holder_pid, vm.info().await?.holder_pid);
    assert_eq!(boot_id(&joined).await?, before);
    // The VM runs on without the second handle.
    joined.release().await;
    assert_eq!(vm.ssh("echo here").await?, "here");
    Ok(())
}

async fn the_console_has_what_the_guest_writes(vm: &Vm) -> Result<()> {
    needs!(has_guest(vm).await?, "guest");
    vm.ssh("echo written | sudo tee /dev/console").await?;
    vm.wait(fleetbox::wait::console("written")?).await?;
    let console = vm.console_log().await?;
    assert!(String::from_utf8_lossy(&console).contains("written"));
    assert!(!super::is_local() || std::fs::read(vm.console_path())?.starts_with(&console));
    Ok(())
}

async fn the_host_key_is_the_pinned_one(vm: &Vm) -> Result<()> {
    needs!(super::is_local(), "process on this host");
    let config = vm.ssh_config(Path::new("/usr/bin/fleetbox"))?;
    assert!(config.contains("StrictHostKeyChecking yes"), "{config}");
    let line = config.lines().find_map(|line| line.trim().strip_prefix("UserKnownHostsFile "));
    let known_hosts = std::fs::read_to_string(line.expect("the file").trim_matches('"'))?;
    let pinned: Vec<_> = known_hosts.split_whitespace().take(3).collect();
    assert_eq!(pinned[..2], [vm.name(), "ssh-ed25519"]);
    if has_guest(vm).await? {
        let keys = vm.ssh("sudo sh -c 'cat /etc/ssh/ssh_host_*_key.pub'").await?;
        assert!(keys.contains(pinned[2]), "{keys}");
        // A stock image has these, and SSH hardening roles expect them.
        let kinds: Vec<_> = keys.lines().filter_map(|line| line.split(' ').next()).collect();
        for kind in ["ecdsa-sha2-nistp256", "ssh-ed25519", "ssh-rsa"] {
            assert_eq!(kinds.iter().filter(|found| **found == kind).count(), 1, "{keys}");
        }
    }
    Ok(())
}

async fn the_user_has_the_name_and_sudo(vm: &Vm) -> Result<()> {
    assert_eq!(vm.ssh("hostname").await?, vm.label());
    assert_eq!(vm.ssh("echo $USER").await?, fleetbox::DEFAULT_USER);
    let home = vm.ssh("echo ~").await?;
    assert_eq!(vm.ssh("pwd").await?, home);
    assert_eq!(vm.command("echo").arg("root's").sudo().run().await?.stdout_text(), "root's");
    if has_guest(vm).await? {
        assert_eq!(vm.ssh("id -un").await?, vm.info().await?.user);
        assert_eq!(vm.command("id").arg("-u").sudo().run().await?.stdout_text(), "0");
    }
    Ok(())
}

async fn the_system_is_whole(vm: &Vm) -> Result<()> {
    needs!(has_guest(vm).await?, "guest");
    assert_eq!(vm.ssh("systemctl is-system-running --wait").await?, "running");
    // A deprecation or a warning would make this exit with 2.
    vm.ssh("sudo cloud-init status --wait --long").await?;
    assert!(vm.ssh("ip -6 route show default").await?.starts_with("default via "));
    Ok(())
}

/// This needs the VM of `fixtures`, whose sizes are not the defaults.
pub(super) async fn cpus_memory_and_disk_are_as_asked(vm: &Vm) -> Result<()> {
    let info = vm.info().await?;
    assert_eq!((info.cpus, info.memory_mib, info.disk_gib), (CPUS, MEMORY_MIB, DISK_GIB));
    needs!(has_guest(vm).await?, "guest");
    assert_eq!(vm.ssh("nproc").await?, CPUS.to_string());
    // The kernel and the firmware keep some memory for themselves.
    let total_mib = memory_mib(vm, "MemTotal").await?;
    assert!((MEMORY_MIB * 3 / 4..=MEMORY_MIB).contains(&total_mib), "{total_mib} MiB");
    let disk = vm.ssh("cat /sys/class/block/vda/size").await?;
    assert_eq!(
        disk,
        (u64::from(DISK_GIB) << 21).to_string(),
        "the disk's size in sectors of 512 bytes"
    );
    // The root file system fills the disk.
    let root_mib = number(&vm.ssh("df -BM --output=size / | tail -n 1").await?);
    assert!(root_mib > DISK_GIB * 1024 * 4 / 5, "{root_mib} MiB of {DISK_GIB} GiB");
    Ok(())
}

async fn a_paused_one_stands_still_and_goes_on(vm: &Vm) -> Result<()> {
    let boot = boot_id(vm).await?;
    // The guest counts, so that a pause can be seen.
    let ticking = "echo 0 > ticks; while sleep 0.1; do echo $(($(cat ticks) + 1)) > ticks.new && \
                   mv ticks.new ticks; done";
    let ticker = vm.shell(ticking).spawn().await?;
    until("the first tick", async || vm.ssh("cat ticks").await.is_ok_and(|t| t != "0")).await;
    vm.pause().await?;
    vm.pause().await?;
    assert_eq!(vm.state().await?, State::Paused);
    let mut late = Box::pin(vm.ssh("cat ticks"));
    let waited = tokio::time::timeout(STANDS_STILL, &mut late).await;
    assert!(waited.is_err(), "a paused guest answered: {waited:?}");
    vm.resume().await?;
    vm.resume().await?;
    assert_eq!(vm.state().await?, State::Running);
    // The guest now answers the command that was sent during the pause.
    let ticks = number(&late.await?);
    until("the next tick", async || vm.ssh("cat ticks").await.is_ok_and(|t| number(&t) > ticks))
        .await;
    drop(ticker);
    assert_eq!(boot_id(vm).await?, boot);
    Ok(())
}

#[fleetbox::test(with = super::shapes::lean)]
async fn a_plan_needs_no_answer_of_a_guest_and_leaves_its_clock_right(vm: &Vm) -> Result<()> {
    needs!(can(vm).await?.clock, "clock");
    let before_s = lead_s(vm).await?;
    // Once the clock has jumped, all Python stands still until the VM has been paused.
    let stall = "now=$(date +%s); echo; until [ $(date +%s) -gt $((now + 3000)) ]; do sleep 0.2; done; \
                 pkill -STOP -f '[m]onotonic'; read -r _; pkill -CONT -f '[m]onotonic'";
    let mut stall = vm.shell(stall).sudo().stdin(fleetbox::Stdio::Piped).spawn().await?;
    tokio::io::AsyncReadExt::read_u8(stall.stdout.as_mut().unwrap()).await?;
    let input = std::sync::Mutex::new(stall.stdin.take());
    let plan = "0s +4s clock vm --by 1h\n4s +3s pause vm\n7s +3s pause vm".parse()?;
    let go_on = move |event: &fleetbox::PlanEvent| {
        if matches!(event, fleetbox::PlanEvent::Healed { step, .. } if step.at.as_secs() == 7) {
            input.lock().unwrap().take();
        }
    };
    let report = vm.cluster()?.run_plan_with(&plan, go_on).await?;
    assert!(report.outcomes[2].delay() < Duration::from_secs(20), "{report:?}");
    let moved_s = lead_s(vm).await? - before_s;
    assert!(moved_s.abs() < 3.0, "the clock is off by {moved_s} s after the plan");
    Ok(())
}

#[fleetbox::test]
async fn a_fork_has_its_timers_although_all_python_is_killed(vm: &Vm) -> Result<()> {
    needs!(has_guest(vm).await?, "guest");
    vm.ssh("sudo pkill -KILL python; true").await?;
    vm.wait(fleetbox::wait::command("systemctl is-active apt-daily.timer").succeeds()).await
}

/// How far the guest's clock is ahead of the host's, in seconds, from the quickest of several answers.
async fn lead_s(vm: &Vm) -> Result<f64> {
    let now_s = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
    let mut quickest = (f64::MAX, 0.0);
    for _ in 0..5 {
        let began = now_s();
        let guest: f64 = vm.ssh("date +%s.%N").await?.parse().unwrap();
        let took = now_s() - began;
        if took < quickest.0 {
            quickest = (took, guest - began - took / 2.0);
        }
    }
    Ok(quickest.1)
}

async fn a_start_of_a_paused_one_resumes_it(vm: &Vm) -> Result<()> {
    vm.pause().await?;
    let joined = Vm::start(vm.name()).await?;
    assert_eq!(joined.state().await?, State::Running);
    assert_eq!(joined.ssh("echo here").await?, "here");
    Ok(())
}

async fn what_the_backend_or_the_machine_cannot_do_is_refused_at_once(vm: &Vm) -> Result<()> {
    use ErrorKind::{InvalidSpec, Unsupported};
    let can = can(vm).await?;
    let began = Instant::now();
    let too_large = vm.set_balloon_mib(crate::MEMORY_MIB - 64).await;
    let mut refusals = vec![
        (too_large, if can.balloon { InvalidSpec } else { Unsupported }),
        (vm.clock_jump(i64::MIN).await, InvalidSpec),
        (vm.disk("root").apply().await.map(drop), InvalidSpec),
    ];
    if !can.clock {
        refusals.push((vm.clock_jump(1000).await, Unsupported));
    }
    if !can.disk_fill {
        refusals.push((vm.fill_disk(0).await, Unsupported));
    }
    if !can.disk_faults {
        refusals.push((vm.disk("root").iops(1000).apply().await.map(drop), Unsupported));
    }
    if !can.unplug {
        refusals.push((vm.unplug("main").await.map(drop), Unsupported));
    }
    if !can.hot_plug {
        refusals.push((vm.attach_nic("main").await.map(drop), Unsupported));
    }
    assert!(began.elapsed() < Duration::from_secs(5), "a refusal was not the first step");
    for (refused, kind) in refusals {
        let error = refused.unwrap_err();
        assert!(error.kind() == kind && error.hint_text().is_some(), "{}", error.report());
    }
    assert_eq!(vm.ssh("echo here").await?, "here");
    Ok(())
}

async fn a_clock_jumps_both_ways(vm: &Vm) -> Result<()> {
    const HOUR_MS: i64 = 3_600_000;
    needs!(can(vm).await?.clock, "clock");
    // How far the wall clock is ahead of the monotonic one, in milliseconds. Of several readings the quickest counts,
    // because a busy guest may stand still between two clocks.
    let ahead_ms = async || -> Result<i64> {
        let script = "import time\n\
            def read():\n    began = time.monotonic()\n    wall = time.time()\n    \
            return time.monotonic() - began, wall - began\n\
            print(round(min(read() for _ in range(20))[1] * 1000))";
        let ran = vm.command("python3").args(["-c", script]).run().await?;
        Ok(ran.stdout_text().trim().parse().unwrap())
    };
    for jump_ms in [HOUR_MS + 250, -2 * HOUR_MS, HOUR_MS - 250] {
        let before_ms = ahead_ms().await?;
        vm.clock_jump(jump_ms).await?;
        let jumped_ms = ahead_ms().await? - before_ms;
        assert!((jumped_ms - jump_ms).abs() < 200, "{jumped_ms} ms of {jump_ms} ms");
    }
    Ok(())
}

/// A line of the guest's meminfo.
async fn memory_mib(vm: &Vm, key: &str) -> Result<u32> {
    let line = vm.command("grep").arg(format!("^{key}:")).arg("/proc/meminfo").run().await?;
    Ok(number(&line.stdout_text()) / 1024)
}

/// The number in the text.
fn number(text: &str) -> u32 {
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    digits.parse().unwrap_or_else(|e| panic!("no number in {text:?}: {e}"))
}

mod slow {
    use super::*;

    #[fleetbox::test]
    async fn a_balloon_takes_memory_gives_it_back_and_leaves_the_snapshot_whole(
        saved: &Vm,
    ) -> Result<()> {
        const TAKEN_MIB: u32 = 256;
        needs!(can(saved).await?.balloon, "balloon");
        // If the balloon damages a snapshot, it must not be the golden snapshot of other tests.
        let snapshot = saved.snapshot(&crate::unique("snap")).await?;
        saved.destroy().await?;
        let vm = &snapshot.fork(crate::unique("fork"))?.ephemeral(true).start().await?;
        let before_mib = memory_mib(vm, "MemTotal").await?;
        vm.set_balloon_mib(TAKEN_MIB).await?;
        until_within(BALLOON_WAIT, "the balloon's growth", async || {
            memory_mib(vm, "MemTotal").await.is_ok_and(|mib| mib + TAKEN_MIB <= before_mib)
        })
        .await;
        vm.set_balloon_mib(0).await?;
        until_within(BALLOON_WAIT, "the balloon's end", async || {
            memory_mib(vm, "MemTotal").await.is_ok_and(|mib| mib == before_mib)
        })
        .await;
        if crate::conformance::is_local() {
            let log = std::fs::read_to_string(vm.console_path().with_file_name("vmm.log"))?;
            assert!(log.lines().count() < 20 && !log.contains("deprecated"), "{log:.4000}");
        }
        // A snapshot whose memory has changed is refused.
        vm.revert().await?;
        vm.destroy().await?;
        snapshot.remove()
    }

    /// The clock had jumped before the pause, and still has the jump afterwards.
    #[fleetbox::test]
    async fn a_paused_one_has_the_right_clock_again(vm: &Vm) -> Result<()> {
        const JUMP_MS: i64 = -60_000;
        needs!(can(vm).await?.clock, "clock");
        vm.clock_jump(JUMP_MS).await?;
        let before_s = lead_s(vm).await?;
        vm.pause().await?;
        tokio::time::sleep(STANDS_LONG).await;
        vm.resume().await?;
        let moved_s = lead_s(vm).await? - before_s;
        assert!(moved_s.abs() < 1.0, "the clock is off by {moved_s} s after a pause");
        Ok(())
    }
}
