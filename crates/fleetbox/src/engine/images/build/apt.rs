//! Selects the apt sources from which an image's packages are installed.
//!
//! The host's own sources for the Debian release are preferred. apt has two file formats for them (sources.list(5)):
//! one line per source in `.list` files, and deb822 paragraphs, or *stanzas*, in `.sources` files. A *suite* is a
//! release name such as `bookworm`. The host's configuration is only read, never changed.

use std::path::{Path, PathBuf};

use crate::store::optional;

const FALLBACK_MIRROR: &str = "http://deb.debian.org/debian";
const FALLBACK_SECURITY: &str = "http://deb.debian.org/debian-security";
pub(super) const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// The content of two apt source files, either of which may be empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct AptSources {
    /// Sources in the one-line format.
    pub lines: String,
    /// Sources in the deb822 format.
    pub stanzas: String,
}

impl AptSources {
    fn is_empty(&self) -> bool {
        self.lines.is_empty() && self.stanzas.is_empty()
    }
}

/// Returns the first of these that exists: the given mirror, the host's sources for `suite`, or Debian's own servers.
/// `etc_apt` is `/etc/apt`, except in tests.
pub(super) fn sources(etc_apt: &Path, suite: &str, mirror: Option<&str>) -> AptSources {
    // apt on a host such as Ubuntu does not trust Debian's key. mmdebstrap adds that key for a mirror that it gets as a
    // URL, but not for a sources file, so our lines have to name the keyring themselves.
    let deb = if trusts_debian(etc_apt) {
        "deb".to_owned()
    } else {
        format!("deb [signed-by={KEYRING}]")
    };
    if let Some(mirror) = mirror {
        // Even without Debian's keyring, a private mirror may be signed with a key that the host trusts.
        let deb = if Path::new(KEYRING).exists() { &deb } else { "deb" };
        let lines = format!("{deb} {mirror} {suite} main\n");
        return AptSources { lines, stanzas: String::new() };
    }

    // The host's entries already work with its keys, so they keep their own options, such as `signed-by`.
    let mut found = AptSources::default();
    for path in source_files(etc_apt) {
        let Ok(Some(bytes)) = optional::read(&path) else { continue };
        let text = String::from_utf8_lossy(&bytes);
        if path.extension().is_some_and(|extension| extension == "sources") {
            copy_matching_stanzas(&text, suite, &mut found.stanzas);
        } else {
            copy_matching_lines(&text, suite, &mut found.lines);
        }
    }
    if found.is_empty() {
        found.lines = format!(
            "{deb} {FALLBACK_MIRROR} {suite} main\n\
             {deb} {FALLBACK_MIRROR} {suite}-updates main\n\
             {deb} {FALLBACK_SECURITY} {suite}-security main\n"
        );
    }
    found
}

/// Whether the host's apt trusts Debian's archive keys for all sources.
fn trusts_debian(etc_apt: &Path) -> bool {
    let keys = optional::entries(&etc_apt.join("trusted.gpg.d")).unwrap_or_default();
    keys.iter().any(|key| key.file_name().to_string_lossy().starts_with("debian-archive-"))
}

/// Lists the files in which the host's apt looks for sources.
fn source_files(etc_apt: &Path) -> Vec<PathBuf> {
    let mut files = vec![etc_apt.join("sources.list")];
    if let Ok(entries) = std::fs::read_dir(etc_apt.join("sources.list.d")) {
        for entry in entries.flatten() {
            let path = entry.path();
            let extension = path.extension().unwrap_or_default();
            if extension == "list" || extension == "sources" {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

/// Whether `candidate` is the release `suite` or its regular updates. Backports and proposed updates do not count.
fn is_release_suite(candidate: &str, suite: &str) -> bool {
    candidate.strip_prefix(suite).is_some_and(|rest| matches!(rest, "" | "-updates" | "-security"))
}

/// Other vendors' archives use Debian's suite names too, so Debian's is recognized by its `main` component.
fn is_debian(components: &[&str]) -> bool {
    components.contains(&"main")
}

/// Appends the lines of a `.list` file that provide Debian's binary packages for `suite`.
fn copy_matching_lines(text: &str, suite: &str, out: &mut String) {
    for line in text.lines() {
        // The format is `deb [OPTIONS] URL SUITE COMPONENT... # comment`, where the options are optional.
        let line = line.split('#').next().unwrap_or_default().trim();
        let Some(rest) = line.strip_prefix("deb ").map(str::trim_start) else { continue };
        let after_options = match rest.strip_prefix('[') {
            Some(options) => options.split_once(']').map_or("", |(_, after)| after),
            None => rest,
        };

        let fields: Vec<&str> = after_options.split_whitespace().collect();
        if let [_url, candidate, components @ ..] = fields.as_slice()
            && is_release_suite(candidate, suite)
            && is_debian(components)
        {
            out.push_str(line);
            out.push('\n');
        }
    }
}

/// Appends the stanzas of a `.sources` file that provide Debian's binary packages for `suite`.
fn copy_matching_stanzas(text: &str, suite: &str, out: &mut String) {
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    for stanza in lines.split(|line| line.trim().is_empty()) {
        let suites: Vec<&str> = stanza_field(stanza, "Suites")
            .split_whitespace()
            .filter(|candidate| is_release_suite(candidate, suite))
            .collect();
        let components: Vec<&str> = stanza_field(stanza, "Components").split_whitespace().collect();
        let is_binary = stanza_field(stanza, "Types").split_whitespace().any(|kind| kind == "deb");
        let is_disabled = stanza_field(stanza, "Enabled").eq_ignore_ascii_case("no");
        if suites.is_empty() || !is_debian(&components) || !is_binary || is_disabled {
            continue;
        }

        // The image needs neither other releases nor source packages, so two fields are narrowed. All other lines are
        // copied unchanged.
        for line in stanza {
            let field_name = line.split_once(':').map(|(name, _)| name.to_ascii_lowercase());
            match field_name.as_deref() {
                Some("suites") => {
                    out.push_str("Suites: ");
                    out.push_str(&suites.join(" "));
                }
                Some("types") => out.push_str("Types: deb"),
                _ => out.push_str(line),
            }
            out.push('\n');
        }
        out.push('\n');
    }
}

/// The value of a field, or an empty string if the stanza lacks it. Field names are case-insensitive.
fn stanza_field<'a>(stanza: &[&'a str], name: &str) -> &'a str {
    for &line in stanza {
        if let Some((key, value)) = line.split_once(':')
            && key.eq_ignore_ascii_case(name)
        {
            return value.trim();
        }
    }
    ""
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sources.list.d")).unwrap();
        for (name, text) in files {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        dir
    }

    #[test]
    fn both_formats_are_read_and_only_the_release_is_taken() {
        let dir = host(&[
            (
                "sources.list",
                "# comment\ndeb [signed-by=/k arch=amd64] http://m/debian bookworm main # x\n\
                 deb-src http://m/debian bookworm main\ndeb http://m/debian trixie main\n\
                 deb http://vendor/linux/debian bookworm stable\ndeb [broken\n",
            ),
            (
                "sources.list.d/debian.sources",
                "Types: deb deb-src\nURIs: http://m/debian\nSuites: bookworm bookworm-updates trixie bookworm-backports\n# why\nComponents: main contrib\nSigned-By:\n -----BEGIN\n .\n abc\n\n\
                 Types: deb\nURIs: http://m/s\nSuites: bookworm-security\nComponents: main\nEnabled: no\n",
            ),
            ("sources.list.d/old.list.disabled", "deb http://off/debian bookworm main\n"),
        ]);
        let found = sources(dir.path(), "bookworm", None);
        assert_eq!(found.lines, "deb [signed-by=/k arch=amd64] http://m/debian bookworm main\n");
        assert_eq!(
            found.stanzas,
            "Types: deb\nURIs: http://m/debian\nSuites: bookworm bookworm-updates\nComponents: main contrib\nSigned-By:\n -----BEGIN\n .\n abc\n\n"
        );
    }

    #[test]
    fn a_release_the_host_does_not_have_comes_from_debian() {
        let dir = host(&[("sources.list", "deb http://m/debian bookworm main\n")]);
        let on_ubuntu = sources(dir.path(), "trixie", None).lines;
        assert_eq!(on_ubuntu.matches(&format!("deb [signed-by={KEYRING}] ")).count(), 3);
        std::fs::create_dir_all(dir.path().join("trusted.gpg.d/debian-archive-trixie-stable.asc"))
            .unwrap();
        let found = sources(dir.path(), "trixie", None);
        assert!(found.lines.contains("deb.debian.org/debian trixie main"));
        assert!(found.lines.contains("trixie-security"));
        let found = sources(dir.path(), "bookworm", Some("file:/mirror"));
        assert_eq!(found.lines, "deb file:/mirror bookworm main\n");
    }
}
