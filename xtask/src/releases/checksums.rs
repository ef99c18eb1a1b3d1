//! Computes and checks a release's `SHA256SUMS`, which proves that its samples have not changed since they were
//! recorded.

use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::{api, write_lines};
use crate::failure::{Failure, Outcome};
use crate::fs;

pub(super) const FILE: &str = "SHA256SUMS";
/// What `sha256sum` prints between a checksum and a path.
const SEPARATOR: &str = "  ";

/// One line of [`FILE`].
pub(super) struct ListedSample {
    pub checksum: String,
    /// Relative to the release's directory.
    pub path: PathBuf,
}

/// Writes the checksums of all samples in the directory `release`.
pub(super) fn record(release: &Path) -> Outcome<()> {
    write_lines(&release.join(FILE), compute_lines(release)?)
}

/// Returns the samples that were recorded for `release`.
pub(super) fn listed_samples(release: &Path) -> Outcome<Vec<ListedSample>> {
    let file = release.join(FILE);
    let mut samples = Vec::new();
    for line in fs::read_text(&file)?.lines() {
        let Some((checksum, path)) = line.split_once(SEPARATOR) else {
            return Err(Failure::new(format!("{} has an invalid line: {line}", file.display())));
        };
        samples.push(ListedSample { checksum: checksum.to_owned(), path: path.into() });
    }
    Ok(samples)
}

/// Describes each sample of `release` that was changed, removed or added since it was recorded.
pub(super) fn find_problems(release: &Path) -> Outcome<Vec<String>> {
    let recorded = fs::read_text(&release.join(FILE))?;
    let recorded: Vec<String> = recorded.lines().map(str::to_owned).collect();
    let current = compute_lines(release)?;

    let lost = recorded.iter().filter(|line| !current.contains(line));
    let added = current.iter().filter(|line| !recorded.contains(line));
    Ok(lost.chain(added).map(|line| format!("a sample was changed: {line}")).collect())
}

/// Returns a line for each sample, as `sha256sum` prints it.
fn compute_lines(release: &Path) -> Outcome<Vec<String>> {
    let mut lines = Vec::new();
    for file in fs::list_files(release)? {
        // The list of API differences is not a sample: it grows after the release.
        if file.ends_with(FILE) || file.ends_with(api::DIFFERENCES) {
            continue;
        }
        let checksum = hash_file(&release.join(&file))?;
        lines.push(format!("{checksum}{SEPARATOR}{}", file.display()));
    }
    Ok(lines)
}

/// Returns the file's SHA-256 in hexadecimal.
pub(super) fn hash_file(path: &Path) -> Outcome<String> {
    let content = fs::read_bytes(path)?;
    let digits: Vec<_> = Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(digits.concat())
}
