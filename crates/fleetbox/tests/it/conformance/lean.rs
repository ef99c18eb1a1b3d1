//! Scenarios for lean boots, and for custom kernels in the forms that users bring.

use std::path::Path;

use fleetbox::{BootCause, Cluster, ErrorKind, Result, State, Vm, VmBuilder, wait};

use super::shapes::stock;
use super::{boot_id, booted, can, has_guest};
use crate::unique;

const KERNEL_BASICS: &str = include_str!("../guest/kernel_basics.sh");

fn lean(vm: VmBuilder) -> VmBuilder {
    stock(vm).lean(true).warm(false).ephemeral(true)
}

/// `full` is there for its golden snapshot, whose root the lean ones share.
#[fleetbox::test]
async fn it_is_a_machine_like_any_other_but_for_systemd(full: &Vm) -> Result<()> {
    needs!(has_guest(full).await?, "guest");
    let files = tempfile::tempdir()?;
    let has_disks = can(full).await?.disks;
    std::fs::write(files.path().join("f"), "given")?;
    let builder =
        lean(Vm::builder(unique("lean"))).memory_mib(320).fixture(files.path(), "/srv/a b");
    let vm = if has_disks { builder.disk("data:1G,bus=scsi") } else { builder }.start().await?;
    assert!(
        vm.timings()
            .stages()
            .iter()
            .all(|(stage, _)| !["golden", "init"].contains(&stage.as_str()))
    );
    assert_eq!(
        vm.ssh("cat /proc/1/comm /etc/hostname '/srv/a b/f'").await?,
        format!("sh\n{}\ngiven", vm.name())
    );
    assert_eq!(vm.ssh("df --output=size /").await?, full.ssh("df --output=size /").await?);
    assert_eq!(vm.ssh(KERNEL_BASICS).await?, full.ssh(KERNEL_BASICS).await?);
    assert_eq!(vm.ssh("test -b /dev/disk/by-id/wwn-*").await.is_ok(), has_disks);
    vm.copy_to(files.path().join("f"), "/var/tmp/kept").await?;

    let refused = vm.wait(wait::unit("ssh").active()).await.unwrap_err();
    assert!(
        refused.kind() == ErrorKind::Unsupported && refused.report().contains("no systemd"),
        "{refused:?}"
    );
    let mark = vm.health_mark().await?;
    vm.ssh("echo '<1>BUG: planted' | sudo tee /dev/kmsg").await?;
    vm.wait(wait::console("planted")?).await?;
    assert_eq!(vm.health(&mark).await?.len(), 1);

    // A correct change and a broken one.
    vm.ssh("echo db1 | sudo tee /etc/hostname /etc/ssh/ssh_host_ed25519_key.pub").await?;
    let before = boot_id(&vm).await?;
    vm.reboot().await?;
    assert_ne!(boot_id(&vm).await?, before);
    assert_eq!(vm.ssh("hostname; cat /etc/ssh/ssh_host_ed25519_key.pub").await?, "db1\ndb1");
    let before = boot_id(&vm).await?;
    // The reboot may end the connection before the command's status arrives.
    drop(vm.ssh("sudo reboot").await);
    let is_back = format!("! grep {before} /proc/sys/kernel/random/boot_id");
    vm.wait(wait::command(&is_back).succeeds()).await?;
    assert_eq!(vm.ssh("cat /var/tmp/kept").await?, "given");
    assert_eq!(vm.health(&mark).await?.len(), 1, "a reboot is no problem");
    vm.stop().await?;
    assert_eq!(vm.state().await?, State::Stopped);
    assert!(String::from_utf8_lossy(&vm.console_log().await?).contains("Power down"));
    vm.destroy().await
}

#[fleetbox::test(lean, vms = 2)]
async fn its_forks_make_a_cluster_and_revert(nodes: Cluster) -> Result<()> {
    let [a, b] = &nodes.vms()[..] else { unreachable!() };
    needs!(has_guest(a).await?, "guest");
    assert!(!booted(a) && a.ssh("cat /proc/1/comm").await? == "sh");
    assert_eq!(a.ssh(&format!("head -c 3 </dev/tcp/{}/22", b.label())).await?, "SSH");
    let saved = a.snapshot(&unique("lean")).await?;
    a.ssh("touch later").await?;
    a.revert().await?;
    a.ssh("test ! -e later").await?;
    a.destroy().await?;
    saved.remove()
}

/// Packs the guest's kernel and some of its modules: loose, as a build tree, and as packages. `own` has one more module.
const FORMS: &str = r#"set -e; r=$(uname -r); mkdir -p forms; cd forms
mkdir -p own loose tree/arch/{x86,arm64}/boot deb/{DEBIAN,boot,lib/modules}
printf 'Package: k1\nVersion: 1\nArchitecture: all\nMaintainer: m\nDescription: d\n' >deb/DEBIAN/control
dpkg-deb -b deb empty.deb
cp /lib/modules/$r/modules.builtin $(/sbin/modprobe -aD virtio_pci virtio_blk virtio_net virtio_console vxlan tun | awk '$1 == "insmod" { print $2 }' | sort -u) loose
sudo cat /boot/vmlinuz-$r | tee deb/boot/vmlinuz-$r tree/arch/x86/boot/bzImage >tree/arch/arm64/boot/Image
cp $(/sbin/modinfo -n veth) own; echo CONFIG_OWN=y | tee tree/.config >deb/boot/config-$r
cp loose/* tree; ls loose | sed -n 's/\.ko$/.o/p' >tree/modules.order
cp -r loose deb/lib/modules/$r; dpkg-deb -Zgzip -z1 -b deb kernel.deb; rm -r deb"#;

mod slow {
    use super::*;

    #[fleetbox::test]
    async fn a_tree_a_package_and_loose_modules_boot_or_say_what_they_lack(
        full: &Vm,
    ) -> Result<()> {
        needs!(has_guest(full).await?, "guest");
        let dir = tempfile::tempdir()?;
        full.ssh(FORMS).await?;
        full.copy_from(&full.ssh("realpath forms").await?, dir.path()).await?;
        let at = |path: &str| dir.path().join("forms").join(path);
        let of = |kernel: &Path| lean(Vm::builder(unique("forms"))).kernel(kernel);
        for form in ["tree", "kernel.deb"] {
            let vm = of(&at(form)).modules(at("own")).start().await?;
            // The image has a configuration for this release, too.
            assert_eq!(vm.ssh("cat /boot/config-$(uname -r)").await?, "CONFIG_OWN=y");
            vm.ssh("sudo modprobe veth && sudo ip tuntap add t mode tun").await?;
            // The kernel asks for this module by an alias, and it needs two others.
            vm.ssh("sudo ip link add v type vxlan id 1 dstport 1 && ! /sbin/modinfo dummy").await?;
            vm.destroy().await?;
        }

        let loose = of(&at("tree/arch/x86/boot/bzImage")).modules(at("loose"));
        std::fs::remove_file(at("loose/virtio_net.ko"))?;
        std::fs::write(at("cut.deb"), &std::fs::read(at("kernel.deb"))?[..100_000])?;
        for (builder, said) in [
            (of(&at("empty.deb")), "no kernel found in"),
            (of(&at("cut.deb")), "cannot unpack"),
            (of(&at("loose")), "no kernel found in"),
            (loose.clone(), "no driver virtio_net"),
        ] {
            let error = builder.start().await.unwrap_err();
            assert!(error.report().contains(said) && error.boot_report().is_none(), "{error:?}");
        }
        // Now only the boot can tell.
        std::fs::remove_file(at("loose/modules.builtin"))?;
        let error = loose.start().await.unwrap_err();
        assert_eq!(
            error.boot_report().and_then(|report| report.cause),
            Some(BootCause::Init),
            "{error:?}"
        );
        assert!(error.report().contains("CONFIG_VIRTIO_NET"), "{error:?}");
        Ok(())
    }
}
