//! Owns measuring whole runs of the command, as users wait for them each day.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use fleetbox::Via;

use super::context::BenchContext;
use super::report::{Bound, Row};
use super::sample::{ms, seconds, side_by_side};
use crate::failure::{Failure, Outcome};
use crate::process;

const UDEVD: &str = "/lib/systemd/systemd-udevd";
/// Gives virtme-ng the tuning that fleetbox gives an emulated guest.
const EMULATED_VNG: &str = if cfg!(target_arch = "x86_64") {
    "--disable-kvm --append mitigations=off --qemu-opts=-cpu --qemu-opts=max,erms=off,fsrm=off"
} else {
    "--disable-kvm --append mitigations=off"
};
/// Unpacks Debian's kernel, and prints its file. virtme-ng needs its modules to be indexed.
const GET_KERNEL: &str = r#"package=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ { print $2 }')
apt-get download -qq "$package" && dpkg -x "$package"_*.deb kernel && { [ -e kernel/lib ] || ln -s usr/lib kernel/lib; } &&
depmod -b kernel "${package#linux-image-}" && printf %s "$PWD"/kernel/boot/vmlinuz-*"#;

fn line(program: impl AsRef<std::ffi::OsStr>, words: &str) -> Command {
    let mut command = process::command(program);
    command.args(words.split(' '));
    command
}

/// The seconds of a command whose guest runs `uname`. A guest that fails early must not count as fast, so the output is
/// checked. The exit code is no help: without udev, virtme-ng cannot learn the guest's and always reports a failure.
fn time_uname(command: &mut Command) -> Outcome<f64> {
    let program = command.get_program().display().to_string();
    let began = Instant::now();
    let output = command.output().map_err(Failure::context(format!("cannot run {program}")))?;
    let took = began.elapsed();
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    if !printed.lines().any(|line| line.trim() == "Linux") {
        return Err(Failure::new(format!("the guest of {program} did not run uname: {printed}")));
    }
    Ok(seconds(took))
}

/// This needs virtme-ng's `vng` on PATH, and a static busybox.
pub(super) fn lean(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let times = against_virtme(stage, "run", "uname")?;
    let note = "`run --lean --kernel -- uname` with Debian's kernel and one vCPU, against virtme-ng without udev \
                and with the same CPU tuning; whole processes";
    Ok(vec![Row::new("lean", times, "s", Bound::TimesAsLong(0.6), stage.runs_or(3), note)])
}

pub(super) fn runner_on_a_kernel(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let times = against_virtme(stage, "runner", "/bin/uname")?;
    let note = "`runner --lean --kernel /bin/uname` on an unchanged kernel, against virtme-ng as in `lean`";
    Ok(vec![Row::new("runner-kernel", times, "s", Bound::TimesAsLong(0.5), stage.runs_or(3), note)])
}

/// Returns the seconds of fleetbox and of virtme-ng.
fn against_virtme(
    stage: &BenchContext,
    subcommand: &str,
    uname: &str,
) -> Outcome<(f64, Option<f64>)> {
    let cli = stage.debug_cli()?;
    let modules = stage.file("kernel");
    let kernel = process::run(line("sh", "-c").arg(GET_KERNEL).current_dir(stage.file("")))?.stdout;
    let kernel = &*String::from_utf8_lossy(&kernel);
    let checks = stage.wait(async { Ok(fleetbox::host::check().await) })?;
    let has_kvm = checks
        .iter()
        .any(|check| check.name == "kvm" && check.verdict == fleetbox::host::Verdict::Good);
    let ours = |_| {
        let mut run = line(cli, &format!("{subcommand} -q --lean --cpus 1 --memory 1G --modules"));
        // Without KVM this adds `norandmaps`, which the peer gets too.
        run.env("FLEETBOX_ASLR", "off");
        time_uname(run.arg(&modules).args(["--kernel", kernel, "--", uname]))
    };
    let peer = |_| {
        // Its guest runs the host's udev, which a lean boot skips, so the file is hidden from it.
        let mut vng = if Path::new(UDEVD).exists() {
            let mut hidden = line("unshare", "--map-root-user --mount sh -ec");
            hidden.args([r#"mount --bind /dev/null "$0"; exec vng "$@""#, UDEVD]);
            hidden
        } else {
            process::command("vng")
        };
        vng.args(["--cpus", "1", "--memory", "1G", "--exec", "uname", "--run", kernel]);
        // Without udev its guest has no ports for the output, and only a verbose run falls back to the console.
        vng.args(["--verbose", "--append", "loglevel=0"]);
        if !has_kvm {
            vng.args(EMULATED_VNG.split(' ')).args(["--append", "norandmaps"]);
        }
        time_uname(&mut vng)
    };
    // This warms the page cache for both, provisions fleetbox's root and unpacks the kernel.
    side_by_side(1, ours, peer)?;
    let (ours, peer) = side_by_side(stage.runs_or(3), ours, peer)?;
    Ok((ours, Some(peer)))
}

pub(super) fn kept(stage: &BenchContext) -> Outcome<Vec<Row>> {
    Ok(vec![
        repeated_command(stage, "kept", stage.cli()?, Via::Ssh)?,
        repeated_command(stage, "kept-agent", stage.cli()?, Via::Agent)?,
    ])
}

pub(super) fn install(stage: &BenchContext) -> Outcome<Vec<Row>> {
    let root = stage.file("installed");
    let mut cargo = process::cargo(&stage.root);
    cargo.args("install --quiet --locked --profile quick --path crates/fleetbox-cli".split(' '));
    cargo.arg("--root").arg(&root).arg("--target-dir").arg(root.join("target"));
    let time = seconds(process::time(cargo.env_remove("CARGO_INCREMENTAL"))?);
    let note = "the README's `cargo install`, in an empty target directory";
    Ok(vec![
        Row::new("install", (time, None), "s", Bound::Stated, 1, note),
        repeated_command(stage, "install-kept", &root.join("bin/fleetbox"), Via::Ssh)?,
    ])
}

fn repeated_command(stage: &BenchContext, name: &str, cli: &Path, via: Via) -> Outcome<Row> {
    let guest = stage.guest()?;
    let runs = stage.runs_or(30);
    let dir = tempfile::tempdir().map_err(Failure::context("cannot make a directory"))?;
    let exec = format!("exec --via {via}");
    let ours = |_| process::time(line(cli, &exec).args([guest.vm.name(), "--", "true"])).map(ms);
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
    let note = format!(
        "`{exec} -- true` against ssh with a control master, which runs the same program; whole processes"
    );
    let bound = Bound::TimesAsLong(if via == Via::Agent { 0.8 } else { 1.25 });
    Ok(Row::new(name, (ours, Some(peer)), "ms", bound, runs, note))
}
