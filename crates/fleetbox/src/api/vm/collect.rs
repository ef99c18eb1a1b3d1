//! Moves files that programs have written in a guest, such as coverage profiles and test reports, to the host.
//!
//! The guest lists the matching files, and sends them one at a time. It is untrusted, so their number and total size
//! are limited, each name is validated, and no symlink below the destination is followed.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, Mode, OFlags};

use super::Vm;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::{nofollow, random, user};

/// The time limit for all commands of one collection together.
const COLLECT_TIMEOUT: Duration = Duration::from_mins(10);
const FILES_MAX: usize = 1000;
const TOTAL_BYTES_MAX: u64 = 1 << 30;
const LISTING_BYTES_MAX: u64 = 1 << 20;
/// The magic number that begins the raw coverage profile of a 64-bit program (LLVM's `InstrProfData.inc`).
const PROFILE_MAGIC: &[u8] = b"\x81rforpl\xff";

impl Vm {
    /// Moves coverage profiles (`*.profraw`) from an absolute guest directory to the host, where `cargo llvm-cov`
    /// merges them with the host's profiles. Returns their new paths.
    ///
    /// A program writes its profile on exit, to its working directory unless `LLVM_PROFILE_FILE` says otherwise. This
    /// method does nothing if that variable is unset in the calling process, so tests can call it unconditionally.
    ///
    /// # Errors
    /// Same as [`Vm::collect_files`]. Also returns [`ErrorKind::Copy`] if a file is not a coverage profile.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.ssh("cd /var/tmp && /opt/tool --check").await?;
    /// vm.collect_coverage("/var/tmp").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn collect_coverage(&self, guest: &str) -> Result<Vec<PathBuf>> {
        let Some(pattern) = env::path(env::LLVM_PROFILE_FILE) else { return Ok(Vec::new()) };
        // The variable is a file name pattern with `%` placeholders. The tool that merges the profiles may only look
        // for names that begin like the pattern, so the guest's profiles get the same prefix.
        let file_pattern = pattern.file_name().unwrap_or_default().to_string_lossy();
        let prefix = file_pattern.split('%').next().unwrap_or_default();
        let choose_destination = |name: &str, content: &[u8]| {
            if !content.starts_with(PROFILE_MAGIC) {
                return Err(rejected(format!("the guest's {name:?} is not a coverage profile")));
            }
            // Profiles from different guests can have the same name, so each gets a random one.
            Ok(format!("{prefix}guest-{}.profraw", random::hex::<8>()?))
        };

        let host = pattern.parent().unwrap_or(&pattern);
        self.collect(guest, &[".profraw"], host, choose_destination)
            .await
            .map_err(|e| self.label_error(e))
    }

    /// Moves regular files whose names end in one of `endings` from an absolute guest directory to the same relative
    /// paths under `host`. Returns their new paths.
    ///
    /// Existing files are replaced and missing directories are created. Empty files, hidden directories and other file
    /// systems are skipped. A hostile guest cannot use this to write anything else.
    ///
    /// # Errors
    /// - [`ErrorKind::Copy`] if the guest lists an unexpected file, or more than 1,000 files.
    /// - [`ErrorKind::CommandFailed`] if the directory does not exist or the guest sends more than 1 GiB.
    /// - [`ErrorKind::TimedOut`] after ten minutes.
    ///
    /// Files transferred before the error are kept.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.collect_files("/srv/app", &[".junit.xml"], "target/reports").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn collect_files(
        &self,
        guest: &str,
        endings: &[&str],
        host: impl AsRef<Path>,
    ) -> Result<Vec<PathBuf>> {
        let host = host.as_ref();
        let choose_destination = |name: &str, _content: &[u8]| {
            // `replace_file` would refuse to follow the link anyway. This check gives the user a clear error.
            if has_symlink_parent(host, name) {
                return Err(rejected(format!(
                    "the guest's {name:?} would be written through a symlink on the host"
                )));
            }
            Ok(name.to_owned())
        };
        self.collect(guest, endings, host, choose_destination)
            .await
            .map_err(|e| self.label_error(e))
    }

    /// Moves the matching files below `guest_dir` to the host, and returns their new paths.
    ///
    /// `choose_destination` gets each file's validated relative path and its content. It returns a path relative to
    /// `host_dir`, or rejects the file.
    async fn collect(
        &self,
        guest_dir: &str,
        endings: &[&str],
        host_dir: &Path,
        choose_destination: impl Fn(&str, &[u8]) -> Result<String>,
    ) -> Result<Vec<PathBuf>> {
        // All commands share one deadline, so each gets the time that remains.
        let began = std::time::Instant::now();
        let guest_command = |program: &str| {
            let mut command = self.command(program);
            command.current_dir(guest_dir).sudo().prefer_agent().for_fleetbox();
            command.timeout(COLLECT_TIMEOUT.saturating_sub(began.elapsed()));
            command
        };

        // List the non-empty regular files with one of the endings, outside hidden directories and other file systems.
        // `-false` begins the alternatives, so that every ending can be added with `-o`.
        let mut find = guest_command("find");
        find.args(". -xdev -type d -name .?* -prune -o -type f -size +0 ( -false".split(' '));
        for ending in endings {
            find.args(["-o", "-name", &format!("*{ending}")]);
        }
        find.args([")", "-print0"]).output_limit_bytes(LISTING_BYTES_MAX);
        let listing = find.run().await?.stdout;
        let names = parse_listing(&listing, endings)?;

        let mut remaining_bytes = TOTAL_BYTES_MAX;
        let mut written = Vec::new();
        for name in &names {
            // With `./`, a name that begins with a dash is not an option.
            let mut cat = guest_command("cat");
            cat.arg(format!("./{name}")).output_limit_bytes(remaining_bytes);
            let content = cat.run().await?.stdout;
            remaining_bytes = remaining_bytes.saturating_sub(content.len() as u64);

            let destination = choose_destination(name, &content)?;
            let path = host_dir.join(&destination);
            // Under sudo, the file is written with the rights of the invoking user.
            user::as_invoking(|| replace_file(host_dir, destination.as_ref(), &content))
                .flatten()
                .map_err(|e| Error::io("write", &path, e))?;
            written.push(path);
        }

        // The guest's files are removed, so that the next collection does not return them again. That waits until all
        // have arrived, so an error loses none of them.
        if !names.is_empty() {
            guest_command("xargs").args(["-0", "rm", "-f"]).stdin_bytes(listing).run().await?;
        }
        Ok(written)
    }
}

/// The error for files that fleetbox refuses to accept from the guest.
fn rejected(message: String) -> Error {
    Error::new(ErrorKind::Copy, message)
        .hint("choose a directory that contains only the program's files")
}

/// Whether any directory between `host_dir` and the file `name` below it is a symlink.
fn has_symlink_parent(host_dir: &Path, name: &str) -> bool {
    // The first ancestor is the file itself, and the last one is the empty path, which stands for `host_dir`.
    let mut parents = Path::new(name).ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty());
    parents.any(|dir| host_dir.join(dir).is_symlink())
}

/// Returns the relative paths in the output of `find -print0`. Fails if any entry is not one that was requested.
fn parse_listing<'a>(listing: &'a [u8], endings: &[&str]) -> Result<Vec<&'a str>> {
    let entries: Vec<_> =
        listing.split(|byte| *byte == 0).filter(|entry| !entry.is_empty()).collect();
    if entries.len() > FILES_MAX {
        return Err(rejected(format!("the guest has more than {FILES_MAX} matching files")));
    }

    let mut names = Vec::new();
    for entry in entries {
        let Some(name) = requested_path(entry, endings) else {
            let escaped = entry.escape_ascii().to_string();
            return Err(rejected(format!(
                "the guest listed an unexpected file: \"{escaped:.200}\""
            )));
        };
        names.push(name);
    }
    Ok(names)
}

/// Returns an entry's path without its leading `./`, or `None` if the entry is not safe to use as a path on the host.
///
/// A hostile guest can print anything instead of `find`'s output, so the conditions on the path are checked again.
fn requested_path<'a>(entry: &'a [u8], endings: &[&str]) -> Option<&'a str> {
    let path = str::from_utf8(entry).ok()?.strip_prefix("./")?;

    // An empty directory name could make the path absolute. A leading dot covers both `..` and hidden directories such
    // as `.git`. The file's own name may begin with a dot.
    let mut dirs = path.rsplit('/').skip(1);
    if dirs.any(|dir| dir.is_empty() || dir.starts_with('.')) {
        return None;
    }
    let has_requested_ending = endings.iter().any(|ending| path.ends_with(ending));
    if !has_requested_ending || path.contains(char::is_control) {
        return None;
    }
    Some(path)
}

/// Atomically creates or replaces `file`, a relative path below `host_dir`, and creates any missing directories.
///
/// A guest that has this directory mounted can create a symlink there at any moment. So the parent directory is opened
/// without following links, and all later calls are relative to that descriptor. The final rename replaces a link at
/// `file` itself, rather than writing through it.
fn replace_file(host_dir: &Path, file: &Path, content: &[u8]) -> io::Result<()> {
    // Joining turns an empty path into the current directory, and leaves an absolute path as it is.
    let host_dir = Path::new(".").join(host_dir);
    std::fs::DirBuilder::new().recursive(true).create(&host_dir)?;
    // `true` creates the missing directories below `host_dir`.
    let (dir, name) = nofollow::parent_below(&host_dir, file, true)?;

    let temp_name = format!(".fleetbox-{}", random::hex::<8>().map_err(io::Error::other)?);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let temp_fd = rustix::fs::openat(&dir, &temp_name, flags, Mode::from_raw_mode(0o666))?;

    let mut outcome = std::fs::File::from(temp_fd).write_all(content);
    if outcome.is_ok() {
        outcome = rustix::fs::renameat(&dir, &temp_name, &dir, name).map_err(io::Error::from);
    }
    if outcome.is_err() {
        // The original error is more useful than a failure to clean up.
        let _ = rustix::fs::unlinkat(&dir, &temp_name, AtFlags::empty());
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_link_that_a_guest_has_made_is_followed() {
        let host_dir = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let host = host_dir.path();
        let secret = outside.path().join("secret");
        std::fs::write(&secret, "mine").unwrap();
        std::os::unix::fs::symlink(outside.path(), host.join("dir")).unwrap();
        std::os::unix::fs::symlink(&secret, host.join("file")).unwrap();
        for name in ["file", "dir/secret", "dir/new"] {
            assert!(nofollow::append_below(host, name.as_ref()).is_err(), "{name}");
        }
        assert!(replace_file(host, "dir/secret".as_ref(), b"theirs").is_err());
        for name in ["file", "new/below/file"] {
            replace_file(host, name.as_ref(), b"a").unwrap();
            nofollow::append_below(host, name.as_ref()).unwrap().write_all(b"b").unwrap();
            assert_eq!(std::fs::read(host.join(name)).unwrap(), b"ab");
        }
        assert_eq!(std::fs::read(&secret).unwrap(), b"mine");
        assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_guest_names_only_files_that_were_asked_for() {
        assert_eq!(
            parse_listing(b"./a.snap\0./b/.c.snap\0", &[".snap"]).unwrap(),
            ["a.snap", "b/.c.snap"]
        );
        let many = "./a.snap\0".repeat(FILES_MAX + 1);
        for hostile in [
            "/a.snap",
            ".//a.snap",
            "./../a.snap",
            "./.git/a.snap",
            "./build.rs",
            "./\x1b.snap",
            &many,
        ] {
            assert_eq!(
                parse_listing(hostile.as_bytes(), &[".snap"]).unwrap_err().kind(),
                ErrorKind::Copy
            );
        }
    }
}
