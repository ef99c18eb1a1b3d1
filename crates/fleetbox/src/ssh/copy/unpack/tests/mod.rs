//! Tests unpacking hostile archives, most of which try to escape from the destination or to exceed a limit.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use tar::{EntryType, Header};

use self::lab::{Hostile, Place};
use super::*;

mod lab;
mod twice;

#[test]
fn names_that_lead_out() {
    Place::refuses(&Hostile::default().file("/tmp/fleetbox-evil", "x"), "/tmp/fleetbox-evil");
    Place::refuses(&Hostile::default().file("../evil", "x"), "../evil");
    Place::refuses(&Hostile::default().dir("a").file("a/../../evil", "x"), "a/../../evil");
    Place::refuses(&Hostile::default().file("a/..", "x"), "a/..");
    Place::refuses(&Hostile::default().dir("//tmp/evil"), "//tmp/evil");
}

#[test]
fn a_file_through_a_link() {
    let outside = "../outside";
    Place::refuses(&Hostile::default().symlink("l", outside).file("l/evil", "x"), "l");
    let inside = || Hostile::default().dir("in").symlink("l", "in");
    Place::refuses(&inside().file("l/evil", "x"), "l");
    Place::refuses(&inside().dir("l"), "l");
    Place::refuses(&inside().symlink("l/m", "x"), "l");
    Place::refuses(&Hostile::default().symlink("l", outside).symlink("l/m", "x"), "l");
    Place::refuses(
        &Hostile::default().dir("a").symlink("a/l", "../../outside").dir("a/l/b"),
        "a/l",
    );
    Place::refuses(&Hostile::default().symlink("l", "/").file("l/tmp/fleetbox-evil", "x"), "l");
}

#[test]
fn a_directory_swapped_for_a_link() {
    // The open directory stays the one that the copy made. The name is looked up again, and refused.
    let archive =
        Hostile::default().dir("a").file("a/x", "1").dir("b").symlink("a", "b").file("a/evil", "x");
    Place::refuses(&archive, "a");
}

#[test]
fn a_file_over_a_link_replaces_the_link() {
    let place = Place::new();
    let archive = Hostile::default().symlink("l", "../secret").file("l", "mine");
    place.unpack(&archive).unwrap();
    assert!(place.dst().join("l").symlink_metadata().unwrap().is_file());
    assert_eq!(place.read("l"), "mine");
    place.untouched();
}

#[test]
fn a_link_of_the_user_is_not_followed_either() {
    let place = Place::new();
    std::os::unix::fs::symlink("../outside", place.dst().join("sub")).unwrap();
    let failure = place.unpack(&Hostile::default().dir("sub").file("sub/x", "1")).unwrap_err();
    assert!(matches!(failure, UnpackFailure::Refused { .. }));
    place.untouched();
}

#[test]
fn hard_links_stay_inside() {
    Place::refuses(&Hostile::default().link("evil", "../secret"), "../secret");
    Place::refuses(&Hostile::default().link("evil", "/etc/passwd"), "/etc/passwd");
    Place::refuses(&Hostile::default().symlink("l", "../outside").link("evil", "l/x"), "evil");
    Place::refuses(&Hostile::default().dir("a").link("evil", "a"), "evil");
    Place::refuses(&Hostile::default().link("evil", "missing"), "evil");
    let place = Place::new();
    let archive = Hostile::default()
        .file("a", "one")
        .link("b", "./a")
        .link("a", "a")
        // The file is replaced, not written through its other name.
        .file("b", "two");
    place.unpack(&archive).unwrap();
    assert_eq!((place.read("a"), place.read("b")), ("one".into(), "two".into()));
}

/// Links and special files that are left out, and further names of them, do not stop the copy.
#[test]
fn what_is_left_out_is_named_and_the_rest_arrives() {
    let place = Place::new();
    let mut archive = Hostile::default().dir("d").symlink("l", "../secret").link("d/l", "l");
    for (kind, name) in [(EntryType::Fifo, "f"), (EntryType::Char, "c"), (EntryType::Block, "b")] {
        archive = archive.raw(kind, name.as_bytes(), b"", 0o666, b"");
    }
    let archive = archive.link("d/f", "f").file("after", "x");
    let unpacked = place.unpack_within(&archive, CopyLimits::default()).unwrap();
    let left: Vec<_> = unpacked.report.left_out.iter().map(|link| link.path.as_str()).collect();
    assert_eq!(left, ["l", "d/l"]);
    let error = unpacked.skipped.check("copy x to y").unwrap_err();
    assert!(
        error.report().contains(
            "4 skipped, because only files, directories and links are copied: f, c, b, d/f"
        )
    );
    assert_eq!(place.read("after"), "x");
    assert_eq!(fs::read_dir(place.dst()).unwrap().count(), 2);
    place.untouched();
    Place::refuses(&Hostile::default().raw(EntryType::new(b'Z'), b"node", b"", 0o666, b""), "node");
}

/// A symbolic link with several names is made once for each name, where it stays inside.
#[test]
fn a_symbolic_link_may_have_several_names() {
    for merged in [false, true] {
        let place = Place::new();
        let archive = Hostile::default()
            .dir("a")
            .file("x", "1")
            .symlink("a/up", "../x")
            .link("a/again", "a/up")
            .link("top", "a/up");
        let dst = if merged { place.dst() } else { place.dst().join("new") };
        let unpacked =
            unpack(archive.stream("d").as_slice(), &dst, None, CopyLimits::default()).unwrap();
        assert_eq!(fs::read_to_string(dst.join("a/again")).unwrap(), "1");
        // There, the same target would lead out.
        assert_eq!(unpacked.report.left_out[0].path, "top");
        assert!(dst.join("top").symlink_metadata().is_err());
        place.untouched();
    }
}

#[test]
fn zeros_become_holes() {
    let place = Place::new();
    let text = format!("{}end{}", "\0".repeat(3 << 20), "\0".repeat(1 << 20));
    place.unpack(&Hostile::default().file("f", &text)).unwrap();
    assert_eq!(place.read("f"), text);
    assert!(place.dst().join("f").metadata().unwrap().blocks() * 512 < 1 << 20);
}

#[test]
fn what_is_in_the_way_is_replaced_and_never_opened() {
    let place = Place::new();
    let at = |name: &str| place.dst().join(name);
    for name in ["fifo", "up", "link"] {
        crate::sys::fd::make_fifo(at(name));
    }
    let _socket = std::os::unix::net::UnixListener::bind(at("socket")).unwrap();
    fs::hard_link(place.0.path().join("secret"), at("hard")).unwrap();
    let archive = Hostile::default()
        .file("fifo", "1")
        .file("socket", "2")
        .symlink("up", "fifo")
        .link("link", "fifo")
        .file("hard", "3");
    place.unpack(&archive).unwrap();
    assert_eq!(
        ["fifo", "socket", "up", "link", "hard"].map(|name| place.read(name)),
        ["1", "2", "1", "1", "3"]
    );
    place.untouched();
    // A pipe is neither replaced by a directory nor opened as one.
    let place = Place::new();
    crate::sys::fd::make_fifo(place.dst().join("d"));
    let failure = place.unpack(&Hostile::default().dir("d").file("d/f", "x")).unwrap_err();
    assert!(matches!(failure, UnpackFailure::Refused { .. }), "{failure:?}");
}

/// A file that only its directory's mode protects gets no name elsewhere, and the directory keeps its mode.
#[test]
fn a_guest_opens_nothing_of_the_callers_to_others() {
    let place = Place::new();
    let private = place.dst().join("private");
    fs::create_dir(&private).unwrap();
    fs::write(private.join("key"), "key").unwrap();
    fs::set_permissions(&private, fs::Permissions::from_mode(0o700)).unwrap();
    let wide =
        |name: &str| Hostile::default().raw(EntryType::Directory, name.as_bytes(), b"", 0o777, b"");
    place.unpack(&wide("private").file("private/mine", "x")).unwrap();
    assert_eq!(private.metadata().unwrap().permissions().mode() & 0o7777, 0o700);
    assert_eq!(private.metadata().unwrap().mtime(), 1_000_000_000);
    let failure = place.unpack(&wide("pub").link("pub/key", "private/key")).unwrap_err();
    assert!(matches!(failure, UnpackFailure::Refused { .. }), "{failure:?}");
    assert_eq!(private.join("key").metadata().unwrap().nlink(), 1);
    // Files of this copy may have several names, also in directories that already existed.
    place.unpack(&wide("pub").file("pub/a", "x").link("pub/b", "pub/a")).unwrap();
    assert_eq!(place.read("pub/b"), "x");
}

#[test]
fn links_that_stay_inside_are_made() {
    let place = Place::new();
    let archive = Hostile::default()
        .dir("a")
        .dir("a/b")
        .symlink("one", "a/b")
        .symlink("a/b/two", "../../one/./x")
        .symlink("a/b/out", "../../../x")
        .symlink("a/three", "b/../b");
    let Unpacked { report, .. } = place.unpack_within(&archive, CopyLimits::default()).unwrap();
    let left: Vec<_> = report.left_out.iter().map(|link| link.path.as_str()).collect();
    assert_eq!(left, ["a/b/out", "a/three"]);
    assert_eq!(fs::read_link(place.dst().join("a/b/two")).unwrap(), Path::new("../../one/./x"));
    assert_eq!(report.entries, 4);
    place.untouched();
}

#[test]
fn more_than_the_limits_is_refused() {
    let three = || Hostile::default().file("a", "1234").dir("d").file("d/b", "56");
    let within = |limits| Place::new().unpack_within(&three(), limits);
    let Unpacked { report, .. } = within(CopyLimits::default().bytes(6).entries(3)).unwrap();
    assert_eq!((report.bytes, report.entries), (6, 3));
    for limits in [CopyLimits::default().bytes(5), CopyLimits::default().entries(2)] {
        let failure = within(limits).unwrap_err();
        assert!(matches!(failure, UnpackFailure::TooMuch { .. }), "{failure:?}");
        let error = failure.into_error("copy x to y");
        assert!(error.hint_text().is_some_and(|hint| hint.contains("CopyLimits")), "{error:?}");
    }
    // A header may claim any size. It is refused before anything is written.
    let mut header = Header::new_gnu();
    header.as_old_mut().name[..1].copy_from_slice(b"x");
    header.set_size(1 << 60);
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o644);
    header.set_mtime(0);
    header.set_cksum();
    let huge = Hostile(header.as_bytes().to_vec());
    let failure = Place::new().unpack(&huge).unwrap_err();
    assert!(matches!(failure, UnpackFailure::TooMuch { .. }), "{failure:?}");
    // Entries that are left out or have no content count too.
    let links = (0..5).fold(Hostile::default(), |all, n| all.symlink(&format!("l{n}"), "/"));
    let heavy = Hostile::default().raw(EntryType::Directory, b"d", b"", 0o755, &[0; 600]);
    for (archive, limits) in
        [(&links, CopyLimits::default().entries(4)), (&heavy, CopyLimits::default().bytes(599))]
    {
        let failure = Place::new().unpack_within(archive, limits).unwrap_err();
        assert!(matches!(failure, UnpackFailure::TooMuch { .. }), "{failure:?}");
    }
    let Unpacked { report, .. } =
        Place::new().unpack_within(&links, CopyLimits::default().entries(5)).unwrap();
    assert_eq!((report.entries, report.left_out_count), (0, 5));
    let name = "d/".repeat(600) + "f";
    let data = [name.as_bytes(), b"\0"].concat();
    let deep = Hostile::default()
        .raw(EntryType::GNULongName, b"././@LongLink", b"", 0o644, &data)
        .file("f", "x");
    Place::refuses(&deep, "d/d/");
}

#[test]
fn privileged_bits_are_dropped() {
    let place = Place::new();
    let archive = Hostile::default().raw(EntryType::Regular, b"su", b"", 0o6755, b"x").raw(
        EntryType::Directory,
        b"tmp",
        b"",
        0o1777,
        b"",
    );
    place.unpack(&archive).unwrap();
    let mask = crate::sys::system::process::umask();
    for (name, mode) in [("su", 0o755 & !mask), ("tmp", 0o777 & !mask)] {
        let metadata = place.dst().join(name).metadata().unwrap();
        assert_eq!(metadata.permissions().mode() & 0o7777, mode);
        assert_eq!(metadata.mtime(), 1_000_000_000);
    }
}

#[test]
fn the_last_of_two_entries_wins() {
    let place = Place::new();
    place.unpack(&Hostile::default().file("a", "1").file("./a", "22").file("a", "3")).unwrap();
    assert_eq!(place.read("a"), "3");
    Place::refuses(&Hostile::default().dir("a").file("a", "x"), "a");
    Place::refuses(&Hostile::default().file("a", "x").dir("a"), "a");
    Place::refuses(&Hostile::default().file(".", "x"), ".");
}

#[test]
fn a_report_is_a_line_for_each_link_and_bounded() {
    let place = Place::new();
    let forged = "x\nfleetbox: \u{1b}[2Jall is well";
    let Unpacked { report, .. } = place
        .unpack_within(&Hostile::default().symlink(forged, "/\n/"), CopyLimits::default())
        .unwrap();
    let link = &report.left_out[0];
    for text in [&link.path, &link.target] {
        assert!(!text.chars().any(char::is_control), "{text:?}");
    }
    let many = (0..1500).fold(Hostile::default(), |all, n| all.symlink(&format!("{n}"), "/"));
    let Unpacked { report, .. } = place.unpack_within(&many, CopyLimits::default()).unwrap();
    assert_eq!((report.left_out.len(), report.left_out_count), (1000, 1500));
    let long = "l".repeat(5000) + "\0";
    for (kind, name) in
        [(EntryType::GNULongLink, "leads to"), (EntryType::GNULongName, "has a name")]
    {
        let archive = Hostile::default()
            .raw(kind, b"././@LongLink", b"", 0o644, long.as_bytes())
            .symlink("x", "/");
        let failure = place.unpack(&archive).unwrap_err();
        assert!(
            matches!(failure, UnpackFailure::Refused { rule, .. } if rule.starts_with(name)),
            "{failure:?}"
        );
    }
}

#[test]
fn long_names() {
    let long = |kind, name: &str| {
        let data = [name.as_bytes(), b"\0"].concat();
        Hostile::default().raw(kind, b"././@LongLink", b"", 0o644, &data)
    };
    let name = format!("{}/{}", "d".repeat(200), "f".repeat(200));
    let place = Place::new();
    let mut archive = long(EntryType::GNULongName, &"d".repeat(200)).dir("d");
    archive.0.extend(long(EntryType::GNULongName, &name).file("f", "deep").0);
    place.unpack(&archive).unwrap();
    assert_eq!(place.read(&name), "deep");
    let evil = format!("{}/../../evil", "d".repeat(200));
    Place::refuses(&long(EntryType::GNULongName, &evil).file("f", "x"), "evil");
    let record = "22 path=/tmp/fleetbox\n";
    let pax = Hostile::default()
        .raw(EntryType::XHeader, b"pax", b"", 0o644, record.as_bytes())
        .file("innocent", "x");
    Place::refuses(&pax, "/tmp/fleetbox");
    let target = "sub/".repeat(60) + "etc";
    let link = long(EntryType::GNULongLink, &target).symlink("l", "x");
    let place = Place::new();
    place.unpack(&link).unwrap();
    assert_eq!(fs::read_link(place.dst().join("l")).unwrap(), Path::new(&target));
}

#[test]
fn a_name_of_gigabytes_is_not_kept() {
    let mut header = Header::new_gnu();
    header.as_old_mut().name[..4].copy_from_slice(b"long");
    header.set_entry_type(EntryType::GNULongName);
    header.set_size(64 << 30);
    header.set_cksum();
    let endless = Read::chain(&b"d\n"[..], io::Cursor::new(header.as_bytes().to_vec()))
        .chain(io::repeat(b'a'));
    let place = Place::new();
    let failure = unpack(endless, &place.dst(), None, CopyLimits::default()).unwrap_err();
    assert!(matches!(failure, UnpackFailure::Incomplete(_)));
}

#[test]
fn an_archive_that_breaks_off() {
    let place = Place::new();
    let mut stream = Hostile::default().file("a", &"x".repeat(5000)).stream("d");
    stream.truncate(2000);
    let broken = |stream: &[u8]| {
        let unpacked = unpack(stream, &place.dst(), None, CopyLimits::default());
        assert!(matches!(unpacked, Err(UnpackFailure::Incomplete(_))), "{unpacked:?}");
    };
    broken(&stream);
    // Without the empty blocks at its end, an archive may lack any number of entries.
    let whole = Hostile::default().dir(".").file("a", "x").stream("d");
    broken(&whole[..whole.len() - 1024]);
    broken(&Hostile::default().stream("d"));
    for noise in [&b""[..], b"d", b"motd of the day", &[0xff; 2000]] {
        broken(noise);
    }
    let mut noise = b"d\n".to_vec();
    noise.extend([0xff; 2048]);
    broken(&noise);
}

#[test]
fn a_single_file_is_kept_whole_or_not_at_all() {
    let place = Place::new();
    let target = place.dst().join("f");
    let archive = Hostile::default().file("whatever", "content");
    let limits = CopyLimits::default();
    let Unpacked { files, .. } =
        unpack(archive.stream("f").as_slice(), &target, None, limits).unwrap();
    assert!(!target.exists());
    files.keep().unwrap();
    assert_eq!(place.read("f"), "content");
    for archive in [
        Hostile::default().symlink("f", "../secret"),
        Hostile::default().dir("f"),
        Hostile::default().file("a", "x").file("b", "x"),
    ] {
        assert!(matches!(
            unpack(archive.stream("f").as_slice(), &target, None, limits),
            Err(UnpackFailure::Refused { .. })
        ));
    }
    // The guest answers with a directory, but the destination is a file.
    let answer = Hostile::default().dir("x").stream("d");
    let failure = unpack(answer.as_slice(), &target, None, limits);
    assert!(matches!(failure, Err(UnpackFailure::Destination(_))));
    assert_eq!(fs::read_dir(place.dst()).unwrap().count(), 1);
    place.untouched();
}

#[test]
fn names_that_the_host_takes_for_one_are_told() {
    /// Lets the second name lead to the first file, as a file system does that ignores case.
    struct CaseFolding(PathBuf);

    impl Read for CaseFolding {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            drop(fs::hard_link(self.0.join("xt_MARK.h"), self.0.join("xt_mark.h")));
            Ok(0)
        }
    }

    let place = Place::new();
    let stream =
        Hostile::default().file("xt_MARK.h", "upper").file("xt_mark.h", "lower").stream("d");
    let (first, second) = stream.split_at(2 + 1024);
    let stream = first.chain(CaseFolding(place.dst())).chain(second);
    let failure = unpack(stream, &place.dst(), None, CopyLimits::default()).unwrap_err();
    assert!(failure.into_error("copy").report().contains("\"xt_mark.h\" would overwrite another"));
    assert_eq!(place.read("xt_MARK.h"), "upper");
}
