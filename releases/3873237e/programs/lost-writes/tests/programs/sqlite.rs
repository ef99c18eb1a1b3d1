//! SQLite commits by deleting its journal. By default it does not sync the directory then, so the journal can come back and
//! undo the commit (<https://sqlite.org/pragma.html#pragma_synchronous>).

use fleetbox::testing::{CrashReport, CrashTest, FileSystem};
use fleetbox::{Result, Vm};

use crate::{found, passed};

async fn sql(vm: &Vm, statements: &str) -> Result<String> {
    Ok(vm.command("sqlite3").args(["/data/db", statements]).run().await?.stdout_text())
}

async fn commits(vm: &Vm, file_system: FileSystem, pragma: &str) -> Result<CrashReport> {
    let report = CrashTest::new().file_system(file_system).strict(true).run_all(
        vm,
        async |vm| sql(vm, "create table t(row)").await.map(drop),
        async |vm, marks| {
            for row in ["1", "2"] {
                sql(vm, &format!("{pragma} insert into t values({row})")).await?;
                marks.add(row).await?;
            }
            Ok(())
        },
        async |vm, marks| {
            let rows = sql(vm, "pragma integrity_check; select * from t").await?;
            assert!(rows.starts_with("ok"), "{rows}");
            for mark in marks {
                assert!(rows.lines().any(|row| row == mark), "row {mark} is gone");
            }
            Ok(())
        },
    );
    report.await
}

const EXTRA: &str = "pragma synchronous=EXTRA;";

#[fleetbox::test(image = "debian-12-small", cpus = 1, disk_slots = 1, lean)]
#[ignore = "needs its image"]
async fn by_default_the_last_commit_is_lost(vm: Vm) -> Result<()> {
    assert_eq!(found(commits(&vm, FileSystem::Ext4, "").await?).lost_marks.len(), 1);
    Ok(())
}

#[fleetbox::test(image = "debian-12-small", cpus = 1, disk_slots = 1, lean)]
#[ignore = "needs its image"]
async fn with_synchronous_extra_it_stays(vm: Vm) -> Result<()> {
    passed(commits(&vm, FileSystem::Ext4, EXTRA).await?);
    Ok(())
}

mod other_file_systems {
    use super::*;

    #[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
    #[ignore = "needs its image"]
    async fn on_xfs_it_is_the_same(vm: Vm) -> Result<()> {
        assert_eq!(found(commits(&vm, FileSystem::Xfs, "").await?).lost_marks.len(), 1);
        passed(commits(&vm, FileSystem::Xfs, EXTRA).await?);
        Ok(())
    }

    #[fleetbox::test(image = "debian-12-stores", disk_slots = 1)]
    #[ignore = "needs its image"]
    async fn on_btrfs_it_is_the_same(vm: Vm) -> Result<()> {
        assert_eq!(found(commits(&vm, FileSystem::Btrfs, "").await?).lost_marks.len(), 1);
        passed(commits(&vm, FileSystem::Btrfs, EXTRA).await?);
        Ok(())
    }
}
