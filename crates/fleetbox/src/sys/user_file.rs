//! Handles host files whose paths come from the user. [`UserFile`] reads a small input file with a size limit and
//! helpful errors. [`check_links`] refuses paths that a guest may have redirected with a symbolic link.

use std::io::Read;
use std::path::{Path, PathBuf};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text;
use crate::model::disk::DiskSource;
use crate::model::spec::VmSpec;
use crate::model::user_data::{self, UserData};
use crate::sys::user;

/// A text file to read, which may also be a pipe.
#[derive(Clone, Copy)]
pub(crate) struct UserFile<'a> {
    pub path: &'a Path,
    /// What error messages call the file, such as "fault plan".
    pub what: &'a str,
    pub bytes_max: usize,
}

impl UserFile<'_> {
    /// Describes the file for messages, such as "the fault plan lag.plan".
    pub(crate) fn name(self) -> String {
        format!("the {} {}", self.what, self.path.display())
    }

    pub(crate) fn text(self) -> Result<String> {
        self.decode(&self.read_bytes()?)
    }

    fn read_bytes(self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        // One extra byte reveals an oversized file without reading all of it.
        let limit = self.bytes_max as u64 + 1;
        // Standard input cannot be reopened by its path if it is a socket, or a pipe of another user.
        let read = if self.path == Path::new("/dev/stdin") {
            std::io::stdin().take(limit).read_to_end(&mut bytes)
        } else {
            user::open_as_invoking(self.path)
                .and_then(|file| file.take(limit).read_to_end(&mut bytes))
        };
        read.map_err(|e| self.read_error("check the path").source(e))?;

        if bytes.len() > self.bytes_max {
            let reason = format!("it is too large: the limit is {} KiB", self.bytes_max >> 10);
            return Err(self.read_error("check the path, or use a smaller file").because(&reason));
        }
        Ok(bytes)
    }

    fn decode(self, bytes: &[u8]) -> Result<String> {
        let not_utf8 = |line| {
            self.read_error("save it as UTF-8").because(&format!("line {line} is not UTF-8"))
        };
        text::decoded(bytes).map_err(not_utf8)
    }

    fn read_error(self, hint: &str) -> Error {
        Error::new(ErrorKind::InvalidPath, format!("cannot read {}", self.name())).hint(hint)
    }
}

/// Reads and validates a file for [`VmBuilder::user_data`](crate::VmBuilder::user_data) or
/// [`vendor_data`](crate::VmBuilder::vendor_data). Gzip-compressed and UTF-16 files are also accepted.
///
/// # Errors
/// Returns [`ErrorKind::InvalidPath`] if the file cannot be read or is larger than 256 KiB, or
/// [`ErrorKind::InvalidSpec`] if it is not valid user data. Both errors include the file's path.
///
/// ```no_run
/// let vm = fleetbox::Vm::builder("web").user_data(fleetbox::read_user_data("user-data.gz")?);
/// # Ok::<(), fleetbox::Error>(())
/// ```
pub fn read_user_data(path: impl AsRef<Path>) -> Result<String> {
    let file = UserFile { path: path.as_ref(), what: "user data", bytes_max: user_data::BYTES_MAX };
    let with_file_name = |e: Error| e.within(format!("cannot use {}", file.name()));
    let bytes = user_data::unpacked(file.read_bytes()?).map_err(with_file_name)?;
    let text = file.decode(&bytes)?;
    // Parse the text only to validate it, while an error can still name the file.
    UserData { parts: vec![text.clone()], ..UserData::default() }.read().map_err(with_file_name)?;
    Ok(text)
}

/// The longest chain of links that is followed.
const LINKS_MAX: u8 = 8;

/// Fails if any host path in `spec` leaves a writable mount through a symbolic link.
///
/// A guest can create links in a writable mount. If the spec names a path inside that mount, the guest could replace it
/// with a link to any of the caller's files, and would be given that file at the next start.
pub(crate) fn check_links(spec: &VmSpec) -> Result<()> {
    let disks = spec.disks.iter().filter_map(|disk| match &disk.source {
        DiskSource::File(path) => Some(path),
        _ => None,
    });
    let fixtures = spec.fixtures.iter().map(|fixture| &fixture.host);
    let mounts = spec.mounts.iter().map(|mount| &mount.host);
    let host_paths: Vec<_> =
        spec.kernel.files().chain(disks).chain(fixtures).chain(mounts).collect();

    let writable = spec.mounts.iter().filter(|mount| !mount.read_only);
    for mount in writable.filter_map(|mount| mount.host.canonicalize().ok()) {
        if let Some(link) =
            host_paths.iter().find_map(|path| find_escaping_link(path, &mount, LINKS_MAX))
        {
            let message = format!(
                "the link {} points outside the writable mount {}",
                link.display(),
                mount.display()
            );
            return Err(Error::new(ErrorKind::InvalidPath, message).hint(
                "a guest may have created the link; remove it, or specify its target directly",
            ));
        }
    }
    Ok(())
}

/// Returns a link on `path` that lies inside `dir` but resolves to something outside it. Links that lie outside `dir`
/// are followed, up to `links_left` in a row, because they may lead into it.
fn find_escaping_link(path: &Path, dir: &Path, links_left: u8) -> Option<PathBuf> {
    let is_inside = |path: &Path| path.canonicalize().is_ok_and(|real| real.starts_with(dir));
    // A link in any component redirects the whole path, so the last component is not enough.
    for ancestor in path.ancestors() {
        // Strip any trailing slash, with which the path of a link would refer to the link's target.
        let link = ancestor.components().as_path();
        let Ok(target) = link.read_link() else { continue };
        let Some(parent) = link.parent() else { continue };

        // The guest may have created a link inside the mount, so it must stay inside. A link elsewhere is the user's
        // own and may point anywhere, but its target may pass through a link of the guest's.
        if is_inside(parent) {
            if !is_inside(link) {
                return Some(link.to_owned());
            }
        } else if links_left > 0
            && let Some(escaping) = find_escaping_link(&parent.join(target), dir, links_left - 1)
        {
            return Some(escaping);
        }
    }
    None
}
