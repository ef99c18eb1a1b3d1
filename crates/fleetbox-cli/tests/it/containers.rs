//! Tests the checks of container options before any VM starts, and the calls to the host's container tools.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::home::Home;
use crate::process::Ran;

/// Runs the command in `dir`, with no other programs than those in it.
fn run_in(home: &Home, dir: &Path, line: &str) -> Ran {
    home.command(line.split(' ')).current_dir(dir).env("PATH", dir).output().unwrap().into()
}

fn write_program(path: &Path, script: &str) {
    std::fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
}

#[test]
fn what_cannot_run_is_refused_before_any_work() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("text.tar"), "hello").unwrap();
    // Docker's client without its daemon.
    write_program(
        &dir.path().join("docker"),
        "echo Cannot connect to the Docker daemon >&2; exit 1",
    );
    for (options, code, said) in [
        ("--container app:1", 3, "docker failed (exit status: 1): Cannot connect"),
        ("--container app:1", 3, "skopeo is not installed"),
        ("--container none.tar", 2, "none.tar is not a file"),
        ("--container text.tar", 3, "is truncated, or is not a tar archive"),
        ("--container text.tar --volume ./none:/x", 2, "none is not a file or directory"),
        ("--container text.tar --volume data:relative", 2, "cannot mount anything at \"relative\""),
        ("--container text.tar --lean", 2, "no systemd"),
        ("--compose text.tar", 3, "neither `docker compose` nor `docker-compose`"),
        ("--compose none.yaml", 2, "none.yaml"),
    ] {
        let named = options.split(' ').nth(1).unwrap();
        run_in(&home, dir.path(), &format!("up web --backend fake {options}"))
            .refused(code, &[named, said]);
    }
    home.assert_untouched();
}

#[test]
fn a_bind_mount_of_a_missing_directory_is_noted_as_a_copy() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let script = r#"case $* in
*config*) echo '{"name": "a", "services": {"app": {"image": "x", "platform": "linux/amd64",
    "volumes": [{"type": "bind", "source": "/absent/inbox", "target": "/in", "bind": {}}]}}}' ;;
image*) echo '[{"Os": "linux", "Architecture": "amd64", "Config": {"Cmd": ["x"]}, "RootFS": {"Layers": ["sha256:0"]}}]' ;;
esac"#;
    write_program(&dir.path().join("docker"), script);
    let ran = run_in(&home, dir.path(), "up --backend fake --compose .");
    assert!(ran.stderr.contains("/absent/inbox is a copy"), "{ran:?}");
}

#[test]
fn docker_builds_or_pulls_an_image_and_its_architecture_is_checked() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let script = r#"echo "$*" >>calls
case $* in
*config*) echo '{"name": "shop", "services": {"my_api": {"build": {"context": "."}}}}' ;;
*build* | pull*) : >exists ;;
image*) [ -e exists ] && echo '[{"Os": "linux", "Architecture": "s390x", "RootFS": {"Layers": ["sha256:0"]}}]' ;;
esac"#;
    write_program(&dir.path().join("docker"), script);
    std::fs::write(dir.path().join("compose.yaml"), "").unwrap();
    let calls = || std::fs::read_to_string(dir.path().join("calls")).unwrap();

    run_in(&home, dir.path(), "up web --backend fake --container app:1")
        .refused(2, &["app:1", "is for linux/s390x"]);
    assert!(calls().contains("docker.io/app:1\nimage inspect --platform=linux/"), "{}", calls());
    // The image exists now, but it may be older than its source.
    run_in(&home, dir.path(), "up --backend fake --compose compose.yaml")
        .refused(2, &["service my_api", "s390x"]);
    assert!(
        calls().contains("build --quiet my_api\nversion\nimage inspect")
            && calls().ends_with(" shop-my_api\n"),
        "{}",
        calls()
    );
    home.assert_untouched();
}

#[test]
fn every_image_is_built_before_any_is_read() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let script = r#"case $* in
*config*) echo '{"services": {"migrate": {"image": "app:latest"}, "web": {"image": "app", "build": {}}}}' ;;
*build*) echo new >image ;;
image*) read -r age <image; echo '[{"Os": "'$age'", "RootFS": {"Layers": ["sha256:0"]}}]' ;;
esac"#;
    write_program(&dir.path().join("docker"), script);
    std::fs::write(dir.path().join("image"), "old").unwrap();
    run_in(&home, dir.path(), "up shop --backend fake --compose .")
        .refused(2, &["service migrate", "is for new/"]);
}

#[test]
#[ignore = "the part containers runs it"]
fn a_registry_that_refuses_is_reported_with_the_service() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("compose.yaml");
    for (image, said) in [
        ("${TEST_REGISTRY}/library/none", "manifest unknown"),
        ("${TEST_PRIVATE_REGISTRY}/library/busybox", "authentication required"),
    ] {
        std::fs::write(&file, format!("services: {{my_db: {{image: '{image}'}}}}")).unwrap();
        let words = ["up", "shop", "--compose", file.to_str().unwrap()];
        for tool in ["skopeo", "podman"] {
            let ran = home.command(words).env("FLEETBOX_CONTAINER_TOOL", tool).output().unwrap();
            Ran::from(ran)
                .refused(3, &["service my_db", said, &format!("{tool} login 127.0.0.1:")]);
        }
    }
    home.assert_untouched();
}
