//! Owns measuring whole runs of the command, as users wait for them each day.

use std::path::Path;
use std::process::Command;

use super::report::{Bound, Row};
use super::sample::{median, ms, seconds, side_by_side};
use super::stage::{self, Stage};
use crate::failure::{Failure, Outcome};
use crate::{process, releases};

const RELEASE: &str = "0d87953";
/// Unpacks Debian's kernel, and prints its file. virtme-ng needs its modules to be indexed.
const GET_KERNEL: &str = r#"package=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ { print $2 }')
apt-get download -qq "$package" && dpkg -x "$package"_*.deb kernel && { [ -e kernel/lib ] || ln -s usr/lib kernel/lib; } &&
depmod -b kernel "${package#linux-image-}" && printf %s "$PWD"/kernel/boot/vmlinuz-*"#;

fn line(program: impl AsRef<std::ffi::OsStr>, words: &str) -> Command {
    let mut command = process::command(program);
    command.args(words.split(' '));
    command
}

/// This needs virtme-ng's `vng` on PATH, and a static busybox.
pub(super) fn lean(stage: &Stage) -> Outcome<Vec<Row>> {
    let (cli, modules) = (stage.cli()?, stage.file("kernel"));
    let kernel = process::run(line("sh", "-c").arg(GET_KERNEL).current_dir(stage.file("")))?.stdout;
    let kernel = &*String::from_utf8_lossy(&kernel);
    let checks = stage.wait(async { Ok(fleetbox::host::check().await) })?;
    let has_kvm = checks
        .iter()
        .any(|check| check.name == "kvm" && check.verdict == fleetbox::host::Verdict::Good);
    // Nothing of a kernel with installed modules is cached, so each run is like the first.
    let ours = |_| {
        process::time(
            line(cli, "run -q --lean --cpus 1 --memory 1G --modules")
                .arg(&modules)
                .args(["--kernel", kernel, "--", "uname"]),
        )
        .map(seconds)
    };
    let peer = |_| {
        process::time(
            line("vng", "--cpus 1 --memory 1G --exec uname --run")
                .arg(kernel)
                .args((!has_kvm).then_some("--disable-kvm")),
        )
        .map(seconds)
    };
    // This provisions the root.
    ours(0)?;
    let (ours, peer) = side_by_side(stage.runs(), ours, peer)?;
    let note = "`run --lean --kernel -- uname` with Debian's kernel and one vCPU, against virtme-ng; whole processes";
    Ok(vec![Row::new("lean", (ours, Some(peer)), "s", Bound::TimesAsLong(0.7), stage.runs(), note)])
}

pub(super) fn kept(stage: &Stage) -> Outcome<Vec<Row>> {
    let (cli, guest, runs) = (stage.cli()?, stage.guest()?, stage.runs_or(30));
    let dir = tempfile::tempdir().map_err(Failure::by("cannot make a directory"))?;
    let ours = |_| process::time(line(cli, "exec").args([guest.vm.name(), "--", "true"])).map(ms);
    let peer = |_| {
        let mut ssh = line("ssh", "-o ControlMaster=auto -o ControlPersist=30 -S");
        // A bare `true` would be the shell's own, and `exec` runs a program.
        process::time(
            ssh.arg(dir.path().join("master"))
                .arg("-F")
                .arg(&guest.config)
                .args([guest.vm.name(), "exec true"]),
        )
        .map(ms)
    };
    side_by_side(2, ours, peer)?;
    let (ours, peer) = side_by_side(runs, ours, peer)?;
    let note = "`exec -- true` against ssh with a control master, which runs the same program; whole processes";
    Ok(vec![Row::new("kept", (ours, Some(peer)), "ms", Bound::TimesAsLong(1.1), runs, note)])
}

pub(super) fn released(stage: &Stage) -> Outcome<Vec<Row>> {
    let (image, runs) = (stage.image()?, stage.runs_or(3));
    let sides = [
        stage::build(&stage.root, false)?.join("fleetbox"),
        releases::command_of(&stage.root, RELEASE)?,
    ];
    let mut samples: [[Vec<f64>; 3]; 2] = Default::default();
    for side in (0..2 * runs).map(|turn| turn % 2) {
        stage.check_interrupted()?;
        let times = life(&sides[side], &stage.file(&format!("home{side}")), &image)?;
        samples[side].iter_mut().zip(times).for_each(|(all, one)| all.push(one));
    }
    let [ours, peer] = samples.map(|side| side.map(|mut all| median(&mut all)));
    let rows = [("released-boot", 0.8), ("released-save", 0.5), ("released-fork", 1.0)]
        .into_iter()
        .enumerate();
    let note = format!("against {RELEASE}; debug builds of the command, one vCPU");
    Ok(rows
        .map(|(at, (name, most))| {
            Row::new(name, (ours[at], Some(peer[at])), "s", Bound::TimesAsLong(most), runs, &note)
        })
        .collect())
}

/// The seconds of a first boot, of the save of a fork, as a set-up has it, and of a fork.
fn life(cli: &Path, home: &Path, image: &Path) -> Outcome<[f64; 3]> {
    let run = |words: &str| {
        process::time(
            line(cli, words)
                .env("FLEETBOX_HOME", home)
                .env_remove("FLEETBOX_ASLR")
                .current_dir(image.with_file_name("")),
        )
        .map(seconds)
    };
    let times = (|| {
        let file = image.file_name().unwrap_or_default().display();
        let boot = run(&format!("up a --cpus 1 --memory 1G --egress deny --image ./{file}"))?;
        run("ssh a -- systemctl is-system-running --wait || true")?;
        run("snapshot save a first")?;
        let fork = run("up b --from first")?;
        // The helper of the fork tidies up meanwhile.
        run("ssh b -- while grep -qsa '[-]I.-S' /proc/*/cmdline; do sleep 1; done")?;
        Ok([boot, run("snapshot save b second")?, fork])
    })();
    let removed = run("rm -f a b").and_then(|_| run("snapshot rm first second"));
    times.and_then(|times| removed.map(|_| times))
}
