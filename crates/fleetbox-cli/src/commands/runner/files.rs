//! Owns the files around a test binary in a guest. They are at the same paths as on the host, because tests have these paths
//! compiled in. It must not replace any file that the guest has already, such as those of a mount.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use fleetbox::__private::{
    COLLECT_FILE, MAKE_DIRECTORIES, append_below, as_invoking, guest_script,
};
use fleetbox::{Command, Result, Vm, VmInfo};

use super::GUEST_DIR;
use crate::args::start::Runner;
use crate::report;

/// Deletes the files of a directory that were last changed between two other files. A test may set the clock back.
const DELETE_COPIES: &str =
    r#"exec find "$1" -xdev ! -type d -newercm "$2/.before" ! -newercc "$2/.after" -delete"#;
/// insta proposes each snapshot in a file of its own, and the inline ones of a source file as the lines of one file.
const PROPOSAL: &str = ".snap.new";
const INLINE_PROPOSALS: &str = ".pending-snap";

pub(super) struct GuestFiles {
    /// The program's working directory in the guest.
    dir: String,
    /// Whether that is the package's directory, and was made for this run.
    is_copy: bool,
}

impl GuestFiles {
    /// Gives the guest what cargo gives a test: the package's directory, its binaries, and `CARGO_TARGET_TMPDIR`.
    pub(super) async fn bring_in(vm: &Vm, args: &Runner) -> Result<Self> {
        let (package, binaries) = (std::env::var("CARGO_MANIFEST_DIR").ok(), binaries());
        let program = std::path::absolute(&args.program)?;
        let target = program.ancestors().skip_while(|dir| !dir.ends_with("deps")).nth(2);
        let bin = binaries.first().and_then(|first| first.parent());
        let mut make = guest_script(vm, MAKE_DIRECTORIES);
        make.arg(package.as_deref().unwrap_or(GUEST_DIR)).arg(bin.unwrap_or(GUEST_DIR.as_ref()));
        let said = make
            .arg(GUEST_DIR)
            .args(target.map(|target| target.join("tmp")))
            .run()
            .await?
            .stdout_text();
        let line = |number| said.lines().nth(number).unwrap_or_default();
        let is_copy = package.is_some() && line(1) == "free";
        let dir = package.unwrap_or_else(|| line(0).to_owned());
        if is_copy && !args.no_sources {
            let info = vm.info().await?;
            let mounts = info.mounts.iter().map(|mount| mount.guest.as_str());
            let taken: Vec<_> = mounts
                .chain(info.fixtures.iter().map(fleetbox::Fixture::guest))
                .map(Path::new)
                .collect();
            let stage = tempfile::tempdir()?;
            copy_sources(dir.as_ref(), stage.path(), &taken)?;
            vm.copy_to(stage.path().join("."), &dir).await?;
        }
        for binary in binaries.iter().filter(|_| line(2) == "free") {
            vm.copy_to(binary, &binary.to_string_lossy()).await?;
        }
        if is_copy {
            vm.ssh(&format!(": >{GUEST_DIR}/.after")).await?;
        }
        Ok(Self { dir, is_copy })
    }

    /// Tells the program where its files are.
    pub(super) fn show_to(&self, command: &mut Command) {
        command
            .current_dir(&self.dir)
            .env("LLVM_PROFILE_FILE", format!("{GUEST_DIR}/%p-%m.profraw"));
        // insta would ask cargo, which the guest does not have.
        if std::env::var_os("INSTA_WORKSPACE_ROOT").is_none()
            && let Some(package) = std::env::var_os("CARGO_MANIFEST_DIR")
            && let Some(root) =
                Path::new(&package).ancestors().find(|dir| dir.join("Cargo.lock").exists())
        {
            command.env("INSTA_WORKSPACE_ROOT", root);
        }
    }

    /// After a failure outside Cargo, says how to give the program the files of its working directory.
    pub(super) async fn explain_missing_files(&self, vm: &Vm) {
        let has_files = |info: VmInfo| !info.fixtures.is_empty() || !info.mounts.is_empty();
        if std::env::var_os("CARGO_MANIFEST_DIR").is_none() && !vm.info().await.is_ok_and(has_files)
        {
            report::hint(&format!(
                "only the program was copied to the guest; if it needs a directory such as testdata, add \
                 --fixture testdata:{}/testdata",
                fleetbox::harmless(self.dir.as_bytes())
            ));
        }
    }

    /// Brings back what the program has written.
    pub(super) async fn bring_back(&self, vm: &Vm, asked: &[String]) -> Result<()> {
        vm.collect_coverage(GUEST_DIR).await?;
        if self.is_copy {
            // The copies of the host's files must not replace files that have changed since.
            let words = ["-c", DELETE_COPIES, "sh", &self.dir, GUEST_DIR];
            vm.command("sh").args(words).sudo().run().await?;
            self.bring_proposals(vm).await?;
        }
        for (number, path) in asked.iter().enumerate() {
            let guest = Path::new(&self.dir).join(path).to_string_lossy().into_owned();
            let copy = format!("/var/tmp/fleetbox-collected-{number}");
            let said =
                guest_script(vm, COLLECT_FILE).args([&guest, &copy]).run().await?.stdout_text();
            // Not every test binary writes it.
            if said.is_empty() {
                continue;
            }
            let guest = if said.starts_with("copied") { copy } else { guest };
            let (is_dir, host) = (said.ends_with("directory"), std::path::absolute(path)?);
            fs::create_dir_all(host.parent().unwrap_or(&host))?;
            for link in
                vm.copy_from(&if is_dir { guest + "/." } else { guest }, host).await?.left_out
            {
                report::warning(&format!(
                    "skipped the link {}: it points outside {path}",
                    link.path
                ));
            }
        }
        Ok(())
    }

    async fn bring_proposals(&self, vm: &Vm) -> Result<()> {
        let updates = std::env::var("INSTA_UPDATE")
            .is_ok_and(|how| ["always", "1", "force", "unseen"].contains(&&*how));
        let endings: Vec<_> = updates.then_some(".snap").into_iter().chain([PROPOSAL]).collect();
        vm.collect_files(&self.dir, &endings, &self.dir).await?;
        // Other tests add their lines to the same files.
        let stage = as_invoking(tempfile::tempdir)??;
        for staged in vm.collect_files(&self.dir, &[INLINE_PROPOSALS], &stage).await? {
            let file = staged.strip_prefix(&stage).map_err(io::Error::other)?;
            match as_invoking(|| append_below(self.dir.as_ref(), file))? {
                Ok(mut file) => file.write_all(&fs::read(&staged)?)?,
                Err(e) => report::warning(&format!("skipped {}: {e}", file.display())),
            }
        }
        Ok(())
    }
}

/// The package's binaries. cargo and nextest name them in variables.
fn binaries() -> Vec<PathBuf> {
    let variables =
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().contains("_BIN_EXE_"));
    let mut paths: Vec<_> =
        variables.map(|(_, path)| PathBuf::from(path)).filter(|path| path.is_file()).collect();
    paths.sort();
    paths.dedup();
    paths
}

/// Copies a directory without hidden and special files, builds, and the paths that are `taken` in the guest.
fn copy_sources(from: &Path, to: &Path, taken: &[&Path]) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (name, path, kind) = (entry.file_name(), entry.path(), entry.file_type()?);
        let is_build = path.join("CACHEDIR.TAG").exists()
            || name == "target" && from.join("Cargo.toml").exists();
        if is_build || name.as_encoded_bytes().starts_with(b".") || taken.contains(&&*path) {
            continue;
        }
        let copy = to.join(name);
        let copied = match kind {
            _ if kind.is_dir() => {
                fs::create_dir(&copy).and_then(|()| copy_sources(&path, &copy, taken))
            }
            _ if kind.is_symlink() => {
                path.read_link().and_then(|text| std::os::unix::fs::symlink(text, copy))
            }
            _ if kind.is_file() => fs::copy(&path, copy).map(drop),
            _ => Ok(()),
        };
        match copied {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                report::warning(&format!("skipped {}: {e}", path.display()));
            }
            copied => copied?,
        }
    }
    Ok(())
}
