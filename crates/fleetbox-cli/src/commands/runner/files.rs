//! Owns the files around a test binary in a guest. They are at the same paths as on the host, because tests have these paths
//! compiled in. It must not replace anything that the guest has already, such as a mount.

use std::path::{Path, PathBuf};

use fleetbox::{Command, Result, Vm};

use super::GUEST_DIR;
use crate::args::start::Runner;
use crate::report;

/// Prints for each directory whether it is new, and the user's home. Then it makes the new ones for the user, and opens the
/// way to them, which may lead through `/root`.
const MAKE: &str = r#"for dir; do [ -e "$dir" ] && echo old || echo new; done
pwd
exec sudo -n sh -ec 'for dir; do
    [ ! -e "$dir" ] || continue
    install -d -o "$0" "$dir"
    while dir=${dir%/*} && [ "$dir" ]; do [ "$dir" != /root ] || chmod o+x /root; done
done' "$(id -u)" "$@""#;
/// The files in which insta proposes snapshots for `cargo insta review`.
const PROPOSALS: [&str; 2] = [".snap.new", ".pending-snap"];

pub(super) struct GuestFiles {
    /// The program's working directory in the guest.
    dir: String,
    /// Whether that is the package's directory, and was made for this run.
    is_copy: bool,
}

impl GuestFiles {
    /// Gives the guest what cargo gives a test: the package's directory, its binaries, and `CARGO_TARGET_TMPDIR`.
    pub(super) async fn bring_in(vm: &Vm, args: &Runner) -> Result<Self> {
        let package = std::env::var("CARGO_MANIFEST_DIR").ok();
        let variables =
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().contains("_BIN_EXE_"));
        let mut binaries: Vec<PathBuf> = variables.map(|(_, path)| path.into()).collect();
        binaries.sort();
        binaries.dedup();
        binaries.retain(|path| path.is_file());
        // Each directory comes with the files for it.
        let mut dirs: Vec<(PathBuf, Vec<PathBuf>)> = Vec::new();
        if let Some(package) = &package {
            dirs.push((
                package.into(),
                if args.no_sources { Vec::new() } else { sources(package)? },
            ));
        }
        let program = std::path::absolute(&args.program)?;
        let target = program
            .ancestors()
            .find(|dir| dir.ends_with("deps"))
            .and_then(|deps| deps.parent()?.parent());
        dirs.extend(target.map(|target| (target.join("tmp"), Vec::new())));
        dirs.extend(
            binaries
                .first()
                .and_then(|first| first.parent())
                .map(|dir| (dir.into(), binaries.clone())),
        );
        dirs.push((GUEST_DIR.into(), Vec::new()));

        let said = vm
            .command("sh")
            .args(["-c", MAKE, "sh"])
            .args(dirs.iter().map(|(dir, _)| dir))
            .run()
            .await?
            .stdout_text();
        for ((dir, files), _) in dirs.iter().zip(said.lines()).filter(|(_, age)| *age == "new") {
            for file in files {
                vm.copy_to(file, &dir.to_string_lossy()).await?;
            }
        }
        let is_copy = package.is_some() && said.starts_with("new");
        Ok(Self {
            dir: package.unwrap_or_else(|| said.lines().last().unwrap_or("/").to_owned()),
            is_copy,
        })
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

    /// Brings back what the program at that path of the guest has written.
    pub(super) async fn bring_back(&self, vm: &Vm, program: &str, asked: &[String]) -> Result<()> {
        vm.collect_coverage(GUEST_DIR).await?;
        for path in asked {
            let guest = Path::new(&self.dir).join(path).to_string_lossy().into_owned();
            // Not every test binary writes it.
            if !vm.command("test").args(["-e", &guest]).status().await?.success() {
                continue;
            }
            let host = std::path::absolute(path)?;
            let parent = host.parent().unwrap_or(&host);
            std::fs::create_dir_all(parent)?;
            for link in vm.copy_from(&guest, parent).await?.left_out {
                report::warning(&format!(
                    "left out the link {}, which leads out of {path}",
                    link.path
                ));
            }
        }
        if self.is_copy {
            let updates = std::env::var("INSTA_UPDATE")
                .is_ok_and(|how| ["always", "1", "force", "unseen"].contains(&&*how));
            let endings: Vec<_> = PROPOSALS.into_iter().chain(updates.then_some(".snap")).collect();
            // The copies of the host's files are older than the program's, and must not replace what other tests bring back.
            let mut unchanged = vm.command("find");
            unchanged.args([&self.dir, "-xdev", "-type", "f", "!", "-newercc", program, "-delete"]);
            unchanged.sudo().run().await?;
            vm.collect_files(&self.dir, &endings, &self.dir).await?;
        }
        Ok(())
    }
}

/// The entries of the package's directory, without hidden ones, builds and other packages.
fn sources(package: &str) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(package)? {
        let entry = entry?;
        let (name, path) = (entry.file_name(), entry.path());
        let is_foreign = name == "target"
            || ["CACHEDIR.TAG", "Cargo.toml"].iter().any(|mark| path.join(mark).exists());
        if !is_foreign
            && !name.as_encoded_bytes().starts_with(b".")
            && (path.is_file() || path.is_dir())
        {
            paths.push(path);
        }
    }
    Ok(paths)
}
