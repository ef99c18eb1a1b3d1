//! Runs shell lines that use the CLI on real guests, in the state directory that all tests share.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::process::{FLEETBOX, Ran};

/// A working directory for such lines. `$SHAPE` has the options of the VM whose golden snapshot the library's tests use.
pub(crate) struct Workbench {
    pub dir: tempfile::TempDir,
}

impl Workbench {
    /// `None` if the test is skipped.
    pub(crate) fn new() -> Option<Self> {
        crate::real::image()?;
        Some(Self { dir: tempfile::tempdir().unwrap() })
    }

    pub(crate) fn script(&self, name: &str, body: &str) {
        let path = self.dir.path().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o700)).unwrap();
    }

    pub(crate) fn run(&self, line: &str) -> Ran {
        let bin = Path::new(FLEETBOX).parent().unwrap().display();
        let mut shell = Command::new("bash");
        shell.args(["-c", line]).current_dir(&self.dir);
        // `runner` would copy in the package and the binaries that cargo's variables name.
        let settings = std::env::vars().filter(|(name, _)| name.starts_with("FLEETBOX_"));
        shell.env_clear().envs(settings);
        shell.env("PATH", format!("{bin}:{}", std::env::var("PATH").unwrap()));
        shell.env("FLEETBOX_BUNDLE_DIR", self.dir.path()).env("SHAPE", "-q --memory 1G");
        shell.output().unwrap().into()
    }
}
