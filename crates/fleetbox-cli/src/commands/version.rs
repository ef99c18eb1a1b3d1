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
    protocol: u32,
    engine_protocol: u32,
    build: &'static str,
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
