//! `cargo xtask catalog`: updates the library's `catalog.json` to the newest published cloud images.
//!
//! Debian and Ubuntu publish their images in dated directories, which this module calls *snapshots* (they are unrelated
//! to VM snapshots). The catalog pins each distribution to one snapshot, with a URL and a checksum for each
//! architecture. Only these three fields are ever changed, and no image is downloaded.
//!
//! `publisher` finds a newer snapshot by reading index pages and checksum lists, which `site` fetches.

mod publisher;
mod site;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use serde::{Deserialize, Serialize};

use self::publisher::PublishedSnapshot;
use self::site::Site;
use crate::failure::{Failure, Outcome};
use crate::fs;

const CATALOG: &str = "crates/fleetbox/src/engine/images/catalog.json";

/// The options of `catalog`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Args {
    /// Entries to refresh [default: all]
    #[arg(value_name = "ALIAS")]
    aliases: Vec<String>,
    /// Do not write the catalog; exit with 1 if a newer image is published
    #[arg(long)]
    check: bool,
    /// Fetch from this base URL instead of the scheme and host of each URL; the catalog keeps its URLs
    #[arg(long, value_name = "URL")]
    mirror: Option<String>,
}

/// The entries by alias. The file is sorted in the same way.
type Catalog = BTreeMap<String, Entry>;

/// One distribution. Unknown fields are refused, because rewriting the file would lose them.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    synonym: String,
    end_of_life: String,
    snapshot: String,
    amd64: Pinned,
    arm64: Pinned,
}

/// The image file for one architecture.
#[derive(Debug, Deserialize, Serialize)]
struct Pinned {
    url: String,
    #[serde(flatten)]
    checksum: Checksum,
}

/// A checksum, with the algorithm that its publisher uses.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Checksum {
    Sha256(String),
    Sha512(String),
}

impl Entry {
    fn pin(&mut self, snapshot: PublishedSnapshot) {
        self.snapshot = snapshot.name;
        self.amd64 = snapshot.amd64;
        self.arm64 = snapshot.arm64;
    }
}

/// Refreshes the catalog. Returns false if `--check` finds newer images.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    refresh(&root.join(CATALOG), args, &mut std::io::stdout().lock())
}

fn refresh(file: &Path, args: &Args, out: &mut impl Write) -> Outcome<bool> {
    let mut catalog: Catalog = serde_json::from_str(&fs::read_text(file)?)
        .map_err(Failure::context(format!("cannot read {}", file.display())))?;
    let site = Site::new(args.mirror.as_deref())?;
    check_aliases(&catalog, &args.aliases)?;

    let mut has_changed = false;
    for (alias, entry) in &mut catalog {
        if !args.aliases.is_empty() && !args.aliases.contains(alias) {
            continue;
        }
        let mut status = "unchanged".to_owned();
        if let Some(newer) = publisher::find_newer(&site, entry)? {
            status = format!("{} → {}", entry.snapshot, newer.name);
            entry.pin(newer);
            has_changed = true;
        }
        writeln!(out, "{alias}: {status}").map_err(Failure::context("cannot print"))?;
    }

    if args.check {
        return Ok(!has_changed);
    }
    if has_changed {
        replace_atomically(file, &to_json(&catalog)?).map_err(Failure::io("write", file))?;
    }
    Ok(true)
}

fn check_aliases(catalog: &Catalog, aliases: &[String]) -> Outcome<()> {
    if let Some(unknown) = aliases.iter().find(|alias| !catalog.contains_key(*alias)) {
        let known: Vec<&str> = catalog.keys().map(String::as_str).collect();
        return Err(Failure::new(format!("cannot find {unknown} in the catalog"))
            .hint(format!("it has {}", known.join(", "))));
    }
    Ok(())
}

fn to_json(catalog: &Catalog) -> Outcome<String> {
    let text = serde_json::to_string_pretty(catalog)
        .map_err(Failure::context("cannot serialize the catalog"))?;
    Ok(text + "\n")
}

/// Replaces the file's content completely or not at all, and keeps its permissions.
fn replace_atomically(file: &Path, text: &str) -> std::io::Result<()> {
    let permissions = file.metadata()?.permissions();
    let mut new = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(Path::new(".")))?;
    new.write_all(text.as_bytes())?;
    new.as_file().set_permissions(permissions)?;
    new.as_file().sync_all()?;
    new.persist(file).map_err(|e| e.error)?;
    Ok(())
}
