//! Owns the bundle of a failed test: a directory with all evidence of the failure, and a page that shows it. It must
//! not decide whether a test failed; `testing` does.
//!
//! ```text
//! TestRecord ──gather──► Evidence of each member ──┬─► files
//!                                                  ├─► REPRODUCE.md
//!                                                  └─► index.html
//! ```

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
    /// A test framework shows the problems and the page. It would attribute printed lines to its next test.
    pub is_quiet: bool,
    pub began: SystemTime,
    pub transcript: Transcript,
    pub members: Vec<Vm>,
    pub findings: Vec<Finding>,
    /// The warnings of the health check, each once.
    pub warnings: Vec<String>,
    /// Whether it fails only because it has checked nothing.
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

/// Collects evidence from all members concurrently and writes the bundle. Its directory appears complete or not at all.
/// If a member does not answer, the bundle says so and has the rest.
pub(crate) async fn write(record: &TestRecord, failure: &str) -> Result<PathBuf> {
    let place = place::BundleDir::for_test(&record.test)?;
    let failure = &secrets::redacted(&without_credentials(failure));
    let panics = record.findings.iter().filter(|finding| finding.ailment == Ailment::Panic);
    let dead: Vec<&str> = panics.map(|finding| finding.vm.as_str()).collect();
    let mut evidence = gather::gather_all(&record.members, &dead).await;
    evidence.extend(record.boot.as_ref().and_then(VmEvidence::from_failed_boot));
    for (_, content) in evidence.iter_mut().flat_map(|member| &mut member.files) {
        content.redact();
    }
    let events = event::list_events(record, &evidence);
    let mut half = place.begin()?;
    let tree = &mut half.tree;
    for member in &evidence {
        tree.write_dir(&member.dir, &member.files)?;
    }
    for (number, path) in record.transcript.captures().iter().enumerate() {
        tree.copy_file(&FileName::numbered("capture-", number + 1, ".pcap"), path)?;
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
    place.finish(half)
}

/// Writes the page of a crash finding, and returns its directory. It stays for as long as the finding's snapshot does: each call
/// deletes only those pages of the test whose snapshots are gone.
pub(super) async fn write_finding_page(
    test: &str,
    page: String,
    engine: &Engine,
    finding: &Name,
) -> Result<PathBuf> {
    let place = place::BundleDir::for_test(test)?;
    // Several state directories and hosts may share this directory, and each knows only its own findings.
    let suffix =
        format!("-{:08x}", engine.setting().bytes().map(u64::from).fold(0, splitmix::after) >> 32);
    // List the pages first. Then a finding that another process stores meanwhile cannot seem to be gone.
    let pages = place.list_bundles();
    let snapshots = engine.snapshot_names().await?;
    for old in pages {
        let of_finding = old.to_str().ok().and_then(|name| name.strip_suffix(&suffix));
        if of_finding.is_some_and(|name| !snapshots.iter().any(|snapshot| snapshot == name)) {
            place.remove(&old);
        }
    }
    let mut half = place.begin()?;
    half.tree.write_file(&FileName::fixed(PAGE), &page.into())?;
    place.finish_as(half, &format!("{finding}{suffix}"))
}

/// Writes a bundle that is never deleted automatically, and returns its directory. It replaces one of the same name.
pub(super) fn write_named(
    test: &str,
    name: &str,
    files: Vec<(&'static str, String)>,
) -> Result<PathBuf> {
    let place = place::BundleDir::for_test(test)?;
    let mut half = place.begin()?;
    for (file, content) in files {
        half.tree.write_file(&FileName::fixed(file), &content.into())?;
    }
    if let Some(old) = place.list_bundles().iter().find(|old| old.to_bytes() == name.as_bytes()) {
        place.remove(old);
    }
    place.finish_as(half, name)
}

/// Writes a bundle that is only the VM's console log, and returns the log's path.
pub async fn keep_console(vm: &Vm, name: &str) -> Result<PathBuf> {
    let console = vm.console_log().await?;
    let place = place::BundleDir::for_test(name)?;
    let mut half = place.begin()?;
    half.tree.write_file(&FileName::fixed("console.log"), &console.into())?;
    Ok(place.finish(half)?.join("console.log"))
}

/// The events as JSON, one object per line.
fn to_json_lines(events: &[BundleEvent]) -> String {
    let line = |event: &BundleEvent| {
        let line = json!({
            "at": humantime::format_rfc3339_micros(event.at).to_string(),
            "vm": event.vm,
            "what": event.kind.as_str(),
            "text": event.text,
            "took_us": event.duration.map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)),
            "end": event.end,
            "stdout": event.stdout,
            "stderr": event.stderr,
        });
        format!("{line}\n")
    };
    events.iter().map(line).collect()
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
