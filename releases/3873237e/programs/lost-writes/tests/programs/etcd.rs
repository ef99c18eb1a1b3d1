//! Before 3.4.21, an etcd with one member answers a put while it still flushes its log
//! (<https://github.com/etcd-io/etcd/issues/14370>). A slow flush lets the answer win that race.

use std::time::Duration;

use fleetbox::testing::{CrashReport, CrashTest};
use fleetbox::{Result, Vm};

use crate::{found, passed};

async fn puts(vm: &Vm, etcd: &str) -> Result<CrashReport> {
    vm.ssh("sudo systemctl stop etcd").await?;
    let with_server = |script| {
        format!(
            r#"export ETCDCTL_ENDPOINTS=http://127.0.0.1:2379 ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s
            {etcd} --data-dir etcd --logger zap --log-level error &
            trap 'kill -9 $!; wait' EXIT
            until keys=$(etcdctl get --prefix --keys-only ''); do kill -0 $!; done
            {script}"#
        )
    };
    let [setup, workload, check] = [
        "",
        // Only an idle server answers early: a put waits for the commit of the database before it. The last pause lets
        // the log be written before the server is killed.
        "for key in a b; do sleep 5; etcdctl put $key 1; mark $key; done; sleep 3",
        "while read -r key; do echo $keys | grep -w $key; done",
    ]
    .map(with_server);
    CrashTest::new()
        .flush_delay(Duration::from_millis(500))
        .run_shell(vm, &setup, &workload, &check)
        .await
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
#[ignore = "needs its image"]
async fn version_3_4_16_answers_before_its_flush(vm: Vm) -> Result<()> {
    let program = std::env::var("ETCD_3_4_16").expect("ETCD_3_4_16 must name that version's etcd");
    vm.copy_to(program, "/var/tmp/etcd").await?;
    assert!(!found(puts(&vm, "/var/tmp/etcd").await?).lost_marks.is_empty());
    Ok(())
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
#[ignore = "needs its image"]
async fn version_3_4_23_waits_for_it(vm: Vm) -> Result<()> {
    passed(puts(&vm, "etcd").await?);
    Ok(())
}
