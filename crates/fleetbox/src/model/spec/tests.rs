//! Tests the validation of names and VM settings.

use super::*;

#[test]
fn names_are_host_name_labels() {
    for good in ["a", "web", "node-1", "0", &"x".repeat(63)] {
        assert_eq!(Name::new(good).unwrap().as_str(), good);
    }
    for bad in [
        "",
        "-a",
        "a-",
        "a/b",
        "..",
        ".",
        "a.b",
        "Web",
        "a b",
        "a\u{1b}[2J",
        "a\0b",
        "ä",
        &"x".repeat(64),
    ] {
        let error = Name::new(bad).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{bad:?}");
        assert!(!error.report().contains('\u{1b}'), "{bad:?} reaches the terminal");
    }
}

#[test]
fn the_cluster_is_the_name_without_its_number() {
    for (vm, cluster) in [
        ("web", "web"),
        ("web-1", "web"),
        ("a-b-22", "a-b"),
        ("a-1b", "a-1b"),
        ("1", "1"),
        ("a--1", "a--1"),
    ] {
        assert_eq!(Name::new(vm).unwrap().likely_cluster().as_str(), cluster);
    }
}

#[test]
fn absurd_sizes_are_refused_with_the_range() {
    let default = VmSpec::default();
    default.check().unwrap();
    for bad in [
        VmSpec { cpus: 0, ..default.clone() },
        VmSpec { cpus: 100_000, ..default.clone() },
        VmSpec { memory_mib: 0, ..default.clone() },
        VmSpec { memory_mib: u32::MAX, ..default.clone() },
        VmSpec { disk_gib: 0, ..default.clone() },
        VmSpec { disk_gib: u32::MAX, ..default.clone() },
        VmSpec { image: "  ".to_owned(), ..default.clone() },
        VmSpec { host_ports: vec![80, 0], ..default.clone() },
    ] {
        let error = bad.check().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSpec);
        assert!(error.hint_text().is_some());
    }
}
