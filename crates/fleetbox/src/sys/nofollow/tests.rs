//! Tests how paths that contain links are handled, both as root and as an ordinary user. Tests that need files of two
//! users only run as root.

use std::os::unix::fs::{chown, symlink};

use super::*;

const USER: u32 = 54_321;

fn is_root() -> bool {
    let root = is_privileged();
    if !root {
        crate::base::skip::skipped("only root can make files of other users");
    }
    root
}

/// A directory of a user inside a directory of root, with a link to `outside` in it.
fn place() -> (tempfile::TempDir, std::path::PathBuf) {
    let base = tempfile::tempdir().unwrap();
    let theirs = base.path().join("theirs");
    std::fs::create_dir(&theirs).unwrap();
    chown(&theirs, Some(USER), Some(USER)).unwrap();
    std::fs::create_dir(base.path().join("outside")).unwrap();
    std::fs::write(base.path().join("outside/file"), "kept").unwrap();
    symlink(base.path().join("outside"), theirs.join("link")).unwrap();
    symlink(base.path().join("outside/file"), theirs.join("file")).unwrap();
    (base, theirs)
}

#[test]
fn root_writes_through_no_link_of_a_users() {
    if !is_root() {
        return;
    }
    let (base, theirs) = place();
    let write = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let denied = |e: io::Error| assert_eq!(e.kind(), io::ErrorKind::PermissionDenied, "{e}");
    denied(open_file(&theirs.join("link/new"), write).unwrap_err());
    assert!(open_file(&theirs.join("file"), write).is_err());
    denied(make_dirs(&theirs.join("link/a/b")).unwrap_err());
    denied(rename(&base.path().join("outside/file"), &theirs.join("link/x")).unwrap_err());
    denied(remove_dir_all(&theirs.join("link/x")).unwrap_err());
    denied(remove_file(&theirs.join("link/file")).unwrap_err());
    assert!(remove_dir_all(&theirs.join("link")).is_err());
    // A file of root with a second name in the tree, and a pipe, are refused, too.
    std::fs::hard_link(base.path().join("outside/file"), theirs.join("second")).unwrap();
    denied(open_file(&theirs.join("second"), write).unwrap_err());
    crate::sys::fd::make_fifo(theirs.join("pipe"));
    assert!(open_file(&theirs.join("pipe"), write).is_err());
    assert_eq!(std::fs::read_to_string(base.path().join("outside/file")).unwrap(), "kept");
    assert_eq!(std::fs::read_dir(base.path().join("outside")).unwrap().count(), 1);
}

#[test]
fn root_follows_the_links_of_roots_own_directories() {
    if !is_root() {
        return;
    }
    let (base, _) = place();
    symlink("outside", base.path().join("way")).unwrap();
    make_dirs(&base.path().join("way/a/b")).unwrap();
    assert!(base.path().join("outside/a/b").is_dir());
    let path = base.path().join("way/a/../a/f");
    drop(open_file(&path, OFlags::WRONLY | OFlags::CREATE).unwrap());
    rename(&path, &base.path().join("way/g")).unwrap();
    assert!(base.path().join("outside/g").is_file());
    symlink("round", base.path().join("round")).unwrap();
    assert!(make_dirs(&base.path().join("round/a")).is_err());
}

#[test]
fn a_tree_is_removed_and_what_its_links_lead_to_stays() {
    let base = tempfile::tempdir().unwrap();
    let tree = base.path().join("tree");
    let outside = base.path().join("outside");
    std::fs::create_dir_all(tree.join("a/b/c")).unwrap();
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("file"), "kept").unwrap();
    std::fs::write(tree.join("a/b/file"), "").unwrap();
    symlink(&outside, tree.join("a/link")).unwrap();
    symlink(&outside, base.path().join("link")).unwrap();
    let dir = open_dir(base.path()).unwrap();
    assert!(remove_below(&dir, c"link").is_err());
    remove_below(&dir, c"tree").unwrap();
    assert!(!tree.exists() && outside.join("file").exists());
}

#[test]
fn directories_are_made_and_removed_while_others_do_the_opposite() {
    let base = tempfile::tempdir().unwrap();
    let dir = base.path().join("clusters/vm");
    for strict in [false, true] {
        std::thread::scope(|scope| {
            let remover = scope.spawn(|| {
                for _ in 0..3000 {
                    absent_is_none(remove_dir_all(&dir)).unwrap();
                }
            });
            while !remover.is_finished() {
                make_dirs_as(&dir, strict).unwrap();
                let file = open_file(&dir.join("lock"), OFlags::RDWR | OFlags::CREATE);
                absent_is_none(file).unwrap();
            }
        });
    }
}

#[test]
fn a_user_follows_their_own_links() {
    let base = tempfile::tempdir().unwrap();
    std::fs::create_dir(base.path().join("big")).unwrap();
    symlink("big", base.path().join("cache")).unwrap();
    make_dirs_as(&base.path().join("cache/images"), false).unwrap();
    let write = OFlags::WRONLY | OFlags::CREATE;
    drop(open_file_as(&base.path().join("cache/images/x"), write, false).unwrap());
    assert!(base.path().join("big/images/x").is_file());
}
