//! Owns bringing back files that programs have written in a guest, such as coverage profiles. It must not trust their
//! names, sizes or number.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, Mode, OFlags};

use super::Vm;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::{nofollow, random, user};

/// How long the files of a program may take to come back from a guest.
const COLLECT_TIMEOUT: Duration = Duration::from_mins(10);
const FILES_MAX: usize = 1000;
const TOTAL_BYTES_MAX: u64 = 1 << 30;
const LISTING_BYTES_MAX: u64 = 1 << 20;
/// The beginning of a raw profile of a 64-bit program (LLVM's `InstrProfData.inc`).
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
        // The tool that merges may look for the pattern's beginning.
        let name = pattern.file_name().unwrap_or_default().to_string_lossy();
        let beginning = name.split('%').next().unwrap_or_default();
        let place = |name: &str, content: &[u8]| {
            if !content.starts_with(PROFILE_MAGIC) {
                return Err(rejected(format!("the guest's {name:?} is not a coverage profile")));
            }
            Ok(format!("{beginning}guest-{}.profraw", random::hex::<8>()?))
        };
        let host = pattern.parent().unwrap_or(&pattern);
        self.collect(guest, &[".profraw"], host, place).await.map_err(|e| self.mine(e))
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
        let place = |name: &str, _: &[u8]| {
            let mut dirs =
                Path::new(name).ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty());
            if dirs.any(|dir| host.join(dir).is_symlink()) {
                return Err(rejected(format!(
                    "the guest's {name:?} would be written through a symlink on the host"
                )));
            }
            Ok(name.to_owned())
        };
        self.collect(guest, endings, host, place).await.map_err(|e| self.mine(e))
    }

    /// Moves each file to the path below `host` that `place` gives for its checked name and its content.
    async fn collect(
        &self,
        dir: &str,
        endings: &[&str],
        host: &Path,
        place: impl Fn(&str, &[u8]) -> Result<String>,
    ) -> Result<Vec<PathBuf>> {
        let began = std::time::Instant::now();
        let in_dir = |program: &str| {
            let mut command = self.command(program);
            command
                .current_dir(dir)
                .sudo()
                .prefer_agent()
                .for_fleetbox()
                .timeout(COLLECT_TIMEOUT.saturating_sub(began.elapsed()));
            command
        };
        let mut find = in_dir("find");
        find.args(". -xdev -type d -name .?* -prune -o -type f -size +0 ( -false".split(' '));
        for ending in endings {
            find.args(["-o", "-name", &format!("*{ending}")]);
        }
        let found = find.args([")", "-print0"]).output_limit_bytes(LISTING_BYTES_MAX).run().await?;
        let (names, mut left_bytes, mut written) =
            (parse_listing(&found.stdout, endings)?, TOTAL_BYTES_MAX, Vec::new());
        for name in &names {
            let content = in_dir("cat")
                .arg(format!("./{name}"))
                .output_limit_bytes(left_bytes)
                .run()
                .await?
                .stdout;
            left_bytes = left_bytes.saturating_sub(content.len() as u64);
            let file = place(name, &content)?;
            let path = host.join(&file);
            user::as_invoking(|| replace_file(host, file.as_ref(), &content))
                .flatten()
                .map_err(|e| Error::io("write", &path, e))?;
            written.push(path);
        }
        if !names.is_empty() {
            in_dir("xargs").args(["-0", "rm", "-f"]).stdin_bytes(found.stdout).run().await?;
        }
        Ok(written)
    }
}

fn rejected(message: String) -> Error {
    Error::new(ErrorKind::Copy, message)
        .hint("choose a directory that contains only the program's files")
}

/// The relative paths in the output of `find -print0`.
fn parse_listing<'a>(found: &'a [u8], endings: &[&str]) -> Result<Vec<&'a str>> {
    let plain = |name: &'a [u8]| {
        let name = str::from_utf8(name).ok()?.strip_prefix("./")?;
        let is_below = name.rsplit('/').skip(1).all(|dir| !dir.is_empty() && !dir.starts_with('.'));
        let is_asked = endings.iter().any(|ending| name.ends_with(ending));
        (is_below && is_asked && !name.contains(char::is_control)).then_some(name)
    };
    let names: Vec<_> = found.split(|byte| *byte == 0).filter(|name| !name.is_empty()).collect();
    if names.len() > FILES_MAX {
        return Err(rejected(format!("the guest has more than {FILES_MAX} matching files")));
    }
    let odd = |name: &[u8]| {
        rejected(format!(
            "the guest listed an unexpected file: \"{:.200}\"",
            name.escape_ascii().to_string()
        ))
    };
    names.into_iter().map(|name| plain(name).ok_or_else(|| odd(name))).collect()
}

/// Replaces a file below `host` as a whole.
fn replace_file(host: &Path, file: &Path, content: &[u8]) -> io::Result<()> {
    // The dot stands for an empty path.
    let host = Path::new(".").join(host);
    std::fs::DirBuilder::new().recursive(true).create(&host)?;
    let (dir, name) = nofollow::parent_below(&host, file, true)?;
    let unfinished = format!(".fleetbox-{}", random::hex::<8>().map_err(io::Error::other)?);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let made = rustix::fs::openat(&dir, &unfinished, flags, Mode::from_raw_mode(0o666))?;
    let written = std::fs::File::from(made).write_all(content);
    written.and_then(|()| Ok(rustix::fs::renameat(&dir, &unfinished, &dir, name)?)).inspect_err(
        |_| {
            // The error that is returned tells more than this one would.
            let _ = rustix::fs::unlinkat(&dir, &unfinished, AtFlags::empty());
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_link_that_a_guest_has_made_is_followed() {
        let (host, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (host, secret) = (host.path(), outside.path().join("secret"));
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
