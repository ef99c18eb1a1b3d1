//! Tests refreshing the catalog from a local server, which publishes the files of each test.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::*;

const OLD: &str = "20260601-2496";
const NEW: &str = "20260701-2510";

/// The paths and contents of a site.
#[derive(Default)]
struct Pages(HashMap<String, Vec<u8>>);

impl Pages {
    fn add(&mut self, path: &str, content: impl Into<Vec<u8>>) {
        self.0.insert(path.to_owned(), content.into());
    }

    fn index(&mut self, dir: &str, names: &[&str]) {
        let links: Vec<String> =
            names.iter().map(|name| format!("<a href=\"{name}/\">{name}/</a>")).collect();
        self.add(&format!("{dir}/"), links.join("\n"));
    }

    /// Adds a snapshot of Debian 12 with these architectures.
    fn debian(&mut self, snapshot: &str, architectures: &[&str]) {
        let dir = format!("/images/cloud/bookworm/{snapshot}");
        let mut sums = String::new();
        for architecture in architectures {
            let name = format!("debian-12-generic-{architecture}-{snapshot}.qcow2");
            sums.extend([&sha512(architecture), "  ", &name, "\n"]);
        }
        self.add(&format!("{dir}/SHA512SUMS"), sums);
    }
}

fn sha512(architecture: &str) -> String {
    if architecture == "amd64" { "c" } else { "d" }.repeat(128)
}

/// A running server, a catalog to refresh, and the requests that the server got.
struct MockSite {
    _dir: tempfile::TempDir,
    file: PathBuf,
    mirror: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl MockSite {
    fn new(pages: Pages) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mirror = format!("http://{}/", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
                let request = lines.next().unwrap().unwrap();
                while lines.next().is_some_and(|line| line.is_ok_and(|line| !line.is_empty())) {}
                let path = request.split(' ').nth(1).unwrap().to_owned();
                let none = Vec::new();
                let (status, body) = match pages.0.get(&path) {
                    Some(body) => ("200 OK", body),
                    None => ("404 Not Found", &none),
                };
                recorded.lock().unwrap().push(path);
                // The client may have closed the connection; then it reports the error itself.
                let _ = write!(
                    stream,
                    "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                    body.len()
                );
                let _ = stream.write_all(body);
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("catalog.json");
        std::fs::write(&file, catalog()).unwrap();
        Self { _dir: dir, file, mirror, requests }
    }

    fn refresh(&self, aliases: &[&str], check: bool) -> (Outcome<bool>, String) {
        let args = Args {
            aliases: aliases.iter().map(|&alias| alias.to_owned()).collect(),
            check,
            mirror: Some(self.mirror.clone()),
        };
        let mut out = Vec::new();
        let outcome = refresh(&self.file, &args, &mut out);
        (outcome, String::from_utf8(out).unwrap())
    }

    fn was_requested(&self, word: &str) -> bool {
        self.requests.lock().unwrap().iter().any(|path| path.contains(word))
    }

    fn text(&self) -> String {
        std::fs::read_to_string(&self.file).unwrap()
    }
}

fn catalog() -> String {
    let entry = |synonym: &str, snapshot: &str, url: &dyn Fn(&str) -> String| {
        let pinned = |arch| Pinned { url: url(arch), checksum: Checksum::Sha256("0".repeat(64)) };
        Entry {
            end_of_life: "2030-06-30".to_owned(),
            synonym: synonym.to_owned(),
            snapshot: snapshot.to_owned(),
            amd64: pinned("amd64"),
            arm64: pinned("arm64"),
        }
    };
    let debian = |arch: &str| {
        let site = "https://cloud.debian.org/images/cloud/bookworm";
        format!("{site}/{OLD}/debian-12-generic-{arch}-{OLD}.qcow2")
    };
    let ubuntu = |arch: &str| {
        let site = "https://cloud-images.ubuntu.com/releases/noble/release-20260518";
        format!("{site}/ubuntu-24.04-server-cloudimg-{arch}.img")
    };
    let catalog = [
        ("debian-12".to_owned(), entry("bookworm", OLD, &debian)),
        ("ubuntu-24.04".to_owned(), entry("noble", "release-20260518", &ubuntu)),
    ];
    to_json(&Catalog::from(catalog)).unwrap()
}

#[test]
fn our_own_file_is_as_a_refresh_would_write_it() {
    let text = include_str!("../../../crates/fleetbox/src/engine/images/catalog.json");
    assert_eq!(to_json(&serde_json::from_str(text).unwrap()).unwrap(), text);
}

/// A site with the pinned snapshots of both publishers, and `more` snapshots of Debian.
fn pages(more: &[&str]) -> Pages {
    let mut pages = Pages::default();
    let names: Vec<&str> =
        ["20250101-1", OLD, "daily", "latest"].into_iter().chain(more.iter().copied()).collect();
    pages.index("/images/cloud/bookworm", &names);
    pages.index("/releases/noble", &["release", "release-20260518", "release-20260101"]);
    pages
}

#[test]
fn a_newer_snapshot_is_pinned_and_the_rest_of_the_file_stays() {
    let mut pages = pages(&[NEW]);
    pages.debian(NEW, &["amd64", "arm64"]);
    pages.index("/releases/noble", &["release-20260518", "release-20260518.1"]);
    let sum = |digit: &str| digit.repeat(64);
    let sums = format!(
        "{} *ubuntu-24.04-server-cloudimg-amd64.img\n{} *ubuntu-24.04-server-cloudimg-arm64.img\n",
        sum("a"),
        sum("b")
    );
    pages.add("/releases/noble/release-20260518.1/SHA256SUMS", sums);
    let mock = MockSite::new(pages);
    let (outcome, output) = mock.refresh(&[], false);
    assert!(outcome.unwrap());
    assert_eq!(
        output,
        format!("debian-12: {OLD} → {NEW}\nubuntu-24.04: release-20260518 → release-20260518.1\n")
    );
    let mut expected =
        catalog().replace(OLD, NEW).replace("release-20260518", "release-20260518.1");
    for (kind, sum) in
        [(512, sha512("amd64")), (512, sha512("arm64")), (256, sum("a")), (256, sum("b"))]
    {
        let old = format!("sha256\": \"{}", "0".repeat(64));
        expected = expected.replacen(&old, &format!("sha{kind}\": \"{sum}"), 1);
    }
    assert_eq!(mock.text(), expected);
    assert!(!mock.was_requested("cloudimg") && !mock.was_requested("generic"));
}

#[test]
fn without_anything_newer_only_the_lists_are_read_and_not_a_byte_changes() {
    let mock = MockSite::new(pages(&[]));
    for check in [false, true] {
        let (outcome, output) = mock.refresh(&[], check);
        assert!(outcome.unwrap());
        assert_eq!(output, "debian-12: unchanged\nubuntu-24.04: unchanged\n");
    }
    assert_eq!(mock.text(), catalog());
    assert_eq!(mock.requests.lock().unwrap()[..2], ["/images/cloud/bookworm/", "/releases/noble/"]);
    assert_eq!(mock.requests.lock().unwrap().len(), 4);
}

#[test]
fn an_incomplete_snapshot_is_passed_over() {
    let mut pages = pages(&[NEW, "20260702-2511", "20260703-2512"]);
    pages.debian(NEW, &["amd64", "arm64"]);
    pages.debian("20260702-2511", &["amd64"]);
    let mock = MockSite::new(pages);
    let (outcome, output) = mock.refresh(&["debian-12"], false);
    assert!(outcome.unwrap());
    assert_eq!(output, format!("debian-12: {OLD} → {NEW}\n"));
}

#[test]
fn a_check_says_what_is_newer_and_writes_nothing() {
    let mut pages = pages(&[NEW]);
    pages.debian(NEW, &["amd64", "arm64"]);
    let mock = MockSite::new(pages);
    let (outcome, output) = mock.refresh(&["debian-12"], true);
    assert!(!outcome.unwrap());
    assert_eq!(output, format!("debian-12: {OLD} → {NEW}\n"));
    assert_eq!(mock.text(), catalog());
    assert!(!mock.was_requested("generic"));
}

#[test]
fn what_cannot_be_asked_for_is_told_with_a_hint() {
    let mock = MockSite::new(Pages::default());
    for (aliases, word) in [(&["debian-99"][..], "ubuntu-24.04"), (&[], "archive")] {
        let failure = mock.refresh(aliases, false).0.unwrap_err().to_string();
        let (_, hint) = failure.split_once("\nhint: ").unwrap();
        assert!(hint.contains(word), "{failure}");
    }
    assert!(Site::new(Some("mirror.example")).is_err());
}
