//! A guest that is not trusted. `tests/it/conformance/guards.rs` calls it.

use std::path::Path;
use std::time::Duration;

use fleetbox::{Egress, Vm};

pub(crate) async fn output_of(sample: &Path) -> fleetbox::Result<String> {
    let vm = Vm::builder(format!("sample{}", std::process::id())).memory_mib(1024);
    let vm = vm.egress(Egress::Deny).ephemeral(true).warm(true).start().await?;
    vm.copy_to(sample, "/tmp/sample").await?;
    let ran = vm.command("/tmp/sample").timeout(Duration::from_mins(1)).output().await?;
    vm.destroy().await?;
    Ok(fleetbox::harmless(&ran.stdout))
}
