//! Owns reading back what fleetbox has written into a seed of cloud-init.

use std::io::Read;
use std::path::Path;

use serde_json::Value;

use crate::base::error::{Error, ErrorKind, Result};
use crate::model::user_data::mime::MimeEntity;

/// The file name of the part that has all of fleetbox's own cloud-config.
pub(crate) const OWN_PART: &str = "fleetbox";

pub(crate) const USER_DATA: &str = "user-data";

/// The seed of a lean VM is a script. The rest of this first line is its user data.
pub(crate) const LEAN_HEAD: &str = "# lean ";

/// Reads fleetbox's own user data from a guest's seed.
pub(crate) fn read_user_data(path: &Path) -> std::io::Result<Value> {
    let seed = std::fs::read(path)?;
    if let Some(rest) = seed.strip_prefix(LEAN_HEAD.as_bytes()) {
        return Ok(serde_json::from_slice(
            rest.split(|byte| *byte == b'\n').next().unwrap_or(rest),
        )?);
    }
    let volume = fatfs::FileSystem::new(std::io::Cursor::new(seed), fatfs::FsOptions::new())?;
    let mut text = String::new();
    volume.root_dir().open_file(USER_DATA)?.read_to_string(&mut text)?;
    let parts = MimeEntity::of(&text).parts().unwrap_or_default();
    if let Some(own) = parts.iter().rfind(|part| part.filename() == Some(OWN_PART)) {
        text = String::from_utf8_lossy(&own.content().map_err(std::io::Error::other)?).into_owned();
    }
    let read =
        |text: &str| serde_json::from_str(text.split_once('\n').map_or("", |(_, json)| json));
    let whole: Value = read(&text)?;
    // Release 0d87953 wrote an archive, whose first part is fleetbox's own.
    let first = whole[0]["content"].as_str().map(read);
    Ok(first.transpose()?.unwrap_or(whole))
}

/// Reads the guest's private host key from its seed.
pub(crate) fn host_key_private_openssh(path: &Path) -> Result<String> {
    let config = read_user_data(path).map_err(|e| Error::io("read the seed", path, e))?;
    host_key_private(&config).ok_or_else(|| {
        let message = format!("the seed {} contains no host key", path.display());
        Error::new(ErrorKind::StateRoot, message)
    })
}

/// The guest's private host key in its user data.
pub(crate) fn host_key_private(config: &Value) -> Option<String> {
    let keys = config["ssh_keys"].as_object()?;
    let (_, key) = keys.iter().find(|(name, _)| name.ends_with("_private"))?;
    key.as_str().map(str::to_owned)
}
