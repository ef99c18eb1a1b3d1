//! Injects the two faults that aim at stored data: `fleetbox fault damage` corrupts a file in a guest, and
//! `fault cut-at-flush` cuts the power while a disk flush is in progress.

use std::io::Write;

use serde_json::json;

use crate::args::Format;
use crate::args::fault::{DamageArgs, FlushCutArgs};
use crate::commands::{finish_output, net, resolve_all};
use crate::harness::nested;
use crate::harness::protocol::{FlushCutOptions, NestedAction};
use crate::{Outcome, render};

pub(super) async fn damage(args: DamageArgs) -> Outcome {
    let vm = nested::find_vm(&args.name)?;
    let damage = vm.damage(args.pattern, args.kind).seed(args.seed);
    let mut file = match &args.after {
        // The kind `old-block` simulates a lost write by restoring a block's earlier content. So `prepare` must see the
        // file before the command overwrites it.
        Some(line) => {
            let prepared = damage.prepare().await?;
            vm.ssh(line).await?;
            prepared.apply().await?
        }
        None => damage.apply().await?,
    };

    // A read error is an active fault, which would be healed when this process exits.
    if let Some(fault) = file.fault.take() {
        fault.keep().await?;
    }
    Ok(finish_output(match args.output.output {
        Format::Text => writeln!(std::io::stdout(), "{file}"),
        Format::Json => render::json(&json!({
            "vm": vm.label(),
            "path": file.path,
            "kind": file.kind.as_str(),
            "offset": file.offset,
        })),
    }))
}

pub(super) async fn cut_at_flush(args: FlushCutArgs) -> Outcome {
    let FlushCutArgs { machines, nth, from_kib, torn, during, timeout } = args;
    let vms = resolve_all(&machines.names)?;
    let names = vms.iter().map(|vm| vm.name().to_owned()).collect();
    let cut = FlushCutOptions { names, nth, from_kib, torn, during, timeout };

    // Inside `fleetbox test`, that process owns the test's VMs, so ask it to cut their power.
    match vms.iter().find(|vm| nested::is_test_vm(vm.name())) {
        Some(vm) => nested::ask(vm, NestedAction::CutAtFlush(cut)).await?,
        None => cut.apply(&net::find_cluster(&machines.names[0]).await?).await?,
    }
    Ok(0)
}
