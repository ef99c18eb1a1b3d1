//! Redis 7.0 answers `ACL SAVE` without any fsync (<https://github.com/redis/redis/pull/10924>). With `appendfsync everysec`
//! it loses the last second, as its manual says. With `appendfsync always`, Redis 6.0 ignores an fsync that fails, which
//! Rebello et al. found with CuttleFS (<https://github.com/redis/redis/issues/8111>).

use fleetbox::testing::{CrashModel, CrashReport, CrashTest, IoFault};
use fleetbox::{Result, Vm};

use crate::{found, passed};

/// Runs the script while a server has its files in the current directory.
fn with_server(options: &str, script: &str) -> String {
    format!(
        r#"redis-server --port 7000 --save '' --loglevel warning {options} &
        cli() {{ redis-cli -p 7000 "$@" </dev/null; }}
        trap 'kill -9 $!; wait' EXIT
        until [ "$(cli ping 2>&1)" = PONG ]; do kill -0 $!; sleep 0.1; done
        {script}"#
    )
}

async fn saves_users(vm: &Vm) -> Result<CrashReport> {
    let [workload, check] = [
        r#"for user in ada bob; do cli acl setuser $user on; [ "$(cli acl save)" = OK ]; mark $user; done"#,
        "while read -r user; do cli acl users | grep -x $user; done",
    ].map(|script| with_server("--aclfile /data/users.acl", script));
    CrashTest::new().run_shell(vm, "touch users.acl", &workload, &check).await
}

async fn sets_keys(vm: &Vm, test: CrashTest, policy: &str) -> Result<CrashReport> {
    let [setup, workload, check] = [
        "",
        // After an error, this waits for the server to exit. If the server stays, the report warns that the workload hung.
        r#"for key in a b c d; do [ "$(cli set $key 1)" = OK ] || { wait; exit 1; }; mark $key; done"#,
        "keys=$(cli keys '*'); while read -r key; do echo $keys | grep -w $key; done",
    ]
    .map(|script| with_server(&format!("--appendonly yes --appendfsync {policy}"), script));
    test.run_shell(vm, &setup, &workload, &check).await
}

async fn sets_keys_while_writes_fail(vm: &Vm) -> Result<CrashReport> {
    let test = CrashTest::new().models([CrashModel::Lazy]).subsets(0).io_errors([IoFault::Write]);
    sets_keys(vm, test, "always").await
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
#[ignore = "needs its image"]
async fn version_7_0_loses_saved_users(vm: Vm) -> Result<()> {
    assert!(!found(saves_users(&vm).await?).lost_marks.is_empty());
    Ok(())
}

#[fleetbox::test(image = "debian-13-redis", disk_slots = 1)]
#[ignore = "needs its image"]
async fn version_8_0_keeps_them(vm: Vm) -> Result<()> {
    passed(saves_users(&vm).await?);
    Ok(())
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
#[ignore = "needs its image"]
async fn appendfsync_everysec_loses_keys(vm: Vm) -> Result<()> {
    assert!(!found(sets_keys(&vm, CrashTest::new(), "everysec").await?).lost_marks.is_empty());
    Ok(())
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
#[ignore = "needs its image"]
async fn appendfsync_always_keeps_them(vm: Vm) -> Result<()> {
    passed(sets_keys(&vm, CrashTest::new(), "always").await?);
    Ok(())
}

mod failed_fsync {
    use super::*;

    #[fleetbox::test(image = "debian-12-stores", disk_slots = 1, lean)]
    #[ignore = "needs its image, and that version"]
    async fn version_6_0_ignores_a_failed_fsync(vm: Vm) -> Result<()> {
        let files = std::env::var("REDIS_6_0")
            .expect("REDIS_6_0 must name a directory with that version and its libraries");
        vm.copy_to_exact(files, "/var/tmp/old").await?;
        vm.ssh(
            "cd /var/tmp/old && sudo cp lib* /usr/lib && sudo install redis-server /usr/local/bin",
        )
        .await?;
        assert!(vm.ssh("redis-server --version").await?.contains("v=6.0."));
        let finding = found(sets_keys_while_writes_fail(&vm).await?);
        assert_eq!(finding.fault.map(|fault| fault.kind), Some(IoFault::Write));
        assert!(!finding.lost_marks.is_empty());
        Ok(())
    }

    #[fleetbox::test(image = "debian-12-stores", disk_slots = 1, lean)]
    #[ignore = "needs its image"]
    async fn version_7_0_exits_after_a_failed_fsync(vm: Vm) -> Result<()> {
        let report = sets_keys_while_writes_fail(&vm).await?;
        assert!(report.faults[0].checked >= 4, "{report}");
        assert_eq!(report.faults[0].hung, 0, "the server has not exited: {report}");
        passed(report);
        Ok(())
    }
}
