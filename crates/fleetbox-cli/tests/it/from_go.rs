//! Tests for users who come from the Go fleetbox: its command lines, and its VMs in the same state directory.

use std::path::PathBuf;
use std::process::Command;

use crate::home::Home;
use crate::process::Ran;

fn go_vm(home: &Home, cluster: &str, name: &str) -> PathBuf {
    let dir = home.cluster(cluster).join(name);
    std::fs::create_dir_all(&dir).unwrap();
    let record = serde_json::json!({ "name": name, "cpus": 2, "memory_mb": 4096, "disk_mb": 20480, "image": "debian-12" });
    std::fs::write(dir.join("config.json"), record.to_string()).unwrap();
    std::fs::write(dir.join("disk.raw"), "data").unwrap();
    std::fs::write(dir.join("seed.iso"), "").unwrap();
    dir
}

#[test]
fn its_vms_are_never_called_damaged_or_removed() {
    let home = Home::new();
    let dirs = [go_vm(&home, "web", "web"), go_vm(&home, "db", "db-1"), go_vm(&home, "cut", "cut")];
    std::fs::write(dirs[2].join("config.json"), "{").unwrap();
    home.up("ours");
    assert_eq!(home.ok(["ls", "-q"]), "ours\n");
    home.run(["ls"]).fails(0, &["Go fleetbox: cut, db-1, web"]);
    for words in [
        "rm -f web",
        "rm -f cut",
        "inspect web",
        "up web --backend fake",
        "up db -n 2 --backend fake",
        "up db-2 --backend fake",
    ] {
        let error = home.run(words.split(' ')).refused(1, &["Go fleetbox", "image import"]);
        assert!(!error.contains("damaged"), "{error}");
    }
    for words in ["ssh-config", "down --all", "rm --all --force", "rm -f db", "prune"] {
        home.run(words.split(' ')).ok();
    }
    assert_eq!(home.ok(["ls", "-q"]), "");
    for dir in dirs {
        assert_eq!(std::fs::read(dir.join("disk.raw")).unwrap(), b"data");
        assert_eq!(dir.read_dir().unwrap().count(), 3);
        std::fs::remove_dir_all(dir.parent().unwrap()).unwrap();
    }
}

#[test]
fn its_command_lines_and_json_fields_work() {
    let home = Home::new();
    home.ok(["up", "--mem", "1", "--backend", "fake"]);
    home.up("web");
    let row = &home.rows()[0];
    assert!(
        row["name"] == "default"
            && row["ip"] == row["address"]
            && row["memory_mb"] == 1024
            && row["disk_mb"] == 20480,
        "{row}"
    );
    assert!(home.ok(["ls", "-o", "table"]).starts_with("NAME"));
    home.ok(["down", "--all"]);
    home.run(["rm", "--all"]).refused(2, &["without a terminal", "default, web"]);
    assert_eq!(
        home.rows().iter().filter(|row| row["state"] == "stopped" && row["ip"] == "").count(),
        2
    );
    home.ok(["rm", "--all", "--yes"]);
    assert!(home.rows().is_empty());
}

/// The disk is a raw file on which cloud-init has already run, with the same user but other keys.
#[test]
#[ignore = "boots twice"]
fn the_hint_brings_a_used_disk_over() {
    let Some(image) = crate::real::image() else { return };
    let earlier = Home::new();
    earlier.ok(["up", "web", "--image", image.to_str().unwrap(), "--mem", "1", "--egress", "deny"]);
    earlier.ok(["ssh", "web", "echo precious >notes"]);
    earlier.ok(["down", "web"]);
    let home = Home::new();
    let disk = go_vm(&home, "web", "web").join("disk.raw");
    let mut convert = Command::new("qemu-img");
    convert.arg("convert").arg(earlier.cluster("web").join("web/disk.qcow2")).arg(&disk);
    Ran::from(convert.output().unwrap()).ok();
    let modified = disk.metadata().unwrap().modified().unwrap();

    let hint =
        home.run(["inspect", "web"]).fails(1, &[]).replace("NEW", "moved --mem 1 --egress deny");
    for command in hint.split('`').filter_map(|text| text.strip_prefix("fleetbox ")) {
        home.run(command.split(' ')).ok();
    }
    assert_eq!(home.ok(["ssh", "moved", "cat notes; hostname"]), "precious\nmoved\n");
    home.ok(["rm", "--all", "--yes"]);
    assert_eq!(disk.metadata().unwrap().modified().unwrap(), modified);
    std::fs::remove_dir_all(home.cluster("web")).unwrap();
}
