//! `fleetbox ls` lists VMs as a table, as JSON, or by name only. It also lists *unusable* VMs, which are stored but
//! cannot be started, for example because their record is unreadable.

use std::io::Write;

use fleetbox::{Unusable, UnusableKind, VmInfo};
use serde::Serialize;

use super::{Selection, finish_output, list_unusable, report_errors, without_unreachable_hosts};
use crate::args::Format;
use crate::args::existing::Ls;
use crate::{Outcome, render, report};

/// A row of `ls -o json`.
#[derive(Serialize)]
#[serde(untagged)]
enum Row<'a> {
    Vm {
        #[serde(flatten)]
        info: &'a VmInfo,
        #[serde(flatten)]
        go: render::GoFields,
    },
    Unusable {
        name: &'a str,
        cluster: Option<&'a str>,
        state: &'a str,
        error: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        host: Option<String>,
    },
}

pub(super) async fn run(args: Ls) -> Outcome {
    // `false` is `ignore_missing`, so a name that does not exist is an error.
    let selection = Selection::resolve(&args.names, false)?;
    let is_selected = |name: &str| args.names.is_empty() || selection.names().contains(&name);

    let mut vms = Vec::new();
    // The highest exit code of the errors so far. A VM that cannot be read fails the command, but not the listing.
    let mut worst = 0;
    for entry in without_unreachable_hosts(fleetbox::list().await?) {
        match entry {
            Ok(vm) if is_selected(&vm.name) => vms.push(vm),
            // An error is reported unless it is about a VM that the user did not ask for.
            Err(error) if error.vm_name().is_none_or(is_selected) => {
                worst = worst.max(report_errors([&error]));
            }
            _ => {}
        }
    }
    // The listing above has no details for an unusable VM, so its row comes from a separate query.
    let mut unusable = list_unusable(&[UnusableKind::Vm])?;
    unusable.retain(|vm| is_selected(&vm.name));

    if args.quiet {
        return Ok(worst.max(finish_output(print_names(&vms, &unusable))));
    }
    if args.names.is_empty() {
        // A list of all VMs would otherwise silently lack those of the earlier Go implementation of fleetbox.
        super::warn_about_go_vms();
    }
    if vms.is_empty() && worst == 0 {
        report::note("no VMs; `fleetbox up NAME` creates one");
    }
    let written = match args.output.output {
        Format::Json => print_json(&vms, &unusable),
        Format::Text if vms.is_empty() && unusable.is_empty() => Ok(()),
        Format::Text => render::vms_table(&vms, &unusable),
    };
    Ok(worst.max(finish_output(written)))
}

fn print_names(vms: &[VmInfo], unusable: &[Unusable]) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    for vm in vms {
        writeln!(out, "{}", vm.name)?;
    }
    for vm in unusable {
        writeln!(out, "{}", vm.name)?;
    }
    Ok(())
}

fn print_json(vms: &[VmInfo], unusable: &[Unusable]) -> std::io::Result<()> {
    let mut rows = Vec::new();
    for info in vms {
        rows.push(Row::Vm { info, go: render::GoFields::new(info) });
    }
    for vm in unusable {
        rows.push(Row::Unusable {
            name: &vm.name,
            cluster: vm.cluster.as_deref(),
            state: render::UNUSABLE,
            error: vm.error.message().to_owned(),
            host: vm.host(),
        });
    }
    render::json(&rows)
}
