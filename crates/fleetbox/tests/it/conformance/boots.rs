//! Scenarios that reboot a fork. A boot is slow, so each scenario checks everything that must survive it. The VM is the
//! second member of a cluster, so its address and NIC differ from its golden snapshot's.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use fleetbox::testing::Test;
use fleetbox::{Backend, Cluster, Result, State, Vm};
use tokio::net::TcpStream;

use super::clusters::{forgets, greets, members_reach_each_other_by_name, reaches};
use super::fixtures::{HostFiles, full, nobody_writes_to_it, word};
use super::shapes::{available, stock};
use super::{boot_id, booted, can, has_guest, until};

/// Installs a copy of the newest kernel as the default of a new menu, as an upgrade does. Leaves a line in the journal,
/// and a unit that records a polite shutdown.
const PREPARE: &str = r#"set -e
version=$(ls /boot | sed -n 's/^vmlinuz-//p' | sort -V | tail -n 1)
cp "/boot/vmlinuz-$version" "/boot/vmlinuz-$version-copy"
mkdir -p /boot/grub /var/log/journal
cat >/boot/grub/grub.cfg <<END
set default="new"
menuentry 'old' --id old {
    linux /boot/vmlinuz-$version ro
    initrd /boot/initrd.img-$version
}
menuentry 'new' --id new {
    linux /boot/vmlinuz-$version-copy ro fleetbox.mark=new
    initrd /boot/initrd.img-$version
}
END
systemd-run -q --unit stops --remain-after-exit -p 'ExecStop=/bin/sh -c "touch /var/lib/polite; sync"' true
logger -t boots noted
journalctl --flush
journalctl --sync"#;

/// Makes correct and broken changes, all of which a first boot would undo.
const RECONFIGURE: &str = r"set -e
echo '127.0.1.1 db1.example.test' >>/etc/hosts
usermod --password '$6$salt$hash' fleetbox
echo 'fleetbox ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/site
rm /etc/sudoers.d/90-cloud-init-users /etc/ssh/ssh_host_rsa_key
sed -i 's/fdc5:2eca:8db9::1$/fdc5:2eca:8db9::254/' /etc/netplan/* /etc/systemd/network/* 2>/dev/null || true
grep -rq 8db9::254 /etc/netplan /etc/systemd/network";
/// Prints what [`RECONFIGURE`] has changed. A fork's first boot does replace the MAC address in its network file.
const CONFIGURATION: &str = r"cat /etc/hosts /etc/ssh/ssh_host_ecdsa_key.pub
grep fleetbox /etc/shadow
ls /etc/sudoers.d /etc/ssh
cat /etc/netplan/* /etc/systemd/network/* 2>/dev/null | grep -iv macaddress";

/// What a VM was before its boot.
struct Before {
    boot_id: String,
    machine_id: String,
    address: IpAddr,
    created_at: String,
    /// Empty without a real guest.
    configuration: String,
}

impl Before {
    /// Writes and syncs all that must outlast the boot.
    async fn of(vm: &Vm) -> Result<Self> {
        let mut configuration = String::new();
        if has_guest(vm).await? {
            configuration =
                as_root(vm, &[PREPARE, RECONFIGURE, "set +e", CONFIGURATION].join("\n")).await?;
        }
        Ok(Self {
            configuration,
            boot_id: boot_id(vm).await?,
            machine_id: vm.ssh("echo kept > kept; sync; cat /etc/machine-id").await?,
            address: vm.address(),
            created_at: vm.info().await?.created_at,
        })
    }

    /// Checks identity, disk, kernel and journal, and whether the guest was shut down.
    async fn outlasts(&self, vm: &Vm, was_polite: bool) -> Result<()> {
        let info = vm.info().await?;
        assert_eq!((info.state, &info.created_at), (State::Running, &self.created_at));
        assert_eq!(vm.address(), self.address);
        assert_ne!(boot_id(vm).await?, self.boot_id);
        // The login itself checks that the host key is the same.
        let found = vm.ssh("hostname; cat kept /etc/machine-id").await?;
        assert_eq!(found, format!("node-2\nkept\n{}", self.machine_id));
        if has_guest(vm).await? {
            assert_eq!(as_root(vm, CONFIGURATION).await?, self.configuration);
            let route = vm.ssh("ip -6 route show default").await?;
            assert!(route.contains("::254 "), "the wrong gateway was repaired: {route}");
            assert_eq!(vm.ssh("systemctl is-system-running --wait").await?, "running");
            let arguments = vm.ssh("cat /proc/cmdline").await?;
            assert!(arguments.contains("fleetbox.mark=new"), "not the default kernel: {arguments}");
            assert_eq!(vm.ssh("sudo journalctl -q --boot=-1 -t boots -o cat").await?, "noted");
            assert_eq!(vm.ssh("test -e /var/lib/polite").await.is_ok(), was_polite);
        }
        Ok(())
    }
}

/// Checks that a VM of [`on_pair`] has mounted its fixtures again, with this word in them.
async fn has_its_fixtures(vm: &Vm, expected_word: &str) -> Result<()> {
    assert_eq!(word(vm).await?, expected_word);
    if has_guest(vm).await? {
        nobody_writes_to_it(vm).await?;
        assert_eq!(vm.ssh("grep -c ^LABEL=fleetbox /etc/fstab").await?, "5");
        let drive = "systemctl show --value -p JobRunningTimeoutUSec /dev/disk/by-label/fleetbox-0";
        assert_eq!(vm.ssh(drive).await?, "15min", "a slow udev would end the boot");
    }
    Ok(())
}

async fn as_root(vm: &Vm, script: &str) -> Result<String> {
    Ok(vm.command("sh").args(["-c", script]).sudo().run().await?.stdout_text())
}

/// Runs a scenario with two VMs that have fixtures, and that stay when they stop.
fn on_pair(name: &str, body: impl AsyncFnOnce(&Cluster, &HostFiles) -> Result<()>) -> Result<()> {
    let files = HostFiles::new();
    let is_durable = name == "power_cut" && available().disk_loss;
    let test = files.test(&format!("boots::{name}"), full).vms(2);
    test.vm(move |vm| vm.ephemeral(false).durable(is_durable)).run(async |nodes: Cluster| {
        assert_eq!(word(&nodes[1]).await?, "first");
        body(&nodes, &files).await
    })
}

/// Reboots the second member.
async fn reboots(nodes: &Cluster) -> Result<()> {
    let vm = &nodes[1];
    let before = Before::of(vm).await?;
    let holder = vm.info().await?.holder_pid;
    let console = vm.console_log().await?;
    if has_guest(vm).await? {
        // Ubuntu's console is as quiet.
        vm.ssh("sudo dmesg --console-level 4").await?;
    }
    vm.ssh("echo unsynced > unsynced").await?;
    let (sender, events) = std::sync::mpsc::channel();
    vm.on_progress(move |event| drop(sender.send(format!("{event:?}"))));
    vm.reboot().await?;
    let events: String = events.try_iter().collect();
    assert!(
        events.ends_with("Ready") && (events.contains("CloudInit") || !has_guest(vm).await?),
        "{events}"
    );
    assert!(vm.console_log().await?.starts_with(&console), "the reboot has erased the console");
    assert_eq!(vm.info().await?.holder_pid, holder);
    assert_eq!(vm.ssh("cat unsynced").await?, "unsynced");
    before.outlasts(vm, true).await?;
    greets(&nodes[0], &["node-2"]).await
}

/// This does all that the README's example does, on forks of the same golden snapshot.
#[test]
fn a_reboot_keeps_all_and_the_console() -> Result<()> {
    let test = Test::new("conformance::boots::reboot").vms(2).vm(stock);
    test.run(async |nodes: Cluster| reboots(&nodes).await)
}

#[test]
fn a_power_cut_takes_one_alone_and_keeps_only_what_was_synced() -> Result<()> {
    on_pair("power_cut", async |nodes, _| {
        let first = &nodes[0];
        let vm = &nodes[1].clone();
        if has_guest(vm).await? {
            members_reach_each_other_by_name(nodes).await?;
            // Otherwise the file system flushes every five seconds.
            vm.ssh("sudo mount -o remount,commit=600 /").await?;
        }
        let before = Before::of(vm).await?;
        vm.ssh("sync; echo lost > lost").await?;
        let began = Instant::now();
        vm.power_cut().await?;
        assert_eq!(vm.state().await?, State::Stopped);
        assert!(began.elapsed() < Duration::from_secs(25), "the power cut waited for the guest");
        vm.power_cut().await?;
        forgets(first, "node-2").await?;

        let back = nodes.add("node-2").await?;
        before.outlasts(&back, false).await?;
        has_its_fixtures(&back, "first").await?;
        if can(vm).await?.disk_loss {
            assert_eq!(back.ssh("cat lost || true").await?, "", "a write survived without a flush");
        }
        reaches(first, &back).await
    })
}

mod slow {
    use super::*;

    #[test]
    fn a_reboot_keeps_the_fixtures() -> Result<()> {
        on_pair("reboot_with_fixtures", async |nodes, files| {
            files.say("second");
            reboots(nodes).await?;
            has_its_fixtures(&nodes[1], "first").await
        })
    }

    #[test]
    fn a_reset_keeps_all_that_was_synced_and_resumes_a_paused_one() -> Result<()> {
        on_pair("reset", async |nodes, _| {
            let vm = &nodes[1];
            let before = Before::of(vm).await?;
            let boot = boot_id(&nodes[0]).await?;
            vm.pause().await?;
            vm.reset().await?;
            // The VMM goes on, with the kernel that it has loaded.
            assert_ne!(boot_id(vm).await?, before.boot_id);
            assert_eq!(
                vm.ssh("hostname; cat kept; test ! -e /var/lib/polite").await?,
                "node-2\nkept"
            );
            assert_eq!((vm.address(), word(vm).await?), (before.address, "first".to_owned()));
            assert_eq!(boot_id(&nodes[0]).await?, boot);
            Ok(())
        })
    }

    #[test]
    fn a_stop_is_polite_even_to_a_paused_one_and_a_start_brings_all_back() -> Result<()> {
        on_pair("stop", async |nodes, files| {
            let first = &nodes[0];
            let vm = &nodes[1];
            let before = Before::of(vm).await?;
            let forwarded = vm.forward(22).await?;
            vm.pause().await?;
            // An emulated guest needs long to shut down.
            vm.stop_within(Duration::from_mins(3)).await?;
            assert_eq!((vm.state().await?, first.state().await?), (State::Stopped, State::Running));
            vm.stop().await?;
            assert!(!vm.console_log().await?.is_empty(), "the console has gone with the machine");
            until("the forwarded port's end", async || {
                TcpStream::connect(forwarded).await.is_err()
            })
            .await;
            forgets(first, "node-2").await?;
            nodes.stop_within(Duration::ZERO).await?;
            assert_eq!((first.state().await?, nodes.len()), (State::Stopped, 2));

            files.say("second");
            let again = Vm::start(vm.name()).await?;
            assert!(booted(&again));
            // A virtio console begins when the guest has loaded its driver.
            let is_vz = again.info().await?.backend == Backend::Vz;
            let early = if is_vz { "Cloud-init" } else { "Linux version" };
            assert!(String::from_utf8_lossy(&again.console_log().await?).contains(early));
            before.outlasts(&again, true).await?;
            has_its_fixtures(&again, "second").await?;
            again.destroy().await
        })
    }
}
