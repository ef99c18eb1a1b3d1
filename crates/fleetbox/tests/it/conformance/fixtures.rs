//! Scenarios for the guarantees of fixtures, and the VM that they share. `boots` tests fixtures across boots.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use fleetbox::testing::Test;
use fleetbox::{Fixture, Nic, Result, Vm, VmBuilder};

use super::machine::cpus_memory_and_disk_are_as_asked;
use super::shapes::{BACK, BACK_MTU, SMALL_IMAGE, lean};
use super::{boot_id, booted, has_guest};
use crate::shared::Scenarios;
use crate::unique;

/// These differ from the defaults, but do not make the boot slower.
pub(super) const CPUS: u32 = 1;
pub(super) const MEMORY_MIB: u32 = 640;
pub(super) const DISK_GIB: u32 = 7;

const PLAIN: &str = "/srv/plain";
/// A path with characters that need escapes in fstab or in a systemd unit.
const ODD: &str = "/opt/a b/#\"c\\d'%s: \u{e4}$HOME";
const HOME: &str = "/home/fleetbox/some/data";
/// A path inside another fixture, which has no such directory.
const INNER: &str = "/srv/plain/in/side";
/// A path through a link of the guest: `/bin` is one.
const LINKED: &str = "/bin/fleetbox-fixture";

/// The directories on the host that become fixtures.
pub(super) struct HostFiles {
    dir: tempfile::TempDir,
}

impl HostFiles {
    pub(super) fn new() -> Self {
        let files = Self { dir: tempfile::tempdir().unwrap() };
        files.fill();
        files
    }

    fn plain(&self) -> PathBuf {
        self.dir.path().join("plain")
    }

    fn tools(&self) -> PathBuf {
        self.dir.path().join("tools")
    }

    /// Writes the file that changes from start to start.
    pub(super) fn say(&self, word: &str) {
        std::fs::write(self.plain().join("word"), word).unwrap();
    }

    fn fill(&self) {
        let plain = self.plain();
        std::fs::create_dir_all(plain.join("empty/deep/deeper")).unwrap();
        for name in [&b"a b"[..], b"new\nline", b"\xff\xfe", b"\"'\\$x", b"-rf", &[b'x'; 255]] {
            std::fs::write(plain.join(OsStr::from_bytes(name)), name).unwrap();
        }
        for number in 0..300 {
            std::fs::write(plain.join(format!("empty/{number}")), number.to_string()).unwrap();
        }
        let noise: Vec<u8> = (0..3_000_000_u32).map(|n| (n.wrapping_mul(n) >> 7) as u8).collect();
        std::fs::write(plain.join("noise"), noise).unwrap();
        std::fs::hard_link(plain.join("noise"), plain.join("again")).unwrap();
        for (link, target) in
            [("absolute", "/etc/passwd"), ("dangling", "no/where"), ("loop", "loop")]
        {
            symlink(target, plain.join(link)).unwrap();
        }
        std::fs::create_dir(self.tools()).unwrap();
        std::fs::write(self.tools().join("run"), "#!/bin/sh\necho ran\n").unwrap();
        let set = |path: &Path, mode| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        set(&self.tools().join("run"), 0o755);
        set(&plain.join("noise"), 0o600);
        self.say("first");
    }

    fn added_to(&self, shape: Shape) -> impl FnOnce(VmBuilder) -> VmBuilder + use<> {
        let plain = self.plain();
        let tools = self.tools();
        move |vm| {
            shape(vm)
                .fixture(plain, PLAIN)
                .fixtures([Fixture::new(&tools, ODD).preserve_modes()])
                .fixtures([HOME, INNER, LINKED].map(|at| (tools.clone(), at)))
        }
    }

    /// A test whose VMs have this shape and these fixtures.
    pub(super) fn test(&self, name: &str, shape: Shape) -> Test {
        Test::new(format!("conformance::{name}")).vm(self.added_to(shape))
    }
}

type Shape = fn(VmBuilder) -> VmBuilder;

/// A system with systemd. Its golden snapshot costs a full boot, unlike that of a [`lean`] one.
pub(super) fn full(vm: VmBuilder) -> VmBuilder {
    let vm = vm.image(*SMALL_IMAGE).cpus(CPUS).memory_mib(MEMORY_MIB).disk_gib(DISK_GIB);
    // `boots` uses the second NIC to test cloud-init's network.
    vm.nic(Nic::on(BACK).mtu(BACK_MTU))
}

/// A shell command that prints two checksums of a directory: one of the names, kinds, sizes and links, one of all
/// content. The number of hard links is left out for the fake backend, which does not keep hard links.
fn survey(has_guest: bool, dir: &str) -> String {
    let links = if has_guest { "%n" } else { "" };
    format!(
        "cd '{dir}' && {{ find . -type f -printf '%p %s {links}\\0'; find . ! -type f -printf '%y %p %l\\0'; }} \
         | LC_ALL=C sort -z | sha256sum; find . -type f -print0 | LC_ALL=C sort -z | xargs -0 cat | sha256sum"
    )
}

/// A command on the host.
#[expect(
    clippy::disallowed_methods,
    reason = "the test compares the guest's files with the host's"
)]
fn here(program: &str) -> Command {
    Command::new(program)
}

async fn is_as_on_the_host(files: &HostFiles, vm: &Vm) -> Result<()> {
    let has_guest = has_guest(vm).await?;
    // In the guest the outer fixture has a directory for the inner one. The host gets it only for the comparison.
    let inner = files.plain().join("in/side");
    let outer = files.plain().join("in");
    std::fs::create_dir_all(inner).unwrap();
    let line = survey(has_guest, files.plain().to_str().unwrap());
    let asked = here("sh").args(["-c", &line]).output().unwrap();
    std::fs::remove_dir_all(outer).unwrap();
    assert!(asked.status.success(), "{asked:?}");
    let asked = String::from_utf8(asked.stdout).unwrap();
    let look = survey(has_guest, PLAIN).replace("find .", "find . -path ./in/side/run -prune -o");
    let look = if has_guest { look } else { survey(has_guest, PLAIN) };
    assert_eq!(vm.ssh(&look).await?.trim(), asked.trim());
    assert_eq!(vm.ssh(&format!("cat {PLAIN}/word")).await?, "first");
    for (at, kept) in [(ODD, true), (HOME, false), (INNER, false), (LINKED, false)] {
        let run = vm.command("sh").arg(format!("{at}/run")).run().await?;
        assert_eq!(run.stdout_text(), "ran", "{at}");
        let ran = vm.command(format!("{at}/run")).output().await?;
        assert_eq!(ran.status.success(), kept, "{at}: {ran:?}");
    }
    Ok(())
}

#[test]
fn on_one_fork() -> Result<()> {
    let files = HostFiles::new();
    files.test("fixtures::on_one_fork", lean).run(async |vm: Vm| {
        is_as_on_the_host(&files, &vm).await?;
        if has_guest(&vm).await? {
            nobody_writes_to_it(&vm).await?;
        }
        a_warm_start_has_new_content(&files, &vm, lean).await
    })
}

pub(super) async fn nobody_writes_to_it(vm: &Vm) -> Result<()> {
    let modes = "stat -c '%a %U:%G %F' . noise empty empty/7";
    let asked = "555 root:root directory\n444 root:root regular file\n\
                 555 root:root directory\n444 root:root regular file";
    assert_eq!(vm.ssh(&format!("cd {PLAIN} && {modes}")).await?, asked);
    for line in [
        format!("touch {PLAIN}/new"),
        format!("rm -f {PLAIN}/noise"),
        format!("chmod 777 {PLAIN}"),
        format!("mount -o remount,rw {PLAIN}"),
        format!("echo x > $(findmnt -fno SOURCE {PLAIN})"),
    ] {
        let tried = vm.command("sh").args(["-c", &line]).sudo().output().await?;
        assert!(!tried.status.success(), "`{line}` succeeded");
    }
    // The user still owns the home directory, although a fixture is mounted below it.
    vm.ssh("touch ~/mine && [ -f ~/.bashrc ]").await?;
    Ok(())
}

/// The word that the host [said](HostFiles::say), if all fixtures are there.
pub(super) async fn word(vm: &Vm) -> Result<String> {
    let all = format!("[ -f {HOME}/run ] && [ -f {INNER}/run ] && [ -f {LINKED}/run ]");
    assert_eq!(vm.command(format!("{ODD}/run")).run().await?.stdout_text(), "ran");
    vm.ssh(&format!("{all} && cat {PLAIN}/word")).await
}

async fn a_warm_start_has_new_content(files: &HostFiles, first: &Vm, shape: Shape) -> Result<()> {
    files.say("second");
    let second = files.added_to(shape)(Vm::builder(unique("warm"))).warm(true);
    let second = second.ephemeral(true).start().await?;
    assert!(!booted(&second), "a machine booted because a fixture's content changed");
    if has_guest(first).await? {
        let boots = (boot_id(first).await?, boot_id(&second).await?);
        assert_eq!(boots.0, boots.1, "a fixture's content made another golden machine");
    }
    assert_eq!(word(&second).await?, "second");
    assert_eq!(word(first).await?, "first", "the fixture of a running machine changed");
    second.destroy().await
}

mod slow {
    use super::*;

    #[test]
    fn on_one_fork_with_systemd() -> Result<()> {
        let files = HostFiles::new();
        files.test("fixtures::with_systemd", full).run(async |vm: Vm| {
            is_as_on_the_host(&files, &vm).await?;
            if has_guest(&vm).await? {
                nobody_writes_to_it(&vm).await?;
                assert_eq!(vm.ssh("systemctl is-system-running --wait").await?, "running");
            }
            a_warm_start_has_new_content(&files, &vm, full).await?;
            Scenarios::on(&vm).then(cpus_memory_and_disk_are_as_asked).run().await
        })
    }

    #[test]
    fn a_snapshot_has_its_own() -> Result<()> {
        let files = HostFiles::new();
        files.test("fixtures::saved", full).run(async |vm: Vm| {
            let saved = vm.snapshot(&unique("snap")).await?;
            files.say("second");
            let fork = saved.fork(unique("fork"))?.ephemeral(true).start().await?;
            vm.revert().await?;
            for vm in [&vm, &fork] {
                assert_eq!(word(vm).await?, "first");
                // This file was not read before the snapshot, so it is not in the guest's memory.
                let sum = vm.ssh(&format!("sha256sum < {PLAIN}/noise")).await?;
                let noise = std::fs::File::open(files.plain().join("noise"))?;
                let asked = here("sha256sum").stdin(noise).output()?;
                assert_eq!(sum.as_bytes(), asked.stdout.trim_ascii());
            }
            fork.destroy().await?;
            // The reverted VM runs on the snapshot's memory, so it must end before the snapshot is removed.
            vm.destroy().await?;
            saved.remove()
        })
    }
}
