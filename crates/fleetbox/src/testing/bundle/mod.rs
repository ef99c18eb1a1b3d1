//! Writes failure bundles: a directory with all evidence of a failed test, and an HTML page that shows it. The caller
//! has already decided that the test failed.
//!
//! [`write()`] turns a [`TestRecord`] into a bundle in these steps:
//!
//! 1. `place` opens the directory for the test's bundles.
//! 2. `gather` collects the logs of each VM, and reads a guest's output through `answer`.
//! 3. `event` merges the commands, faults and health problems into one timeline.
//! 4. `page` renders `index.html`, and `reproduce` renders `REPRODUCE.md`.
//! 5. `tree` writes the files into a temporary directory, which `place` then renames.
//!
//! Crash tests and fault tests render their own pages, and only use the first and the last step. Everything from a
//! guest is untrusted: it may become the content of a file, but never a name or a path.

mod answer;
mod event;
mod gather;
pub(super) mod page;
mod place;
pub(super) mod reproduce;
mod tree;

use std::path::PathBuf;
use std::time::SystemTime;

use serde_json::json;

use self::event::BundleEvent;
use self::gather::VmEvidence;
use self::place::BundleDir;
use self::tree::FileName;
use crate::api::health::{Ailment, Finding};
use crate::api::vm::Vm;
use crate::base::error::{Error, Result};
use crate::base::splitmix;
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::credentials::without_credentials;
use crate::base::untrusted::secrets;
use crate::engine::Engine;
use crate::model::spec::Name;
use crate::ssh::Transcript;

/// The name of the page that shows the other files.
pub(crate) const PAGE: &str = "index.html";

/// The events and failures of a test, recorded while it runs.
pub(crate) struct TestRecord {
    pub test: String,
    /// How to run the test again, if not with cargo.
    pub command_line: Option<String>,
    /// Whether to print nothing, because a test framework shows the problems and the page itself. It would attribute
    /// any printed lines to its next test.
    pub is_quiet: bool,
    pub began: SystemTime,
    pub transcript: Transcript,
    pub members: Vec<Vm>,
    /// The problems that the health check has found. These are not the findings of crash tests, which are saved
    /// failures.
    pub findings: Vec<Finding>,
    /// The warnings of the health check, each once.
    pub warnings: Vec<String>,
    /// Whether the test fails only because it has checked nothing.
    pub is_inconclusive: bool,
    /// When and why the body failed.
    pub body_failure: Option<(SystemTime, String)>,
    /// Why the test's VMs did not start.
    pub boot: Option<Error>,
}

impl TestRecord {
    pub(crate) fn new(test: &str) -> Self {
        Self {
            test: test.to_owned(),
            command_line: None,
            is_quiet: false,
            began: SystemTime::now(),
            transcript: Transcript::default(),
            members: Vec::new(),
            findings: Vec::new(),
            warnings: Vec::new(),
            is_inconclusive: false,
            body_failure: None,
            boot: None,
        }
    }
}

/// Collects evidence from all VMs, writes the bundle, and returns its directory. The directory appears complete or not
/// at all. If a VM does not answer, the bundle says so and contains the rest.
pub(crate) async fn write(record: &TestRecord, failure: &str) -> Result<PathBuf> {
    let test_dir = BundleDir::for_test(&record.test)?;
    let failure = &secrets::redacted(&without_credentials(failure));

    let panics = record.findings.iter().filter(|finding| finding.ailment == Ailment::Panic);
    let panicked_vms: Vec<&str> = panics.map(|finding| finding.vm.as_str()).collect();
    let mut evidence = gather::gather_all(&record.members, &panicked_vms).await;
    if let Some(boot_error) = &record.boot {
        evidence.extend(VmEvidence::from_failed_boot(boot_error));
    }
    // Mask secrets before anything else is made from these files.
    for member in &mut evidence {
        for (_, content) in &mut member.files {
            content.redact();
        }
    }
    let events = event::list_events(record, &evidence);

    let mut bundle = test_dir.begin()?;
    let tree = &mut bundle.tree;
    for member in &evidence {
        tree.write_dir(&member.dir, &member.files)?;
    }
    for (index, path) in record.transcript.captures().iter().enumerate() {
        tree.copy_file(&FileName::numbered("capture-", index + 1, ".pcap"), path)?;
    }

    let page =
        page::render(&page::PageContent { record, failure, evidence: &evidence, events: &events });
    for (name, content) in [
        ("failure.txt", harmless(failure.as_bytes())),
        ("timeline.jsonl", to_json_lines(&events)),
        ("REPRODUCE.md", reproduce::render(record, failure, &evidence)),
        (PAGE, page),
    ] {
        tree.write_file(&FileName::fixed(name), &content.into())?;
    }
    test_dir.finish(bundle)
}

/// Writes the page of a crash test's finding, and returns its directory.
///
/// A finding is a saved failure. It is stored as a snapshot, and its page should last just as long. So each call
/// deletes those of the test's pages whose snapshots are gone, instead of the oldest ones.
pub(super) async fn write_finding_page(
    test: &str,
    page: String,
    engine: &Engine,
    finding: &Name,
) -> Result<PathBuf> {
    let test_dir = BundleDir::for_test(test)?;
    // An engine manages one state directory on one host, and only knows the snapshots there. Several engines may share
    // this bundle directory. The suffix shows which pages are this engine's to delete.
    let suffix = engine_suffix(engine);

    // List the pages before the snapshots. In the other order, a finding that another process stores in between would
    // seem to have a page but no snapshot.
    let pages = test_dir.list_bundles();
    let snapshots = engine.snapshot_names().await?;
    for old_page in pages {
        let Ok(dir_name) = old_page.to_str() else { continue };
        let Some(old_finding) = dir_name.strip_suffix(&suffix) else { continue };
        if !snapshots.iter().any(|snapshot| snapshot == old_finding) {
            test_dir.remove(&old_page);
        }
    }

    let mut bundle = test_dir.begin()?;
    bundle.tree.write_file(&FileName::fixed(PAGE), &page.into())?;
    // `finish` would name the bundle after the time and expire old ones. `finish_as` does neither.
    test_dir.finish_as(bundle, &format!("{finding}{suffix}"))
}

/// A dash and a 32-bit hash of the settings that select this engine.
fn engine_suffix(engine: &Engine) -> String {
    let hash = engine.shell_prefix().bytes().map(u64::from).fold(0, splitmix::after);
    format!("-{:08x}", hash >> 32)
}

/// Writes a bundle that is never deleted automatically, and returns its directory. It replaces one of the same name.
pub(super) fn write_named(
    test: &str,
    name: &str,
    files: Vec<(&'static str, String)>,
) -> Result<PathBuf> {
    let test_dir = BundleDir::for_test(test)?;
    let mut bundle = test_dir.begin()?;
    for (file, content) in files {
        bundle.tree.write_file(&FileName::fixed(file), &content.into())?;
    }

    let existing = test_dir.list_bundles();
    if let Some(old) = existing.iter().find(|old| old.to_bytes() == name.as_bytes()) {
        test_dir.remove(old);
    }
    test_dir.finish_as(bundle, name)
}

/// Writes a bundle that contains only the VM's console log, and returns the log's path.
pub async fn keep_console(vm: &Vm, name: &str) -> Result<PathBuf> {
    let console = vm.console_log().await?;
    let test_dir = BundleDir::for_test(name)?;
    let mut bundle = test_dir.begin()?;
    bundle.tree.write_file(&FileName::fixed("console.log"), &console.into())?;
    Ok(test_dir.finish(bundle)?.join("console.log"))
}

/// The content of `timeline.jsonl`: one JSON object per line for each event.
fn to_json_lines(events: &[BundleEvent]) -> String {
    events.iter().map(to_json_line).collect()
}

fn to_json_line(event: &BundleEvent) -> String {
    let duration_us =
        event.duration.map(|duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    let object = json!({
        "at": humantime::format_rfc3339_micros(event.at).to_string(),
        "vm": event.vm,
        "what": event.kind.as_str(),
        "text": event.text,
        "took_us": duration_us,
        "end": event.end,
        "stdout": event.stdout,
        "stderr": event.stderr,
    });
    format!("{object}\n")
}

/// Fuzzes the parser of a guest's answer; `data` may contain the separator that a hostile guest knows.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    gather::fuzz(data);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_page_stays_for_as_long_as_its_finding() {
        let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let test = format!("pages-{}", std::process::id());
        let write = async |root: usize, finding: &str| {
            let engine = Engine::at(roots[root].path()).unwrap();
            std::fs::create_dir_all(roots[root].path().join("snapshots").join(finding)).unwrap();
            write_finding_page(&test, String::new(), &engine, &Name::new(finding).unwrap())
                .await
                .unwrap()
        };
        let mut kept = vec![write(1, "elsewhere").await];
        let removed = write(0, "removed").await;
        std::fs::remove_dir(roots[0].path().join("snapshots/removed")).unwrap();
        for number in 0..10 {
            kept.push(write(0, &format!("crash-{number}x")).await);
        }
        assert!(kept.iter().all(|page| page.exists()) && !removed.exists());
        std::fs::remove_dir_all(removed.parent().unwrap()).unwrap();
    }
}
