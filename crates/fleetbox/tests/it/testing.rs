//! Tests `fleetbox::testing` as users call it, on the fake backend: a test's settings, how a test ends, and the files
//! that it leaves.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fleetbox::testing::{Outcome, Test};
use fleetbox::{Ailment, Backend, Cluster, Vm};

use crate::child;

pub(crate) fn test(name: &str) -> Test {
    Test::new(format!("testing::{name}")).vm(|vm| vm.backend(Backend::Fake))
}

/// The message of a test that fails.
pub(crate) fn failure<T: Outcome>(run: impl FnOnce() -> T) -> String {
    let panic = match std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)) {
        Ok(outcome) => return outcome.failure().expect("a failure"),
        Err(panic) => panic,
    };
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap()
}

/// The newest bundle of that test.
fn bundle(name: &str) -> PathBuf {
    let exe = std::env::current_exe().unwrap();
    let target = exe.ancestors().find(|dir| dir.join("CACHEDIR.TAG").exists()).unwrap();
    let dir = target.join("fleetbox").join(format!("testing.{name}"));
    let mut bundles: Vec<PathBuf> =
        std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    bundles.sort();
    bundles.pop().unwrap()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

#[test]
fn a_test_takes_a_cluster_or_several_machines() {
    test("a_cluster").vms(2).run(async |nodes: Cluster| {
        assert_eq!(nodes.len(), 2);
        assert!(nodes.vm(&format!("{}-2", nodes.name())).is_ok());
    });
    test("a_tuple").names(["db", "web"]).run(async |(db, web): (Vm, Vm)| {
        assert!(db.name().ends_with("-1") && web.name().ends_with("-2"));
        assert_ne!(db.address(), web.address());
    });
}

/// The test below runs this in a process of its own, with `FLEETBOX_REQUIRE`.
#[test]
#[ignore = "needs an image that is not in the cache"]
fn wants_an_image() {
    Test::new("testing::wants_an_image")
        .vm(|vm| vm.image("ubuntu-22.04").backend(Backend::Qemu))
        .run(async |vm: Vm| assert_eq!(vm.name(), "", "the body ran without its image"));
}

#[test]
fn a_host_that_insists_on_kvm_or_a_backend_skips_no_test() {
    let home = tempfile::tempdir().unwrap();
    let foreign = if cfg!(target_os = "linux") { "vz" } else { "cloud-hypervisor" };
    for (name, value) in [("FLEETBOX_EMULATION", "deny"), ("FLEETBOX_BACKEND", foreign)] {
        let mut test = child::test("testing::wants_an_image");
        test.env("FLEETBOX_HOME", home.path()).env("FLEETBOX_BUNDLE_DIR", home.path());
        test.env("FLEETBOX_OFFLINE", "1").env_remove("FLEETBOX_REQUIRE").env(name, value);
        let output = test.output().unwrap();
        assert!(!output.status.success(), "{name}: {output:?}");
    }
}

#[test]
fn an_image_that_may_not_be_fetched_is_nothing_a_host_has() {
    let home = tempfile::tempdir().unwrap();
    for (required, passes) in [("fake", true), ("qemu", false)] {
        let mut test = child::test("testing::wants_an_image");
        test.env("FLEETBOX_HOME", home.path()).env("FLEETBOX_BUNDLE_DIR", home.path());
        test.env("FLEETBOX_OFFLINE", "1").env("FLEETBOX_REQUIRE", required);
        let output = test.output().unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.success(), passes, "{said}");
        assert!(said.contains("FLEETBOX_OFFLINE"), "{said}");
        assert_eq!(said.contains("testing::wants_an_image skipped: "), passes, "{said}");
    }
}

#[test]
fn a_body_may_block() {
    use fleetbox::blocking::Block;
    test("a_body_may_block")
        .run_blocking(|vm: Vm| -> fleetbox::Result<()> {
            assert_eq!(vm.ssh("echo 1").block()?, "1");
            vm.wait(fleetbox::wait::command("true").succeeds()).block()
        })
        .unwrap();
    let said = failure(|| {
        test("too_long").timeout(Duration::from_millis(50)).run_blocking(|vm: Vm| {
            vm.shell("timeout 0.2 tail -f /dev/null; true").run().block().unwrap();
        });
    });
    assert_eq!(said, "the test did not finish within 50ms");
}

#[test]
fn a_panic_after_the_timeout_does_not_satisfy_should_panic() {
    use fleetbox::blocking::Block;

    let late = test("late_panic").timeout(Duration::from_millis(50)).should_panic("");
    let said = failure(|| {
        late.run_blocking(|vm: Vm| {
            vm.shell("timeout 0.2 tail -f /dev/null").run().block().unwrap();
        });
    });
    assert_eq!(said, "the test did not finish within 50ms");
}

#[test]
fn a_failure_leaves_all_that_is_known_of_it() {
    let said = failure(|| {
        test("a_failure_leaves").vms(2).run(async |nodes: Cluster| -> Result<(), String> {
            let vms = nodes.vms();
            vms[0].ssh("echo '<b>out</b>'; echo err >&2").await.unwrap();
            let pause = vms[1].pause().await;
            pause.unwrap();
            vms[1].resume().await.unwrap();
            let failed = vms[1].ssh("exit 3").await.unwrap_err();
            Err(format!("on purpose: {}", failed.kind().as_str()))
        })
    });
    assert_eq!(said, "\"on purpose: command_failed\"");
    let bundle = bundle("a_failure_leaves");
    let page = read(&bundle.join("index.html"));
    for expected in
        ["on purpose", "&lt;b&gt;out&lt;/b&gt;", "exit 3", "exit code 3", "pause", "<svg"]
    {
        assert!(page.contains(expected), "no {expected} in the page");
    }
    assert!(!page.contains("<b>out</b>"));
    let timeline = read(&bundle.join("timeline.jsonl"));
    assert!(timeline.lines().count() >= 5, "{timeline}");
    let reproduce = read(&bundle.join("REPRODUCE.md"));
    assert!(reproduce.contains("--include-ignored --exact a_failure_leaves"), "{reproduce}");
    let members: Vec<PathBuf> = std::fs::read_dir(&bundle)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir())
        .collect();
    assert_eq!(members.len(), 2);
    for member in members {
        for file in ["console.log", "processes.txt", "journal.txt", "holder.log"] {
            assert!(member.join(file).exists(), "no {file} in {}", member.display());
        }
        let label = member.file_name().unwrap().to_str().unwrap();
        assert!(label.starts_with("node-") && timeline.contains(label), "{label}");
        let name = reproduce.split(&format!("- {label} (`running`): name ")).nth(1).unwrap();
        let name = name.split(',').next().unwrap();
        assert!(!timeline.contains(name), "{timeline}");
        assert!(Vm::find(name).is_err(), "{name} is still there");
    }
}

#[test]
fn a_failure_leaves_the_logs_of_a_guest_that_was_started_again() {
    failure(|| {
        test("started_again").vms(2).run(async |nodes: Cluster| -> Result<(), String> {
            let first = &nodes.vms()[0];
            first.power_cut().await.unwrap();
            let again = Cluster::builder(nodes.name()).size(2);
            let again = again.every(|vm| vm.backend(Backend::Fake)).start().await.unwrap();
            again.vms()[0].ssh("true").await.unwrap();
            Err("on purpose".to_owned())
        })
    });
    let member = bundle("started_again").join("node-1");
    assert!(member.join("journal.txt").exists(), "{}", read(&member.join("guest.missing")));
}

#[test]
fn a_slow_guest_that_then_hangs_still_gives_its_logs() {
    // Together, the first two take longer than a guest may stay silent.
    let programs = r#"
        stub() { printf '#!/bin/sh\n%s\n' "$2" >~/.bin/$1 && chmod +x ~/.bin/$1; }
        stub dmesg 'sleep 16; echo the kernel spoke'
        stub ps 'sleep 16; echo the processes'
        stub df 'exec sleep 600'"#;
    failure(|| {
        test("slow_guest").run(async |vm: Vm| -> Result<(), String> {
            vm.ssh(programs).await.unwrap();
            Err("on purpose".to_owned())
        })
    });
    let bundle = bundle("slow_guest");
    let page = read(&bundle.join("index.html"));
    let member = std::fs::read_dir(&bundle).unwrap().flatten().find(|e| e.path().is_dir()).unwrap();
    assert!(read(&member.path().join("kernel.txt")).contains("the kernel spoke"));
    assert!(read(&member.path().join("processes.txt")).contains("the processes"));
    assert!(page.contains("answer ends in memory-and-disks.txt"), "{page}");
}

#[test]
fn a_guest_that_reads_how_it_is_asked_names_no_file_of_the_host() {
    let victim = tempfile::tempdir().unwrap();
    // The guest's answer to the host has several parts. The word that separates them is the last argument of the shell
    // that runs `ps`, so a hostile guest can read it and add parts of its own.
    let ps = format!(
        "#!/bin/sh\nmark=$(tr '\\0' '\\n' </proc/$PPID/cmdline | tail -n 1)\n\
         for name in {}/evil ../../evil 99; do printf '\\n%s %s\\nevil\\n' \"$mark\" $name; done\n",
        victim.path().display()
    );
    failure(|| {
        test("hostile_ps").run(async |vm: Vm| -> Result<(), String> {
            let mut write = vm.command("sh");
            write.args(["-c", "printf %s \"$1\" > ~/.bin/ps", "sh", &ps]);
            write.run().await.unwrap();
            Err("on purpose".to_owned())
        })
    });
    assert_eq!(std::fs::read_dir(victim.path()).unwrap().count(), 0);
    let bundle = bundle("hostile_ps");
    let above = std::fs::read_dir(bundle.parent().unwrap()).unwrap().flatten();
    assert!(above.into_iter().all(|entry| entry.file_name() != "evil"));
    let member = std::fs::read_dir(&bundle).unwrap().flatten().find(|e| e.path().is_dir()).unwrap();
    let notes = read(&member.path().join("guest-notes.txt"));
    assert_eq!(notes.lines().count(), 3, "{notes}");
    assert!(read(&member.path().join("processes.txt")).contains("evil"));
}

#[test]
fn a_body_that_takes_too_long_is_dropped_with_its_machines() {
    let name = std::sync::Mutex::new(String::new());
    let began = Instant::now();
    let said = failure(|| {
        test("too_long").timeout(Duration::from_millis(300)).run(async |vm: Vm| {
            vm.name().clone_into(&mut name.lock().unwrap());
            std::future::pending::<()>().await;
        });
    });
    assert_eq!(said, "the test did not finish within 300ms");
    assert!(began.elapsed() < Duration::from_mins(1));
    assert!(Vm::find(&name.into_inner().unwrap()).is_err());
}

#[test]
fn a_machine_that_is_not_well_fails_its_test_unless_that_is_allowed() {
    async fn crash(vm: Vm) {
        use std::io::Write;
        let mut console = std::fs::File::options().append(true).open(vm.console_path()).unwrap();
        writeln!(console, "[   12.3] web[7]: segfault at 0 ip 00 sp 00 error 4 in web[1+1]")
            .unwrap();
        vm.ssh("echo '[ 9.0] systemd[1]: web.service: Failed with result '\\''signal'\\''.' >> ~/journal")
            .await
            .unwrap();
    }
    let said = failure(|| test("not_well").run(crash));
    for expected in [
        "the health check found problems",
        "a process crashed: web[7]",
        "web.service",
        "allow_health",
    ] {
        assert!(said.contains(expected), "no {expected} in {said}");
    }
    let partly = failure(|| test("not_well").allow_health("a process crashed").run(crash));
    assert!(partly.contains("web.service") && !partly.contains("segfault"), "{partly}");
    test("well").allow_health("crashed").allow_health("^.*web\\.service").run(crash);
}

#[test]
fn health_is_looked_at_from_a_mark_on() {
    test("from_a_mark_on").allow_health(".").run(async |vm: Vm| {
        let write = async |line: &str| {
            let mut command = vm.command("sh");
            command
                .args(["-c", "printf '%s\\n' \"$1\" >> ~/journal", "sh", line])
                .run()
                .await
                .unwrap();
        };
        write("[ 1.0] kernel: BUG: before").await;
        let mark = vm.health_mark().await.unwrap();
        assert_eq!(vm.health(&mark).await.unwrap(), []);
        write("[ 2.0] kernel: Out of memory: Killed process 7 (x)").await;
        let findings = vm.health(&mark).await.unwrap();
        assert_eq!(findings.len(), 1);
        assert_eq!(findings[0].ailment, Ailment::OomKill);
    });
}

#[test]
fn a_body_may_destroy_its_machine_or_leak_what_it_holds() {
    test("destroys").run(async |vm: Vm| vm.destroy().await.unwrap());
    let name = std::sync::Mutex::new(String::new());
    test("leaks").vms(2).run(async |nodes: Cluster| {
        nodes.name().clone_into(&mut name.lock().unwrap());
        std::mem::forget(nodes.vms());
        if let Ok(fault) = nodes.isolate(nodes.vms()[0].name()).await {
            std::mem::forget(fault);
        }
    });
    assert!(Cluster::find(&name.into_inner().unwrap()).is_err());
}

async fn never(_: Vm) {
    panic!("the body ran");
}

#[test]
fn what_cannot_be_understood_is_refused_before_any_machine() {
    let said = failure(|| test("x").allow_health("(").run(never));
    assert!(said.contains("allow_health"), "{said}");
    let said = failure(|| test("x").vms(3).run(never));
    assert!(said.contains("takes 1 VMs"), "{said}");
}

/// Fails on purpose, for the test below, which runs it in a process of its own.
#[test]
#[ignore = "fails on purpose"]
fn fails_and_is_kept() {
    async fn fail(vm: Vm) {
        println!("name: {}", vm.name());
        panic!("on purpose");
    }
    test("fails_and_is_kept").run(fail);
}

#[tokio::test]
async fn machines_of_a_failed_test_are_kept_on_request() {
    let output = child::test("testing::fails_and_is_kept")
        .env("FLEETBOX_KEEP", "failed")
        .env("NEXTEST", "1")
        .env_remove("CI_PROJECT_DIR")
        .output()
        .unwrap();
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    assert!(!output.status.success());
    let name = said.split_once("name: ").and_then(|(_, rest)| rest.lines().next());
    let name = name.expect("the machine's name in the output");
    assert!(said.contains(&format!("{name} was kept: fleetbox ssh {name}")), "{said}");
    assert!(said.contains("\n[[ATTACHMENT|/"), "{said}");
    assert!(said.contains("index.html"), "{said}");
    let vm = Vm::find(name).unwrap();
    assert_eq!(vm.ssh("echo alive").await.unwrap(), "alive");
    vm.destroy().await.unwrap();
    assert!(Vm::find(name).is_err());
}

#[test]
fn a_setting_that_means_nothing_is_told_before_any_machine() {
    for (name, value) in [("FLEETBOX_KEEP", "perhaps"), ("FLEETBOX_TEST_TIMEOUT", "soon")] {
        let output = child::test("testing::fails_and_is_kept").env(name, value).output().unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(!output.status.success() && said.contains(name), "{said}");
        assert!(!said.contains("name: "), "{said}");
    }
}

/// Waits for ever. The test below runs this in a process of its own and ends that.
#[test]
#[ignore = "waits for ever"]
fn stands_still() {
    test("stands_still").run(async |vm: Vm| {
        println!("name: {}", vm.name());
        std::future::pending::<()>().await;
    });
}

#[tokio::test]
async fn machines_end_with_the_process_of_their_test_however_that_ends() {
    use rustix::process::{Pid, Signal, kill_process};
    use tokio::io::{AsyncBufReadExt, BufReader};
    // SIGINT is missing here: a shell that starts the tests in the background may ignore it, and children inherit that.
    for signal in [Signal::TERM, Signal::KILL] {
        let mut command = tokio::process::Command::from(child::test("testing::stands_still"));
        let mut child = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let name = loop {
            let line = lines.next_line().await.unwrap().expect("the machine's name");
            if let Some((_, name)) = line.split_once("name: ") {
                break name.to_owned();
            }
        };
        assert!(Vm::find(&name).is_ok());
        let pid = Pid::from_raw(child.id().unwrap().cast_signed()).unwrap();
        kill_process(pid, signal).unwrap();
        let ended = tokio::time::timeout(Duration::from_mins(2), child.wait()).await;
        ended.expect("a signal ends a process").unwrap();
        let began = Instant::now();
        let mut pause = Duration::from_millis(5);
        while Vm::find(&name).is_ok() {
            assert!(began.elapsed() < Duration::from_mins(2), "{name} is left after {signal:?}");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(100));
        }
    }
}

#[tokio::test]
async fn a_guest_that_panics_fails_its_test_in_little_time() {
    if !crate::require::can_boot().await {
        return;
    }
    let (said, took) = tokio::task::spawn_blocking(|| {
        let mut began = None;
        let said = failure(|| {
            Test::new("testing::panics").vm(|vm| vm.memory_mib(crate::MEMORY_MIB)).run(
                async |vm: Vm| {
                    let _crash = crate::sysrq::crash(&vm).await.unwrap();
                    vm.wait(fleetbox::wait::console("Kernel panic").unwrap()).await.unwrap();
                    began = Some(Instant::now());
                },
            );
        });
        (said, began.unwrap().elapsed())
    })
    .await
    .unwrap();
    assert!(said.contains("kernel panic: "), "{said}");
    eprintln!("the verdict, bundle and end of a dead guest took {took:?}");
    // The dead guest is not asked for evidence, which would take much longer.
    assert!(took < Duration::from_secs(40), "{took:?}");
    let page = read(&bundle("panics").join("index.html"));
    assert!(page.contains("kernel panicked") && page.contains("Kernel panic"));
}

#[test]
#[ignore = "fails on purpose"]
fn crashes_and_fails_later() {
    test("crashes").run(async |vm: Vm| {
        let crash = r#"sleep 0.1; echo "[$(cut -d ' ' -f 1 /proc/uptime)] db[7]: segfault at 0 ip 1 sp 2" >>"$0"; sleep 2"#;
        vm.command("sh").args(["-c", crash]).arg(vm.console_path()).run().await.unwrap();
        assert!(vm.connect(9).await.is_ok());
    });
}

#[cfg(target_os = "linux")]
#[test]
fn a_crash_is_named_and_comes_before_the_assertion_that_it_fails() {
    let said = child::test("testing::crashes_and_fails_later").output().unwrap();
    let said = String::from_utf8_lossy(&[said.stdout, said.stderr].concat()).into_owned();
    assert!(said.contains("problem at ") && said.contains("segfault"), "{said}");
    let rows = read(&bundle("crashes").join("timeline.jsonl"));
    let places = ["a process crashed", "connect to port 9", concat!(file!(), ":")]
        .map(|text| rows.find(text).expect(text));
    assert!(places.is_sorted(), "{rows}");
}
