//! Owns the tests of `./quickstart` and `./check --quick` on a PATH like a Mac's, whose cargo only says what it is asked.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

const PROGRAMS: &str = "bash cat dirname env git grep head id mkdir mktemp ps rm sed tr xargs";
/// Answers every question with the build directory and a list that has one test for each step, and reports a passed test.
const CARGO: &str = r#"
[ "$1 $2" != "nextest run" ] || echo '<testsuite><testcase/></testsuite>' >"$CHECK_JUNIT"
cat <<END
{"target_directory":"${0%/*}", "rust-suites": {
  "fleetbox": {"kind": "lib", "testcases": {"holder::net::switch::tests::a": {"ignored": false}}},
  "fleetbox::it": {"kind": "test", "package-name": "fleetbox",
    "testcases": {"conformance::b": {"ignored": false}, "c": {"ignored": false}}}}}
END"#;

/// Runs the script. Returns its exit code, and all that it and the stand-ins of programs printed.
fn on_a_mac(line: &str, has_compiler: bool) -> (Option<i32>, String) {
    let dir = tempfile::tempdir().unwrap();
    let stub = |name: &str, text: &str| {
        let file = dir.path().join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, format!("#!/bin/sh\necho \"{name} $*\" >&2\n{text}")).unwrap();
        std::fs::set_permissions(file, PermissionsExt::from_mode(0o755)).unwrap();
    };
    for name in PROGRAMS.split(' ') {
        symlink(Path::new("/usr/bin").join(name), dir.path().join(name)).unwrap();
    }
    stub("uname", "[ \"$1\" = -m ] && echo arm64 || echo Darwin");
    stub("cc", &has_compiler.to_string());
    stub("cargo", CARGO);
    stub("quick/fleetbox", "[ \"$2\" != \"$FAILS\" ]");
    stub("python3", r#"[ "$2" != scripts/check/main.py ] || exec /usr/bin/python3 "$@""#);
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &format!("{line} 2>&1")]).env("PATH", dir.path()).current_dir("../..");
    let ran = shell.output().unwrap();
    (ran.status.code(), String::from_utf8(ran.stdout).unwrap())
}

#[test]
fn a_mac_needs_a_compiler_and_cargo_and_no_apt() {
    for (line, has_compiler, code, text) in [
        ("./quickstart", true, 0, "-- uname -a"),
        ("./quickstart", false, 3, "xcode-select --install"),
        ("FAILS=pull ./quickstart", true, 1, "image pull"),
        ("./check --quick", true, 0, "cargo nextest run"),
        ("./check", true, 2, "doctor --boot"),
    ] {
        let (exit, said) = on_a_mac(line, has_compiler);
        assert!(exit == Some(code) && said.contains(text), "{line}: {exit:?}\n{said}");
        for linux in ["apt-get", "image build", "--all-features", "not found"] {
            assert!(!said.contains(linux), "{line}: {linux}\n{said}");
        }
    }
}
