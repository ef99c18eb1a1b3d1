//! By default git does not sync loose objects, so a crash leaves their names without their content (`core.fsync` in
//! git-config(1)). The check asks only for a sound repository: even with `all`, the last commit may go.

use fleetbox::testing::{CrashReport, CrashTest};
use fleetbox::{Result, Vm};

use crate::{found, passed};

async fn commits(vm: &Vm, setting: &str) -> Result<CrashReport> {
    let setup = format!(
        "git init -q repo; cd repo; git config user.name test; git config user.email test@example.com
        git commit -q --allow-empty -m first; {setting}"
);
    let workload = "cd repo; seq 1000 > file; git add file; git commit -qm second; mark second";
    CrashTest::new().run_shell(vm, &setup, workload, "git -C repo fsck").await
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
#[ignore = "needs its image"]
async fn by_default_objects_are_lost(vm: Vm) -> Result<()> {
    assert!(found(commits(&vm, "").await?).message.contains("is empty"));
    Ok(())
}

#[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
#[ignore = "needs its image"]
async fn with_fsync_all_the_repository_is_sound(vm: Vm) -> Result<()> {
    passed(commits(&vm, "git config core.fsync all").await?);
    Ok(())
}
