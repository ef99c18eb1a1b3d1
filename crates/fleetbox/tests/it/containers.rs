//! Tests containers and Compose files in real guests. The suite `containers` runs these tests with a local registry.

use std::path::PathBuf;
use std::time::Duration;

use fleetbox::testing::Test;
use fleetbox::{Ailment, Cluster, Container, ErrorKind, Result, Vm, VmBuilder, wait};

const AWKWARD: &str = "it's \"$HOME\" `id` %h %%\n\\ * --rm";
const RECOVERY: Duration = Duration::from_mins(10);

fn with_podman(vm: VmBuilder) -> VmBuilder {
    vm.image("debian-12-podman").memory_mib(crate::MEMORY_MIB).durable(true)
}

fn tools() -> Container {
    let archives =
        PathBuf::from(std::env::var_os("TEST_ARCHIVES").expect("scripts/with-registry sets it"));
    Container::new(archives.join("tools.tar").display().to_string())
}

fn awkward() -> Container {
    let script = r#"printf %s "$0" >/tmp/argument; echo started; exec sleep inf"#;
    tools()
        .env("B", AWKWARD)
        .command(["sh", "-c", script, AWKWARD])
        .health_check("test -s /tmp/argument")
}

/// Runs a test that must fail, and returns its message and the files of its bundle.
fn failure_of(name: &str, run: impl FnOnce(Test) + std::panic::UnwindSafe) -> (String, String) {
    let name = crate::unique(name);
    let panic = std::panic::catch_unwind(|| run(Test::new(&name))).expect_err("the test passed");
    let bundles = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).with_file_name("fleetbox");
    let script = r#"find "$0" -path "*$1*" -type f -exec tail -v -n +1 {} ';' -delete"#;
    #[expect(clippy::disallowed_methods, reason = "find reads the whole bundle")]
    let files =
        std::process::Command::new("sh").args(["-c", script]).arg(bundles).arg(name).output();
    (*panic.downcast().unwrap(), String::from_utf8_lossy(&files.unwrap().stdout).into_owned())
}

#[fleetbox::test(with = with_podman, container = awkward())]
#[ignore = "the part containers runs it"]
async fn a_container_is_what_its_image_and_its_settings_say(vm: Vm) -> Result<()> {
    let container = vm.container();
    assert_eq!(container.exec("cat /tmp/argument").await?, AWKWARD);
    assert_eq!(container.exec(r#"printf %s "$B""#).await?, AWKWARD);
    let facts = "echo $A $(id -un) $PWD $(hostname) $(stat -c %U /data) $(cat seed) $(ls /emptied /deleted 2>/dev/null)";
    assert_eq!(container.exec(facts).await?, "image app /data vm app from the image /emptied: new");
    assert_eq!(container.exec("hostname -i").await?, vm.address().to_string());
    assert!(!container.exec("cat /proc/mounts").await?.contains("volatile"));

    let mut command = container.command("sh");
    command
        .args(["-c", r#"echo "$(id -u) $PWD $C $(cat)"; exit 7"#])
        .env("C", AWKWARD)
        .current_dir("/etc")
        .sudo();
    let output = command.stdin_bytes("input").output().await?;
    assert_eq!(
        (output.status.code(), output.stdout_text()),
        (Some(7), format!("0 /etc {AWKWARD} input"))
    );

    container.stop().await?;
    assert_eq!(vm.wait(wait::healthy()).await.unwrap_err().kind(), ErrorKind::WaitFailed);
    assert_eq!(container.command("true").status().await?.code(), Some(125));
    container.start().await?;
    vm.wait(wait::healthy()).await?;
    assert_eq!(container.logs().await?, "started\nstarted");

    // The health check also fails this test if the shutdown counts as the container's death.
    vm.reboot().await?;
    vm.wait(wait::healthy()).within(RECOVERY).await?;

    // Debian's own podman units fail if they start while another podman is creating the locks.
    let locks_created: u64 = vm.ssh("stat -c %W /dev/shm/libpod_lock").await?.parse().unwrap();
    let unit_started =
        "date +%s -d \"$(systemctl show --value -p InactiveExitTimestamp podman-restart)\"";
    let unit_started: u64 = vm.ssh(unit_started).await?.parse().unwrap();
    assert!((1..=unit_started).contains(&locks_created), "{locks_created} {unit_started}");
    Ok(())
}

#[test]
#[ignore = "the part containers runs it"]
fn a_container_that_exits_fails_its_test_even_with_code_0() {
    let (message, bundle) = failure_of("exits", |test| {
        let script = "until [ -e /tmp/go ]; do sleep 1; done; echo last words";
        let test =
            test.vm(with_podman).vm(move |vm| vm.container(tools().command(["sh", "-c", script])));
        let outcome: Result<()> = test.run(async |vm: Vm| {
            vm.container().command("touch").arg("/tmp/go").status().await?;
            vm.wait(wait::console("container exited")?).await?;
            // A container that is dead already counts too.
            let late_mark = vm.health_mark().await?;
            assert_eq!(vm.health(&late_mark).await?[0].ailment, Ailment::ContainerExit);
            Ok(())
        });
        outcome.unwrap();
    });
    assert_eq!(message.matches("the container exited with status 0").count(), 1, "{message}");
    let page = bundle.split("<summary>container.log</summary>").nth(1).expect("a log on the page");
    assert!(page.split("</pre>").next().unwrap().contains("last words"), "{page:.500}");
}

#[tokio::test]
#[ignore = "the part containers runs it"]
async fn a_container_that_does_not_come_up_fails_the_start_and_leaves_no_vm() {
    let unhealthy =
        tools().health_check("echo not yet; false").start_timeout(Duration::from_secs(40));
    for (container, kind, said) in [
        (
            tools().command(["sh", "-c", "echo why; exit 3"]).job(true),
            ErrorKind::WaitFailed,
            "status 3\nits log ends with:\nwhy",
        ),
        (unhealthy, ErrorKind::TimedOut, "not yet"),
    ] {
        let name = crate::unique("fails");
        let error = with_podman(Vm::builder(&name)).container(container).start().await.unwrap_err();
        let report = error.report();
        assert!(
            error.kind() == kind && report.contains("tools.tar") && report.contains(said),
            "{report}"
        );
        assert_eq!(Vm::find(&name).unwrap_err().kind(), ErrorKind::NotFound);
    }
}

#[test]
#[ignore = "the part containers runs it"]
fn compose_keys_take_effect_and_a_secret_stays_off_the_failure_page() {
    let (message, bundle) = failure_of("shop", |test| {
        let test =
            test.compose("tests/files/compose/shop.yaml").names(["proxy", "my_db", "migrate"]);
        let outcome: Result<()> = test.run(async |(proxy, db, migrate): (Vm, Vm, Vm)| {
            let site = std::fs::read_to_string("tests/files/site/index.html")?;
            assert_eq!(migrate.container().logs().await?, site.repeat(3).trim_end());
            let limits = "cat /proc/sys/net/core/somaxconn /proc/sys/kernel/msgmax /sys/fs/cgroup/memory.max";
            assert_eq!(proxy.container().exec(limits).await?, "777\n7777\n104857600");
            proxy.container().exec("ip address add 127.9.9.9 dev lo").await?;
            // The two share no network, although their VMs do.
            let address = db.address();
            proxy.ssh(&format!("bash -c ': </dev/tcp/{address}/22'")).await?;
            proxy.container().exec(&format!("! timeout 10 nc {address} 22 | grep SSH")).await?;
            proxy.container().exec(&format!("! timeout 10 wget -qO- http://{address}/")).await?;
            db.container().exec("! touch /site/new").await?;
            let secret = db.container().exec("cat /run/secrets/password").await?;
            panic!("all is well, and the secret is {secret:?}");
        });
        outcome.unwrap();
    });
    assert!(message.starts_with("all is well, and the secret is \"sw0rd"), "{message}");
    assert_eq!(bundle.lines().find(|line| line.contains("sw0rd")), None);
    assert!(bundle.contains("]: [secret]"), "the bundle lacks the container's log");
}

#[fleetbox::test(with = with_podman, container = postgres())]
#[ignore = "the part containers runs it"]
async fn a_temporary_server_does_not_count_as_healthy(vm: Vm) -> Result<()> {
    vm.container().exec("psql -h 127.0.0.1 -c 'select * from initialized'").await.map(drop)
}

fn postgres() -> Container {
    Container::new("postgres:15")
        .copy_read_only("tests/files/compose/slow.sql", "/docker-entrypoint-initdb.d/slow.sql")
        .health_check("pg_isready")
}

async fn etcdctl(vm: &Vm, words: &str) -> Result<String> {
    vm.container().exec(&format!("etcdctl --command-timeout 30s --dial-timeout 30s {words}")).await
}

/// Repeats the command while the members elect a leader.
async fn eventually(vm: &Vm, words: &str) -> Result<()> {
    let line = format!("in-container etcdctl --command-timeout 30s --dial-timeout 30s {words}");
    vm.wait(wait::command(line).succeeds()).within(RECOVERY).await
}

#[fleetbox::test(compose = "tests/files/compose/etcd.yaml")]
#[ignore = "the part containers runs it"]
async fn etcd_survives_a_partition_and_a_power_cut(nodes: Cluster) -> Result<()> {
    let [one, two, three] =
        ["etcd_1", "etcd_2", "etcd_3"].map(|service| nodes.vm(service).unwrap());
    let apart = nodes.partition([vec![&one], vec![&two, &three]]).await?;
    eventually(&two, "put during partition").await?;
    assert!(etcdctl(&one, "get during").await.is_err(), "the minority has answered");
    drop(apart);
    eventually(&one, "get during | grep partition").await?;

    eventually(&one, "put before cut").await?;
    one.power_cut().await?;
    eventually(&two, "put during cut").await?;
    one.power_on().await?;
    one.wait(wait::healthy()).within(RECOVERY).await?;
    // With the third member gone, the quorum depends on the one that has recovered.
    three.container().stop().await?;
    eventually(&one, "put after cut").await?;
    assert_eq!(etcdctl(&one, "get --prefix ''").await?, "after\ncut\nbefore\ncut\nduring\ncut");
    Ok(())
}
