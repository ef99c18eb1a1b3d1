//! Owns `ls`: lists the VMs of this state directory.

use std::io::Write;

use fleetbox::{UnusableKind, VmInfo};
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
    let chosen = Selection::resolve(&args.names, false)?;
    let is_asked = |name: &str| args.names.is_empty() || chosen.names().contains(&name);
    let (mut vms, mut worst) = (Vec::new(), 0);
    for listed in without_unreachable_hosts(fleetbox::list().await?) {
        match listed {
            Ok(vm) if is_asked(&vm.name) => vms.push(vm),
            Err(error) if error.vm_name().is_none_or(is_asked) => {
                worst = worst.max(report_errors([&error]));
            }
            _ => {}
        }
    }
    let mut unusable = list_unusable(&[UnusableKind::Vm])?;
    unusable.retain(|vm| is_asked(&vm.name));
    if args.names.is_empty() && !args.quiet {
        super::warn_about_go_vms();
    }
    if vms.is_empty() && worst == 0 && !args.quiet {
        report::note("no VMs; `fleetbox up NAME` creates one");
    }
    let code = finish_output(match args.output.output {
        _ if args.quiet => {
            let mut out = std::io::stdout().lock();
            let mut names = vms.iter().map(|vm| &vm.name).chain(unusable.iter().map(|vm| &vm.name));
            names.try_for_each(|name| writeln!(out, "{name}"))
        }
        Format::Json => {
            let unusable = unusable.iter().map(|vm| Row::Unusable {
                name: &vm.name,
                cluster: vm.cluster.as_deref(),
                state: render::UNUSABLE,
                error: vm.error.message().to_owned(),
                host: vm.host(),
            });
            render::json(
                &vms.iter()
                    .map(|info| Row::Vm { info, go: render::GoFields::new(info) })
                    .chain(unusable)
                    .collect::<Vec<_>>(),
            )
        }
        Format::Text if vms.is_empty() && unusable.is_empty() => Ok(()),
        Format::Text => render::vms_table(&vms, &unusable),
    });
    Ok(worst.max(code))
}
