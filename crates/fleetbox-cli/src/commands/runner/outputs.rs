//! Brings back the files that the program has written for the host. Anything else stays in the guest.
//!
//! These are LLVM's coverage profiles, the profiles that `go test` asks for, the paths of `--collect`, and the new
//! snapshots of insta. insta is a Rust library that compares values with stored *snapshots*, and writes the new value
//! to a file for review if they differ. Those snapshots have nothing to do with VM snapshots.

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

/// insta writes each proposed snapshot to a file with this suffix.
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

/// The files to bring back, apart from LLVM's profiles and insta's snapshots, which are searched for.
pub(super) struct Outputs {
    /// Files and directories. A relative path is relative to the working directory, both in the guest and on the host.
    paths: Vec<PathBuf>,
    /// The subset of `paths` that came from `--collect`.
    requested: Vec<PathBuf>,
    /// The directories that Go expects to exist.
    go_dirs: Vec<PathBuf>,
}

impl Outputs {
    pub(super) fn from_args(args: &Runner) -> io::Result<Self> {
        let requested: Vec<_> = args.collect.iter().map(PathBuf::from).collect();
        let mut paths = requested.clone();
        let mut go_dirs = Vec::new();

        // Each of Go's profiles is a single file.
        let output_dir = std::path::absolute(go_flag(&args.arguments, "outputdir").unwrap_or("."))?;
        for name in GO_PROFILES.iter().filter_map(|flag| go_flag(&args.arguments, flag)) {
            let profile = output_dir.join(name);
            go_dirs.extend(profile.parent().map(Path::to_owned));
            paths.push(profile);
        }

        // Go's coverage counters fill a whole directory, which a flag or a variable names.
        let from_flag = go_flag(&args.arguments, "gocoverdir").map(OsString::from);
        for dir in [from_flag, env::var_os("GOCOVERDIR")].into_iter().flatten() {
            if let Ok(dir) = std::path::absolute(dir) {
                go_dirs.push(dir.clone());
                paths.push(dir);
            }
        }
        Ok(Self { paths, requested, go_dirs })
    }

    /// The directories to create in the guest before the program runs.
    pub(super) fn directories(&self) -> Vec<PathBuf> {
        self.go_dirs.clone()
    }

    pub(super) async fn collect(&self, vm: &Vm, files: &GuestFiles) -> Result<()> {
        vm.collect_coverage(GUEST_DIR).await?;
        for (number, path) in self.paths.iter().enumerate() {
            let guest = files.dir.join(path);
            // In a shared directory, take only what the guest has written. It also sees the host's own files there, and
            // copying those back could undo a change that was made on the host in the meantime.
            let written = match files.source {
                FileSource::Shared(_) => Share::changed_path(vm, &guest).await?,
                FileSource::Copied { .. } => Some(path_text(&guest)),
            };
            let spare = format!("/var/tmp/fleetbox-collected-{number}");
            let is_copied = match written {
                Some(written) => copy_out(vm, written, spare, path).await?,
                None => false,
            };
            // This is only a warning, because all programs of a suite get the same options, but few may write the file.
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

/// Copies the guest's file or directory to the host's `path`. Returns `false` if it does not exist.
async fn copy_out(vm: &Vm, guest: String, spare: String, path: &Path) -> Result<bool> {
    // The script prints `file` or `directory`, or nothing if the path is missing. If the login user cannot read all of
    // it, as after `--sudo`, the script first makes a readable copy at `spare`, and prints `copied`.
    let answer = guest_script(vm, COLLECT_FILE).args([&guest, &spare]).run().await?.stdout_text();
    if answer.is_empty() {
        return Ok(false);
    }
    let mut source = if answer.starts_with("copied") { spare } else { guest };
    if answer.ends_with("directory") {
        // As with cp, this copies the directory's contents, even if the destination exists.
        source.push_str("/.");
    }

    let host = std::path::absolute(path)?;
    fs::create_dir_all(host.parent().unwrap_or(&host))?;
    for link in vm.copy_from(&source, host).await?.left_out {
        let path = path.display();
        report::warning(&format!("skipped the link {}: it points outside {path}", link.path));
    }
    Ok(true)
}

/// Copies insta's new snapshots from the directory `guest` to the same relative paths below `host`. That guest
/// directory must contain only files that the program has written.
pub(super) async fn collect_insta_snapshots(vm: &Vm, guest: &Path, host: &Path) -> Result<()> {
    // In these modes, insta updates the accepted `.snap` files directly.
    let updates_in_place = env::var("INSTA_UPDATE")
        .is_ok_and(|mode| ["always", "1", "force", "unseen"].contains(&mode.as_str()));
    let mut suffixes = Vec::new();
    if updates_in_place {
        suffixes.push(".snap");
    }
    suffixes.push(NEW_SNAPSHOT_SUFFIX);

    // Most tests write no snapshots. One quick search then saves the commands below.
    let mut search = root_script(vm, fleetbox::__private::FIND_PROPOSALS);
    if search.arg(guest).run().await?.stdout.is_empty() {
        return Ok(());
    }
    let guest = path_text(guest);
    vm.collect_files(&guest, &suffixes, host).await?;

    // Changes to inline snapshots are lines in one file for each source file, to which other tests add their lines too.
    // So append ours to the host's file instead of replacing it. That takes a detour through a temporary directory,
    // because `collect_files` would replace the file. Under sudo, `as_invoking` uses only the rights of the user who
    // ran it. The guest chooses the file's name, so `append_below` follows no links.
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
