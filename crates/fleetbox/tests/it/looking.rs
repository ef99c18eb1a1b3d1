//! Tests the ways to inspect a running test, on the fake backend: breakpoints, traces, progress, and collected files.

use std::process::Stdio;
use std::time::Duration;

use fleetbox::testing::Setup;
use fleetbox::{ErrorKind, Result, Vm};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, Command};

use crate::child;

const LIMIT: Duration = Duration::from_secs(8);

#[fleetbox::test(backend = "fake", timeout = LIMIT)]
#[ignore = "fails on purpose"]
async fn stops_and_fails(db: Vm) -> Result<()> {
    db.breakpoint().await;
    db.ssh("exit 3").await.map(drop)
}

/// That test in a process of its own.
struct Watched(Child, Lines<BufReader<ChildStderr>>);

impl Watched {
    fn start(pause: &str) -> Self {
        Self::of("looking::stops_and_fails", pause)
    }

    fn of(test: &str, pause: &str) -> Self {
        let test = child::test(test);
        // A new session has no terminal.
        let mut apart = Command::new("python3");
        apart.args(["-c", "import os, sys; os.setsid(); os.execv(sys.argv[1], sys.argv[1:])"]);
        apart
            .arg(test.get_program())
            .args(test.get_args())
            .env("FLEETBOX_PAUSE", pause)
            .env("FLEETBOX_TRACE", "1");
        let mut child =
            apart.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        Self(child, lines)
    }

    /// The rest of the next line with that text.
    async fn after(&mut self, text: &str) -> String {
        loop {
            let line = tokio::time::timeout(Duration::from_mins(2), self.1.next_line()).await;
            if let Some((_, rest)) = line.expect(text).unwrap().expect(text).split_once(text) {
                return rest.to_owned();
            }
        }
    }

    async fn stands(&mut self, place: &str) -> Vm {
        self.after(&format!("is paused {place}")).await;
        Vm::find(&self.after("fleetbox ssh ").await).unwrap()
    }
}

#[tokio::test]
async fn a_test_stands_still_with_its_time_limit() -> Result<()> {
    let mut test = Watched::start("failed");
    let vm = test.stands(concat!("at ", file!())).await;
    assert!(tokio::time::timeout(LIMIT, test.after("exit 3")).await.is_err(), "it went on");
    assert!(vm.leave_breakpoint()?);
    test.after("db$ exit 3").await;
    test.after("db: exit code 3 after").await;
    test.stands("after its failure: db: ").await.ssh("true").await?;
    assert!(vm.leave_breakpoint()?);
    assert!(!test.0.wait().await?.success() && Vm::find(vm.name()).is_err());
    Ok(())
}

#[tokio::test]
async fn a_test_that_is_killed_at_its_start_stands_no_more() -> Result<()> {
    let mut test = Watched::start("start");
    let vm = test.stands("before its body").await;
    test.0.kill().await?;
    assert!(!vm.leave_breakpoint()?);
    Ok(())
}

#[tokio::test]
async fn without_a_terminal_a_breakpoint_is_passed() {
    let mut test = Watched::start("");
    test.after("ignoring the breakpoint").await;
    test.after("db$ exit 3").await;
    test.0.wait().await.unwrap();
}

#[fleetbox::test(backend = "fake")]
async fn only_the_files_that_were_asked_for_come_back(vm: Vm) -> Result<()> {
    let host = tempfile::tempdir()?;
    let make = "mkdir -p out/a out/.git; cd out; echo x | tee a/1.xml .git/2.xml 3.txt >/dev/null; ln -s 3.txt 4.xml; pwd";
    let guest = vm.ssh(make).await?;
    let collect = async || vm.collect_files(&guest, &[".xml"], host.path()).await;
    assert_eq!(collect().await?, [host.path().join("a/1.xml")]);
    assert_eq!(std::fs::read(host.path().join("a/1.xml"))?, b"x\n");
    assert!(collect().await?.is_empty());
    std::os::unix::fs::symlink("a", host.path().join("link"))?;
    vm.ssh("mkdir out/link; echo >out/link/5.xml").await?;
    assert_eq!(collect().await.unwrap_err().kind(), ErrorKind::Copy);
    vm.ssh("printf '#!/bin/sh\\nprintf ./../out/4.xml' >.bin/find; chmod +x .bin/find").await?;
    assert_eq!(collect().await.unwrap_err().kind(), ErrorKind::Copy);
    Ok(())
}

#[fleetbox::test(backend = "fake")]
#[ignore = "the test below runs it"]
async fn collects_profiles(vm: Vm) -> Result<()> {
    let guest =
        vm.ssh(r"mkdir out; cd out; printf '\201rforpl\377' >build.rs.profraw; pwd").await?;
    vm.collect_coverage(&guest).await?;
    vm.ssh("echo text >out/other.profraw").await?;
    assert_eq!(vm.collect_coverage(&guest).await.unwrap_err().kind(), ErrorKind::Copy);
    vm.ssh("rm out/*; truncate -s 1025M out/large.profraw").await?;
    assert_eq!(vm.collect_coverage(&guest).await.unwrap_err().kind(), ErrorKind::CommandFailed);
    Ok(())
}

#[test]
#[ignore = "the test below runs it"]
fn waits_for_its_setup() {
    let setup = Setup::new("endless", "1", |_: Vm| std::future::pending::<()>());
    crate::testing::test("waits").setup(setup).run(async |_: Vm| ());
}

#[tokio::test]
async fn long_work_is_told_while_it_runs() {
    let mut test = Watched::of("looking::waits_for_its_setup", "");
    let elapsed = test.after("testing::waits: running the setup endless (").await;
    assert!(elapsed.ends_with(" s)"), "{elapsed}");
}

mod slow {
    use super::*;

    #[test]
    fn a_guest_chooses_neither_name_nor_kind_nor_size_of_a_profile() {
        let dir = tempfile::tempdir().unwrap();
        let mut test = child::test("looking::collects_profiles");
        let ran =
            test.env("LLVM_PROFILE_FILE", dir.path().join("app-%p.profraw")).output().unwrap();
        assert!(ran.status.success(), "{ran:?}");
        let names: Vec<_> =
            dir.path().read_dir().unwrap().map(|it| it.unwrap().file_name()).collect();
        assert!(
            names.len() == 1 && names[0].to_string_lossy().starts_with("app-guest-"),
            "{names:?}"
        );
    }
}
