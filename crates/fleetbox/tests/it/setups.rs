//! Tests setups, and tests that start from snapshots, on the fake backend.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use fleetbox::testing::Setup;
use fleetbox::{Cluster, Result, Vm};

use crate::testing::{failure, test};
use crate::{child, unique};

async fn write_names(db: &Vm, web: Vm) -> Result<()> {
    db.ssh("hostname >name").await?;
    web.ssh("hostname >name").await.map(drop)
}

#[fleetbox::test(backend = "fake", setup = write_names, setup_inputs = ["Cargo.toml"], setup_inputs_complete, disk = "data:1G")]
#[rstest::rstest]
async fn each_test_has_forks_of_its_own(
    db: Vm,
    #[vm(cpus = 3)] web: &Vm,
    #[values(1, 2)] number: u8,
) -> Result<()> {
    assert_eq!(db.ssh(&format!("echo {number} >>name; cat name")).await?, format!("db\n{number}"));
    assert_eq!((&*web.ssh("cat name; hostname").await?, web.info().await?.cpus), ("web\nweb", 3));
    Ok(())
}

fn write_blocking(web: &Vm, _db: &Vm) -> Result<()> {
    fleetbox::blocking::Block::block(web.ssh("echo set >up")).map(drop)
}

#[fleetbox::test(backend = "fake", setup = write_blocking, setup_timeout = "1m", setup_env = ["LANG"], setup_value = 1 + 1, setup_exclude = ["*.log"])]
async fn a_setup_may_block_and_a_vm_knows_its_cluster(web: Vm, db: Vm) -> Result<()> {
    assert_eq!(web.ssh("cat up").await?, "set");
    let nodes = web.cluster()?;
    let apart = nodes.partition([[&web], [&db]]).await?;
    assert_eq!(db.cluster()?.faults().await?.len(), 1);
    apart.heal().await?;
    let drawn = fleetbox::FaultPlan::builder(1);
    assert_eq!(drawn.clone().members(&nodes).build()?, drawn.members(["web", "db"]).build()?);
    nodes.run_plan(&"0s +10ms power-cut db".parse()?).await?;
    drop(nodes);
    db.ssh("true").await.map(drop)
}

#[test]
fn a_test_begins_from_a_snapshot() {
    let name = unique("from");
    assert!(
        failure(|| test("from").from(&name).run(async |_: Vm| ())).contains("no snapshot named")
    );
    test("from").vms(2).run(async |nodes: Cluster| {
        nodes[1].ssh("touch second").await.unwrap();
        nodes.snapshot(&name).await.unwrap();
    });
    test("from")
        .from(&name)
        .run(async |(_, b): (Vm, Vm)| b.ssh("rm second").await.map(drop))
        .unwrap();
    assert!(
        failure(|| test("from").from(&name).run(async |_: Vm| ()))
            .contains("its snapshot contains 2")
    );
    let swapped = test("from").from(&name).names(["node-2", "node-1"]);
    assert!(failure(|| swapped.run(async |_: (Vm, Vm)| ())).contains("order: node-1, node-2"));
    fleetbox::Snapshot::find(&name).unwrap().remove().unwrap();
}

#[test]
fn a_setup_that_goes_wrong_fails_its_test_and_is_not_saved() {
    let with = |how: &'static str| {
        Setup::new("wrong", how, move |vm: Vm| async move {
            match how {
                "fails" => vm.ssh("exit 3").await.map(drop),
                "hangs" => std::future::pending().await,
                "pauses" => vm.pause().await,
                _ => panic!("on purpose"),
            }
        })
    };
    for (setup, expected) in [
        (with("fails"), "exit code 3"),
        (with("hangs").timeout(Duration::from_millis(50)), "within 50ms"),
        (with("pauses"), "it left node-1 paused"),
        (with("panics"), "on purpose"),
        (with("lacks").inputs(["nowhere"]), "cannot find nowhere"),
    ] {
        let said =
            failure(|| test("wrong_setup").setup(setup).should_panic("").run(async |_: Vm| ()));
        assert!(said.contains("setup ") && said.contains(expected), "{said}");
    }
    assert!(
        fleetbox::snapshots()
            .unwrap()
            .iter()
            .flatten()
            .all(|it| !it.name().starts_with("setup-wrong-"))
    );
}

#[test]
fn a_setup_depends_on_what_it_copies_and_on_its_values() {
    let dir = tempfile::tempdir().unwrap();
    let runs = std::rc::Rc::new(std::cell::Cell::new(0));
    let name = unique("copies");
    let installed = |version: u8| {
        let site = dir.path().to_owned();
        let runs = runs.clone();
        let setup = Setup::new(&name, "1", move |vm: Vm| {
            runs.set(runs.get() + 1);
            let site = site.clone();
            async move {
                let home = vm.ssh(&format!("printf {version} >version; pwd")).await?;
                // This is another handle than the one that the setup was given.
                Vm::find(vm.name())?.copy_to_exact(site, &format!("{home}/site")).await
            }
        });
        let mut seen = String::new();
        test("copies").setup(setup.value(version).exclude(["*.log"])).run(async |vm: Vm| {
            seen = vm.ssh("cat version site/page").await.unwrap();
        });
        seen
    };
    std::fs::write(dir.path().join("page"), "good").unwrap();
    assert_eq!([installed(1), installed(2)], ["1good", "2good"]);
    std::fs::write(dir.path().join("debug.log"), "").unwrap();
    assert_eq!((installed(1).as_str(), runs.get()), ("1good", 2));
    std::fs::write(dir.path().join("page"), "evil").unwrap();
    assert_eq!(installed(1), "1evil");
}

#[test]
#[ignore = "the test below runs it"]
fn reads_by_itself() {
    async fn write(vm: Vm, suffix: &str) -> Result<()> {
        vm.shell("cat >got")
            .stdin_bytes(std::fs::read_to_string("data")? + suffix)
            .run()
            .await
            .map(drop)
    }
    let captured = std::env::var("CI_CAPTURED").map(|it| &*it.leak());
    let setup = match captured {
        Ok(suffix) => Setup::new("captures", "1", move |vm| write(vm, suffix)),
        Err(_) => Setup::new("reads", "1", |vm| write(vm, "")),
    };
    test("reads").setup(setup).run(async |vm: Vm| {
        let expected = std::fs::read_to_string("data").unwrap() + captured.unwrap_or_default();
        assert_eq!(vm.ssh("cat got").await.unwrap(), expected);
    });
}

#[test]
fn a_setup_depends_on_all_of_the_project_but_its_tests() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    // The shell stands for cargo, which would compile the sources that it finds at its start.
    let runs_setup = |before: &str| {
        let test = child::test("setups::reads_by_itself");
        #[expect(clippy::disallowed_methods, reason = "a test starts a process to test")]
        let mut shell = std::process::Command::new("sh");
        shell
            .args(["-c", &format!("{before} \"$0\" \"$@\"; exit")])
            .arg(test.get_program())
            .args(test.get_args());
        shell
            .current_dir(&dir)
            .env("FLEETBOX_HOME", dir.path().join("state"))
            .env_remove("NEXTEST_RUN_ID");
        let ended = shell.output().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "{said}");
        said.contains(" because ")
    };
    write("data", "one");
    write("it.rs", "fn helper() { 1 } #[fleetbox::test] fn a(vm: Vm) { 1 }");
    assert!(runs_setup(""));
    write("it.rs", "fn helper() { 1 } #[fleetbox::test] fn a(vm: Vm) { 2 }\n\n#[test] fn b() {}");
    assert!(!runs_setup(""));
    write("it.rs", "fn helper() { 2 }");
    assert!(runs_setup(""));
    write("data", "two");
    assert!(runs_setup(""));
    // The executable lacks an edit that came during its build.
    assert!(
        runs_setup("sleep 0.2; echo 'fn helper() { 3 }' >it.rs;")
            && runs_setup("")
            && !runs_setup("")
    );
    assert!(runs_setup("CI_CAPTURED=1") && runs_setup("CI_CAPTURED=2"));
}

/// Runs 25 tests at once, whose setup copies the file `input` and counts its runs. The file `next` replaces the input
/// while the setup runs.
#[test]
#[ignore = "the test below runs it"]
fn many_tests() {
    async fn copy(vm: Vm) -> Result<()> {
        std::fs::File::options().append(true).open("runs")?.write_all(b"x")?;
        vm.shell("cat >input").stdin_bytes(std::fs::read("input")?).run().await?;
        if Path::new("next").exists() {
            std::fs::rename("next", "input")?;
        }
        Ok(())
    }
    let one = || {
        let setup = Setup::new("copy", &std::fs::read_to_string("version").unwrap(), copy)
            .inputs(["input"])
            .inputs_complete(true);
        test("one_of_many").setup(setup).run(async |vm: Vm| {
            assert_eq!(
                vm.ssh("cat input").await.unwrap(),
                std::fs::read_to_string("input").unwrap()
            );
        });
    };
    let count: usize = std::fs::read_to_string("count").unwrap().parse().unwrap();
    std::thread::scope(|scope| (0..count).for_each(|_| drop(scope.spawn(one))));
}

#[test]
fn a_setup_runs_once_for_all_processes_and_again_after_a_change() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let saved = || -> Vec<PathBuf> {
        dir.path()
            .join("state/snapshots")
            .read_dir()
            .unwrap()
            .map(|it| it.unwrap().path())
            .collect()
    };
    let round = |runs: usize, why: &str| {
        write("runs", "");
        let mut tests = child::test("setups::many_tests");
        tests
            .current_dir(&dir)
            .env("FLEETBOX_HOME", dir.path().join("state"))
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let ends =
            [(); 2].map(|()| tests.spawn().unwrap()).map(|tests| tests.wait_with_output().unwrap());
        let said: String = ends.iter().map(|end| String::from_utf8_lossy(&end.stderr)).collect();
        assert!(ends.iter().all(|end| end.status.success()) && said.contains(why), "{said}");
        assert_eq!(
            (std::fs::read(dir.path().join("runs")).unwrap().len(), saved().len()),
            (runs, 1),
            "{said}"
        );
    };
    write("input", "one");
    write("version", "1");
    write("count", "25");
    round(1, "because it has no snapshot");
    // A few tests in each process are enough to race for the later runs.
    write("count", "4");
    write("input", "one");
    round(0, "");
    write("version", "2");
    round(1, "because its code changed");
    write("input", "two");
    write("next", "three");
    round(2, "because input changed");
    std::fs::write(saved()[0].join("snapshot.json"), "damaged").unwrap();
    round(1, "because its snapshot is damaged");

    // A setup that nobody uses goes when another one is made.
    std::fs::create_dir(dir.path().join("state/snapshots/setup-old-1-2")).unwrap();
    write("state/cache/setups/setup-old-1-inputs.json", "");
    let used =
        std::fs::File::create(dir.path().join("state/snapshots/setup-old-1-2/used")).unwrap();
    used.set_modified(std::time::UNIX_EPOCH).unwrap();
    write("version", "3");
    round(1, "");
}
