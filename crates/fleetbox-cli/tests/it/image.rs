//! Tests image operations that involve other programs: a build that is killed, and downloads from servers that only
//! this host trusts.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use crate::home::{GONE, Home};
use crate::process::{self, Ran, has_tool, is_root, until};

/// How long a build may take until it mounts file systems. It fetches its packages first.
const MOUNTED: Duration = Duration::from_mins(10);

/// How long a command may take until it asks a server.
const ASKED: Duration = Duration::from_mins(1);

/// Whether some process sees file systems that are mounted below the directory.
fn is_mounted_below(dir: &Path) -> bool {
    let below = format!(" {}/", dir.display());
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|process| std::fs::read_to_string(process.path().join("mountinfo")).ok())
        .any(|mounts| mounts.contains(&below))
}

#[test]
fn a_killed_build_leaves_no_mount_and_the_next_command_removes_its_files() {
    if !is_root() || !has_tool("mmdebstrap") || !has_tool("unshare") {
        process::skipped("only root mounts for a build, with mmdebstrap");
        return;
    }
    let home = Home::new();
    let temporary = tempfile::Builder::new().prefix("fbt").tempdir_in("/var/tmp").unwrap();
    let mut build = home.command(["image", "build", "debian-12"]);
    build.env("TMPDIR", temporary.path()).stderr(Stdio::piped()).stdout(Stdio::null());
    let mut build = build.spawn().unwrap();
    let mut ended = false;
    until("the build mounts", MOUNTED, || {
        ended = build.try_wait().unwrap().is_some();
        ended || is_mounted_below(temporary.path())
    });
    if ended {
        let mut said = String::new();
        build.stderr.unwrap().read_to_string(&mut said).unwrap();
        process::skipped(&format!("the packages cannot be fetched: {said}"));
        return;
    }
    build.kill().unwrap();
    build.wait().unwrap();
    until("the mounts are gone", GONE, || !is_mounted_below(temporary.path()));
    let files = |dir: &Path| std::fs::read_dir(dir).unwrap().count();
    assert_eq!(files(temporary.path()), 1, "the kernel removes no files");
    let removed = home.command(["prune"]).env("TMPDIR", temporary.path()).output();
    Ran::from(removed.unwrap()).ok();
    assert_eq!(files(temporary.path()), 0);
    assert_nothing_cached(&home);
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Makes a certificate authority in `ca.pem`, and a server's certificate for `localhost` in `server.pem`.
const CERTIFICATES: &str = "
set -e
key() { openssl ecparam -genkey -name prime256v1 -noout -out $1.key; }
key ca
key server
openssl req -x509 -new -key ca.key -subj /CN=authority -days 2 -out ca.pem
openssl req -new -key server.key -subj /CN=localhost -out server.csr
printf 'subjectAltName=DNS:localhost\\nbasicConstraints=CA:FALSE\\n' >extensions
openssl x509 -req -in server.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 \\
    -extfile extensions -out server.pem
";

/// The smallest disk.
fn disk() -> Vec<u8> {
    let mut disk = vec![7; 4096];
    disk[510..512].copy_from_slice(b"\x55\xaa");
    disk
}

/// Serves the directory over https, and returns its URL. With `-WWW` a file is a body, with `-HTTP` a whole answer.
fn https(home: &Home, dir: &Path, mode: &str) -> Option<(Server, String)> {
    if !has_tool("openssl") {
        return None;
    }
    let made = home.program("sh").args(["-c", CERTIFICATES]).current_dir(dir).output();
    Ran::from(made.unwrap()).ok();
    let mut server = home.program("openssl");
    server.args(["s_server", "-accept", "localhost:0", mode]);
    server.args(["-key", "server.key", "-cert", "server.pem"]).current_dir(dir);
    let mut server = Server(server.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let said = BufReader::new(server.0.stdout.as_mut().unwrap()).lines().map_while(Result::ok);
    let port =
        said.filter_map(|line| Some(line.strip_prefix("ACCEPT ")?.rsplit_once(':')?.1.to_owned()));
    let url = format!("https://localhost:{}", { port }.next().expect("a port"));
    Some((server, url))
}

#[test]
fn a_certificate_authority_of_the_host_is_trusted() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let Some((_server, url)) = https(&home, dir.path(), "-WWW") else { return };
    std::fs::write(dir.path().join("disk.raw"), disk()).unwrap();
    let url = format!("{url}/disk.raw");
    let pull = |file: &str| -> Ran {
        let mut pull = home.command(["image", "pull", &url]);
        pull.env("SSL_CERT_FILE", dir.path().join(file)).env("NO_PROXY", "localhost");
        pull.output().unwrap().into()
    };
    pull("server.key").refused(3, &["certificate"]);
    assert!(pull("ca.pem").ok().starts_with(&url));
}

/// Serves the disk over http at any path that ends with `.raw`. Returns the server's URL, and the requests' first lines.
fn http() -> (String, std::sync::mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, asked) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let (status, body) =
                if head[0].contains(".raw ") { (200, disk()) } else { (404, Vec::new()) };
            let _ = sender.send(head[0].clone());
            let head = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n", body.len());
            let _ = stream.write_all(&[head.into_bytes(), body].concat());
        }
    });
    (url, asked)
}

#[track_caller]
fn assert_nothing_cached(home: &Home) {
    let cached = std::fs::read_dir(home.path().join("cache/images")).unwrap().flatten();
    let left: Vec<_> = cached.map(|entry| entry.file_name()).collect();
    assert!(left.iter().all(|name| name.to_string_lossy().ends_with(".lock")), "{left:?}");
}

#[test]
fn only_a_checksum_allows_a_redirect_to_http() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let Some((_server, url)) = https(&home, dir.path(), "-HTTP") else { return };
    let ((archive, asked), (proxy, proxied)) = (http(), proxy());
    let redirect = format!(
        "HTTP/1.0 302 Found\r\nLocation: {archive}/old/disk.raw\r\nContent-Length: 0\r\n\r\n"
    );
    std::fs::write(dir.path().join("disk.raw"), redirect).unwrap();
    let pull = |fragment: &str, proxies: &[(&str, &str)]| -> Ran {
        let mut pull = home.command(["image", "pull", &format!("{url}/disk.raw{fragment}")]);
        pull.env("SSL_CERT_FILE", dir.path().join("ca.pem")).env("no_proxy", "localhost,127.0.0.1");
        pull.envs(proxies.iter().copied()).output().unwrap().into()
    };
    pull("", &[]).refused(3, &["from https to http", "#sha512="]);
    assert!(asked.try_recv().is_err(), "the server for http was asked");
    assert_nothing_cached(&home);

    pull(&format!("#sha512={}", "0".repeat(128)), &[]).refused(3, &["the sha512 of "]);
    assert_nothing_cached(&home);

    let sum = process::run(&mut home.program("sha512sum"), &disk()).ok();
    let pin = format!("#sha512={}", &sum[..128]);
    // Each request has the proxy of its own URL.
    pull(&pin, &[("no_proxy", "localhost"), ("http_proxy", &proxy)]).refused(3, &[]);
    assert!(proxied.try_recv().unwrap().contains(&archive["http://".len()..]));
    pull(&pin, &[]).ok();
}

#[test]
fn a_pin_that_has_aged_says_so_and_an_earlier_one_serves() {
    let (home, (mirror, asked)) = (Home::new(), http());
    let with_mirror = |words: &[&str]| -> Ran {
        let mut command = home.command(words);
        command
            .env("FLEETBOX_MIRROR", &mirror)
            .env("no_proxy", "127.0.0.1")
            .output()
            .unwrap()
            .into()
    };
    with_mirror(&["image", "pull", "debian-12"])
        .refused(3, &["404", "is no longer published", "cannot be verified", "FLEETBOX_MIRROR"]);
    assert!(asked.try_recv().unwrap().contains(".qcow2 "));
    assert!(asked.try_recv().unwrap().contains("/latest/SHA512SUMS ") && asked.try_recv().is_err());
    assert_nothing_cached(&home);

    if !has_tool(&format!("qemu-system-{}", std::env::consts::ARCH)) {
        return process::skipped("a start looks for its image only if it has a monitor");
    }
    // An image as the catalog of an earlier release left it.
    let (arch, debian) =
        if cfg!(target_arch = "x86_64") { ("x86_64", "amd64") } else { ("aarch64", "arm64") };
    let file = home.path().join(format!("cache/images/debian-12-20260601-2496-{debian}"));
    let record = serde_json::json!({
        "version": 1, "reference": "debian-12", "arch": arch, "snapshot": "20260601-2496", "origin": "fetched",
        "digest": "9".repeat(64), "size_bytes": 4096,
    });
    std::fs::write(file.with_extension("json"), record.to_string()).unwrap();
    std::fs::write(file.with_extension("raw"), disk()).unwrap();
    // The start gets as far as reading it.
    let said = with_mirror(&["up", "web", "--backend", "qemu"]).stderr;
    assert!(said.contains("debian-12 resolves to the cached image 20260601-2496"), "{said}");
}

/// The first lines that programs send to a proxy, which refuses everything.
fn proxy() -> (String, std::sync::mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, asked) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut line = String::new();
            BufReader::new(&stream).read_line(&mut line).unwrap();
            // A client that is gone, and a test that has ended, need no answer.
            let _ = stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n");
            let _ = sender.send(line);
        }
    });
    (url, asked)
}

#[test]
fn downloads_and_builds_use_the_proxies_of_the_host() {
    let home = Home::new();
    let try_with = |variable: &str, words: &[&str]| -> Option<String> {
        let (url, asked) = proxy();
        let mut command = home.command(words);
        for name in ["http_proxy", "https_proxy", "all_proxy", "no_proxy"] {
            command.env_remove(name).env_remove(name.to_uppercase());
        }
        let mut child = command.env(variable, url).stderr(Stdio::null()).spawn().unwrap();
        let line = asked.recv_timeout(ASKED).ok();
        // The command would try again.
        child.kill().unwrap();
        child.wait().unwrap();
        line
    };
    let asked = try_with("HTTP_PROXY", &["image", "pull", "http://name.invalid/x.raw"]);
    assert!(asked.is_some_and(|line| line.contains("name.invalid")));
    let asked = try_with("HTTPS_PROXY", &["image", "pull", "https://name.invalid/x.raw"]);
    assert!(asked.is_some_and(|line| line.starts_with("CONNECT name.invalid:443")));
    if !has_tool("mmdebstrap") {
        return;
    }
    let build = ["image", "build", "debian-12", "--mirror", "http://name.invalid/debian"];
    let asked = try_with("HTTP_PROXY", &build);
    assert!(asked.is_some_and(|line| line.contains("http://name.invalid/debian/dists/bookworm")));
}
