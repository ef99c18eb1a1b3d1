//! Writes a failure bundle's `REPRODUCE.md`: the command that runs the failed test again, and a description of the
//! environment in which it ran.
//!
//! The file must not contain secrets. So credentials are removed from URLs, and a `FLEETBOX_` variable that may be
//! secret is listed without its value. Writing to a `String` cannot fail, so the results of `writeln!` are ignored.

use std::fmt::Write;

use super::TestRecord;
use super::gather::VmEvidence;
use crate::base::env::{self, Setting};
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::credentials::without_credentials;

pub(super) fn render(record: &TestRecord, failure: &str, evidence: &[VmEvidence]) -> String {
    render_with_settings(record, failure, evidence, &env::settings())
}

/// Takes the environment variables as an argument, so that a test can supply its own.
fn render_with_settings(
    record: &TestRecord,
    failure: &str,
    evidence: &[VmEvidence],
    settings: &[Setting],
) -> String {
    let mut text = format!("# {}\n\n", record.test);
    let first_line = failure.lines().next().unwrap_or_default();
    let _ = writeln!(text, "Failed on {} with:\n", humantime::format_rfc3339_seconds(record.began));
    let _ = writeln!(text, "    {}\n", harmless(first_line.as_bytes()));

    let rerun = record.command_line.clone().unwrap_or_else(|| command(&record.test));
    let _ = writeln!(text, "## Run it again\n\n```sh\n{rerun}\n```\n");
    text.push_str(
        "Prefix the command with `FLEETBOX_KEEP=failed` to keep the VMs running if the test fails.\n\n## \
         Environment\n\n",
    );

    let _ = writeln!(text, "- fleetbox {}, host {}", env!("CARGO_PKG_VERSION"), describe_host());
    for member in evidence {
        let facts: Vec<String> =
            member.facts.iter().map(|(name, value)| format!("{name} {value}")).collect();
        let state = as_code_span(&member.state);
        let _ = writeln!(text, "- {} ({state}): {}", member.vm, facts.join(", "));
    }

    if !settings.is_empty() {
        text.push_str("\n## Settings\n\n```sh\n");
        for Setting { name, value } in settings {
            let _ = match value {
                Some(value) => writeln!(text, "{name}={}", one_line(value)),
                None => writeln!(
                    text,
                    "# {name} is also set; its value is omitted because it may be secret"
                ),
            };
        }
        text.push_str("```\n");
    }

    text.push_str(
        "\n## Files\n\nStart with `index.html`, the failure page. Each VM's directory contains its console log, \
         journal, process list, network state and systemd unit status, as well as the VMM log (`monitor.log`), \
         which starts with the VMM command line. `timeline.jsonl` lists every command and fault, with the seeds of \
         random faults.\n",
    );
    without_credentials(&text).into_owned()
}

/// Formats text that may come from a guest as inline code. Line breaks and backticks are replaced, so that it cannot
/// end the span and add markup of its own.
fn as_code_span(text: &str) -> String {
    format!("`{}`", one_line(text).replace('`', "'"))
}

fn one_line(text: &str) -> String {
    harmless(text.as_bytes()).replace(['\n', '\t'], " ")
}

/// The `cargo test` command that runs only this test. `test` is its full path, such as `it::net::pings`, whose first
/// component is the crate.
pub(crate) fn command(test: &str) -> String {
    let (crate_name, name) = test.split_once("::").unwrap_or((test, test));
    let package = env::text(env::CARGO_PACKAGE).ok().flatten();
    let binary = test_binary_name().unwrap_or_else(|| crate_name.to_owned());

    // The binary of a library's unit tests is named after the library. Any other one is an integration test.
    let is_library = package.as_ref().is_some_and(|package| package.replace('-', "_") == binary);
    let target = if is_library { "--lib".to_owned() } else { format!("--test {binary}") };
    let package = package.map_or_else(String::new, |package| format!(" -p {package}"));
    // Without `--include-ignored`, the command would silently skip a test that is marked `#[ignore]`.
    format!("cargo test{package} {target} -- --include-ignored --exact {name}")
}

/// The name of the running executable, without the dash and the hash that cargo appends to it.
fn test_binary_name() -> Option<String> {
    let executable = std::env::current_exe().ok()?;
    let file_stem = executable.file_stem()?.to_str()?;
    let (name, _hash) = file_stem.rsplit_once('-')?;
    Some(name.to_owned())
}

fn describe_host() -> String {
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    format!("{} {}, {cores} cores", std::env::consts::ARCH, kernel.trim())
}

#[cfg(test)]
mod tests {
    use super::super::tree::FileName;
    use super::*;

    #[test]
    fn no_secret_and_no_markup_of_a_guest_is_in_it() {
        let evidence = VmEvidence {
            vm: "web".to_owned(),
            dir: FileName::fixed("web"),
            state: "unknown: it said\n# `[x](javascript:y)` \x1b[2J".to_owned(),
            files: Vec::new(),
            boot: None,
            timings: None,
            facts: vec![("image", "https://me:word@h/x.img?token=word".to_owned())],
        };
        let settings = [
            Setting { name: "FLEETBOX_BACKEND".to_owned(), value: Some("qemu".to_owned()) },
            Setting { name: "FLEETBOX_PASSWORD".to_owned(), value: None },
        ];
        let failure = "fetch http://me:word@h: no\nmore";
        let text = render_with_settings(&TestRecord::new("it::x"), failure, &[evidence], &settings);
        assert!(!text.contains("word@") && !text.contains("token=word"), "{text}");
        assert!(text.contains("fetch http://***@h: no"), "{text}");
        assert!(text.contains("(`unknown: it said # '[x](javascript:y)' ^[[2J`): image"), "{text}");
        assert!(text.contains("FLEETBOX_BACKEND=qemu\n# FLEETBOX_PASSWORD is also set"), "{text}");
    }
}
