//! Tests image downloads against a local HTTP server that drops connections, ignores ranges or sends invalid data.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use sha2::{Digest, Sha256};

use super::super::resolve::{refresh, resolve_with};
use super::*;
use crate::base::progress::Progress;
use crate::base::text::hex;
use crate::disk::content::disk_of;
use crate::model::spec::Arch;
use crate::store::paths::Paths;

/// How the server answers its n-th request (counted from 0) for `content`.
type Answer = fn(n: usize, range_begin: Option<usize>, content: &[u8], out: &mut TcpStream);

struct Server {
    url: String,
    requests: Arc<AtomicUsize>,
    ranges: Arc<Mutex<Vec<Option<usize>>>>,
}

fn serve(content: Vec<u8>, answer: Answer) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/image.raw", listener.local_addr().unwrap());
    let requests = Arc::new(AtomicUsize::new(0));
    let ranges = Arc::new(Mutex::new(Vec::new()));
    let count = requests.clone();
    let seen = ranges.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut begin = None;
            for line in BufReader::new(stream.try_clone().unwrap()).lines() {
                let line = line.unwrap_or_default().to_ascii_lowercase();
                if let Some(range) = line.strip_prefix("range: bytes=") {
                    begin = range.trim_end_matches('-').parse().ok();
                }
                if line.is_empty() {
                    break;
                }
            }
            seen.lock().unwrap().push(begin);
            let n = count.fetch_add(1, Ordering::SeqCst);
            answer(n, begin, &content, &mut stream);
        }
    });
    Server { url, requests, ranges }
}

fn head(out: &mut TcpStream, status: &str, length: usize, extra: &str) {
    // If the client is gone, the test sees the client's own error.
    let _ = write!(
        out,
        "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nETag: \"v1\"\r\nConnection: close\r\n{extra}\r\n"
    );
}

fn whole(_: usize, _: Option<usize>, content: &[u8], out: &mut TcpStream) {
    head(out, "200 OK", content.len(), "");
    let _ = out.write_all(content);
}

/// Breaks off in the middle of the first answer, then continues at the requested byte.
fn breaks_once(n: usize, begin: Option<usize>, content: &[u8], out: &mut TcpStream) {
    match (n, begin) {
        (0, _) => {
            head(out, "200 OK", content.len(), "");
            let _ = out.write_all(&content[..content.len() / 2]);
        }
        (_, Some(begin)) => {
            let range =
                format!("Content-Range: bytes {begin}-{}/{}\r\n", content.len() - 1, content.len());
            head(out, "206 Partial Content", content.len() - begin, &range);
            let _ = out.write_all(&content[begin..]);
        }
        _ => whole(n, begin, content, out),
    }
}

/// Breaks off in the middle of the first answer, then sends the whole file whatever was requested.
fn ignores_range(n: usize, begin: Option<usize>, content: &[u8], out: &mut TcpStream) {
    if n == 0 {
        breaks_once(n, begin, content, out);
    } else {
        whole(n, begin, content, out);
    }
}

fn not_found(_: usize, _: Option<usize>, _: &[u8], out: &mut TcpStream) {
    head(out, "404 Not Found", 0, "");
}

fn busy_once(n: usize, begin: Option<usize>, content: &[u8], out: &mut TcpStream) {
    if n == 0 {
        head(out, "503 Service Unavailable", 0, "");
    } else {
        whole(n, begin, content, out);
    }
}

fn huge(_: usize, _: Option<usize>, _: &[u8], out: &mut TcpStream) {
    head(out, "200 OK", usize::MAX >> 2, "");
}

/// Claims a file that is larger than the disk, but not larger than an image may be.
fn large(_: usize, _: Option<usize>, _: &[u8], out: &mut TcpStream) {
    head(out, "200 OK", 127 << 30, "");
}

/// Tells no length, and sends data for as long as the client reads.
fn endless(_: usize, _: Option<usize>, _: &[u8], out: &mut TcpStream) {
    let mut alive = write!(out, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n");
    while alive.is_ok() {
        alive = out.write_all(&[7; 16_384]);
    }
}

fn endless_head<const LINE_BYTES: usize>(
    _: usize,
    _: Option<usize>,
    _: &[u8],
    out: &mut TcpStream,
) {
    let mut alive = write!(out, "HTTP/1.1 200 OK\r\n");
    while alive.is_ok() {
        alive = write!(out, "X-Long: {}\r\n", "x".repeat(LINE_BYTES));
    }
}

fn content() -> Vec<u8> {
    let mut content: Vec<u8> = (0..200_000u32).flat_map(u32::to_le_bytes).take(786_432).collect();
    content[510..512].copy_from_slice(b"\x55\xaa");
    content
}

struct Home {
    _dir: tempfile::TempDir,
    paths: Paths,
}

fn home() -> Home {
    let dir = tempfile::tempdir().unwrap();
    let paths = Paths::at(&dir.path().join("home")).unwrap();
    Home { _dir: dir, paths }
}

async fn get(home: &Home, url: &str) -> Result<CachedImage> {
    let sink = ProgressSink::default();
    resolve_with(&home.paths, &Settings::default(), url, Arch::X86_64, &sink).await
}

fn leftovers(home: &Home, extension: &str) -> usize {
    std::fs::read_dir(home.paths.images()).map_or(0, |entries| {
        entries
            .filter(|e| e.as_ref().unwrap().file_name().to_string_lossy().ends_with(extension))
            .count()
    })
}

#[tokio::test]
async fn a_fetched_image_is_whole_private_and_fetched_once() {
    let home = home();
    let server = serve(content(), whole);
    let image = get(&home, &server.url).await.unwrap();
    assert!(std::fs::read(&image.path).unwrap() == content());
    assert_eq!(image.digest, hex(&Sha256::digest(content())));
    assert_eq!(image.path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    get(&home, &server.url).await.unwrap();
    assert_eq!(server.requests.load(Ordering::SeqCst), 1);
    assert_eq!(leftovers(&home, ".part"), 0);
    assert_eq!(leftovers(&home, ".part.json"), 0);
}

#[tokio::test]
async fn a_broken_transfer_goes_on_where_it_stopped() {
    let home = home();
    let server = serve(content(), breaks_once);
    let image = get(&home, &server.url).await.unwrap();
    assert!(std::fs::read(&image.path).unwrap() == content());
    assert_eq!(image.digest, hex(&Sha256::digest(content())));
    let ranges = server.ranges.lock().unwrap().clone();
    assert_eq!(ranges, [None, Some(content().len() / 2)]);
}

#[tokio::test]
async fn a_server_that_ignores_the_range_starts_over_cleanly() {
    let home = home();
    let server = serve(content(), ignores_range);
    let image = get(&home, &server.url).await.unwrap();
    assert!(std::fs::read(&image.path).unwrap() == content());
}

#[tokio::test]
async fn a_busy_server_is_asked_again_and_a_missing_file_is_not() {
    let first = home();
    let server = serve(content(), busy_once);
    get(&first, &server.url).await.unwrap();
    let second = home();
    let server = serve(content(), not_found);
    let error = get(&second, &server.url).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Download);
    assert!(error.report().contains("404"), "{error:?}");
    assert_eq!(server.requests.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_wrong_checksum_is_named_and_nothing_is_kept() {
    let home = home();
    let server = serve(content(), whole);
    let promised = "0".repeat(64);
    let error = get(&home, &format!("{}#sha256={promised}", server.url)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ChecksumMismatch);
    assert!(error.message().contains(&promised), "{error}");
    assert!(error.message().contains(&hex(&Sha256::digest(content()))), "{error}");
    assert_eq!(leftovers(&home, ".part") + leftovers(&home, ".raw"), 0);
    let right = hex(&Sha256::digest(content()));
    get(&home, &format!("{}#sha256={right}", server.url)).await.unwrap();
}

#[tokio::test]
async fn a_file_that_is_too_large_is_refused_before_it_is_fetched() {
    let first = home();
    let server = serve(content(), huge);
    let error = get(&first, &server.url).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Download);
    assert!(error.report().contains("maximum size of 131072 MiB"), "{error:?}");
    assert_eq!(server.requests.load(Ordering::SeqCst), 1);
    let second = home();
    std::fs::create_dir_all(second.paths.images()).unwrap();
    let dir = File::open(second.paths.images()).unwrap();
    if space::free_bytes_of(dir, &second.paths.images()).unwrap() >= 127 << 30 {
        crate::base::skip::skipped("the disk has room for anything");
        return;
    }
    let error = get(&second, &serve(content(), large).url).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    assert_eq!(leftovers(&first, ".part") + leftovers(&second, ".part"), 0);
}

#[test]
fn a_file_without_a_length_ends_at_its_bound() {
    let home = home();
    let server = serve(content(), endless);
    std::fs::create_dir_all(home.paths.images()).unwrap();
    let cancel = Cancel::default();
    let part = home.paths.images().join("x.part");
    let transfer = Transfer {
        checksum: None,
        allowed_urls: AllowedUrls::NoDowngrade,
        missing_file_hint: "",
        url: &server.url,
        part: part.clone(),
        part_record: home.paths.images().join("x.part.json"),
        bytes_max: 3 << 20,
        cancel: &cancel,
        progress: &|done, _| assert!(done <= 3 << 20),
        check_head: &|_| Ok(()),
    };
    let error = with_retries(&transfer, &cancel).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Download);
    assert!(error.report().contains("maximum size of 3 MiB"), "{error:?}");
    assert!(!part.exists());
    assert_eq!(server.requests.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_head_without_an_end_is_no_answer() {
    for answer in [endless_head::<1>, endless_head::<4000>] {
        let home = home();
        let server = serve(content(), answer);
        let error = get(&home, &server.url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Download);
        assert!(error.report().contains("response headers are too long"), "{error:?}");
        assert_eq!(server.requests.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test]
async fn http_without_a_checksum_is_said() {
    let server = serve(content(), whole);
    for (fragment, times) in [("", 1), ("#sha256=", 0)] {
        let home = home();
        let notes = Arc::new(Mutex::new(Vec::new()));
        let settings = Settings::default();
        let kept = notes.clone();
        let sink = ProgressSink::new(move |event| {
            if let Progress::Note(text) = event {
                kept.lock().unwrap().push(text);
            }
        });
        let digest =
            if fragment.is_empty() { String::new() } else { hex(&Sha256::digest(content())) };
        let url = format!("{}{fragment}{digest}", server.url);
        for _ in 0..2 {
            resolve_with(&home.paths, &settings, &url, Arch::X86_64, &sink).await.unwrap();
        }
        let notes = notes.lock().unwrap();
        assert_eq!(
            notes.iter().filter(|note| note.contains("without a checksum")).count(),
            times,
            "{notes:?}"
        );
    }
}

fn assert_suggests_a_build_where_it_works(error: &Error) {
    let suggests_it = error.hint_text().unwrap().contains("fleetbox image build debian-12");
    assert_eq!(suggests_it, packages::can_build_images(), "{error:?}");
}

#[tokio::test]
async fn offline_refuses_before_any_connection_and_says_how_to_go_on() {
    let home = home();
    let server = serve(content(), whole);
    let settings = Settings { offline: true, mirror: Some(server.url.clone()), pinned_only: false };
    let sink = ProgressSink::default();
    let error =
        resolve_with(&home.paths, &settings, "debian-12", Arch::X86_64, &sink).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Offline);
    assert_suggests_a_build_where_it_works(&error);
    assert_eq!(server.requests.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_mirror_without_the_image_leads_to_the_build() {
    let home = home();
    let server = serve(content(), not_found);
    let base = server.url.trim_end_matches("/image.raw").to_owned();
    let settings = Settings { mirror: Some(base), ..Settings::default() };
    let sink = ProgressSink::default();
    let error =
        resolve_with(&home.paths, &settings, "bookworm", Arch::X86_64, &sink).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Download);
    assert_suggests_a_build_where_it_works(&error);
}

#[tokio::test]
async fn many_at_once_fetch_once() {
    let home = Arc::new(home());
    let server = serve(content(), whole);
    let notes = Arc::new(Mutex::new(Vec::new()));
    let tasks: Vec<_> = (0..6)
        .map(|_| {
            let home = home.clone();
            let url = server.url.clone();
            let notes = notes.clone();
            tokio::spawn(async move {
                let sink = ProgressSink::new(move |event| {
                    if let Progress::Note(text) = event {
                        notes.lock().unwrap().push(text);
                    }
                });
                let settings = Settings::default();
                resolve_with(&home.paths, &settings, &url, Arch::X86_64, &sink).await.unwrap()
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(server.requests.load(Ordering::SeqCst), 1);
}

/// A page begins, and does not end.
fn endless_page(_: usize, _: Option<usize>, _: &[u8], out: &mut TcpStream) {
    let mut alive = write!(out, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n<!doctype html>");
    while alive.is_ok() {
        alive = out.write_all(&[b' '; 16_384]);
    }
}

#[tokio::test]
async fn what_is_no_disk_is_refused_by_what_it_is_and_not_kept() {
    let noise: Vec<u8> = (0..4096u32).map(|n| (n.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
    let mut vdi = vec![0; 4096];
    vdi[0x40..0x44].copy_from_slice(b"\x7f\x10\xda\xbe");
    for (bytes, name) in [
        (b"<!DOCTYPE html><p>log in".to_vec(), "an HTML page"),
        (b"hello, this is no disk\n".repeat(1000), "a text"),
        (vdi, "a VDI disk"),
        (noise, "no partition table and no known file system"),
        (archive(b"<?xml version='1.0'?>"), "a tar archive, and its first file is an XML document"),
        (gzip(b"404 not found"), "compressed, and its content is a text"),
        (gzip(&gzip(&gzip(&content()))), "archived too many times"),
    ] {
        let home = home();
        let server = serve(bytes, whole);
        let error = get(&home, &server.url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ImageUnreadable);
        assert!(error.report().contains(name), "{name}: {error:?}");
        assert_eq!(leftovers(&home, ".part") + leftovers(&home, ".raw"), 0);
        assert_eq!(leftovers(&home, ".json"), 0);
    }
    let home = home();
    let server = serve(Vec::new(), endless_page);
    let error = get(&home, &server.url).await.unwrap_err();
    assert!(error.report().contains("an HTML page"), "the first bytes tell: {error:?}");
    assert_eq!(leftovers(&home, ".part"), 0);
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(bytes).unwrap();
    packed.finish().unwrap()
}

fn archive(file: &[u8]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(file.len() as u64);
    archive.append_data(&mut header, "disk.raw", file).unwrap();
    archive.into_inner().unwrap()
}

#[tokio::test]
async fn an_archive_that_ends_early_is_no_shorter_disk() {
    let whole_archive = archive(&content());
    let cut = 512 + content().len() / 1024 * 512;
    let home = home();
    let server = serve(whole_archive[..cut].to_vec(), whole);
    let error = get(&home, &server.url).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ImageUnreadable, "{error:?}");
    assert_eq!(leftovers(&home, ".raw"), 0);
}

#[tokio::test]
async fn a_packed_disk_is_unpacked() {
    let mut xz =
        lzma_rust2::XzWriter::new(Vec::new(), lzma_rust2::XzOptions::with_preset(1)).unwrap();
    xz.write_all(&content()).unwrap();
    let packed = [
        gzip(&content()),
        xz.finish().unwrap(),
        zstd::encode_all(&content()[..], 1).unwrap(),
        gzip(&archive(&content())),
    ];
    for (number, bytes) in packed.into_iter().enumerate() {
        let half = bytes[..bytes.len() / 2].to_vec();
        let home = home();
        let server = serve(bytes, whole);
        let image = get(&home, &server.url).await.unwrap();
        assert!(std::fs::read(&image.path).unwrap() == content(), "{number}");
        assert_eq!(image.size_bytes, content().len() as u64);
        assert_eq!(leftovers(&home, ".part"), 0);
        let error = get(&home, &serve(half, whole).url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ImageUnreadable, "{number} is cut off: {error:?}");
    }
}

/// The file changes after the second request, which asks whether it has changed.
fn moves(n: usize, begin: Option<usize>, content: &[u8], out: &mut TcpStream) {
    let newer = |length: usize| {
        format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nETag: \"v2\"\r\nConnection: close\r\n\r\n"
        )
    };
    match n {
        0 => whole(n, begin, content, out),
        1 => head(out, "304 Not Modified", 0, ""),
        2 => drop(out.write_all(newer(1024).as_bytes())),
        _ => {
            let _ = out.write_all(newer(1024).as_bytes());
            let _ = out.write_all(&disk_of(2, 1024));
        }
    }
}

#[tokio::test]
async fn a_url_whose_file_changes_is_asked_again_on_demand_only() {
    let home = home();
    let server = serve(content(), moves);
    let settings = Settings::default();
    let sink = ProgressSink::default();
    let refresh = || refresh(&home.paths, &settings, &server.url, Arch::X86_64, &sink);
    let first = refresh().await.unwrap();
    assert_eq!(refresh().await.unwrap().path, first.path, "it has not changed");
    assert_eq!(get(&home, &server.url).await.unwrap().path, first.path);
    assert_eq!(server.requests.load(Ordering::SeqCst), 2);
    let second = refresh().await.unwrap();
    assert_eq!(std::fs::read(&second.path).unwrap(), disk_of(2, 1024));
    assert_eq!(get(&home, &server.url).await.unwrap().path, second.path);
    assert!(!first.path.exists(), "nothing needs the older one");
    assert_eq!(server.requests.load(Ordering::SeqCst), 4);
}
