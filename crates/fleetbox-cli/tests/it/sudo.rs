//! Tests which files root creates in a user's state directory under sudo, and that the user can still use them.

use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::home::{GONE, Home};
use crate::process::{FLEETBOX, Ran, has_tool, is_root, possible};

/// A uid without an account; a user needs no name.
const USER: u32 = 54_321;

fn below(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        if entry.file_type().unwrap().is_dir() {
            below(&entry.path(), found);
        }
        found.push(entry.path());
    }
}

/// Files and directories that do not belong to the user, without sockets: those belong to the holder's user.
fn not_theirs(home: &Home) -> Vec<PathBuf> {
    let mut found = Vec::new();
    below(home.path(), &mut found);
    assert!(found.len() > 8, "{found:?}");
    found.retain(|path| {
        let metadata = path.symlink_metadata().unwrap();
        !metadata.file_type().is_socket() && (metadata.uid(), metadata.gid()) != (USER, USER)
    });
    found
}

#[test]
fn what_is_made_under_sudo_is_the_invoking_users() {
    if !is_root() {
        crate::process::skipped("only root can be sudo");
        return;
    }
    let home = Home::new();
    chown(home.path(), Some(USER), Some(USER)).unwrap();
    let sudo = |words: &[&str]| -> Ran {
        home.command(words).env("SUDO_UID", USER.to_string()).output().unwrap().into()
    };
    sudo(&["up", "web", "--backend", "fake"]).ok();
    assert_eq!(not_theirs(&home), Vec::<PathBuf>::new());
    // Root can use the VM, too.
    sudo(&["down", "web"]).ok();
    sudo(&["up", "web"]).ok();
    sudo(&["down", "web"]).ok();
    home.assert_no_process_within(GONE);
    assert_eq!(not_theirs(&home), Vec::<PathBuf>::new());

    // The user needs a directory that it can enter.
    let place = tempfile::Builder::new().prefix("fbt").tempdir_in("/tmp").unwrap();
    std::fs::set_permissions(place.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let fleetbox = place.path().join("fleetbox");
    std::fs::copy(FLEETBOX, &fleetbox).unwrap();
    let as_user = |mut command: Command| {
        command.uid(USER).gid(USER).current_dir("/");
        command
    };
    let user = |words: &[&str]| -> Ran {
        let mut command = as_user(home.program(&fleetbox));
        command.args(words).output().unwrap().into()
    };
    assert_eq!(user(&["ls", "-q"]).ok(), "web\n");
    let mut namespace = as_user(home.program("unshare"));
    if has_tool("unshare") && possible("a user namespace", namespace.args(["-Ur", "true"])) {
        user(&["up", "web"]).ok();
        assert_eq!(user(&["ssh", "web", "--", "hostname"]).ok(), "web\n");
    }
    user(&["rm", "-f", "web"]).ok();
    home.assert_untouched();
}

#[test]
fn no_option_reads_a_file_of_root() {
    if !is_root() {
        crate::process::skipped("only root can be sudo");
        return;
    }
    let home = Home::new();
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "#!/bin/sh\n").unwrap();
    chown(home.path(), Some(USER), Some(USER)).unwrap();
    let path = secret.path().to_str().unwrap();
    for option in
        [["--user-data", path], ["--vendor-data", path], ["--file", &format!("{path}:/x")]]
    {
        let mut run = home.command(["run", "--backend", "fake"]);
        run.args(option).arg("true").env("SUDO_UID", USER.to_string());
        Ran::from(run.output().unwrap()).fails(2, &["Permission denied"]);
    }
}

#[test]
fn a_state_dir_of_somebody_else_is_refused() {
    if !is_root() {
        crate::process::skipped("only root can give it to somebody else");
        return;
    }
    let home = Home::new();
    chown(home.path(), Some(USER), Some(USER)).unwrap();
    let ran: Ran = home.command(["up", "web", "--backend", "fake"]).output().unwrap().into();
    assert!(ran.stderr.contains(&format!("belongs to user {USER}")), "{}", ran.stderr);
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 0);
}

#[test]
fn a_place_that_is_not_the_invoking_users_stays_roots() {
    if !is_root() {
        crate::process::skipped("only root can be sudo");
        return;
    }
    let home = Home::new();
    let mut up = home.command(["up", "web", "--backend", "fake"]);
    Ran::from(up.env("SUDO_UID", USER.to_string()).output().unwrap()).ok();
    let mut found = Vec::new();
    below(home.path(), &mut found);
    assert!(found.iter().all(|path| path.symlink_metadata().unwrap().uid() == 0));
}

fn run_as(home: &Home, sudo_uid: Option<u32>, words: &[&str]) -> Ran {
    let mut command = home.command(words);
    // This limit makes the command reserve memory, too.
    command.env("FLEETBOX_MEMORY_MIB", "8192");
    if let Some(uid) = sudo_uid {
        command.env("SUDO_UID", uid.to_string());
    }
    command.output().unwrap().into()
}

#[test]
fn links_of_the_invoking_user_lead_root_nowhere() {
    if !is_root() {
        crate::process::skipped("only root can be sudo");
        return;
    }
    let outside = tempfile::tempdir().unwrap();
    for link in ["clusters", "keys", "memory", "names.lock"] {
        let home = Home::new();
        let target = outside.path().join(if link == "names.lock" { "file" } else { "" });
        symlink(target, home.path().join(link)).unwrap();
        chown(home.path(), Some(USER), Some(USER)).unwrap();
        let ran = run_as(&home, Some(USER), &["up", "web", "--backend", "fake"]);
        assert!(ran.code != 0 && ran.stderr.contains(link), "{link}: {ran:?}");
        let made: Vec<_> = std::fs::read_dir(outside.path()).unwrap().collect();
        assert!(made.is_empty(), "{link}: {made:?}");
        home.assert_no_process_within(GONE);
    }
}

/// A VM of an ordinary user that runs on QEMU, and a program in QEMU's place that ends at once. What root does with
/// the VM's files happens before the program runs.
struct Prepared {
    home: Home,
    /// A directory of root, with one file that only root can read.
    outside: tempfile::TempDir,
    programs: tempfile::TempDir,
}

impl Prepared {
    fn new() -> Self {
        let home = Home::new();
        let outside = tempfile::tempdir_in("/tmp").unwrap();
        chown(home.path(), Some(USER), Some(USER)).unwrap();
        run_as(&home, Some(USER), &["up", "web", "--backend", "fake"]).ok();
        run_as(&home, Some(USER), &["down", "web"]).ok();
        let programs = tempfile::tempdir_in("/tmp").unwrap();
        let program = programs.path().join(format!("qemu-system-{}", std::env::consts::ARCH));
        std::fs::write(&program, "#!/bin/sh\necho the program ran >&2\n").unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::write(outside.path().join("file"), [7; 512]).unwrap();
        std::fs::set_permissions(
            outside.path().join("file"),
            std::fs::Permissions::from_mode(0o600),
        )
        .unwrap();
        let prepared = Self { home, outside, programs };
        // The kernel was extracted from the image before.
        let kernel = prepared.home.path().join("cache/kernels/known");
        std::fs::create_dir_all(&kernel).unwrap();
        let record = r#"{"version": 2, "stamp": "", "has_initrd": false, "cmdline": ""}"#;
        for (name, content) in [("boot.json", record), ("vmlinuz", "")] {
            std::fs::write(kernel.join(name), content).unwrap();
        }
        let image = prepared.home.path().join("image.raw");
        std::fs::write(&image, [0; 512]).unwrap();
        std::fs::write(prepared.member().join("disk.qcow2"), "").unwrap();
        prepared.record("image_path", image.to_str().unwrap().into());
        prepared
    }

    fn member(&self) -> PathBuf {
        self.home.cluster("web").join("web")
    }

    /// Changes the VM's record, as its owner can.
    fn record(&self, field: &str, value: serde_json::Value) {
        let path = self.member().join("config.json");
        let mut record: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        record[field] = value;
        record["backend"] = "qemu".into();
        record["image_digest"] = "known".into();
        let image = Path::new(record["image_path"].as_str().unwrap()).metadata().unwrap();
        let modified_ns = image.mtime() * 1_000_000_000 + image.mtime_nsec();
        record["image_stamp"] =
            serde_json::json!({ "size_bytes": image.len(), "modified_ns": modified_ns });
        std::fs::write(path, record.to_string()).unwrap();
    }

    /// Starts the VM by sudo, and asserts that this changes nothing outside of the state directory.
    fn up(&self, what: &str) -> Ran {
        let rights = |path: &Path| {
            let metadata = path.metadata().unwrap();
            (metadata.uid(), metadata.gid(), metadata.mode(), metadata.len())
        };
        let all = || [self.outside.path().to_owned(), self.outside.path().join("file")];
        let before = all().map(|path| rights(&path));
        let path = format!("{}:{}", self.programs.path().display(), std::env::var("PATH").unwrap());
        let mut up = self.home.command(["up", "web"]);
        up.env("FLEETBOX_MEMORY_MIB", "8192");
        let ran: Ran =
            up.env("SUDO_UID", USER.to_string()).env("PATH", path).output().unwrap().into();
        assert_ne!(ran.code, 0, "{what}");
        assert_eq!(all().map(|path| rights(&path)), before, "{what}: {ran:?}");
        assert_eq!(std::fs::read_dir(self.outside.path()).unwrap().count(), 1, "{what}: {ran:?}");
        self.home.assert_no_process_within(GONE);
        ran
    }
}

#[test]
fn a_machine_of_the_invoking_user_gets_no_file_of_root() {
    if !is_root() {
        crate::process::skipped("only root can be sudo");
        return;
    }
    let prepared = Prepared::new();
    let ran = prepared.up("nothing");
    assert!(ran.stderr.contains("the program ran"), "{ran:?}");
    let refused = |what: &str, ran: &Ran| {
        assert!(!ran.stderr.contains("the program ran"), "{what}: {ran:?}");
    };
    let outside = prepared.outside.path();
    let file = prepared.outside.path().join("file");
    // QEMU gets neither directory nor console from before: both may be links, and lead nowhere.
    for (name, target) in [("scratch", outside), ("console.log", &*file), ("vmm.log", &*file)] {
        let link = prepared.member().join(name);
        drop(std::fs::remove_file(&link));
        symlink(target, &link).unwrap();
        chown(prepared.member(), Some(USER), Some(USER)).unwrap();
        prepared.up(name);
        drop(std::fs::remove_file(&link));
    }
    for name in ["disk.qcow2", "seed.img"] {
        let path = prepared.member().join(name);
        let kept = prepared.home.path().join("kept");
        std::fs::rename(&path, &kept).unwrap();
        symlink(&file, &path).unwrap();
        refused(name, &prepared.up(name));
        std::fs::rename(&kept, &path).unwrap();
    }
    let up = format!("../../../../../../..{}", file.display());
    prepared.record("layers", serde_json::json!([up]));
    let ran = prepared.up("layers");
    assert!(ran.stderr.contains("is not a valid file name"), "{ran:?}");
    prepared.record("layers", serde_json::json!([]));
    prepared.record("image_path", file.to_str().unwrap().into());
    refused("image_path", &prepared.up("image_path"));
    prepared.record("image_path", prepared.home.path().join("image.raw").to_str().unwrap().into());
    let fixture = serde_json::json!([{ "host": outside, "guest": "/x", "preserve_modes": false }]);
    prepared.record("fixtures", fixture);
    refused("fixtures", &prepared.up("fixtures"));
    prepared.record("fixtures", serde_json::json!([]));
    // The directory itself is a link.
    let moved = prepared.home.path().join("moved");
    std::fs::rename(prepared.member(), &moved).unwrap();
    symlink(outside, prepared.member()).unwrap();
    refused("member", &prepared.up("member"));
    std::fs::remove_file(prepared.member()).unwrap();
    std::fs::rename(moved, prepared.member()).unwrap();
}

#[test]
fn a_state_dir_of_somebody_else_or_for_everybody_is_refused() {
    let home = Home::new();
    std::fs::set_permissions(home.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
    for words in [&["up", "web", "--backend", "fake"][..], &["ls"]] {
        run_as(&home, None, words).refused(3, &["it is world-writable"]);
    }
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 0);
    if !is_root() {
        return crate::process::skipped("only root can give a directory to another user");
    }
    std::fs::set_permissions(home.path(), std::fs::Permissions::from_mode(0o700)).unwrap();
    chown(home.path(), Some(USER + 1), Some(USER + 1)).unwrap();
    for sudo_uid in [None, Some(USER)] {
        let ran = run_as(&home, sudo_uid, &["up", "web", "--backend", "fake"]);
        ran.refused(3, &["it belongs to user 54322"]);
    }
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 0);
}
