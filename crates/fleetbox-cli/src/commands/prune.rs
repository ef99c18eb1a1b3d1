//! `fleetbox prune` removes the leftovers of killed processes and unusable golden snapshots, and lists what it removed.
//!
//! A *golden snapshot* is taken after the first boot of a VM configuration, so that later starts can restore it instead
//! of booting. It is only a cache, so one that cannot be restored is safe to remove.

use std::io::Write;

use fleetbox::{ErrorKind, UnusableKind};

use super::{finish_output, list_unusable};
use crate::args::{Format, Output};
use crate::{Outcome, report};

pub(super) async fn run(args: &Output) -> Outcome {
    let mut removed = fleetbox::prune().await?;
    for golden in list_unusable(&[UnusableKind::Golden])? {
        match golden.remove().await {
            Ok(()) => removed.push(golden.path),
            // Running VMs still use it.
            Err(e) if e.kind() == ErrorKind::Conflict => {}
            Err(e) => return Err(e),
        }
    }
    if removed.is_empty() {
        report::note("nothing to remove");
    }
    let mut out = std::io::stdout().lock();
    Ok(finish_output(match args.output {
        Format::Json => serde_json::to_string_pretty(&removed)
            .map_err(std::io::Error::other)
            .and_then(|json| writeln!(out, "{json}")),
        Format::Text => removed.iter().try_for_each(|path| writeln!(out, "{}", path.display())),
    }))
}
