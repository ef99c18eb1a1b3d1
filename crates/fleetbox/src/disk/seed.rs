//! Reads fleetbox's own settings, such as the SSH host key, back from a VM's cloud-init seed.
//!
//! The seed is a FAT file system with a file `user-data`. fleetbox's cloud-config in it is one header line followed by
//! JSON. It is either the whole file, or one part of a MIME message that also contains the caller's user data. A *lean*
//! VM, which boots without systemd and cloud-init, has a shell script in place of the file system. The engine writes
//! both forms, in `engine::prepare::seed`.
//!
//! A VM's record has only the public host key, so reverting a VM to a snapshot takes the private one from here.

use std::io::{self, Read};
use std::path::Path;

use serde_json::Value;

use crate::base::error::{Error, ErrorKind, Result};
use crate::model::user_data::mime::MimeEntity;

/// The file name of the MIME part that contains fleetbox's own cloud-config.
pub(crate) const OWN_PART: &str = "fleetbox";

pub(crate) const USER_DATA: &str = "user-data";

/// A lean seed starts with this comment. The rest of the line is the cloud-config as JSON.
pub(crate) const LEAN_HEAD: &str = "# lean ";

/// Reads fleetbox's own cloud-config from the seed at `path`.
pub(crate) fn read_user_data(path: &Path) -> io::Result<Value> {
    let seed = std::fs::read(path)?;
    if let Some(rest) = seed.strip_prefix(LEAN_HEAD.as_bytes()) {
        let first_line = rest.split(|byte| *byte == b'\n').next().unwrap_or(rest);
        return Ok(serde_json::from_slice(first_line)?);
    }

    let volume = fatfs::FileSystem::new(io::Cursor::new(seed), fatfs::FsOptions::new())?;
    let mut text = String::new();
    volume.root_dir().open_file(USER_DATA)?.read_to_string(&mut text)?;
    let parts = MimeEntity::of(&text).parts().unwrap_or_default();
    // fleetbox's part follows the caller's, so searching from the end passes over a caller's part with the same name.
    if let Some(own) = parts.iter().rfind(|part| part.filename() == Some(OWN_PART)) {
        text = String::from_utf8_lossy(&own.content().map_err(io::Error::other)?).into_owned();
    }

    let config = parse_after_header(&text)?;
    // Release 0d87953 wrote a cloud-config archive instead, which is a list of parts with fleetbox's own first.
    if let Some(first_part) = config[0]["content"].as_str() {
        return parse_after_header(first_part);
    }
    Ok(config)
}

/// Parses the JSON that follows a header line such as `#cloud-config`.
fn parse_after_header(text: &str) -> io::Result<Value> {
    let json = text.split_once('\n').map_or("", |(_, json)| json);
    Ok(serde_json::from_str(json)?)
}

/// Reads the guest's private SSH host key from the seed at `path`.
pub(crate) fn host_key_private_openssh(path: &Path) -> Result<String> {
    let config = read_user_data(path).map_err(|e| Error::io("read the seed", path, e))?;
    host_key_private(&config).ok_or_else(|| {
        let message = format!("the seed {} contains no host key", path.display());
        Error::new(ErrorKind::StateRoot, message)
    })
}

/// Finds the private SSH host key in a cloud-config. Its name depends on its type, as in `ed25519_private`.
pub(crate) fn host_key_private(config: &Value) -> Option<String> {
    let keys = config["ssh_keys"].as_object()?;
    let (_, key) = keys.iter().find(|(name, _)| name.ends_with("_private"))?;
    key.as_str().map(str::to_owned)
}
