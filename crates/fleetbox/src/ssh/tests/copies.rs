//! Tests copies in both directions.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::lab::Lab;
use crate::ErrorKind;
use crate::ssh::copy::CopyPlacement::LikeCp;
use crate::ssh::copy::{CopyLimits, GuestUser, copy_from, copy_to};

super::scenarios!(
    files_go_where_cp_puts_them,
    directories_go_where_cp_puts_them,
    files_come_where_cp_puts_them,
    directories_come_where_cp_puts_them,
    a_tree_survives_the_round_trip,
    contents_leave_the_directory_alone,
    bad_paths_are_refused_before_any_work,
    what_cannot_be_copied_is_named,
    a_failed_file_leaves_nothing,
    a_dropped_copy_ends_both_sides,
    a_guest_that_never_ends_is_not_waited_for,
    large_files,
    an_edit_is_newer_than_a_build_of_the_same_second,
    holes_stay_holes_beyond_8_gib,
    very_many_files,
    the_guests_language_does_not_matter,
);

async fn an_edit_is_newer_than_a_build_of_the_same_second(lab: &Lab) {
    fs::write(lab.path("edited.c"), "").unwrap();
    copy_to(&lab.own, &lab.path("edited.c"), &lab.at("copy.c"), GuestUser::Own, LikeCp)
        .await
        .unwrap();
    let [original, copy] =
        ["edited.c", "copy.c"].map(|name| lab.path(name).metadata().unwrap().modified().unwrap());
    assert_eq!(copy, original);
}

fn tree(root: &Path) {
    fs::create_dir_all(root.join("sub/empty")).unwrap();
    fs::write(root.join("a"), "alpha").unwrap();
    fs::write(root.join("sub/b"), vec![9; 300_000]).unwrap();
    fs::write(root.join("sub").join(OsStr::from_bytes(b"\xff it's\n-odd")), "odd").unwrap();
    let long = format!("{}/{}", "d".repeat(120), "e".repeat(130));
    fs::create_dir(root.join("d".repeat(120))).unwrap();
    fs::write(root.join(long), "long").unwrap();
    symlink("../a", root.join("sub/link")).unwrap();
    symlink("nowhere//x", root.join("dangling")).unwrap();
    symlink("t".repeat(150), root.join("far")).unwrap();
    fs::hard_link(root.join("a"), root.join("hard")).unwrap();
    fs::set_permissions(root.join("a"), fs::Permissions::from_mode(0o640)).unwrap();
    fs::set_permissions(root.join("sub/b"), fs::Permissions::from_mode(0o755)).unwrap();
    let then = SystemTime::UNIX_EPOCH + Duration::from_hours(416_666);
    for name in ["a", "sub/b"] {
        fs::File::options().append(true).open(root.join(name)).unwrap().set_modified(then).unwrap();
    }
    fs::set_permissions(root.join("sub/empty"), fs::Permissions::from_mode(0o555)).unwrap();
    fs::File::open(root.join("sub")).unwrap().set_modified(then).unwrap();
}

/// Names, kinds, modes, times and contents of everything below `root`.
fn listing(root: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let mut left = vec![root.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            let meta = path.symlink_metadata().unwrap();
            let name = path.strip_prefix(root).unwrap().to_owned();
            let content = if meta.is_symlink() {
                format!("{}", fs::read_link(&path).unwrap().to_string_lossy())
            } else if meta.is_dir() {
                left.push(path.clone());
                String::new()
            } else {
                let bytes = fs::read(&path).unwrap();
                format!("{} {:?}", bytes.len(), bytes.first())
            };
            let mode = if meta.is_symlink() { 0 } else { meta.mode() };
            lines.push(format!("{} {mode:o} {} {content}", name.to_string_lossy(), meta.mtime()));
        }
    }
    lines.sort();
    lines
}

async fn to(lab: &Lab, host: &str, guest: &str) -> crate::Result<()> {
    copy_to(&lab.session, &lab.path(host), &lab.at(guest), GuestUser::Own, LikeCp).await
}

async fn from(lab: &Lab, guest: &str, host: &str) -> crate::Result<()> {
    copy_from(
        &lab.session,
        &lab.at(guest),
        &lab.path(host),
        CopyLimits::default(),
        GuestUser::Own,
        LikeCp,
    )
    .await
    .map(drop)
}

fn read(lab: &Lab, name: &str) -> String {
    fs::read_to_string(lab.path(name)).unwrap()
}

async fn files_go_where_cp_puts_them(lab: &Lab) {
    fs::write(lab.path("f"), "new").unwrap();
    fs::write(lab.path("old"), "old and longer").unwrap();
    fs::create_dir_all(lab.path("d/f2/x")).unwrap();
    symlink("old", lab.path("link")).unwrap();
    to(lab, "f", "named").await.unwrap();
    assert_eq!(read(lab, "named"), "new");
    to(lab, "f", "d").await.unwrap();
    assert_eq!(read(lab, "d/f"), "new");
    fs::remove_file(lab.path("d/f")).unwrap();
    to(lab, "f", "d/").await.unwrap();
    assert_eq!(read(lab, "d/f"), "new");
    // A link that the user has made is followed, as with `cp`.
    to(lab, "f", "link").await.unwrap();
    assert_eq!(read(lab, "old"), "new");
    assert!(lab.path("link").is_symlink());
    for (guest, word) in [("no/such", "no directory"), ("missing/", "not a directory")] {
        let error = to(lab, "f", guest).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Copy);
        assert!(error.report().contains(word), "{error:?}");
    }
    fs::create_dir(lab.path("d2")).unwrap();
    fs::create_dir(lab.path("d2/f")).unwrap();
    let error = to(lab, "f", "d2").await.unwrap_err();
    assert!(error.report().contains("is a directory"), "{error:?}");
    assert_eq!(fs::read_dir(lab.path("d")).unwrap().count(), 2);
}

async fn directories_go_where_cp_puts_them(lab: &Lab) {
    fs::create_dir_all(lab.path("src/in")).unwrap();
    fs::write(lab.path("src/in/x"), "1").unwrap();
    fs::set_permissions(lab.path("src"), fs::Permissions::from_mode(0o750)).unwrap();
    fs::create_dir(lab.path("d")).unwrap();
    to(lab, "src", "new").await.unwrap();
    assert_eq!(read(lab, "new/in/x"), "1");
    assert_eq!(lab.path("new").metadata().unwrap().mode() & 0o777, 0o750);
    to(lab, "src/", "new2/").await.unwrap();
    assert_eq!(read(lab, "new2/in/x"), "1");
    to(lab, "src", "d").await.unwrap();
    fs::write(lab.path("d/src/kept"), "").unwrap();
    to(lab, "src", "d").await.unwrap();
    assert_eq!(read(lab, "d/src/in/x"), "1");
    assert!(lab.path("d/src/kept").exists());
    to(lab, "src/.", "d").await.unwrap();
    assert_eq!(read(lab, "d/in/x"), "1");
    fs::write(lab.path("file"), "").unwrap();
    let error = to(lab, "src", "file").await.unwrap_err();
    assert!(error.report().contains("not a directory"), "{error:?}");
    let error = to(lab, "src", "no/such").await.unwrap_err();
    assert!(error.report().contains("no directory"), "{error:?}");
}

async fn files_come_where_cp_puts_them(lab: &Lab) {
    fs::write(lab.path("f"), "new").unwrap();
    symlink("f", lab.path("link")).unwrap();
    fs::write(lab.path("old"), "old and longer").unwrap();
    fs::create_dir_all(lab.path("d/link")).unwrap();
    from(lab, "f", "named").await.unwrap();
    assert_eq!(read(lab, "named"), "new");
    from(lab, "link", "old").await.unwrap();
    assert_eq!(read(lab, "old"), "new");
    from(lab, "f", "d").await.unwrap();
    assert_eq!(read(lab, "d/f"), "new");
    for (guest, host) in [("f", "no/such"), ("f", "missing/"), ("link", "d")] {
        let error = from(lab, guest, host).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidPath, "{error:?}");
    }
}

async fn directories_come_where_cp_puts_them(lab: &Lab) {
    fs::create_dir_all(lab.path("src/in")).unwrap();
    fs::write(lab.path("src/in/x"), "1").unwrap();
    fs::set_permissions(lab.path("src"), fs::Permissions::from_mode(0o750)).unwrap();
    fs::create_dir(lab.path("d")).unwrap();
    from(lab, "src", "new").await.unwrap();
    assert_eq!(read(lab, "new/in/x"), "1");
    assert_eq!(lab.path("new").metadata().unwrap().mode() & 0o777, 0o750);
    from(lab, "src/", "d").await.unwrap();
    from(lab, "src", "d").await.unwrap();
    assert_eq!(read(lab, "d/src/in/x"), "1");
    from(lab, "src/.", "d").await.unwrap();
    assert_eq!(read(lab, "d/in/x"), "1");
    fs::write(lab.path("file"), "").unwrap();
    let error = from(lab, "src", "file").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidPath);
}

async fn a_tree_survives_the_round_trip(lab: &Lab) {
    tree(&lab.path("src"));
    let before = listing(&lab.path("src"));
    to(lab, "src", "there").await.unwrap();
    assert_eq!(listing(&lab.path("there")), before);
    from(lab, "there", "back").await.unwrap();
    assert_eq!(listing(&lab.path("back")), before);
}

async fn contents_leave_the_directory_alone(lab: &Lab) {
    fs::create_dir(lab.path("src")).unwrap();
    fs::write(lab.path("src/x"), "1").unwrap();
    fs::set_permissions(lab.path("src"), fs::Permissions::from_mode(0o700)).unwrap();
    fs::create_dir(lab.path("d")).unwrap();
    fs::set_permissions(lab.path("d"), fs::Permissions::from_mode(0o755)).unwrap();
    to(lab, "src/.", "d").await.unwrap();
    from(lab, "src/.", "d").await.unwrap();
    assert_eq!(lab.path("d").metadata().unwrap().mode() & 0o777, 0o755);
}

async fn bad_paths_are_refused_before_any_work(lab: &Lab) {
    fs::write(lab.path("f"), "").unwrap();
    let kind = |result: crate::Result<()>| result.unwrap_err().kind();
    for guest in ["tmp/x", "", "~/x", "/tmp/\0x"] {
        let result = copy_to(&lab.session, &lab.path("f"), guest, GuestUser::Own, LikeCp).await;
        assert_eq!(kind(result), ErrorKind::InvalidPath);
        let result = copy_from(
            &lab.session,
            guest,
            &lab.path("g"),
            CopyLimits::default(),
            GuestUser::Own,
            LikeCp,
        )
        .await
        .map(drop);
        assert_eq!(kind(result), ErrorKind::InvalidPath);
    }
    assert_eq!(kind(to(lab, "missing", "g").await), ErrorKind::InvalidPath);
    assert_eq!(kind(from(lab, "f", "no/such").await), ErrorKind::InvalidPath);
    assert_eq!(lab.connections(), 0);
}

async fn what_cannot_be_copied_is_named(lab: &Lab) {
    let left_out = |result: crate::Result<()>, names: &[&str]| {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Copy);
        assert!(names.iter().all(|name| error.report().contains(name)), "{error:?}");
    };
    fs::create_dir(lab.path("src")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(lab.path("src/sock")).unwrap();
    lab.ssh(&format!("mkfifo {0}/a-pipe && echo x >{0}/z", lab.at("src"))).await;
    left_out(to(lab, "src", "there").await, &["sock", "a-pipe"]);
    assert_eq!(read(lab, "there/z"), "x\n");
    left_out(from(lab, "src", "back").await, &["sock", "a-pipe"]);
    assert_eq!(read(lab, "back/z"), "x\n");
    assert_eq!(fs::read_dir(lab.path("back")).unwrap().count(), 1);
    let error = from(lab, "missing", "back").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Copy && error.report().contains("there is no"), "{error:?}");
}

/// Also far parts of a large file arrive, and what lies between them costs neither time nor space.
async fn holes_stay_holes_beyond_8_gib(lab: &Lab) {
    const SIZE: u64 = (9 << 30) + 5;
    let file = fs::File::create(lab.path("f")).unwrap();
    // These are more parts than a header has room for.
    let places: Vec<u64> = (0..40).map(|n| n * (230 << 20)).chain([SIZE - 3]).collect();
    for place in &places {
        file.write_at(b"abc", *place).unwrap();
    }
    to(lab, "f", "there").await.unwrap();
    from(lab, "there", "back").await.unwrap();
    for name in ["there", "back"] {
        let copy = fs::File::open(lab.path(name)).unwrap();
        let metadata = copy.metadata().unwrap();
        assert_eq!(metadata.len(), SIZE);
        assert!(metadata.blocks() * 512 < 64 << 20, "{name}: {} blocks", metadata.blocks());
        for place in &places {
            let mut bytes = [0; 3];
            copy.read_exact_at(&mut bytes, *place).unwrap();
            assert_eq!(&bytes, b"abc", "{name} at {place}");
        }
    }
}

async fn very_many_files(lab: &Lab) {
    const COUNT: usize = 10_000;
    fs::create_dir(lab.path("src")).unwrap();
    for n in 0..COUNT {
        fs::write(lab.path("src").join(n.to_string()), n.to_string()).unwrap();
    }
    to(lab, "src", "there").await.unwrap();
    from(lab, "there", "back").await.unwrap();
    assert_eq!(fs::read_dir(lab.path("back")).unwrap().count(), COUNT);
    assert_eq!(read(lab, "back/9999"), "9999");
}

async fn the_guests_language_does_not_matter(lab: &Lab) {
    if lab.target.user != "fleetbox" {
        return;
    }
    fs::create_dir(lab.path("src")).unwrap();
    fs::write(lab.path("src/log"), "x").unwrap();
    // This guest's tar speaks English only if it is asked to.
    let said =
        "[ \"$LC_ALL\" = C ] && echo './log: file changed as we read it' >&2 || echo geändert >&2";
    fs::create_dir(lab.path(".bin")).unwrap();
    let program = lab.path(".bin/tar");
    fs::write(&program, format!("#!/bin/sh\n/bin/tar \"$@\"; {said}; exit 1\n")).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    from(lab, "src", "back").await.unwrap();
    assert_eq!(read(lab, "back/log"), "x");
}

async fn a_failed_file_leaves_nothing(lab: &Lab) {
    fs::write(lab.path("f"), vec![1; 1_000_000]).unwrap();
    fs::create_dir(lab.path("d")).unwrap();
    fs::create_dir(lab.path("d/blocked")).unwrap();
    fs::write(lab.path("d/old"), "old").unwrap();
    // This guest's tar fails half way.
    let tar = "head -c 500000 >/dev/null; echo it broke >&2; exit 2";
    lab.ssh(&format!(
        "mkdir -p {0} && printf '#!/bin/sh\\n{tar}\\n' >{0}/tar && chmod +x {0}/tar",
        lab.at(".bin")
    ))
    .await;
    if lab.target.user == "fleetbox" {
        let error = to(lab, "f", "d/old").await.unwrap_err();
        assert!(error.report().contains("it broke"), "{error:?}");
        assert_eq!(read(lab, "d/old"), "old");
        assert_eq!(fs::read_dir(lab.path("d")).unwrap().count(), 2);
    }
}

async fn a_dropped_copy_ends_both_sides(lab: &Lab) {
    fs::create_dir(lab.path("d")).unwrap();
    // A file of holes would be copied before the test can drop the copy.
    lab.ssh(&format!("yes | head -c 200000000 >{}", lab.at("big"))).await;
    let temporary = |dir: &Path| {
        fs::read_dir(dir)
            .unwrap()
            .filter(|e| e.as_ref().unwrap().file_name().as_bytes().starts_with(b".fleetbox-"))
            .count()
    };
    let dir = lab.path("d");
    for up in [true, false] {
        let session = lab.session.clone();
        let path = lab.path("big");
        let text = lab.at("big");
        let to_dir = dir.clone();
        let to_text = lab.at("d");
        let copying = tokio::spawn(async move {
            if up {
                copy_to(&session, &path, &to_text, GuestUser::Own, LikeCp).await
            } else {
                copy_from(&session, &text, &to_dir, CopyLimits::default(), GuestUser::Own, LikeCp)
                    .await
                    .map(drop)
            }
        });
        lab.until(|| (temporary(&dir) == 1).then_some(())).await;
        copying.abort();
        assert!(copying.await.unwrap_err().is_cancelled());
        lab.until(|| (temporary(&dir) == 0).then_some(())).await;
        assert!(!dir.join("big").exists());
    }
    assert_eq!(lab.ssh("echo on").await, "on");
}

/// Whatever the guest runs as `tar`, the copy ends within its limits and reports what was wrong.
async fn a_guest_that_never_ends_is_not_waited_for(lab: &Lab) {
    if lab.target.user != "fleetbox" {
        return;
    }
    fs::create_dir(lab.path("src")).unwrap();
    fs::write(lab.path("src/f"), vec![1; 100_000]).unwrap();
    let whole = "/bin/tar -cf - .";
    let short = CopyLimits::default().silence(Duration::from_millis(300));
    let brief = CopyLimits::default().time(Duration::from_millis(700));
    let cases = [
        ("exec sleep 300", short, ErrorKind::TimedOut, "sent nothing for 300ms"),
        (
            "/bin/tar -cf - . | head -c 9000; exec sleep 300",
            short,
            ErrorKind::TimedOut,
            "sent nothing",
        ),
        ("while :; do printf x; sleep 0.1; done", brief, ErrorKind::TimedOut, "within 700ms"),
        ("exec cat /dev/zero", brief, ErrorKind::TimedOut, "within 700ms"),
        (
            &format!("{whole}; exec cat /dev/zero"),
            CopyLimits::default(),
            ErrorKind::Copy,
            "of sending its archive",
        ),
        (
            &format!("{whole}; exec sleep 300"),
            CopyLimits::default(),
            ErrorKind::Copy,
            "of sending its archive",
        ),
        // The way the guest ends does not hide why it was ended.
        (
            "trap '' TERM; /bin/tar -cf - .; while :; do sleep 1; done",
            CopyLimits::default().bytes(9),
            ErrorKind::Copy,
            "more than 9 bytes",
        ),
    ];
    fs::create_dir(lab.path(".bin")).unwrap();
    for (tar, limits, kind, word) in cases {
        let program = lab.path(".bin/tar");
        // The test writes a new file each time, because the last one may still run.
        let _ = fs::remove_file(&program);
        fs::write(&program, format!("#!/bin/sh\n{tar}\n")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let guest = lab.at("src");
        let host = lab.path("back");
        let began = std::time::Instant::now();
        let error = copy_from(&lab.session, &guest, &host, limits, GuestUser::Own, LikeCp)
            .await
            .unwrap_err();
        assert!(began.elapsed() < Duration::from_secs(20), "{tar}: {:?}", began.elapsed());
        assert_eq!(error.kind(), kind, "{tar}: {error:?}");
        assert!(error.report().contains(word), "{tar}: {error:?}");
        assert!(error.hint_text().is_some(), "{error:?}");
    }
}

async fn large_files(lab: &Lab) {
    let bytes: Vec<u8> = (0..30_000_000_u32).map(|n| (n >> 7).to_le_bytes()[0]).collect();
    fs::write(lab.path("f"), &bytes).unwrap();
    to(lab, "f", "there").await.unwrap();
    from(lab, "there", "back").await.unwrap();
    assert!(fs::read(lab.path("back")).unwrap() == bytes);
}
