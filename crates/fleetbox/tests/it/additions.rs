//! Tests the additions to a stock VM that need a boot of their own, or that are refused before booting. `conformance`
//! tests the others. `./check --part machines` prepares and runs the ignored tests.

use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, UNIX_EPOCH};

use fleetbox::{BootCause, ErrorKind, Result, State, Vm, VmBuilder};
#[cfg(feature = "unstable-fake")]
use fleetbox::{Disk, Firmware};

use crate::conformance::shapes::SMALL_IMAGE;
use crate::conformance::until;
use crate::require::{can_boot, can_boot_x86};
use crate::unique;

/// The directory of `scripts/small-kernel`, from that of this crate.
const KERNEL: &str = "../../target/small-kernel";

fn small(name: &str) -> VmBuilder {
    Vm::builder(name).image(*SMALL_IMAGE).memory_mib(512).cpus(1).ephemeral(true)
}

#[cfg(feature = "unstable-fake")]
#[tokio::test]
async fn impossible_additions_are_refused_and_leave_nothing() {
    use ErrorKind::{InvalidPath, InvalidSpec};
    let name = unique("refused");
    let vm = || small(&name).backend(fleetbox::Backend::Fake);
    for (vm, kind, said) in [
        (vm().kernel("/no/such"), InvalidPath, "cannot be opened"),
        (vm().kernel("Cargo.toml"), InvalidSpec, "is not in a known format"),
        (vm().initrd("/dev/zero"), InvalidPath, "not a regular file"),
        (vm().modules("src"), InvalidPath, "no modules found"),
        (vm().kernel_args("a\nb"), InvalidSpec, "printable"),
        (vm().kernel_args("quiet").firmware(Firmware::Uefi), InvalidSpec, "boot loader chooses"),
        (vm().disk(Disk::file("data", "src")), InvalidPath, "not a regular file"),
        (vm().disk("data:1G").disk("data:2G"), InvalidSpec, "has the same name"),
        (vm().disk("data:1G").disk_slots(16), InvalidSpec, "at most 16"),
        (vm().user_data("packages: []"), InvalidSpec, "does not identify"),
        (vm().user_data("#cloud-config\na: [b"), InvalidSpec, "not valid YAML"),
        (vm().vendor_data("#cloud-config\n- a"), InvalidSpec, "not a YAML mapping"),
        (vm().file("/big", vec![0; 1 << 20]), InvalidSpec, "256 KiB"),
        (vm().mount("Cargo.toml", "/src"), InvalidPath, "not a directory"),
        (vm().mount("/", "/src"), InvalidPath, "contains the state directory"),
        (vm().mount("src", "/"), InvalidPath, "needs for itself"),
        (vm().numa_nodes(0), InvalidSpec, "NUMA"),
        (vm().cpu_topology(2, 2, 1).cpus(3), InvalidSpec, "topology"),
    ] {
        let error = vm.start().await.unwrap_err();
        assert!(error.kind() == kind && error.report().contains(said), "{said}: {error:?}");
        assert_eq!(Vm::find(&name).unwrap_err().kind(), ErrorKind::NotFound, "{said}");
    }
}

#[cfg(feature = "unstable-fake")]
#[fleetbox::test(backend = "fake", cpus = 1, disk = "all:1G")]
async fn each_argument_has_options_of_its_own(
    web: Vm,
    #[vm(cpu_topology(1, 3, 1), disk = Disk::blank("own", "1G"))] db: Vm,
) -> Result<()> {
    for (vm, expected) in [(web, (1, 1)), (db, (3, 2))] {
        let info = vm.info().await?;
        assert_eq!((info.cpus, info.disks.len()), expected);
    }
    Ok(())
}

#[tokio::test]
async fn a_machine_that_does_not_boot_is_kept_for_the_debugger() -> Result<()> {
    if !can_boot().await {
        return Ok(());
    }
    // This is no archive, so the image's kernel has no driver for its root.
    let name = unique("kept");
    let dir = tempfile::tempdir().unwrap();
    let vm = small(&name).initrd("Cargo.toml").kernel_args("root=/dev/none").gdb(true);
    let error = vm.keep_failed(true).start().await.unwrap_err();
    let vm = Vm::find(&name)?;
    let core = dir.path().join("vmcore");
    // A kept VM would outlive a test that fails, so all checks come after its end.
    let looked = async {
        vm.console().since_start().expect("(?s)nokaslr.*Kernel panic").await?;
        vm.dump_memory(&core).await?;
        let Some(address) = vm.info().await?.gdb else { return Ok([0; 2]) };
        let mut gdb = std::net::TcpStream::connect(address)?;
        let mut answer = [0; 2];
        gdb.write_all(b"$?#3f")?;
        gdb.read_exact(&mut answer)?;
        Ok::<_, fleetbox::Error>(answer)
    };
    let looked = looked.await;
    vm.destroy().await?;
    assert!(looked?.contains(&b'$'), "the stub sends no packet");
    assert_eq!(error.boot_report().and_then(|boot| boot.cause), Some(BootCause::NoRootDevice));
    let core = std::fs::read(core).unwrap();
    assert!(core.starts_with(b"\x7fELF") && core.len() > 500 << 20);
    Ok(())
}

/// cloud-init would not try the step again.
#[tokio::test]
async fn an_interrupted_first_boot_with_user_data_leaves_no_machine() {
    if !can_boot().await {
        return;
    }
    let name = unique("interrupted");
    let exists = || Vm::find(&name).is_ok();
    let vm = small(&name).ephemeral(false).run_once("sleep 3600");
    let runs = async || match Vm::find(&name) {
        Ok(vm) => vm.state().await.is_ok_and(|state| state == State::Running),
        Err(_) => false,
    };
    tokio::select! {
        ended = vm.start() => panic!("the start has ended: {ended:?}"),
        () = until("the boot", runs) => {}
    }
    until("the machine's removal", async || !exists()).await;
}

#[cfg(feature = "unstable-fake")]
#[tokio::test]
async fn a_machine_whose_user_data_is_done_stays() -> Result<()> {
    let vm = small(&unique("done")).backend(fleetbox::Backend::Fake).ephemeral(false);
    let vm = vm.run_once("true").start().await?;
    let is_marked = vm.console_path().with_file_name("unfinished.lock").exists();
    vm.destroy().await?;
    assert!(!is_marked, "it would be removed when it stops");
    Ok(())
}

#[cfg(feature = "unstable-fake")]
#[fleetbox::test(
    backend = "fake",
    fixture("tests/files", "/opt/files"),
    run_once = "ls /opt/files/*"
)]
async fn a_script_does_not_run_without_its_fixtures(vm: Vm) -> Result<()> {
    assert!(!vm.boot_report().await?.restored);
    Ok(())
}

#[tokio::test]
#[ignore = "needs the kernel of scripts/small-kernel"]
async fn a_small_kernel_boots_warm_with_its_modules_and_is_read_again() -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let kernel = dir.path().join("kernel");
    std::fs::copy(format!("{KERNEL}/bzImage"), &kernel).unwrap();
    let vm = small(&unique("small")).kernel(&kernel).modules(format!("{KERNEL}/modules"));
    let vm = vm.warm(true).start().await?;
    assert!(vm.boot_report().await?.restored);
    assert!(vm.ssh("sudo modprobe dummy && uname -r").await?.ends_with("-small"));
    std::fs::write(&kernel, "half a build").unwrap();
    assert_eq!(vm.power_cycle().await.unwrap_err().kind(), ErrorKind::InvalidSpec);
    std::fs::copy(format!("{KERNEL}/vmlinux"), &kernel).unwrap();
    vm.power_on().await?;
    assert!(vm.ssh("sudo modprobe dummy && uname -r").await?.ends_with("-small"));
    vm.destroy().await
}

/// Copies the guest's kernel, and some of its modules without their indexes.
const COPY_KERNEL: &str = "set -e; r=$(uname -r); mkdir -p kernel/modules; cd kernel
sudo cat /boot/vmlinuz-$r >vmlinuz; (cat /boot/config-$r; echo CONFIG_OWN=y) >modules/config
names='virtio_pci virtio_blk virtio_net vfat nls_cp437 nls_ascii autofs4 button evdev tcp_diag'
cp /lib/modules/$r/modules.builtin $(/sbin/modprobe -aD $names configfs fuse tun loop dm_mod binfmt_misc |
    awk '$1 == \"insmod\" { print $2 }' | sort -u) modules; pwd";

#[fleetbox::test(timeout = "30m")]
#[ignore = "takes two full boots"]
async fn a_full_boot_of_a_custom_kernel_is_like_a_stock_one_and_keeps_its_nic_name(
    stock: &Vm,
) -> Result<()> {
    let basics = include_str!("guest/kernel_basics.sh");
    let dir = tempfile::tempdir()?;
    stock.copy_from(&stock.ssh(COPY_KERNEL).await?, dir.path()).await?;
    let files = dir.path().join("kernel");
    let vm = Vm::builder(unique("custom")).memory_mib(768).cpus(1).ephemeral(true).mtu(1400);
    let vm = vm.kernel(files.join("vmlinuz")).modules(files.join("modules"));
    // The image has modules of this release, too. Masking the unit keeps systemd from making device nodes for them.
    let vm = vm.kernel_args("systemd.mask=kmod-static-nodes.service").warm(true).start().await?;
    let expected = stock.ssh(basics).await?;
    let nics = vm.ssh("ls /sys/class/net").await?;
    assert_eq!(vm.ssh(basics).await?, expected);
    vm.reboot().await?;
    assert_eq!(vm.ssh("ls /sys/class/net").await?, nics);
    assert_eq!(vm.ssh(basics).await?, expected);
    vm.ssh("grep CONFIG_OWN /boot/config-$(uname -r)").await?;
    vm.destroy().await
}

#[tokio::test]
#[ignore = "needs virtiofsd 1.13"]
async fn a_mount_is_live_in_both_directions() -> Result<()> {
    let [work, frozen, gone] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let vm = small(&unique("mount")).mount(work.path(), "/src").mount(gone.path(), "/gone");
    let vm = vm.mount_read_only(frozen.path(), "/src/frozen").warm(true).start().await?;
    for dir in [&work, &frozen] {
        std::fs::write(dir.path().join("in"), "host ").unwrap();
    }
    assert_eq!(vm.ssh("cd /src; cat in frozen/in; stat -c %U in").await?, "host host fleetbox");
    vm.ssh("cd /src && echo guest >out && sudo cp -a /etc/hostname . && ! sudo mknod sda b 8 0")
        .await?;
    assert_eq!(std::fs::read_to_string(work.path().join("out")).unwrap(), "guest\n");
    let owner = |name| work.path().join(name).metadata().unwrap().uid();
    assert_eq!([owner("out"), owner("hostname")], [owner("in"); 2]);
    vm.ssh("sudo mount -o remount,rw /src/frozen && ! sudo touch /src/frozen/out").await?;
    gone.close().unwrap();
    vm.ssh("! touch /gone/out").await?;
    assert_eq!(vm.snapshot("never").await.unwrap_err().kind(), ErrorKind::Unsupported);
    crate::conformance::kill_server(&vm, "virtiofsd", "-KILL", "SIGKILL").await?;
    assert_eq!(vm.power_on().await.unwrap_err().kind(), ErrorKind::InvalidPath);
    vm.destroy().await
}

#[cfg(feature = "unstable-fake")]
#[fleetbox::test(backend = "fake")]
async fn a_handle_works_at_once_after_power_on(vm: Vm) -> Result<()> {
    for _ in 0..20 {
        vm.power_cut().await?;
        vm.power_on().await?;
        vm.ssh("true").await?;
    }
    // A VM that runs keeps its connections.
    let mut reader = vm.shell("until [ -e go ]; do sleep 0.05; done").spawn().await?;
    vm.power_on().await?;
    vm.ssh("touch go").await?;
    assert!(reader.wait().await?.success());
    Ok(())
}

mod slow {
    use super::*;

    /// The failing step tells what the guest sees, which saves a second boot.
    #[tokio::test]
    async fn a_failing_step_fails_the_start_and_the_hardware_is_as_asked() {
        if !can_boot_x86().await {
            return;
        }
        // Only the guest can find what is wrong with this.
        let included = "## template: jinja\n#cloud-config\nusers: [{name: alice}]\nssh_quiet_keygen: {{ no_such_variable }}\nlocale: false";
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let name = unique("hardware");
        let port = server.local_addr().unwrap().port();
        std::thread::spawn(move || {
            for mut client in server.incoming().flatten() {
                drop(
                    client
                        .read(&mut [0; 4096])
                        .and_then(|_| write!(client, "HTTP/1.0 200 OK\r\n\r\n{included}")),
                );
            }
        });
        let vm =
            small(&name).ephemeral(false).cpu_topology(2, 1, 1).numa_nodes(2).cpu_model("Nehalem");
        let vm = vm.rtc_base(UNIX_EPOCH + Duration::from_secs(1 << 31)).host_port(port);
        let host = format!("host.fleetbox.internal:{port}");
        let vm = vm
            .egress(fleetbox::Egress::only([&host]))
            .user_data(format!("#include\nhttp://{host}/"));
        let vm = vm.qemu_args(["-smbios", "type=1,serial=own"]).run_once(
            "echo seen $(date +%Y) $(cat /sys/devices/system/node/online /sys/class/dmi/id/product_serial) \
             $(grep -o Nehalem /proc/cpuinfo) $(grep 'physical id' /proc/cpuinfo | cut -d: -f2); false; echo went on",
        );
        let error = vm.start().await.unwrap_err();
        let report = error.report();
        assert_eq!(error.kind(), ErrorKind::BootFailed, "{report}");
        assert!(report.contains("seen 2038 0-1 own Nehalem Nehalem 0 1\n"), "{report}");
        for cause in ["variables in file", "ssh_quiet_keygen"] {
            assert!(error.causes().concat().contains(cause), "{cause}: {report}");
        }
        assert!(!report.contains("went on"), "{report}");
        assert_eq!(Vm::find(&name).unwrap_err().kind(), ErrorKind::NotFound);
    }
}
