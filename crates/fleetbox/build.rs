//! Fails with one clear error on a host other than Linux and macOS, where the compiler would otherwise report every
//! missing Unix API. Also tells the library whether it is optimized, and the digest of its source.

use std::path::{Path, PathBuf};
use std::{fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=src");
    println!("cargo::rerun-if-changed=guest");
    println!("cargo::rustc-env=SOURCE_DIGEST={}", source_digest()?);
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(unoptimised)");
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo::rustc-cfg=unoptimised");
    }
    let system = std::env::var("CARGO_CFG_TARGET_OS").unwrap_or_default();
    if let Some(error) = refusal(&system) {
        println!("cargo::error={error}");
    }
    Ok(())
}

/// Identifies a build. A checkout and a published package of the same source get the same digest, on any platform.
///
/// The hash is FNV-1a: it only has to tell honest builds apart, and needs no build dependency.
fn source_digest() -> io::Result<String> {
    let mut files = source_files("src".as_ref())?;
    files.extend(source_files("guest".as_ref())?);
    files.sort();
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for file in files {
        for byte in fs::read(file)? {
            // git may have converted the line endings.
            if byte != b'\r' {
                hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
            }
        }
    }
    Ok(format!("{:012x}", hash >> 16))
}

/// Leaves out the backups and lock files of editors.
fn source_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_name().to_string_lossy().starts_with('.') {
            continue;
        }
        if path.is_dir() {
            files.extend(source_files(&path)?);
        } else if path.extension().is_some_and(|end| end == "rs" || end == "sh" || end == "py") {
            files.push(path);
        }
    }
    Ok(files)
}

fn refusal(system: &str) -> Option<String> {
    let is_host = ["linux", "macos"].contains(&system);
    (!is_host).then(|| {
        format!(
            "fleetbox runs on Linux and macOS, not on {system}: build it for one of these, on Windows inside WSL 2"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::refusal;

    #[test]
    fn only_builds_for_known_hosts_are_accepted() {
        assert_eq!((refusal("linux"), refusal("macos")), (None, None));
        for other in ["windows", "freebsd", ""] {
            assert!(refusal(other).unwrap().contains("runs on Linux and macOS"), "{other}");
        }
    }
}
