//! Brings back the files that the program has written for the host: coverage profiles, Go's profiles, insta's snapshots,
//! and what the user asked for. Anything else stays in the guest.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

use fleetbox::__private::{COLLECT_FILE, append_below, as_invoking, guest_script, root_script};
use fleetbox::{Result, Vm};

use super::{FileSource, GUEST_DIR, GuestFiles, path_text};
use crate::args::start::Runner;
use crate::report;
use crate::share::Share;
use crate::share::scope::INLINE_PROPOSALS;

/// insta proposes each snapshot in a file of its own.
const NEW_SNAPSHOT_SUFFIX: &str = ".snap.new";
/// The flags by which `go test` names a file that the test binary writes, relative to `-test.outputdir`.
const GO_PROFILES: [&str; 7] = [
    "blockprofile",
    "coverprofile",
    "cpuprofile",
    "memprofile",
    "mutexprofile",
    "testlogfile",
    "trace",
];

pub(super) struct Outputs {
    /// Files and directories. A relative path is relative to the working directory, both in the guest and on the host.
    paths: Vec<PathBuf>,
    /// Those of `paths` that the user has named.
    requested: Vec<PathBuf>,
    /// The directories that Go expects to exist.
    go_dirs: Vec<PathBuf>,
}

impl Outputs {
    pub(super) fn from_args(args: &Runner) -> io::Result<Self> {
        let output_dir = std::path::absolute(go_flag(&args.arguments, "outputdir").unwrap_or("."))?;
        let named = GO_PROFILES.iter().filter_map(|flag| go_flag(&args.arguments, flag));
        let profiles: Vec<_> = named.map(|name| output_dir.join(name)).collect();
        let counters = go_flag(&args.arguments, "gocoverdir").map(OsString::from);
        let counters = counters.into_iter().chain(env::var_os("GOCOVERDIR"));
        let counters: Vec<_> = counters.filter_map(|dir| std::path::absolute(dir).ok()).collect();

        let parents = profiles.iter().filter_map(|file| file.parent()).map(Path::to_owned);
        let go_dirs = parents.chain(counters.clone()).collect();
        let requested: Vec<_> = args.collect.iter().map(PathBuf::from).collect();
        let paths = requested.iter().cloned().chain(profiles).chain(counters).collect();
        Ok(Self { paths, requested, go_dirs })
    }

    pub(super) fn directories(&self) -> Vec<PathBuf> {
        self.go_dirs.clone()
    }

    pub(super) async fn collect(&self, vm: &Vm, files: &GuestFiles) -> Result<()> {
        vm.collect_coverage(GUEST_DIR).await?;
        for (number, path) in self.paths.iter().enumerate() {
            let guest = files.dir.join(path);
            // The guest's view of the host's own files must not replace them, since they may have changed.
            let written = match files.source {
                FileSource::Shared(_) => Share::changed_path(vm, &guest).await?,
                FileSource::Copied { .. } => Some(path_text(&guest)),
            };
            let spare = format!("/var/tmp/fleetbox-collected-{number}");
            let is_copied = match written {
                Some(written) => copy_out(vm, written, spare, path).await?,
                None => false,
            };
            // This is no error, because all programs of a suite get the same options.
            if !is_copied && self.requested.contains(path) {
                let path = path.display();
                report::warning(&format!("not collecting {path}: the program has not written it"));
            }
        }
        Ok(())
    }
}

/// The value of `-test.NAME=VALUE`, which is the form that `go test` passes.
fn go_flag<'a>(arguments: &'a [OsString], name: &str) -> Option<&'a str> {
    let prefix = format!("-test.{name}=");
    let mut values = arguments.iter().filter_map(|word| word.to_str()?.strip_prefix(&prefix));
    values.next_back().filter(|value| !value.is_empty())
}

/// Returns whether `guest` exists. If the login user cannot read all of it, it is first copied to `spare`.
async fn copy_out(vm: &Vm, guest: String, spare: String, path: &Path) -> Result<bool> {
    let said = guest_script(vm, COLLECT_FILE).args([&guest, &spare]).run().await?.stdout_text();
    if said.is_empty() {
        return Ok(false);
    }
    let mut guest = if said.starts_with("copied") { spare } else { guest };
    if said.ends_with("directory") {
        guest.push_str("/.");
    }
    let host = std::path::absolute(path)?;
    fs::create_dir_all(host.parent().unwrap_or(&host))?;
    for link in vm.copy_from(&guest, host).await?.left_out {
        let path = path.display();
        report::warning(&format!("skipped the link {}: it points outside {path}", link.path));
    }
    Ok(true)
}

/// Moves insta's new snapshots from a guest directory that holds only new files, to the same places below `host`.
pub(super) async fn collect_insta_snapshots(vm: &Vm, guest: &Path, host: &Path) -> Result<()> {
    let updates = env::var("INSTA_UPDATE")
        .is_ok_and(|how| ["always", "1", "force", "unseen"].contains(&&*how));
    let endings: Vec<_> =
        updates.then_some(".snap").into_iter().chain([NEW_SNAPSHOT_SUFFIX]).collect();
    // Most tests propose nothing, and this one command then saves the others.
    let mut search = root_script(vm, fleetbox::__private::FIND_PROPOSALS);
    if search.arg(guest).run().await?.stdout.is_empty() {
        return Ok(());
    }
    let guest = path_text(guest);
    vm.collect_files(&guest, &endings, host).await?;
    // Other tests add their lines to the same files.
    let stage = as_invoking(tempfile::tempdir)??;
    for staged in vm.collect_files(&guest, &[INLINE_PROPOSALS], &stage).await? {
        let file = staged.strip_prefix(&stage).map_err(io::Error::other)?;
        match as_invoking(|| append_below(host, file))? {
            Ok(mut file) => file.write_all(&fs::read(&staged)?)?,
            Err(e) => report::warning(&format!("skipped {}: {e}", file.display())),
        }
    }
    Ok(())
}
