//! The main loop of a `vz` VMM. It runs before `main` in a signed copy of the executable, and passes calls from the
//! holder (the process that runs a cluster's VMs) to Virtualization.framework. The holder makes all decisions, and the
//! VMM exits when the holder does. Keeping the decisions out of this process lets them be tested on Linux, with a
//! stand-in for it.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use crate::base::mutex::unpoisoned;
use crate::model::vz::{VZ_PROTOCOL_VERSION, VzCall, VzReport};
use crate::sys::process::exit_now;
use crate::sys::system::virtualization::VmQueue;

/// Serves the holder at the other end of `control`. The VM ends when this process does.
pub(crate) fn run(control: UnixStream) -> ! {
    let Ok(reports) = control.try_clone().map(Mutex::new) else { exit_now(1) };
    // The framework's queue reports from another thread, so the mutex keeps lines whole. This process has no more work
    // if the holder is gone, or if the framework has stopped the VM with an error (`Crashed`).
    let report = move |report: VzReport| {
        let sent = writeln!(unpoisoned(&reports), "{}", serde_json::json!(report));
        if sent.is_err() || matches!(report, VzReport::Crashed { .. }) {
            exit_now(1);
        }
    };
    report(VzReport::Hello {
        wire: VZ_PROTOCOL_VERSION,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    });
    let queue = VmQueue::new(Arc::new(report));
    // Calls are only queued, and their results are reported later. So this loop sees the holder close the socket even
    // while the framework hangs.
    let served = BufReader::new(control).lines().try_for_each(|line| -> io::Result<()> {
        queue.call(serde_json::from_str::<VzCall>(&line?)?);
        Ok(())
    });
    exit_now(i32::from(served.is_err()))
}
