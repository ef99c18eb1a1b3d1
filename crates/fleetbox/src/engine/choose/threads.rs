//! Makes an old QEMU emulate all of a VM's vCPUs in one thread, because its multi-threaded emulation can crash Linux.
//!
//! The decision depends only on QEMU's version, never on how busy the host is.

use super::qemu::{self, Version};
use crate::model::machine::{Accel, Backend};
use crate::model::plan::{BootPlan, Turns};

/// Before this version, one QEMU thread may keep running its translation of code that another thread has modified
/// (fixed by "accel/tcg: Always lock pages before translation"). Linux modifies its own code whenever a static key
/// flips, and then dies with "Oops: int3".
const SAFE_SINCE: Version = Version::new(8, 1, 0);

/// Changes the plan from a thread per vCPU (`SideBySide`) to one thread for all (`InTurn`), if its QEMU is affected.
pub(crate) async fn limit(plan: &mut BootPlan) {
    let is_emulated = plan.backend == Backend::Qemu && plan.accel == Accel::Tcg;
    let is_multi_threaded = is_emulated && plan.cpus > 1 && plan.turns == Turns::SideBySide;
    if !is_multi_threaded {
        return;
    }
    // A QEMU that does not report its version counts as old: a slower guest is better than one that dies at random.
    let is_safe = qemu::version(&plan.program).await.is_ok_and(|version| version >= SAFE_SINCE);
    if !is_safe {
        plan.turns = Turns::InTurn;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn only_a_recent_qemu_runs_processors_side_by_side() {
        for (said, turns) in [
            ("QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)", Turns::InTurn),
            ("QEMU emulator version 8.0.4", Turns::InTurn),
            ("QEMU emulator version 8.1.0", Turns::SideBySide),
            ("QEMU emulator version 10.0.2", Turns::SideBySide),
            ("", Turns::InTurn),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let program = dir.path().join("qemu");
            std::fs::write(&program, format!("#!/bin/sh\necho '{said}'\n")).unwrap();
            std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o700)).unwrap();
            let mut plan = BootPlan { program, ..BootPlan::sample(Backend::Qemu, Accel::Tcg) };
            limit(&mut plan).await;
            assert_eq!(plan.turns, turns, "{said}");
        }
    }
}
