//! Tests the different ways in which hosts have a VMM installed. Scripts stand in for those installations, and most of
//! them end by running the host's own QEMU.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::home::Home;
use crate::host::{check, in_mounts};
use crate::process::{self, Ran, has_tool, is_root};

/// A directory for installations, outside of `/usr`.
struct Lab {
    home: Home,
    dir: tempfile::TempDir,
    /// The name of QEMU's program.
    qemu: String,
}

impl Lab {
    fn new() -> Option<Self> {
        let qemu = format!("qemu-system-{}", std::env::consts::ARCH);
        if !Path::new("/usr/bin").join(&qemu).exists() {
            process::skipped("QEMU is not in /usr/bin");
            return None;
        }
        Some(Self { home: Home::new(), dir: tempfile::tempdir().unwrap(), qemu })
    }

    /// The path of a file, whose directory exists.
    fn at(&self, path: &str) -> PathBuf {
        let path = self.dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    /// A program in `dir` that runs those lines and then QEMU.
    fn install(&self, dir: &str, shell: &Path, lines: &str) -> PathBuf {
        let path = self.at(&format!("{dir}/{}", self.qemu));
        let text = format!("#!{}\n{lines}\nexec /usr/bin/{} \"$@\"\n", shell.display(), self.qemu);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    /// A copy of the shell, which plays the loader of a program.
    fn loader(&self, path: &str) -> PathBuf {
        std::fs::copy("/bin/sh", self.at(path)).unwrap();
        self.at(path)
    }

    /// The command with only that directory on PATH.
    fn command(&self, bin: &Path, words: &[&str]) -> Command {
        let mut command = self.home.command(words);
        command.env("PATH", bin).env("FLEETBOX_OFFLINE", "1");
        command
    }

    fn doctor(&self, bin: &Path) -> Command {
        self.command(bin, &["doctor", "-o", "json"])
    }
}

fn ran(command: &mut Command) -> Ran {
    command.output().unwrap().into()
}

/// Asserts whether QEMU's row is good, and that it has these texts.
#[track_caller]
fn assert_qemu(doctor: &mut Command, is_good: bool, texts: &[&str]) {
    let row = check(&ran(doctor), "qemu");
    assert_eq!(row["verdict"] == "good", is_good, "{row}");
    assert!(texts.iter().all(|text| row.to_string().contains(text)), "{row}");
}

#[test]
fn a_qemu_behind_a_link_finds_the_files_beside_it() {
    let Some(lab) = Lab::new() else { return };
    std::fs::write(lab.at("prefix/share/qemu/bios"), "").unwrap();
    let looks = r#"[ "$1" = --version ] || [ -e "${0%/*}/../share/qemu/bios" ] || exit 1"#;
    let link = lab.at(&format!("profile/bin/{}", lab.qemu));
    symlink(lab.install("prefix/bin", Path::new("/bin/sh"), looks), &link).unwrap();
    assert_qemu(
        &mut lab.doctor(link.parent().unwrap()),
        true,
        &["profile/bin", "version", "starts"],
    );
    assert_qemu(lab.doctor(Path::new("/none")).env("FLEETBOX_QEMU", &link), true, &["profile/bin"]);
    lab.home.assert_untouched();
}

#[test]
fn a_qemu_of_homebrew_has_its_loader_outside_its_keg() {
    let Some(lab) = Lab::new() else { return };
    let program = lab.install("brew/Cellar/qemu/10/bin", &lab.loader("brew/lib/ld.so"), "");
    let link = lab.at(&format!("brew/bin/{}", lab.qemu));
    symlink(program, &link).unwrap();
    assert_qemu(&mut lab.doctor(link.parent().unwrap()), true, &["starts"]);
}

#[test]
fn what_a_qemu_misses_in_its_sandbox_is_told_with_a_hint_that_works() {
    let Some(lab) = Lab::new() else { return };
    let program = lab.install("bin", &lab.loader("elsewhere/ld.so"), "");
    let mut doctor = lab.doctor(program.parent().unwrap());
    if check(&ran(&mut doctor), "confinement")["verdict"] != "good" {
        return process::skipped("this host gives monitors no root directory of their own");
    }
    assert_qemu(&mut doctor, false, &["sandbox", "FLEETBOX_MONITOR_FILES"]);
    assert_qemu(doctor.env("FLEETBOX_MONITOR_FILES", lab.at("elsewhere")), true, &["starts"]);
}

#[test]
fn a_qemu_that_is_too_old_or_not_executable_is_refused_before_any_work() {
    let Some(lab) = Lab::new() else { return };
    let program =
        lab.install("bin", Path::new("/bin/sh"), "echo QEMU emulator version 6.2.0; exit");
    let bin = program.parent().unwrap();
    let up = || lab.command(bin, &["up", "web", "--backend", "qemu"]);
    ran(up().env("FLEETBOX_NETWORK", "switch")).refused(3, &["QEMU 6.2, older than 7.2"]);
    assert_qemu(&mut lab.doctor(bin), false, &["QEMU 6.2, older than 7.2"]);
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o644)).unwrap();
    ran(&mut up()).refused(3, &["it is not executable"]);
    ran(up().env("FLEETBOX_QEMU", &program))
        .refused(2, &["FLEETBOX_QEMU=", "it is not executable"]);
    lab.home.assert_untouched();
    assert!(
        !lab.home.path().join("cache/images").read_dir().is_ok_and(|mut dir| dir.next().is_some())
    );
}

#[test]
fn a_noexec_mount_is_named() {
    let Some(lab) = Lab::new().filter(|_| is_root() && has_tool("unshare")) else {
        return process::skipped("only root can mount");
    };
    let program = lab.install("bin", Path::new("/bin/sh"), "");
    let mount = format!(
        "mount --bind {0} {0} && mount -o remount,bind,noexec {0}",
        lab.at("bin").display()
    );
    let Some(mut up) = in_mounts(&lab.home, &mount) else { return };
    up.env("FLEETBOX_QEMU", program).args(["up", "web", "--backend", "qemu"]);
    ran(&mut up).refused(2, &["mounted with noexec"]);
}

#[test]
fn the_qemu_of_enterprise_linux_is_found() {
    let Some(lab) = Lab::new().filter(|_| is_root() && has_tool("unshare")) else {
        return process::skipped("only root can mount");
    };
    let mount = format!(
        "mount -t tmpfs none /usr/libexec && cp /usr/bin/{} /usr/libexec/qemu-kvm",
        lab.qemu
    );
    let Some(mut doctor) = in_mounts(&lab.home, &mount) else { return };
    let hidden = lab.at("bin/x");
    for tool in ["unshare", "sh", "mount", "cp"] {
        symlink(Path::new("/usr/bin").join(tool), hidden.with_file_name(tool)).unwrap();
    }
    doctor.env("PATH", hidden.parent().unwrap()).args(["doctor", "-o", "json"]);
    assert_qemu(&mut doctor, true, &["/usr/libexec/qemu-kvm", "starts"]);
}
