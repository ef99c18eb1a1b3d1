//! `fleetbox version` prints the version, the protocol numbers, the build ID and the source commit.

use std::io::Write;

use fleetbox::__private::{BUILD, ENGINE_PROTOCOL, IMAGE_TAG};
use serde::Serialize;

use super::finish_output;
use crate::args::{Format, Output};
use crate::{Outcome, render};

#[derive(Serialize)]
struct VersionReport {
    version: &'static str,
    /// The version of the protocol with a holder, the background process that runs a cluster's VMs.
    protocol: u32,
    /// The version of the protocol with `fleetbox serve` on a remote host.
    engine_protocol: u32,
    /// A digest of the library's source, which tells builds with the same version apart.
    build: &'static str,
    /// The tag of the Kubernetes pod image that matches this build.
    image_tag: &'static str,
    commit: Option<&'static str>,
}

pub(super) fn run(args: &Output) -> Outcome {
    // `build.rs` sets this variable, and leaves it empty if the commit is unknown.
    let commit = Some(env!("SOURCE_COMMIT")).filter(|commit| !commit.is_empty());
    let report = VersionReport {
        version: env!("CARGO_PKG_VERSION"),
        protocol: fleetbox::PROTOCOL,
        engine_protocol: ENGINE_PROTOCOL,
        build: BUILD,
        image_tag: IMAGE_TAG,
        commit,
    };
    let origin = commit.map_or_default(|commit| format!(" from commit {commit}"));
    Ok(finish_output(match args.output {
        Format::Text => writeln!(
            std::io::stdout(),
            "fleetbox {} (engine protocol {ENGINE_PROTOCOL}, build {BUILD}){origin}",
            report.version
        ),
        Format::Json => render::json(&report),
    }))
}
