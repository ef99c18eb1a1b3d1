//! Tests `cp` in both directions, and the requests that it refuses.

use crate::home::Home;

#[test]
fn files_and_directories_go_both_ways() {
    let home = Home::new();
    home.up("web");
    let dir = tempfile::tempdir().unwrap();
    let here = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let guest = home.ok(["ssh", "web", "--", "pwd"]).trim().to_owned();
    let content: Vec<u8> = (0..300_000_u32).flat_map(u32::to_le_bytes).collect();
    std::fs::create_dir(here("d")).unwrap();
    std::fs::write(here("d/f"), &content).unwrap();

    home.ok(["cp", &here("d"), &format!("web:{guest}")]);
    home.ok(["cp", &format!("web:{guest}/d/f"), &here("back")]);
    assert_eq!(std::fs::read(here("back")).unwrap(), content);
    home.ok(["cp", &here("back"), &format!("web:{guest}/renamed")]);
    assert_eq!(home.ok(["ssh", "web", "--", "cmp d/f renamed && echo same"]), "same\n");
    home.ok(["cp", &format!("web:{guest}/d"), dir.path().to_str().unwrap()]);
    assert_eq!(std::fs::read(here("d/f")).unwrap(), content);
}

#[test]
fn a_relative_path_of_a_guest_begins_at_its_home() {
    let home = Home::new();
    home.up("web");
    let dir = tempfile::tempdir().unwrap();
    let here = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    std::fs::write(here("f"), "one").unwrap();
    home.ok(["cp", &here("f"), "web:"]);
    home.ok(["cp", &here("f"), "web:renamed"]);
    home.ok(["exec", "web", "mkdir", "d"]);
    home.ok(["cp", &here("f"), "web:d"]);
    assert_eq!(home.ok(["ssh", "web", "cat f renamed d/f"]), "oneoneone");
    home.ok(["cp", "web:d/f", &here("back")]);
    home.ok(["cp", "web:~/renamed", &here("tilde")]);
    assert_eq!(std::fs::read(here("back")).unwrap(), b"one");
    assert_eq!(std::fs::read(here("tilde")).unwrap(), b"one");
}

#[test]
fn links_that_lead_out_are_left_out_and_told_of() {
    let home = Home::new();
    home.up("web");
    let dir = tempfile::tempdir().unwrap();
    let here = dir.path().to_str().unwrap();
    home.ok(["ssh", "web", "--", "mkdir d && ln -s /etc d/out && ln -s . d/in && echo more > d/f"]);
    let guest = home.ok(["ssh", "web", "--", "pwd"]).trim().to_owned();
    let ran = home.run(["cp", &format!("web:{guest}/d"), here]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, ""));
    assert!(ran.stderr.contains("out -> /etc"), "{}", ran.stderr);
    assert!(dir.path().join("d/in").symlink_metadata().unwrap().is_symlink());
    assert!(dir.path().join("d/out").symlink_metadata().is_err());
    for (flag, value) in [("--max-bytes", "4"), ("--max-entries", "1")] {
        let much = home.run(["cp", flag, value, &format!("web:{guest}/d"), here]);
        much.refused(4, &["the guest sent more", "--max-bytes"]);
    }
    let there = home.run(["cp", "--timeout", "5s", here, "web:/tmp"]);
    there.refused(2, &["limits apply only when copying from a VM", "--timeout"]);
    let odd = home.run(["cp", "--max-bytes", "4Q", &format!("web:{guest}/d"), here]);
    assert!(odd.code == 2 && odd.stderr.contains("4Q"), "{odd:?}");
}

#[test]
fn what_cannot_be_copied_is_refused_before_any_work() {
    let home = Home::new();
    home.up("web");
    let refused = |from: &str, to: &str, code: i32, word: &str| {
        home.run(["cp", from, to]).refused(code, &[word]);
    };
    refused("web:/etc/hostname", "web:/tmp/x", 2, "directly between VMs");
    refused("/etc/hostname", "/tmp/x", 2, "neither path refers to a VM");
    refused("web:no-such-file", "/tmp", 4, "/no-such-file");
    refused("/no/such/file", "web:/tmp/x", 2, "/no/such/file");
    refused("/no/such\u{1b}[2J", "web:/tmp/x", 2, "/no/such");
    refused("/etc/hostname", "nobody:/tmp/x", 1, "no VM named \"nobody\"");
    refused("/etc/hostname", "web:/no/such/directory/x", 4, "web: ");
    refused("web:/no/such/file", "/tmp/never", 4, "/no/such/file");
    assert!(!std::path::Path::new("/tmp/never").exists());
}
