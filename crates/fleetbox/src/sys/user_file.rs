//! Owns reading a small file that a user names: user data, a recipe, a fault plan. Under sudo it is read with the rights
//! of the invoking user.

use std::io::Read;
use std::path::Path;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text;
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
        self.decoded(&self.bytes()?)
    }

    fn bytes(self) -> Result<Vec<u8>> {
        let (mut bytes, limit) = (Vec::new(), self.bytes_max as u64 + 1);
        // A socket, or a pipe of another user, cannot be opened again by its path.
        let read = if self.path == Path::new("/dev/stdin") {
            std::io::stdin().take(limit).read_to_end(&mut bytes)
        } else {
            user::open_as_invoking(self.path)
                .and_then(|file| file.take(limit).read_to_end(&mut bytes))
        };
        read.map_err(|e| self.unreadable("check the path").source(e))?;
        if bytes.len() > self.bytes_max {
            let why = format!("it is too large: the limit is {} KiB", self.bytes_max >> 10);
            return Err(self.unreadable("check the path, or make the file shorter").because(&why));
        }
        Ok(bytes)
    }

    fn decoded(self, bytes: &[u8]) -> Result<String> {
        let wrong = |line| {
            self.unreadable("save it as UTF-8").because(&format!("line {line} is not UTF-8"))
        };
        text::decoded(bytes).map_err(wrong)
    }

    fn unreadable(self, hint: &str) -> Error {
        Error::new(ErrorKind::InvalidPath, format!("cannot read {}", self.name())).hint(hint)
    }
}

/// Reads and checks a file for [`VmBuilder::user_data`](crate::VmBuilder::user_data) or
/// [`vendor_data`](crate::VmBuilder::vendor_data). It may be packed with gzip, and in UTF-16.
///
/// # Errors
/// [`ErrorKind::InvalidPath`] if the file cannot be read or has more than 256 KiB; [`ErrorKind::InvalidSpec`] if it is no valid
/// user data. Both name the file.
///
/// ```no_run
/// let vm = fleetbox::Vm::builder("web").user_data(fleetbox::read_user_data("user-data.gz")?);
/// # Ok::<(), fleetbox::Error>(())
/// ```
pub fn read_user_data(path: impl AsRef<Path>) -> Result<String> {
    let file = UserFile { path: path.as_ref(), what: "user data", bytes_max: user_data::BYTES_MAX };
    let named = |e: Error| e.within(format!("cannot use {}", file.name()));
    let text = file.decoded(&user_data::unpacked(file.bytes()?).map_err(named)?)?;
    UserData { parts: vec![text.clone()], ..UserData::default() }.read().map_err(named)?;
    Ok(text)
}
