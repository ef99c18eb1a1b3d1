//! Tests that nothing left by one copy lets a second copy to the same destination escape from it.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tar::EntryType;

use super::lab::{Hostile, Place};
use crate::ssh::copy::limits::CopyLimits;
use crate::ssh::copy::unpack::{Unpacked, unpack};

/// Names, kinds, modes, times and contents of everything below a directory.
fn listing(root: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let mut left = vec![root.to_owned()];
    while let Some(path) = left.pop() {
        let there = path.symlink_metadata().unwrap();
        let content = if there.is_symlink() {
            format!("{:?}", fs::read_link(&path).unwrap())
        } else if there.is_dir() {
            left.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            String::new()
        } else if there.is_file() {
            String::from_utf8(fs::read(&path).unwrap()).unwrap()
        } else {
            String::new()
        };
        let mode = there.mode();
        let links = there.nlink();
        let time = there.mtime();
        lines.push(format!("{} {mode:o} {links} {time} {content}", path.display()));
    }
    lines.sort();
    lines
}

/// Archives whose entries prepare something for later entries, or for a later copy.
fn hostile_archives() -> Vec<Hostile> {
    let new = Hostile::default;
    let mut all: Vec<Hostile> = ["../outside", "/etc/passwd", ".", "sub/.."]
        .iter()
        .flat_map(|target| {
            [
                new().dir(".").symlink("l", target),
                new().dir("l").symlink("l/l", target).symlink("l/l/l", target),
                new().symlink("base", target).symlink("sub", target),
                new().dir("sub").symlink("sub/l", &format!("../{target}")),
            ]
        })
        .collect();
    all.extend([
        new().dir("l").file("l/evil", "x").file("l/l", "x"),
        new().file("l", "x").file("base", "x").file("sub", "x"),
        new().file("l/l/evil", "x"),
        new().dir("base").dir("base/l").file("base/l/evil", "x").dir("base/outside"),
        new().dir("sub").file("sub/evil", "x").link("sub/l", "l").link("l", "sub/evil"),
        new().symlink("a", ".").symlink("l", "a/a/a/../../..").file("l/evil", "x"),
        new().symlink("a", "l/outside").symlink("l", "..").file("a/evil", "x"),
        new().raw(EntryType::Directory, b"l", b"", 0o7777, b"").dir("."),
        new().raw(EntryType::Regular, b"l", b"", 0o7777, b"x"),
        new().raw(EntryType::Fifo, b"l", b"", 0o666, b""),
    ]);
    all
}

/// Two copies into one directory change nothing outside that directory, and leave no link that leads out of it,
/// whatever the archives contain and whatever base names they have.
#[test]
fn two_copies_into_one_directory_change_nothing_outside() {
    let archives = hostile_archives();
    let bases = [("d", None), ("d", Some("l")), ("f", Some("l"))];
    for first in &archives {
        for second in &archives {
            for (kind, base) in bases {
                let place = Place::new();
                let outside = || {
                    let mut lines = listing(&place.0.path().join("outside"));
                    lines.extend(listing(&place.0.path().join("secret")));
                    lines
                };
                let before = outside();
                // Most archives are refused at some entry.
                drop(place.unpack(first));
                let second = second.stream(kind);
                let base = base.map(OsStr::new);
                let limits = CopyLimits::default();
                drop(
                    unpack(&second[..], &place.dst(), base, limits)
                        .and_then(|Unpacked { files, .. }| files.keep()),
                );
                assert_eq!(outside(), before);
                place.untouched();
                no_link_leads_out(&place.dst(), &place.dst());
            }
        }
    }
}

#[track_caller]
fn no_link_leads_out(dir: &Path, root: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let there = path.symlink_metadata().unwrap();
        if there.is_dir() {
            no_link_leads_out(&path, root);
        } else if let Ok(end) = path.canonicalize() {
            assert!(end.starts_with(root), "{} leads to {}", path.display(), end.display());
        }
    }
}

/// A first copy used to make links that a second copy to the same place followed.
#[test]
fn a_second_copy_goes_through_nothing_that_the_first_left() {
    for link in ["../outside", "/tmp", "sub/../../outside", "sub/..", "../dst/../outside"] {
        let place = Place::new();
        let from_sub = if link.starts_with('/') { link.to_owned() } else { format!("../{link}") };
        let first = Hostile::default().dir("sub").symlink("l", link).symlink("sub/m", &from_sub);
        let Unpacked { report, .. } = place.unpack_within(&first, CopyLimits::default()).unwrap();
        assert_eq!(report.left_out_count, 2, "{link}");
        assert_eq!(report.left_out[0].path, "l");
        assert_eq!(report.left_out[1].target, from_sub);
        assert!(place.dst().join("l").symlink_metadata().is_err(), "{link}");
        // The second copy has the link's name as its base name, once as a directory and once as a file.
        for kind in ["d", "f"] {
            let second = Hostile::default().file("evil", "x").stream(kind);
            let base = Some(OsStr::new("l"));
            let Unpacked { files, .. } =
                unpack(second.as_slice(), &place.dst(), base, CopyLimits::default()).unwrap();
            files.keep().unwrap();
            place.untouched();
            let made = place.dst().join("l");
            if kind == "d" { fs::remove_dir_all(made) } else { fs::remove_file(made) }.unwrap();
        }
    }
}

#[test]
fn what_stood_there_before_is_no_way_out() {
    let base = Some(OsStr::new("l"));
    let unpacked = |kind: &str, make: &dyn Fn(&Path)| {
        let place = Place::new();
        make(&place.dst().join("l"));
        let archive = Hostile::default().file("evil", "x").stream(kind);
        let result = unpack(archive.as_slice(), &place.dst(), base, CopyLimits::default());
        let kept = result.map(|Unpacked { files, .. }| files.keep().unwrap());
        place.untouched();
        kept.is_ok()
    };
    let linked =
        |target: &'static str| move |at: &Path| std::os::unix::fs::symlink(target, at).unwrap();
    assert!(!unpacked("d", &linked("../outside")));
    assert!(unpacked("f", &linked("../secret")));
    assert!(unpacked("f", &linked("../outside")));
    assert!(unpacked("f", &linked("nowhere")));
    // Opening a pipe would wait for its other end.
    let fifo = |at: &Path| {
        crate::sys::fd::make_fifo(at);
    };
    assert!(unpacked("f", &fifo));
    assert!(!unpacked("d", &fifo));
}
