//! `fleetbox snapshot inputs` shows what each cached setup depends on.
//!
//! A setup's result is cached as a snapshot, and the setup runs again when one of its *inputs*, such as a file or a
//! variable, changes.

use std::io::{self, Write};

use fleetbox::__private::{SetupInput, label_of, new_error, setup_inputs, setup_snapshot_prefix};
use fleetbox::{ErrorKind, harmless};
use serde::Serialize;

use super::{finish_output, report_errors, without_unreachable_hosts};
use crate::args::Format;
use crate::{Outcome, render, report};

#[derive(Serialize)]
struct CachedSetup {
    snapshot: String,
    inputs: Vec<SetupInput>,
}

pub(super) fn run(wanted: Option<&str>, format: Format) -> Outcome {
    // The user may give a part of the snapshot's name, or the whole name of the setup.
    let name_part = wanted.map_or_default(label_of);
    let prefix = wanted.map_or_default(setup_snapshot_prefix);
    let mut setups = Vec::new();
    let mut code = 0;
    // The listing has already warned about any remote hosts that did not answer, so their errors are dropped.
    for entry in without_unreachable_hosts(fleetbox::snapshots()?) {
        let snapshot = match entry {
            Ok(snapshot) => snapshot,
            Err(error) => {
                // List the other setups anyway, but exit with the highest code of these errors.
                code = code.max(report_errors([&error]));
                continue;
            }
        };
        let name = snapshot.name();
        // fleetbox gives this prefix to the snapshots in which it caches setups.
        if name.starts_with("setup-")
            && (name.contains(&name_part) || name.starts_with(&prefix))
            && let Some(inputs) = setup_inputs(&snapshot)?
        {
            setups.push(CachedSetup { snapshot: name.to_owned(), inputs });
        }
    }

    if setups.is_empty() {
        if let Some(wanted) = wanted {
            let message = format!("no cached setup has \"{wanted}\" in the name of its snapshot");
            return Err(new_error(
                ErrorKind::NotFound,
                message,
                Some("`fleetbox snapshot ls` lists the names"),
            ));
        }
        report::note("no cached setups");
    }
    Ok(code.max(finish_output(match format {
        Format::Json => render::json(&setups),
        Format::Text => setups.iter().try_for_each(print),
    })))
}

fn print(setup: &CachedSetup) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{}", setup.snapshot)?;
    for SetupInput { kind, name, detail } in &setup.inputs {
        let separator = if detail.is_empty() { "" } else { ": " };
        // `harmless` escapes control characters, so that a file's name cannot control the terminal.
        writeln!(out, "  {kind:12} {}", harmless(format!("{name}{separator}{detail}").as_bytes()))?;
    }
    Ok(())
}
