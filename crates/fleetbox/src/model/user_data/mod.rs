//! Owns what a caller adds to a guest's seed, and its checks. It must not know the seed's own content.

pub(crate) mod mime;
mod part;
mod yaml;

use serde::{Deserialize, Serialize};

use self::part::PartReader;
pub(crate) use self::part::{CLOUD_CONFIG, UserPart, unpacked};
use crate::base::error::{Error, Result};

/// The most bytes of everything together, as JSON and unpacked. The seed has room for twice as much beside the certificates.
pub(crate) const BYTES_MAX: usize = 256 * 1024;

fn too_large() -> Error {
    Error::refused(
        "the user data is too large: the limit is 256 KiB, uncompressed and including files",
        "put large files into a fixture",
    )
}

/// User data and vendor data as cloud-init handles them: without containers.
#[derive(Debug, Default)]
pub(crate) struct UserParts {
    pub user: Vec<UserPart>,
    pub vendor: Vec<UserPart>,
}

impl UserParts {
    pub(crate) fn all(&self) -> impl Iterator<Item = &UserPart> {
        self.user.iter().chain(&self.vendor)
    }
}

/// The caller's settings for cloud-init.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UserData {
    /// Each is a text in one of the forms of cloud-init, as it was given.
    pub parts: Vec<String>,
    pub vendor_data: Option<String>,
    pub timezone: Option<String>,
    pub locale: Option<String>,
    pub packages: Vec<String>,
    /// The path of each file, and its content in Base64.
    pub files: Vec<(String, String)>,
    /// The password of the guest's user.
    pub password: Option<String>,
}

impl UserData {
    /// Reads all texts, and refuses what cloud-init would drop.
    pub(crate) fn read(&self) -> Result<UserParts> {
        self.read_with(PartReader::read)
    }

    /// Reads the texts of a record. One that only an earlier release has accepted is left to cloud-init.
    pub(crate) fn read_stored(&self) -> UserParts {
        let lenient = |reader: &mut PartReader, text: &str| {
            reader.read(text).or_else(|_| Ok(vec![UserPart::unparsed(text)]))
        };
        self.read_with(lenient).unwrap_or_default()
    }

    fn read_with(
        &self,
        read: fn(&mut PartReader, &str) -> Result<Vec<UserPart>>,
    ) -> Result<UserParts> {
        let files = self.files.iter().map(|(_, content)| content.len());
        let (mut reader, mut parts) = (PartReader::new(files.sum()), UserParts::default());
        for text in &self.parts {
            parts.user.extend(read(&mut reader, text)?);
        }
        if let Some(text) = &self.vendor_data {
            reader.scripts.clear();
            parts.vendor = read(&mut reader, text)?;
        }
        Ok(parts)
    }

    /// Whether it has cloud-configs or scripts, which may use anything that the guest has.
    pub(crate) fn has_scripts(&self) -> bool {
        !self.parts.is_empty() || self.vendor_data.is_some()
    }

    /// Checks all but the texts, which only a new VM must pass.
    pub(super) fn check(&self) -> Result<()> {
        let bytes: usize = self.parts.iter().chain(&self.vendor_data).map(String::len).sum();
        if bytes > BYTES_MAX || serde_json::json!(self).to_string().len() > BYTES_MAX {
            return Err(too_large());
        }
        if let Some((path, _)) = self.files.iter().find(|(path, _)| !path.starts_with('/')) {
            let message = format!("the guest file path {path:?} is not absolute");
            return Err(Error::refused(message, "start the path with a slash"));
        }
        let named =
            [("time zone", &self.timezone), ("locale", &self.locale), ("password", &self.password)];
        let lines = named.into_iter().filter_map(|(what, line)| Some((what, line.as_ref()?)));
        let mut lines = lines.chain(self.packages.iter().map(|name| ("package name", name)));
        if let Some((what, _)) =
            lines.find(|(_, line)| line.is_empty() || line.contains(char::is_control))
        {
            let message = format!("the {what} is empty or contains a control character");
            return Err(Error::refused(message, "use a single line of text"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
