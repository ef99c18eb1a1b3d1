//! Owns the files that a user names: reading a small one within a limit, and refusing links that a guest may have made.

use std::io::Read;
use std::path::{Path, PathBuf};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text;
use crate::model::disk::DiskSource;
use crate::model::spec::VmSpec;
use crate::model::user_data::{self, UserData};
use crate::sys::user;

/// A file, which may be a pipe, and what it should be.
#[derive(Clone, Copy)]
pub(crate) struct UserFile<'a> {
    pub path: &'a Path,
    /// Its kind in messages, such as "fault plan".
    pub what: &'a str,
    pub bytes_max: usize,
}

impl UserFile<'_> {
    pub(crate) fn name(self) -> String {
        format!("the {} {}", self.what, self.path.display())
    }

    pub(crate) fn text(self) -> Result<String> {
        self.decode(&self.read_bytes()?)
    }

    fn read_bytes(self) -> Result<Vec<u8>> {
        let (mut bytes, limit) = (Vec::new(), self.bytes_max as u64 + 1);
        // A socket, or a pipe of another user, cannot be opened again by its path.
        let read = if self.path == Path::new("/dev/stdin") {
            std::io::stdin().take(limit).read_to_end(&mut bytes)
        } else {
            user::open_as_invoking(self.path)
                .and_then(|file| file.take(limit).read_to_end(&mut bytes))
        };
        read.map_err(|e| self.read_error("check the path").source(e))?;
        if bytes.len() > self.bytes_max {
            let why = format!("it is too large: the limit is {} KiB", self.bytes_max >> 10);
            return Err(self.read_error("check the path, or use a smaller file").because(&why));
        }
        Ok(bytes)
    }

    fn decode(self, bytes: &[u8]) -> Result<String> {
        let wrong = |line| {
            self.read_error("save it as UTF-8").because(&format!("line {line} is not UTF-8"))
        };
        text::decoded(bytes).map_err(wrong)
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
    let named = |e: Error| e.within(format!("cannot use {}", file.name()));
    let text = file.decode(&user_data::unpacked(file.read_bytes()?).map_err(named)?)?;
    UserData { parts: vec![text.clone()], ..UserData::default() }.read().map_err(named)?;
    Ok(text)
}

/// The longest chain of links that is followed.
const LINKS_MAX: u8 = 8;

/// Refuses a path that leaves a writable mount by a link. A guest may have made the link, to get any file of the caller
/// at the next start.
pub(crate) fn check_links(spec: &VmSpec) -> Result<()> {
    let disks = spec.disks.iter().filter_map(|disk| match &disk.source {
        DiskSource::File(path) => Some(path),
        _ => None,
    });
    let fixtures = spec.fixtures.iter().map(|fixture| &fixture.host);
    let mounts = spec.mounts.iter().map(|mount| &mount.host);
    let named: Vec<_> = spec.kernel.files().chain(disks).chain(fixtures).chain(mounts).collect();
    let writable = spec.mounts.iter().filter(|mount| !mount.read_only);
    for mount in writable.filter_map(|mount| mount.host.canonicalize().ok()) {
        if let Some(link) =
            named.iter().find_map(|path| find_escaping_link(path, &mount, LINKS_MAX))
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

/// The link by which a path leaves a directory. The path may enter it by so many links.
fn find_escaping_link(path: &Path, dir: &Path, links: u8) -> Option<PathBuf> {
    let is_inside = |path: &Path| path.canonicalize().is_ok_and(|real| real.starts_with(dir));
    // With a slash at its end the path of a link would name its target.
    path.ancestors().map(|step| step.components().as_path()).find_map(|step| {
        let (text, parent) = (step.read_link().ok()?, step.parent()?);
        if is_inside(parent) {
            return (!is_inside(step)).then(|| step.to_owned());
        }
        find_escaping_link(&parent.join(text), dir, links.checked_sub(1)?)
    })
}
