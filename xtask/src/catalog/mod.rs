//! Owns refreshing the catalog of published images. It writes the file completely or not at all. It must not change
//! anything except snapshots, URLs and checksums.

mod publisher;
mod site;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use serde::{Deserialize, Serialize};

use self::publisher::Release;
use self::site::Site;
use crate::failure::{Failure, Outcome};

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

/// The entries by alias, in the file's order.
type Catalog = BTreeMap<String, Entry>;

/// One distribution. It has all fields of the file, so that rewriting the file loses nothing.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    synonym: String,
    end_of_life: String,
    snapshot: String,
    amd64: Pinned,
    arm64: Pinned,
}

#[derive(Debug, Deserialize, Serialize)]
struct Pinned {
    url: String,
    #[serde(flatten)]
    checksum: Checksum,
}

/// A checksum as its publisher lists it.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Checksum {
    Sha256(String),
    Sha512(String),
}

/// Refreshes the catalog. Returns false if `--check` finds newer images.
pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    refresh(&root.join(CATALOG), args, &mut std::io::stdout().lock())
}

fn refresh(file: &Path, args: &Args, out: &mut impl Write) -> Outcome<bool> {
    let text = std::fs::read_to_string(file).map_err(Failure::io("read", file))?;
    let mut catalog: Catalog = serde_json::from_str(&text)
        .map_err(Failure::context(format!("cannot read {}", file.display())))?;
    let site = Site::new(args.mirror.as_deref())?;
    let mut current = true;
    for (alias, entry) in select_entries(&mut catalog, &args.aliases)? {
        let urls = [&entry.amd64, &entry.arm64].map(|pinned| pinned.url.as_str());
        let said = match publisher::find_newer(&site, &entry.snapshot, urls)? {
            None => format!("{alias}: unchanged"),
            Some(release) => {
                current = false;
                let said = format!("{alias}: {} → {}", entry.snapshot, release.snapshot);
                if !args.check {
                    entry.pin(release);
                }
                said
            }
        };
        writeln!(out, "{said}").map_err(Failure::context("cannot print"))?;
    }
    if !current && !args.check {
        write(file, &to_json(&catalog)?).map_err(Failure::io("write", file))?;
    }
    Ok(current || !args.check)
}

/// The requested entries, in the file's order.
fn select_entries<'a>(
    catalog: &'a mut Catalog,
    aliases: &[String],
) -> Outcome<Vec<(&'a String, &'a mut Entry)>> {
    if let Some(unknown) = aliases.iter().find(|alias| !catalog.contains_key(*alias)) {
        let known: Vec<&str> = catalog.keys().map(String::as_str).collect();
        return Err(Failure::new(format!("cannot find {unknown} in the catalog"))
            .hint(format!("it has {}", known.join(", "))));
    }
    let all = catalog.iter_mut();
    Ok(all.filter(|(alias, _)| aliases.is_empty() || aliases.contains(alias)).collect())
}

impl Entry {
    fn pin(&mut self, release: Release) {
        for (pinned, file) in [&mut self.amd64, &mut self.arm64].into_iter().zip(release.files) {
            *pinned = file;
        }
        self.snapshot = release.snapshot;
    }
}

/// The catalog as the text of its file.
fn to_json(catalog: &Catalog) -> Outcome<String> {
    let text = serde_json::to_string_pretty(catalog)
        .map_err(Failure::context("cannot write the catalog down"))?;
    Ok(text + "\n")
}

fn write(file: &Path, text: &str) -> std::io::Result<()> {
    let permissions = file.metadata()?.permissions();
    let mut new = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(Path::new(".")))?;
    new.write_all(text.as_bytes())?;
    new.as_file().set_permissions(permissions)?;
    new.as_file().sync_all()?;
    new.persist(file).map_err(|e| e.error)?;
    Ok(())
}
