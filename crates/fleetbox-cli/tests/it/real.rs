//! Tests a real VM that an ordinary user starts, and whose holder is then killed.

use std::collections::BTreeSet;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use rustix::process::Signal;

use crate::home::GONE;
use crate::process::{self, FLEETBOX, Ran, has_tool, is_root, until};

/// The uid of `nobody`, an account without privileges that every Linux has.
const NOBODY: u32 = 65534;

/// The disk of debian-12 in the state directory of the tests, the small one if it is there. `None` if it is missing, which is an error
/// if QEMU is required.
pub(crate) fn image() -> Option<PathBuf> {
    let required = fleetbox::testing::required(fleetbox::Backend::Qemu).unwrap();
    let ran: Ran =
        Command::new(FLEETBOX).args(["image", "ls", "-o", "json"]).output().unwrap().into();
    let rows: Vec<serde_json::Value> = serde_json::from_str(&ran.ok()).unwrap();
    let found = ["debian-12-small", "debian-12"].iter().find_map(|name| {
        rows.iter().find(|row| row["reference"] == *name && row["path"].is_string())
    });
    let path = found.map(|row| PathBuf::from(row["path"].as_str().unwrap()));
    assert!(path.is_some() || !required, "QEMU is required, but debian-12 is not here: {rows:?}");
    if path.is_none() {
        process::skipped("the image is not here; ./check makes it");
    }
    path
}

fn interfaces() -> BTreeSet<String> {
    let entries = std::fs::read_dir("/sys/class/net").unwrap().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// A state directory of an ordinary user, and the command as that user runs it.
struct Account {
    dir: tempfile::TempDir,
    /// The uid to switch to; `None` if an ordinary user runs the tests.
    uid: Option<u32>,
    image: PathBuf,
}

impl Account {
    fn new(image: &Path) -> Self {
        let dir = tempfile::Builder::new().prefix("fbt").tempdir_in("/tmp").unwrap();
        let uid = is_root().then_some(NOBODY);
        let mut account = Self { dir, uid, image: image.to_owned() };
        if let Some(uid) = uid {
            // Other users cannot read root's image, so it is copied.
            std::fs::set_permissions(account.dir.path(), std::fs::Permissions::from_mode(0o755))
                .unwrap();
            std::fs::copy(FLEETBOX, account.program()).unwrap();
            std::fs::create_dir(account.home()).unwrap();
            chown(account.home(), Some(uid), Some(uid)).unwrap();
            let copy = account.dir.path().join("debian.raw");
            let mut cp = Command::new("cp");
            cp.args(["--sparse=always", "--reflink=auto"]).arg(image).arg(&copy);
            Ran::from(cp.output().unwrap()).ok();
            std::fs::set_permissions(&copy, std::fs::Permissions::from_mode(0o644)).unwrap();
            account.image = copy;
        }
        account
    }

    fn home(&self) -> PathBuf {
        self.dir.path().join("h")
    }

    fn program(&self) -> PathBuf {
        match self.uid {
            Some(_) => self.dir.path().join("fleetbox"),
            None => FLEETBOX.into(),
        }
    }

    /// Runs a program as this user, without the caller's environment.
    fn run(&self, program: impl AsRef<std::ffi::OsStr>, words: &[&str]) -> Ran {
        let mut command = Command::new(program);
        command.args(words).env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        command.env("FLEETBOX_HOME", self.home()).env("HOME", self.home()).current_dir("/");
        if let Some(uid) = self.uid {
            command.uid(uid).gid(uid);
        }
        let began = Instant::now();
        let ran: Ran = command.stdin(std::process::Stdio::null()).output().unwrap().into();
        eprintln!("{words:?}: {:.1} s", began.elapsed().as_secs_f64());
        ran
    }

    #[track_caller]
    fn ok(&self, words: &[&str]) -> String {
        self.run(self.program(), words).ok()
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // This matters only if the test failed; otherwise the VM is gone already.
        drop(self.run(self.program(), &["rm", "-f", "web"]));
    }
}

/// Whether a user can open `/dev/net/tun`, which taps need.
fn can_open_tun(uid: Option<u32>) -> bool {
    let mut sh = Command::new("sh");
    sh.args(["-c", "exec 3<>/dev/net/tun"]);
    if let Some(uid) = uid {
        sh.uid(uid).gid(uid);
    }
    sh.output().unwrap().status.success()
}

/// Kills the holder, which ends the VM, too.
fn kill_holder(user: &Account) {
    let socket = user.home().join("clusters/web/holder.sock");
    let holder = {
        let stream = std::os::unix::net::UnixStream::connect(&socket).unwrap();
        let peer = rustix::net::sockopt::socket_peercred(&stream).unwrap();
        peer.pid.as_raw_nonzero().get().cast_unsigned()
    };
    let all = process::with_text(&user.home()).into_iter();
    let vmms: Vec<u32> = all.filter(|pid| process::parent(*pid) == holder).collect();
    assert!(process::describe(&vmms).contains("qemu-system-"), "{vmms:?}");

    process::signal(holder, Signal::KILL);
    no_process(&user.home());
    assert!(!socket.exists());
    let rows: serde_json::Value = serde_json::from_str(&user.ok(&["ls", "-o", "json"])).unwrap();
    assert_eq!(rows[0]["state"], "stopped", "{rows}");
}

/// Logs in with OpenSSH, which accepts only the pinned host key.
fn strict_client_gets_in(user: &Account) {
    let config = user.ok(&["ssh-config", "web"]);
    assert!(config.contains("StrictHostKeyChecking yes"));
    let file = user.home().join("ssh_config");
    std::fs::write(&file, config).unwrap();
    let file = file.to_str().unwrap();
    let ran = user.run("ssh", &["-F", file, "-o", "BatchMode=yes", "web", "hostname"]);
    assert_eq!(ran.ok(), "web\n");
}

#[track_caller]
fn no_process(home: &Path) {
    let began = Instant::now();
    until(&format!("no process of {}", home.display()), GONE, || {
        let left = process::with_text(home);
        if !left.is_empty() && began.elapsed() > GONE / 2 {
            eprintln!("left: {}", process::describe(&left));
        }
        left.is_empty()
    });
}

fn host_programs_are_unprivileged(user: &Account, vm: &str) {
    let script = format!(
        "ping -c 1 -W 60 {vm} >&2 && ! ip link set br0 down && id -u && grep CapEff /proc/$$/status"
    );
    let ran = user.run(user.program(), &["net", "run", vm, "sh", "-c", &script]);
    if ran.stderr.contains("userspace switch") {
        return process::skipped("this user gets no network namespaces");
    }
    assert_eq!(ran.ok(), user.run("id", &["-u"]).ok() + "CapEff:\t0000000000000000\n");
}

#[test]
#[ignore = "needs redis-cli, and an image with Redis in REDIS_IMAGE"]
fn redis_cli_on_the_host_follows_the_redirects_of_a_cluster() {
    let before = interfaces();
    let user = Account::new(std::env::var("REDIS_IMAGE").unwrap().as_ref());
    let fleetbox = |line: &str| user.ok(&line.split(' ').collect::<Vec<_>>());
    let on_host =
        |script: &str| user.ok(&["net", "run", "db", "timeout", "120", "bash", "-ec", script]);
    fleetbox(&format!(
        "up db -n 3 --lean --cpus 1 --memory 768 --egress deny --image {}",
        user.image.display()
    ));
    for vm in ["db-1", "db-2", "db-3"] {
        fleetbox(&format!(
            "ssh {vm} -- redis-server --cluster-enabled yes --protected-mode no --daemonize yes"
        ));
        on_host(&format!("until redis-cli -h {vm} ping; do sleep 0.2; done"));
    }
    on_host("redis-cli --cluster create 10.213.77.{10,11,12}:6379 --cluster-yes");
    on_host(
        "for vm in db-{1,2,3}; do until redis-cli -h $vm cluster info | grep -q state:ok; do sleep 0.2; done; done",
    );

    // Each of these keys belongs to another node.
    assert_eq!(
        on_host("for key in a b c; do redis-cli -c -h db-1 set $key $key; done"),
        "OK\nOK\nOK\n"
    );
    assert_eq!(on_host("for vm in db-{1,2,3}; do redis-cli -h $vm dbsize; done"), "1\n1\n1\n");
    assert!(on_host("redis-cli -h db-1 get a").starts_with("MOVED"));
    assert_eq!(on_host("redis-cli -c -h db-1 get a"), "a\n");

    let echo = "import os, socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 7000)); os.fork() or s.sendto(*s.recvfrom(9))";
    user.ok(&[
        "ssh",
        "db-2",
        &format!("setsid -w python3 -c \"{echo}\" </dev/null >/dev/null 2>&1"),
    ]);
    assert_eq!(on_host("exec 3<>/dev/udp/db-2/7000; printf hi >&3; head -c 2 <&3"), "hi");
    host_programs_are_unprivileged(&user, "db-3");
    fleetbox("rm --all --yes");
    no_process(&user.home());
    assert_eq!(interfaces(), before);
}

#[test]
fn a_state_directory_of_root_gets_a_hint_that_works() {
    if !is_root() {
        return process::skipped("only root can prepare this");
    }
    let user = Account::new("/etc/hosts".as_ref());
    std::fs::create_dir(user.home().join(".fleetbox")).unwrap();
    let list = |setting: &str| {
        user.run("sh", &["-c", &format!("{setting}; {} ls", user.program().display())])
    };
    let error = list("unset FLEETBOX_HOME").refused(3, &["belongs to root"]);
    list(error.split('`').nth(1).unwrap()).ok();
}

mod slow {
    use super::*;

    #[test]
    fn an_ordinary_user_boots_works_loses_the_holder_boots_again_and_leaves_nothing() {
        let Some(image) = image() else { return };
        let required = fleetbox::testing::required(fleetbox::Backend::Qemu).unwrap();
        if !can_open_tun(is_root().then_some(NOBODY)) {
            assert!(
                !required,
                "an ordinary user cannot open /dev/net/tun; `fleetbox doctor` tells"
            );
            process::skipped("an ordinary user cannot open /dev/net/tun");
            return;
        }
        let before = interfaces();
        let user = Account::new(&image);
        let image = user.image.to_str().unwrap();
        let printed =
            user.ok(&["up", "web", "--image", image, "--memory", "1024", "--egress", "deny"]);
        assert!(printed.starts_with("web running "), "{printed}");
        assert_eq!(interfaces(), before, "the host's network was touched");
        let uname = user.ok(&["ssh", "web", "--", "uname", "-a"]);
        assert!(uname.starts_with("Linux web "), "{uname}");
        let state = user.ok(&["ssh", "web", "--", "systemctl", "is-system-running", "--wait"]);
        assert_eq!(state, "running\n");

        host_programs_are_unprivileged(&user, "web");

        let file = user.home().join("file");
        let content: Vec<u8> = (0..500_000_u32).flat_map(u32::to_le_bytes).collect();
        std::fs::write(&file, &content).unwrap();
        user.ok(&["cp", file.to_str().unwrap(), "web:/var/tmp/"]);
        let back = user.home().join("back");
        user.ok(&["cp", "web:/var/tmp/file", back.to_str().unwrap()]);
        assert_eq!(std::fs::read(&back).unwrap(), content);

        let known_hosts = user.home().join("clusters/web/web/known_hosts");
        let key = std::fs::read(&known_hosts).unwrap();
        user.ok(&["ssh", "web", "--", "sync"]);
        kill_holder(&user);
        assert_eq!(user.ok(&["up", "web"]), printed, "the same address");
        assert_eq!(std::fs::read(&known_hosts).unwrap(), key);
        user.ok(&["ssh", "web", "--", "test $(stat -c %s /var/tmp/file) = 2000000"]);
        let state = user.ok(&["ssh", "web", "--", "systemctl", "is-system-running", "--wait"]);
        assert_eq!(state, "running\n", "its disk was damaged");
        if has_tool("ssh") {
            strict_client_gets_in(&user);
        }

        user.ok(&["down", "web"]);
        no_process(&user.home());
        user.ok(&["rm", "-f", "web"]);
        no_process(&user.home());
        until("the removal of the cluster", GONE, || {
            std::fs::read_dir(user.home().join("clusters")).unwrap().next().is_none()
        });
        assert_eq!(interfaces(), before);
        assert_eq!(user.ok(&["ls", "-q"]), "");
    }
}
