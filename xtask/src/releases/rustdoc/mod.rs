//! Lists the library's public API as lines of text, from rustdoc's JSON output.
//!
//! Each line is one promise to users: if it disappears, a program may stop compiling. Adding to the API only adds
//! lines, so compatibility is a comparison of two sets (see `api`). For example:
//!
//! ```text
//! path testing::Test = Test                the type is available under this path
//! async fn Vm::destroy(&Vm) -> Result<()>  a function and its signature
//! impl std::Clone for Host                 a trait implementation
//! closed Direction = In Out                users may match exhaustively, so no variant may be added
//! ```
//!
//! The releases' `api.txt` files contain these lines, so their format must never change.
//!
//! This file runs rustdoc. `index` finds the public items in its output, `items` turns each item into lines, and
//! `types` formats the types in them. `json` has the functions with which they all read the JSON.

mod index;
mod items;
mod json;
mod types;

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use self::index::ApiIndex;
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// rustdoc's JSON output is unstable, so it needs `RUSTC_BOOTSTRAP`. If cargo itself had that variable, it would run
/// build scripts again and recompile everything. This wrapper sets it for rustdoc alone.
const RUSTDOC_WRAPPER: &str = "#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc \"$@\"\n";

/// Runs the `cargo doc` command, which builds in `target_dir`, and returns the API of the crate `fleetbox`.
pub(super) fn list_api(cargo_doc: &mut Command, target_dir: &Path) -> Outcome<BTreeSet<String>> {
    let wrapper = target_dir.join("unstable-rustdoc");
    fs::write(&wrapper, RUSTDOC_WRAPPER)?;
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755))
        .map_err(Failure::io("change", &wrapper))?;

    // cargo only runs rustdoc if this HTML page is missing or outdated, even when the output is JSON.
    drop(std::fs::remove_file(target_dir.join("doc/fleetbox/index.html")));
    cargo_doc.args(["--locked", "--no-deps"]);
    cargo_doc
        .env("RUSTDOC", wrapper)
        .env("RUSTDOCFLAGS", "-Zunstable-options --output-format json");
    process::run(cargo_doc)?;

    let json = fs::read_text(&target_dir.join("doc/fleetbox.json"))?;
    let doc: Value =
        serde_json::from_str(&json).map_err(Failure::context("cannot read rustdoc's JSON"))?;
    Ok(ApiIndex::new(&doc).describe_all())
}
