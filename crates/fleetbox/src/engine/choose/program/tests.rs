//! Tests the version check and the download of cloud-hypervisor, with shell scripts in place of the real executable.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use super::*;

const CONTENT: &[u8] = b"#!/bin/sh\necho cloud-hypervisor v53.0\n";
const SHA256: &str = "8f0e6f6f";

/// Serves `CONTENT` to every client.
fn serve() -> &'static str {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/v53.0/cloud-hypervisor-static", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(stream.try_clone().unwrap()).lines();
            drop(lines.map_while(std::result::Result::ok).find(String::is_empty));
            // If the client is gone, the test's own assertion fails.
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", CONTENT.len());
            let _ = stream.write_all(CONTENT);
        }
    });
    url.leak()
}

fn script(dir: &Path, name: &str, text: &str, mode: u32) -> PathBuf {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
    path
}

fn digest() -> &'static str {
    use sha2::Digest;
    crate::base::text::hex(&sha2::Sha256::digest(CONTENT)).leak()
}

#[tokio::test]
async fn what_is_no_usable_cloud_hypervisor_is_told_apart() {
    let dir = tempfile::tempdir().unwrap();
    let why = async |path: PathBuf| check_usable(&path).await.unwrap_err();
    assert!(why(dir.path().join("none")).await.contains("no such file"));
    let plain = script(dir.path(), "plain", "x", 0o600);
    assert!(why(plain).await.contains("not executable"));
    let old = script(dir.path(), "old", "#!/bin/sh\necho cloud-hypervisor v41.0\n", 0o700);
    assert!(why(old).await.contains("v41, older than v53.0"));
    let other = script(dir.path(), "other", "#!/bin/sh\necho hello\n", 0o700);
    assert!(why(other).await.contains("not cloud-hypervisor"));
    let noise = script(dir.path(), "noise", "\u{7f}nothing a kernel runs", 0o700);
    assert!(why(noise).await.contains("failed to run"));
    let good = script(dir.path(), "good", "#!/bin/sh\necho cloud-hypervisor v54.0-dirty\n", 0o700);
    check_usable(&good).await.unwrap();
}

#[tokio::test]
async fn the_release_is_fetched_once_checked_and_executable() {
    let home = tempfile::tempdir().unwrap();
    let paths = Paths::at(home.path()).unwrap();
    let pinned = PinnedProgram { url: serve(), sha256: digest() };
    let sink = ProgressSink::default();
    let file = ensure_downloaded(&paths, pinned, Necessity::Required, &sink).await.unwrap();
    check_usable(&file).await.unwrap();
    // The second call uses no server.
    let nowhere = PinnedProgram { url: "http://127.0.0.1:1/x", ..pinned };
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o700)).unwrap();
    assert_eq!(ensure_downloaded(&paths, nowhere, Necessity::Required, &sink).await.unwrap(), file);
    let mode = file.metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o005, 0o005, "root's monitor runs as another user");
}

#[tokio::test]
async fn a_release_with_another_checksum_leaves_nothing() {
    let home = tempfile::tempdir().unwrap();
    let paths = Paths::at(home.path()).unwrap();
    let pinned = PinnedProgram { url: serve(), sha256: SHA256 };
    let error = ensure_downloaded(&paths, pinned, Necessity::Required, &ProgressSink::default())
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ChecksumMismatch);
    let left: Vec<_> = std::fs::read_dir(paths.vmms()).unwrap().map(|e| e.unwrap()).collect();
    assert!(left.iter().all(|e| e.file_name() == "lock"), "{left:?}");
}

#[tokio::test]
async fn where_it_need_not_be_one_failed_fetch_is_enough_for_a_while() {
    let home = tempfile::tempdir().unwrap();
    let paths = Paths::at(home.path()).unwrap();
    let nowhere = PinnedProgram { url: "http://127.0.0.1:1/x", sha256: SHA256 };
    let sink = ProgressSink::default();
    let first = ensure_downloaded(&paths, nowhere, Necessity::Optional, &sink).await.unwrap_err();
    assert_eq!(first.kind(), ErrorKind::Download);
    assert!(first.hint_text().unwrap().contains("FLEETBOX_BACKEND=qemu"), "{first:?}");
    // The server answers now, but no request is made.
    let pinned = PinnedProgram { url: serve(), sha256: digest() };
    let second = ensure_downloaded(&paths, pinned, Necessity::Optional, &sink).await.unwrap_err();
    assert!(second.message().contains("a recent attempt to fetch"));
    ensure_downloaded(&paths, pinned, Necessity::Required, &sink).await.unwrap();
}

#[test]
fn versions_are_read_in_all_their_forms() {
    assert_eq!(parse_major_version("cloud-hypervisor v53.0\n"), Some(53));
    assert_eq!(parse_major_version("cloud-hypervisor v53.1-3-gabc-dirty"), Some(53));
    assert_eq!(parse_major_version("QEMU emulator version 7.2"), None);
}
