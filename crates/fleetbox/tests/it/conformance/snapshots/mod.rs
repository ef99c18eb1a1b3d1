//! Scenarios for the guarantees of snapshots, forks and warm starts.

mod memory;

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use fleetbox::{Cluster, Egress, ErrorKind, Result, Snapshot, Stdio, Vm};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::net_faults::{HOST, connecting, host_service};
use super::shapes::stock;
use super::{boot_id, booted, has_guest, until, until_within};
use crate::{require, unique};

/// The most by which a guest's clock may differ from the host's.
const CLOCK_OFF_MAX_MS: i128 = 50;
/// The clock is read after this time, because a clock that was set correctly but stands still would be right before.
const CLOCK_GOES_ON: Duration = Duration::from_secs(1);
/// The time limit for a restored guest to finish its work after the restore.
const SETTLED: Duration = Duration::from_mins(2);
/// The guest's helper restarts journald. Until the helper has ended, journalctl must always get an answer.
const ASK_JOURNALD: &str =
    "while pgrep -f '[p]ython3 -I -S'; do sudo journalctl --sync || exit; done";
/// Until the helper has ended, nothing may interrupt a user's process. Python's own wrapper would hide an `EINTR`.
const SLEEP_IN_EPOLL: &str = r#"python3 -c '
import ctypes, subprocess, sys, threading
libc = ctypes.CDLL(None)
def sleep():
    libc.epoll_wait(libc.epoll_create(1), ctypes.create_string_buffer(64), 1, -1)
sleeper = threading.Thread(target=sleep, daemon=True)
sleeper.start()
while subprocess.call(["pgrep", "-f", "[p]ython3 -I -S"]) == 0:
    sleeper.join(1)
sys.exit(0 if sleeper.is_alive() else "epoll_wait was interrupted")'"#;
/// Makes journald take as long to start as it does on an overloaded host.
const SLOW_JOURNALD: &str = r"set -e
mkdir -p /run/systemd/system/systemd-journald.service.d
printf '[Service]\nExecStartPre=sleep 6\n' >/run/systemd/system/systemd-journald.service.d/slow.conf
systemctl daemon-reload";

/// Prints the guest's addresses, IPv4 first.
const ADDRESSES: &str = "echo $(ip -o addr show scope global | awk '{print $4}')";

/// The properties that tell one VM from another.
async fn identity(vm: &Vm) -> Result<Vec<String>> {
    let line = "hostname; cat /etc/machine-id; cut -d ' ' -f 2 /etc/ssh/ssh_host_ed25519_key.pub; \
                head -c 1048576 /dev/urandom | sha256sum";
    Ok(vm.ssh(line).await?.lines().map(str::to_owned).collect())
}

#[fleetbox::test]
async fn two_of_one_golden_snapshot_are_two(first: Vm) -> Result<()> {
    let second = stock(Vm::builder(unique("fork"))).start().await?;
    assert!(!booted(&first) && !booted(&second), "a warm start booted");
    if has_guest(&first).await? {
        assert_eq!(boot_id(&first).await?, boot_id(&second).await?, "one of them has booted");
        tokio::try_join!(first.ssh(ASK_JOURNALD), second.ssh(SLEEP_IN_EPOLL))?;
        let (one, other) = tokio::try_join!(identity(&first), identity(&second))?;
        assert_eq!((one[0].as_str(), other[0].as_str()), (first.label(), second.name()));
        for (what, (one, other)) in
            ["host name", "machine-id", "host key", "randomness"].iter().zip(one.iter().zip(&other))
        {
            assert_ne!(one, other, "{what}");
        }
        for vm in [&first, &second] {
            its_clock_is_right(vm).await?;
            is_whole(vm).await?;
        }
        a_saved_session_outlasts_the_helpers_work(&first, &second).await?;
    }
    second.destroy().await
}

/// systemd stops a user's manager ten seconds after that user's last session. On a slow host, a fork's first login
/// comes later than that, and starting the manager again costs more than everything else. So a session from before the
/// save must last until the helper has done its work, which includes the restart of journald.
async fn a_saved_session_outlasts_the_helpers_work(first: &Vm, second: &Vm) -> Result<()> {
    // While journald is down, systemd logs through the kernel, and those entries have no `_PID`.
    let entries = "sudo journalctl -q -o short-monotonic --no-hostname -t systemd";
    let (one, other) = tokio::try_join!(first.ssh(entries), second.ssh(entries))?;
    // The entries that both forks have are those from before the save.
    let saved = one.lines().zip(other.lines()).take_while(|(one, other)| one == other);
    let mut saved_logins = saved.filter(|(entry, _)| entry.contains("Started session-")).peekable();
    assert!(saved_logins.peek().is_some(), "{one}\n\n{other}");
    let (during_the_work, _) =
        one.rsplit_once("systemd-journald.service: Deactivated").expect(&one);
    let outlasts = |(entry, _): (&str, &str)| {
        let scope = entry.split(' ').find(|word| word.starts_with("session-")).unwrap();
        !during_the_work.contains(&format!("{scope}: Deactivated"))
    };
    assert!(saved_logins.any(outlasts), "{one}");
    Ok(())
}

async fn its_clock_is_right(vm: &Vm) -> Result<()> {
    let (off_ms, took_ms) = clock_off_ms(vm).await?;
    let said = format!("{}: the clock is off by {off_ms} ms, read within {took_ms} ms", vm.name());
    // The guest read its clock at an unknown moment within `took_ms`.
    assert!(off_ms.abs() <= CLOCK_OFF_MAX_MS + took_ms / 2, "{said}");
    Ok(())
}

/// The difference between the guest's clock and the host's, and the time it took to read the clock: the quickest of
/// several readings.
async fn clock_off_ms(vm: &Vm) -> Result<(i128, i128)> {
    let mut child = vm
        .command("sh")
        .args(["-c", "while read -r _; do date +%s%N; done"])
        .stdin(Stdio::Piped)
        .stdout(Stdio::Piped)
        .spawn()
        .await?;
    let mut asks = child.stdin.take().unwrap();
    let mut answers = BufReader::new(child.stdout.take().unwrap()).lines();
    let now = || {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        i128::try_from(since.as_nanos()).unwrap()
    };
    let began = Instant::now();
    let mut best = (i128::MAX, 0);
    let mut left = 20;
    while left > 0 {
        let before = now();
        asks.write_all(b"\n").await.unwrap();
        let there: i128 = answers.next_line().await.unwrap().unwrap().parse().unwrap();
        let after = now();
        if began.elapsed() >= CLOCK_GOES_ON {
            best = best.min((after - before, there - i128::midpoint(before, after)));
            left -= 1;
        }
    }
    drop(asks);
    drop(child.wait().await?);
    Ok((best.1 / 1_000_000, best.0 / 1_000_000))
}

/// Checks that the system is like one that was booted: no unit failed, fleetbox's helper has ended, and logs and timers
/// work.
async fn is_whole(vm: &Vm) -> Result<()> {
    assert_eq!(vm.ssh("systemctl is-system-running; true").await?, "running");
    helper_has_ended(vm).await;
    let timers = "systemctl list-timers --no-legend | wc -l";
    let timed = async || vm.ssh(timers).await.is_ok_and(|n| n.parse::<u32>().unwrap() > 0);
    until_within(SETTLED, "timers", timed).await;
    // Only the cluster's name server knows this name.
    vm.ssh("getent hosts host.fleetbox.internal").await?;
    vm.ssh("logger -t conformance noted").await?;
    let log = "sudo journalctl -q -t conformance | grep -c noted";
    let logged = async || vm.ssh(log).await.is_ok_and(|n| n == "1");
    until_within(SETTLED, "an entry in the journal", logged).await;
    Ok(())
}

async fn helper_has_ended(vm: &Vm) {
    let quiet = async || vm.ssh("! pgrep -f '[p]ython3 -I -S'").await.is_ok();
    until_within(SETTLED, "the end of what waited in the guest", quiet).await;
}

/// The addresses that the member must have. They end in the same digits.
fn both(vm: &Vm) -> String {
    let four = vm.address().to_string();
    let last = four.rsplit('.').next().unwrap_or_default();
    format!("{four}/24 fdc5:2eca:8db9::{last}/64")
}

#[fleetbox::test(vms = 2)]
async fn a_cluster_of_one_golden_snapshot_has_its_addresses(cluster: Cluster) -> Result<()> {
    let vms = cluster.vms();
    assert_ne!(vms[0].address(), vms[1].address());
    if has_guest(&vms[0]).await? {
        for vm in &vms {
            let addresses = vm.ssh(ADDRESSES).await?;
            assert_eq!(addresses, both(vm), "{}", vm.name());
        }
        let mac = "cat /sys/class/net/[!l]*/address";
        assert_ne!(vms[0].ssh(mac).await?, vms[1].ssh(mac).await?);
        let local = "grep -v ' lo$' /proc/net/if_inet6 | grep -o '^fe80[0-9a-f]*'";
        assert_ne!(vms[0].ssh(local).await?, vms[1].ssh(local).await?);
        for (from, to) in [(0, 1), (1, 0)] {
            vms[from].command("ping").args(["-c", "1", "-W", "20", vms[to].name()]).run().await?;
        }
        is_whole(&vms[1]).await?;
        // The guest's network service must configure the new address, not the saved one.
        vms[1]
            .ssh("sudo networkctl reconfigure $(ip -o route get 10.213.77.1 | cut -d ' ' -f 3)")
            .await?;
        until("its address", async || vms[1].ssh("true").await.is_ok()).await;
        let addresses = vms[1].ssh(ADDRESSES).await?;
        assert_eq!(addresses, both(&vms[1]));
    }
    Ok(())
}

#[tokio::test]
async fn a_fork_goes_on_where_it_was_saved() -> Result<()> {
    let snapshot = unique("snap");
    let port = host_service();
    let started = stock(Vm::builder(unique("saved"))).egress(Egress::Deny).host_port(port).start();
    let Some(vm) = require::started(started.await)? else { return Ok(()) };
    vm.ssh("echo before > file").await?;
    if has_guest(&vm).await? {
        vm.ssh("sudo systemd-run -q --unit lasting sleep infinity").await?;
    }
    let saved = vm.snapshot(&snapshot).await?;
    assert_eq!((saved.name(), saved.members()), (snapshot.as_str(), vec![vm.name()]));
    vm.ssh("echo after > file").await?;
    let first = unique("fork");
    let second = unique("fork");
    let forks = tokio::try_join!(
        saved.fork(&first)?.ephemeral(true).start(),
        Snapshot::find(&snapshot)?
            .fork(&second)?
            .host_port(80)
            .egress(Egress::only([HOST]))
            .ephemeral(true)
            .start(),
    )?;
    assert_eq!(forks.0.info().await?.host_ports, [port]);
    assert_eq!(forks.1.info().await?.host_ports, [80, port]);
    if has_guest(&vm).await? {
        assert_eq!(connecting(&forks.0, HOST, port).await?, "ConnectionRefusedError");
        assert_eq!(connecting(&forks.1, HOST, port).await?, "the host");
    }
    for fork in [&forks.0, &forks.1] {
        assert_eq!(fork.ssh("cat file").await?, "before");
        assert_eq!(fork.ssh("hostname").await?, fork.name());
        if has_guest(&vm).await? {
            assert_eq!(fork.ssh("systemctl is-active lasting").await?, "active");
            // The SSH connection that was open when the VM was saved is gone.
            let open = "ss -Htn state established sport = :22 | wc -l";
            assert_eq!(fork.ssh(open).await?, "1");
            its_clock_is_right(fork).await?;
            is_whole(fork).await?;
        }
    }
    assert_eq!(vm.ssh("cat file").await?, "after");
    if has_guest(&vm).await? {
        let pid = "systemctl show -P MainPID lasting";
        assert_eq!(vm.ssh(pid).await?, forks.0.ssh(pid).await?, "the fork has another process");
        is_whole(&vm).await?;
    }
    let refused = saved.remove().unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Conflict, "{}", refused.report());
    tokio::try_join!(forks.0.destroy(), forks.1.destroy(), vm.destroy())?;
    saved.remove()?;
    assert_eq!(Snapshot::find(&snapshot).unwrap_err().kind(), ErrorKind::NotFound);
    Ok(())
}

#[fleetbox::test]
async fn a_reverted_one_is_as_it_was(vm: Vm) -> Result<()> {
    let snapshot = unique("snap");
    vm.ssh("echo before > file && sync").await?;
    let id = vm.ssh("cat /etc/machine-id").await?;
    if has_guest(&vm).await? {
        vm.shell(SLOW_JOURNALD).sudo().run().await?;
    }
    let saved = vm.snapshot(&snapshot).await?;
    let forwarded = vm.forward(22).await?;
    for _ in 0..2 {
        vm.ssh("echo after > file && sync").await?;
        vm.revert().await?;
        let mut sshd = tokio::net::TcpStream::connect(forwarded).await?;
        assert_eq!(tokio::io::AsyncReadExt::read_u8(&mut sshd).await?, b'S');
        assert_eq!(vm.ssh("cat file").await?, "before");
        assert_eq!(vm.ssh("hostname").await?, vm.label());
        assert_eq!(vm.ssh("cat /etc/machine-id").await?, id);
    }
    if has_guest(&vm).await? {
        vm.ssh(ASK_JOURNALD).await?;
        its_clock_is_right(&vm).await?;
        is_whole(&vm).await?;
    }
    // The disk is based on the first snapshot now, so a second one needs that layer, too.
    let second = vm.snapshot(&unique("snap")).await?;
    vm.revert().await?;
    let read =
        if has_guest(&vm).await? { "dd if=file iflag=direct status=none" } else { "cat file" };
    assert_eq!(vm.ssh(read).await?, "before");
    vm.destroy().await?;
    second.remove()?;
    saved.remove()
}

/// An echo server. Writes a line for each connection.
const SERVER: &str = "import socket\n\
    s = socket.create_server(('', 7777))\n\
    while True:\n \
     c, _ = s.accept()\n \
     print('call', file=open('/tmp/calls', 'a'), flush=True)\n \
     while data := c.recv(100): c.sendall(data)\n";
/// Counts the answers on one connection.
const CLIENT: &str = "import socket, sys, time\n\
    c = socket.create_connection((sys.argv[1], 7777))\n\
    for n in range(1 << 30):\n \
     c.sendall(b'x')\n \
     assert c.recv(1) == b'x'\n \
     open('/tmp/count', 'w').write(str(n))\n \
     time.sleep(0.05)\n";

async fn count(vm: &Vm) -> u64 {
    vm.ssh("cat /tmp/count").await.ok().and_then(|count| count.parse().ok()).unwrap_or(0)
}

#[fleetbox::test(with = |vm| vm.ephemeral(false))]
async fn what_cannot_be_is_refused(vm: Vm) -> Result<()> {
    let kind = |refused: fleetbox::Error| refused.kind();
    let snapshot = unique("snap");
    assert_eq!(kind(vm.snapshot("No name").await.unwrap_err()), ErrorKind::InvalidName);
    assert_eq!(kind(vm.revert().await.unwrap_err()), ErrorKind::NotFound);
    if has_guest(&vm).await? {
        // The copy of the memory has begun by the time that this fails, and must not hinder the next save.
        vm.ssh("sudo ln -s /bin/false /usr/local/bin/python3").await?;
        assert_eq!(kind(vm.snapshot(&snapshot).await.unwrap_err()), ErrorKind::Unsupported);
        vm.ssh("sudo rm /usr/local/bin/python3").await?;
    }
    let saved = vm.snapshot(&snapshot).await?;
    assert_eq!(kind(vm.snapshot(&snapshot).await.unwrap_err()), ErrorKind::Conflict);
    let resized = saved.fork(unique("resized"))?.memory_mib(crate::MEMORY_MIB * 2).start().await;
    assert_eq!(kind(resized.unwrap_err()), ErrorKind::InvalidSpec);
    vm.stop_within(Duration::ZERO).await?;
    let stopped = Vm::find(vm.name())?;
    assert_eq!(kind(stopped.snapshot("late").await.unwrap_err()), ErrorKind::NotRunning);
    assert_eq!(kind(stopped.revert().await.unwrap_err()), ErrorKind::NotRunning);
    assert_eq!(kind(Snapshot::find("never").unwrap_err()), ErrorKind::NotFound);
    stopped.destroy().await?;
    saved.remove()
}

mod slow {
    use super::*;

    #[fleetbox::test]
    async fn a_boot_with_caches_leaves_the_same_system(first: Vm) -> Result<()> {
        needs!(has_guest(&first).await?, "guest");
        needs!(
            first.ssh("sudo sh -c 'ls /var/cache/apparmor/*/*'").await.is_ok(),
            "guest with AppArmor"
        );
        let other_size = stock(Vm::builder(unique("cached"))).memory_mib(crate::MEMORY_MIB + 16);
        let second = other_size.start().await?;
        let system = async |vm: &Vm| {
            let mut describe = vm.command("sh");
            describe.args(["-c", include_str!("../../guest/boot_caches.sh")]).sudo();
            describe.run().await.map(|output| output.stdout_text())
        };
        assert_eq!(system(&first).await?, system(&second).await?);
        // systemd remounts the root once, and the initrd twice more if it installs caches.
        assert_eq!(second.ssh("sudo dmesg | grep -c re-mounted").await?, "3");
        second.destroy().await
    }

    #[tokio::test]
    async fn a_formed_cluster_goes_on_elsewhere() -> Result<()> {
        let name = unique("formed");
        let other = unique("other");
        let snapshot = unique("snap");
        let started = Cluster::builder(&name).size(2).every(stock).start().await;
        let Some(cluster) = require::started(started)? else { return Ok(()) };
        let vms = cluster.vms();
        if has_guest(&vms[0]).await? {
            let run = ["-q", "--unit", "talk", "python3", "-c"];
            vms[0].command("systemd-run").args(run).arg(SERVER).sudo().run().await?;
            let client =
                ["-q", "--unit", "talk", "-p", "Restart=on-failure", "python3", "-c", CLIENT];
            vms[1].command("systemd-run").args(client).arg(vms[0].name()).sudo().run().await?;
            until("a conversation", async || count(&vms[1]).await > 3).await;
            helper_has_ended(&vms[1]).await;
            vms[1]
                .ssh("sudo systemd-run -q sh -c 'exec ip monitor address >/tmp/addresses'")
                .await?;
        }
        let saved = cluster.snapshot(&snapshot).await?;
        assert_eq!(saved.cluster(), Some(name.as_str()));
        let forked = saved.fork_cluster(&other)?.every(|vm| vm.ephemeral(true)).start().await?;
        let copies = forked.vms();
        let names: Vec<String> = copies.iter().map(|vm| vm.name().to_owned()).collect();
        assert_eq!(names, [format!("{other}-1"), format!("{other}-2")]);
        for (vm, copy) in vms.iter().zip(&copies) {
            assert_eq!(vm.address(), copy.address());
            assert_eq!(copy.ssh("hostname").await?, copy.name());
        }
        if has_guest(&vms[0]).await? {
            for cluster in [&copies, &vms] {
                let before = count(&cluster[1]).await;
                until("more of it", async || count(&cluster[1]).await > before + 3).await;
                assert_eq!(
                    cluster[0].ssh("wc -l < /tmp/calls").await?,
                    "1",
                    "the client connected again"
                );
            }
            // The second member changed its address at its warm start. Its fork must not lose that address for a moment.
            helper_has_ended(&copies[1]).await;
            let changes = copies[1].ssh("cat /tmp/addresses").await?;
            assert!(!changes.contains("Deleted"), "{changes}");
            // The forked members reach each other by their saved names and by their new ones.
            for name in [vms[0].name(), copies[0].name()] {
                copies[1].command("ping").args(["-c", "1", "-W", "20", name]).run().await?;
            }
        }
        tokio::try_join!(cluster.destroy(), forked.destroy())?;
        saved.remove()
    }
}
