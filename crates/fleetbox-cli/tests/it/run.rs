//! Tests `run` and `runner`, which start a VM for one command.

use crate::home::Home;

#[test]
fn a_command_has_a_vm_of_its_own_and_its_code_is_ours() {
    let home = Home::new();
    let said = home.ok(["run", "--backend", "fake", "--", "echo one; hostname"]);
    let lines: Vec<&str> = said.lines().collect();
    assert!(lines[0] == "one" && lines[1].starts_with("run-"), "{said}");
    home.run(["run", "-q", "--backend", "fake", "exit 7"]).fails(7, &[]);
    // Options after the command belong to the command.
    assert_eq!(home.ok(["run", "-q", "--backend", "fake", "printf", "%s", "-q"]), "-q");
    let said =
        home.ok(["run", "-q", "--backend", "fake", "--", "sh", "-c", "echo \"$0\"; pwd", "a  $b"]);
    assert!(said.starts_with("a  $b\n/"), "{said}");
    assert!(home.rows().is_empty(), "a VM is left");
}

#[test]
fn what_cannot_be_run_is_no_code_of_the_commands() {
    let home = Home::new();
    home.run(["run", "-q", "--backend", "fake", "--image", " ", "true"]).refused(255, &["empty"]);
    home.run(["run", "-q", "--memory", "1", "true"])
        .refused(2, &["--memory 1 is too small: it must be at least 128M"]);
    home.run(["run", "--durable", "true"]).fails(2, &["--durable"]);
    home.assert_untouched();
}

/// Runs a program of this host in a VM, with the same arguments, variables, streams and exit code.
#[cfg(feature = "unstable-fake")]
#[test]
fn a_program_of_the_host_runs_in_a_vm_of_its_own() {
    use std::os::unix::fs::PermissionsExt;
    let home = Home::new();
    let program = home.path().join("say");
    let text = "#!/bin/sh\necho \"$(hostname) $RUST_WORD $OTHER $MINE $*\"\nexit 9\n";
    std::fs::write(&program, text).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let program = program.to_str().unwrap();
    let mut command = home.command([
        "runner",
        "-q",
        "--backend",
        "fake",
        "--env",
        "MINE",
        program,
        "--exact",
        "a b",
    ]);
    let ran: crate::process::Ran = command
        .env("RUST_WORD", "rust")
        .env("OTHER", "other")
        .env("MINE", "mine")
        .output()
        .unwrap()
        .into();
    assert_eq!(ran.code, 9, "{ran:?}");
    assert!(
        ran.stdout.starts_with("runner-") && ran.stdout.contains(" rust other mine --exact a b"),
        "{ran:?}"
    );
    assert!(home.rows().is_empty(), "a VM is left");
    // A command that only lists tests needs no VM.
    let listed = home.run(["runner", "--backend", "nonsense-is-never-looked-at", program]);
    assert_eq!(listed.code, 2, "{listed:?}");
    let listed = home.run(["runner", "-q", program, "--list"]);
    assert!(listed.code == 9 && !listed.stdout.starts_with("runner-"), "{listed:?}");
    home.run(["runner", "-q", "/no/such/program"]).fails(2, &["cannot find the program"]);
}

#[test]
fn run_copies_in_a_program_that_begins_with_a_dot() {
    let home = Home::new();
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("out")).unwrap();
    std::fs::copy("/bin/sh", dir.path().join("out/sh")).unwrap();
    let mut run =
        home.command(["run", "-q", "--backend", "fake", "--", "./out/sh", "-c", "exit 9"]);
    let ran = run.current_dir(dir.path()).output().unwrap();
    assert_eq!(ran.status.code(), Some(9), "{ran:?}");
}

#[test]
fn resume_releases_whoever_stands_at_a_machine() {
    let home = Home::new();
    home.up("web");
    let path = home.cluster("web").join("web/breakpoint.lock");
    let standing = std::fs::File::create(&path).unwrap();
    standing.lock_shared().unwrap();
    assert_eq!((home.ok(["resume"]).trim(), path.exists()), ("web", false));
    assert_eq!(home.ok(["resume", "web"]), "");
    home.run(["resume", "wbe"]).fails(1, &["no VM"]);
}

#[test]
fn a_test_in_a_real_guest_has_its_package_and_its_new_files_come_back() {
    new_files_come_back("", "test -e data/.env");
}

#[test]
fn a_copied_package_has_no_hidden_files_and_its_new_files_come_back() {
    new_files_come_back("--copy", "test ! -e data/.env");
}

fn new_files_come_back(option: &str, first_check: &str) {
    use std::os::unix::fs::PermissionsExt;
    if crate::real::image().is_none() {
        return;
    }
    let package = tempfile::tempdir().unwrap();
    let script = format!(
        "#!/bin/sh -ex\n{first_check}; touch target/tmp/scratch; $CARGO_BIN_EXE_tool >data/out\n\
                  cp data/in data/a.snap.new; echo second >>data/.a.rs.pending-snap; touch unasked\n\
                  chmod u+x $0; sudo sh -ec 'umask 077; mkdir own; date -s 2001-01-01; printf root >own/report'; exit 7\n"
    );
    for (name, text) in [
        ("Cargo.toml", ""),
        ("data/in", "input"),
        ("data/.env", "secret"),
        ("data/.a.rs.pending-snap", "first\n"),
        ("target/debug/tool", "#!/bin/sh\nprintf tool"),
        ("target/debug/build/app/36e2/out/test", &script),
    ] {
        let path = package.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    let changed_at = || package.path().join("data/in").metadata().unwrap().modified().unwrap();
    let before = changed_at();
    let mut runner = std::process::Command::new(crate::process::FLEETBOX);
    runner.arg("runner").args(option.split_whitespace()).args(
        "-q --lean --cpus 1 --memory 1G --collect data/. --collect absent --collect own/report target/debug/build/app/36e2/out/test".split(' '),
    );
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().contains("_BIN_EXE_"))
    {
        runner.env_remove(name);
    }
    runner.env("CARGO_BIN_EXE_tool", package.path().join("target/debug/tool"));
    let ran =
        runner.current_dir(&package).env("CARGO_MANIFEST_DIR", package.path()).output().unwrap();
    assert_eq!(ran.status.code(), Some(7), "{ran:?}");
    let read =
        |name| std::fs::read_to_string(package.path().join(name)).unwrap_or_else(|_| "-".into());
    let back =
        ["data/out", "data/a.snap.new", "data/.a.rs.pending-snap", "unasked", "out"].map(read);
    assert_eq!(back, ["tool", "input", "first\nsecond\n", "-", "-"], "{ran:?}");
    assert_eq!(read("own/report"), "root", "{ran:?}");
    assert_eq!(changed_at(), before);
}
