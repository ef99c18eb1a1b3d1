//! Measures the host's share of each wait, which is most of what remains on KVM. The fake backend has no guest, so all
//! time is fleetbox's own. The builds that users get are compared with a release build, which is what the wheel has.

use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use clap::ValueEnum;
use fleetbox::Vm;
use fleetbox::testing::Test;

use super::report::{Bound, Row};
use super::sample::{alone, in_turns, ms, printed_number};
use super::stage::{self, Profile, Stage};
use super::{languages, suite};
use crate::failure::{Failure, Outcome};
use crate::process;

/// The release build runs this VM, because a fake guest's sshd is not part of the host's share.
const VM: &str = "shared";
const COPY_BYTES: u64 = 100_000_000;
const REPEATS: usize = 15;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Wait {
    /// An empty Rust test, including the fake guest's side of the login
    Test,
    /// `true` from Rust
    Command,
    /// `fleetbox exec -- true`
    Exec,
    /// `true` from pytest
    Pytest,
    /// `fleetbox cp` of 100 MB to the guest
    CopyIn,
    /// `fleetbox cp` of 100 MB from the guest
    CopyOut,
    /// 100 MB written, flushed and read through the block server, in large and small requests
    Blocks,
    /// A snapshot of a VM without memory
    Save,
}

pub(super) fn measure(stage: &Stage) -> Outcome<Vec<Row>> {
    let release = stage::build(&stage.root, Profile::Release)?;
    let quick = stage::build(&stage.root, Profile::Quick)?;
    let debug = stage::build(&stage.root, Profile::Debug)?;
    stage.noise("noise", COPY_BYTES)?;
    let on_fake = |program: PathBuf| {
        let mut command = process::command(program);
        command.env("FLEETBOX_HOME", stage.file("overhead")).env("FLEETBOX_BACKEND", "fake");
        command.current_dir(stage.file(""));
        command
    };
    let compare = |wait: &Wait| {
        let wait = wait.to_possible_value().expect("no variant is skipped");
        let sample = |build: &Path| {
            stage.check_interrupted()?;
            printed_number(on_fake(build.join("xtask")).args(["bench", "--time", wait.get_name()]))
        };
        let runs = stage.runs_or(3);
        let [release_ms, quick_ms, debug_ms] =
            in_turns(runs, [&|_| sample(&release), &|_| sample(&quick), &|_| sample(&debug)])?;
        let row = |build, ours, ratio_max, note: String| {
            let name = format!("overhead-{}-{build}", wait.get_name());
            Row::new(
                &name,
                (ours, Some(release_ms)),
                "ms",
                Bound::TimesAsLong(ratio_max),
                runs,
                note,
            )
        };
        let note = format!("{}; peer: a release build", wait.get_help().unwrap_or_default());
        Ok([row("quick", quick_ms, 1.5, note), row("debug", debug_ms, 2.0, String::new())])
    };
    process::run(on_fake(release.join("fleetbox")).args(["up", VM]))?;
    let rows: Outcome<Vec<_>> = Wait::value_variants().iter().map(compare).collect();
    process::run(on_fake(release.join("fleetbox")).args(["rm", "-f", VM]))?;
    Ok(rows?.concat())
}

impl Wait {
    /// The milliseconds with this very build.
    pub(super) fn time(self, stage: &Stage) -> Outcome<f64> {
        let own = std::env::current_exe().map_err(Failure::by("cannot find this program"))?;
        let cli = own.with_file_name("fleetbox");
        let time_cli = |words: &[&str]| process::time(process::command(&cli).args(words)).map(ms);
        let vm = Vm::find(VM)?;
        let copy = format!("{VM}:noise");
        match self {
            Self::Test => alone(REPEATS, |_| {
                let began = Instant::now();
                suite::measured(Test::new("bench::overhead"), async |_| Ok(0.0))?;
                Ok(ms(began.elapsed()))
            }),
            Self::Command => alone(REPEATS, |_| Ok(stage.timed(vm.ssh("true"))?.0 * 1e3)),
            Self::Exec => alone(REPEATS, |_| time_cli(&["exec", VM, "--", "true"])),
            Self::Pytest => Ok(languages::command_seconds(stage, &cli)? * 1e3),
            Self::CopyIn => time_cli(&["cp", "noise", &copy]),
            Self::CopyOut => time_cli(&["cp", &copy, "back"]),
            Self::Blocks => {
                time_block_server().map_err(Failure::by("cannot time the block server"))
            }
            Self::Save => suite::measured(Test::new("bench::overhead"), async |vm| {
                let began = Instant::now();
                let snapshot = vm.snapshot("overhead").await?;
                let took = began.elapsed();
                snapshot.remove().map(|()| ms(took))
            }),
        }
    }
}

fn time_block_server() -> std::io::Result<f64> {
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("nbd");
    let listener = UnixListener::bind(&socket)?;
    std::thread::spawn(move || fleetbox::bench::serve_blank_disk(&listener.accept()?.0, 1 << 30));
    let mut client = process::command("qemu-io");
    client.args(["-f", "raw", "-t", "writeback", &format!("nbd:unix:{}", socket.display())]);
    for mib in 1..=100 {
        for request in [
            &format!("write {mib}M 1M"),
            "write 0 4k",
            "flush",
            &format!("read {mib}M 1M"),
            "read 0 4k",
        ] {
            client.args(["-c", request]);
        }
    }
    process::time(&mut client).map(ms).map_err(|e| std::io::Error::other(e.to_string()))
}

/// 64 callers of an SSH host that has no fleetbox yet, against as many plain logins. This needs root.
pub(super) fn first_contact(stage: &Stage) -> Outcome<Vec<Row>> {
    let cli = stage::build(&stage.root, Profile::Quick)?.join("fleetbox");
    let callers = |at_once: &str, command: &[&str]| -> Command {
        let mut host = process::command(stage.root.join("scripts/ssh-host"));
        host.arg(&cli).args(["bash", "-c", include_str!("callers.sh"), at_once]).args(command);
        host.env("FLEETBOX_HOME", stage.file("first-contact")).stderr(Stdio::inherit());
        host
    };
    let ours = printed_number(&mut callers("64", &["fleetbox", "ls", "-q"]))?;
    // A default sshd would drop some of 64 plain logins.
    let peer = printed_number(&mut callers("8", &["ssh", "lab", "true"]))?;
    let note =
        "the CPU time of each of 64 first callers of an SSH host, against that of `ssh true`";
    Ok(vec![Row::new("first-contact", (ours, Some(peer)), "s", Bound::Stated, 1, note)])
}
