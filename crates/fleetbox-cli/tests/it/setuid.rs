//! Tests that fleetbox refuses to work if its executable has the set-user-ID bit.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::Command;

const USER: u32 = 1000;

#[test]
fn one_with_a_set_user_id_bit_refuses_to_work() {
    if !rustix::process::geteuid().is_root() {
        crate::process::skipped("only root can make such an executable for another user");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let program = dir.path().join("fleetbox");
    let home = dir.path().join("home");
    std::fs::copy(env!("CARGO_BIN_EXE_fleetbox"), &program).unwrap();
    std::fs::create_dir(&home).unwrap();
    chown(&home, Some(USER), Some(USER)).unwrap();
    let said = |mode| {
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(mode)).unwrap();
        let mut command = Command::new(&program);
        command.args(["ls"]).env("FLEETBOX_HOME", &home).uid(USER).gid(USER);
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, text) = said(0o755);
    assert_eq!(code, Some(0), "{text}");
    let (code, text) = said(0o4755);
    assert!(code != Some(0) && text.contains("chmod u-s"), "{code:?} {text}");
}
