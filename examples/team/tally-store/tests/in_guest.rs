//! An ordinary test that mounts a file system. `fleetbox runner --sudo` runs it inside a guest.

use std::path::Path;
use std::process::Command;

#[test]
#[ignore = "needs root, and changes the system"]
fn a_full_disk_keeps_the_count() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
    // A nextest archive does not bring this directory.
    std::fs::create_dir_all(dir).unwrap();
    let mounted =
        Command::new("mount").args(["-t", "tmpfs", "-o", "size=8k", "small"]).arg(dir).status();
    assert!(mounted.unwrap().success());
    std::fs::copy("tests/count", dir.join("count")).unwrap();
    assert_eq!(tally_store::raise(dir).unwrap(), 42);
    std::fs::write(dir.join("filler"), "x").unwrap();
    insta::assert_snapshot!("full", tally_store::raise(dir).unwrap_err());
    assert_eq!(std::fs::read(dir.join("count")).unwrap(), b"42");
}
