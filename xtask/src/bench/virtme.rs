//! Measures how long it takes to run `uname` on a custom kernel with a lean boot, against virtme-ng.
//!
//! Both tools boot Debian's kernel with the same size and CPU tuning, and without udev. This needs virtme-ng's `vng` on
//! `PATH`, and a static busybox.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use fleetbox::host::Verdict;

use super::context::BenchContext;
use super::report::{Bound, Row};
use super::sample::{Figures, seconds, side_by_side};
use crate::failure::{Failure, Outcome};
use crate::process;

const RUNS: usize = 3;
const UDEVD: &str = "/lib/systemd/systemd-udevd";
/// The options that give virtme-ng the tuning that fleetbox gives an emulated guest.
const VNG_EMULATION_OPTIONS: &str = if cfg!(target_arch = "x86_64") {
    "--disable-kvm --append mitigations=off --qemu-opts=-cpu --qemu-opts=max,erms=off,fsrm=off"
} else {
    "--disable-kvm --append mitigations=off"
};
/// Unpacks Debian's kernel package into `kernel/`, and prints the path of the kernel. It runs `depmod` because
/// virtme-ng needs an index of the modules.
const GET_KERNEL: &str = r#"package=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ { print $2 }')
apt-get download -qq "$package" && dpkg -x "$package"_*.deb kernel && { [ -e kernel/lib ] || ln -s usr/lib kernel/lib; } &&
depmod -b kernel "${package#linux-image-}" && printf %s "$PWD"/kernel/boot/vmlinuz-*"#;

pub(super) fn lean(context: &BenchContext) -> Outcome<Vec<Row>> {
    let runs = context.runs_or(RUNS);
    let figures = compare_with_virtme(context, runs, "run", "uname")?;
    let note = "`run --lean --kernel -- uname` with Debian's kernel and one vCPU, against virtme-ng without udev \
                and with the same CPU tuning; whole processes";
    Ok(vec![Row::new("lean", figures, "s", Bound::TimesAsLong(0.6), runs, note)])
}

pub(super) fn runner_on_a_kernel(context: &BenchContext) -> Outcome<Vec<Row>> {
    let runs = context.runs_or(RUNS);
    let figures = compare_with_virtme(context, runs, "runner", "/bin/uname")?;
    let note = "`runner --lean --kernel /bin/uname` on an unchanged kernel, against virtme-ng as in `lean`";
    Ok(vec![Row::new("runner-kernel", figures, "s", Bound::TimesAsLong(0.5), runs, note)])
}

/// Returns the seconds of `fleetbox SUBCOMMAND -- UNAME` and of virtme-ng.
fn compare_with_virtme(
    context: &BenchContext,
    runs: usize,
    subcommand: &str,
    uname: &str,
) -> Outcome<Figures> {
    let cli = context.debug_cli()?;
    let mut get_kernel = process::command("sh");
    get_kernel.args(["-c", GET_KERNEL]).current_dir(context.temp_dir());
    let kernel = process::stdout(&mut get_kernel)?;
    let modules = context.temp_path("kernel");
    let has_kvm = context.kvm_check()?.is_some_and(|check| check.verdict == Verdict::Good);

    let ours = |_| {
        let mut fleetbox = process::command(cli);
        fleetbox.args([subcommand, "-q", "--lean", "--cpus", "1", "--memory", "1G"]);
        fleetbox.arg("--modules").arg(&modules).args(["--kernel", &kernel, "--", uname]);
        // Without KVM this adds `norandmaps`, which virtme-ng gets too.
        fleetbox.env("FLEETBOX_ASLR", "off");
        time_uname(&mut fleetbox)
    };
    let peer = |_| time_uname(&mut vng_command(&kernel, has_kvm));

    // The first run warms the page cache for both tools. fleetbox also provisions its root disk and unpacks the kernel.
    side_by_side(1, ours, peer)?;
    side_by_side(runs, ours, peer)
}

fn vng_command(kernel: &str, has_kvm: bool) -> Command {
    // virtme-ng's guest sees the host's files and would run the host's udev, which a lean boot skips. So udevd is
    // hidden behind /dev/null, in a mount namespace of its own.
    let mut vng = if Path::new(UDEVD).exists() {
        let mut unshare = process::command("unshare");
        unshare.args(["--map-root-user", "--mount", "sh", "-ec"]);
        unshare.args([r#"mount --bind /dev/null "$0"; exec vng "$@""#, UDEVD]);
        unshare
    } else {
        process::command("vng")
    };
    vng.args(["--cpus", "1", "--memory", "1G", "--exec", "uname", "--run", kernel]);

    // Without udev, the guest has no ports for the command's output. Only a verbose run falls back to the console.
    vng.args(["--verbose", "--append", "loglevel=0"]);
    if !has_kvm {
        vng.args(VNG_EMULATION_OPTIONS.split(' ')).args(["--append", "norandmaps"]);
    }
    vng
}

/// Returns the seconds of a command whose guest runs `uname`.
fn time_uname(command: &mut Command) -> Outcome<f64> {
    let program = command.get_program().display().to_string();
    let began = Instant::now();
    let output = command.output().map_err(Failure::context(format!("cannot run {program}")))?;
    let took = began.elapsed();

    // A guest that fails early must not count as fast. The exit code cannot tell: without udev, virtme-ng does not
    // learn the guest's exit code and always reports a failure. So this looks for the output of `uname`.
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    if !printed.lines().any(|line| line.trim() == "Linux") {
        return Err(Failure::new(format!("the guest of {program} did not run uname: {printed}")));
    }
    Ok(seconds(took))
}
