//! Parses and validates *user data*: the cloud-configs, scripts and settings that a caller adds to a guest's cloud-init
//! seed.
//!
//! cloud-init drops input that it cannot understand, so fleetbox parses the user data in the same way first, and
//! reports such mistakes before the VM boots. [`UserData::read`] passes each document through these files:
//!
//! 1. `part` detects its type, and flattens multipart messages and archives into a list of [`UserPart`]s.
//! 2. `mime` splits and decodes the multipart messages. It also writes the final message for the seed.
//! 3. `yaml` parses the cloud-configs and archives.
//!
//! fleetbox's own configuration is added later, in `engine/prepare/seed/`.

pub(crate) mod mime;
mod part;
mod yaml;

use serde::{Deserialize, Serialize};

use self::part::PartReader;
pub(crate) use self::part::{CLOUD_CONFIG, UserPart, unpacked};
use crate::base::error::{Error, Result};

/// The maximum total size of a VM's user data, both as JSON and after decompression. Besides the CA certificates, the
/// seed has room for twice this size.
pub(crate) const BYTES_MAX: usize = 256 * 1024;

fn too_large() -> Error {
    Error::refused(
        "the user data is too large: the limit is 256 KiB, uncompressed and including files",
        "put large files into a fixture",
    )
}

/// The user data and vendor data as cloud-init's handlers see them, with multipart messages and archives flattened.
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
    /// The user data documents as the caller gave them, each in any format that cloud-init accepts.
    pub parts: Vec<String>,
    /// A document in the role of a cloud provider's defaults, which the user data can override.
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
    /// Parses all documents, and fails if cloud-init would drop any part of them.
    pub(crate) fn read(&self) -> Result<UserParts> {
        self.read_with(PartReader::read)
    }

    /// Parses the documents in an existing VM's record, without failing.
    ///
    /// An earlier release may have accepted a document that this one rejects. The VM must still start, so such a
    /// document is passed on to cloud-init unparsed.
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
        // The files go into the same seed as the documents, and leave less room for them.
        let file_bytes: usize = self.files.iter().map(|(_, content)| content.len()).sum();
        let mut reader = PartReader::new(file_bytes);

        let mut parts = UserParts::default();
        for text in &self.parts {
            parts.user.extend(read(&mut reader, text)?);
        }
        if let Some(text) = &self.vendor_data {
            // Vendor data shares the size limits, but its scripts may reuse the file names of user scripts.
            reader.scripts.clear();
            parts.vendor = read(&mut reader, text)?;
        }
        Ok(parts)
    }

    /// Whether there are any cloud-configs or scripts, which could depend on anything in the guest.
    pub(crate) fn has_scripts(&self) -> bool {
        !self.parts.is_empty() || self.vendor_data.is_some()
    }

    /// Validates everything except the content of the documents, which [`UserData::read`] only checks for a new VM.
    pub(super) fn check(&self) -> Result<()> {
        // The JSON form also counts files, settings and escapes. The plain sum only avoids serializing huge documents.
        let bytes: usize = self.parts.iter().chain(&self.vendor_data).map(String::len).sum();
        if bytes > BYTES_MAX || serde_json::json!(self).to_string().len() > BYTES_MAX {
            return Err(too_large());
        }
        if let Some((path, _)) = self.files.iter().find(|(path, _)| !path.starts_with('/')) {
            let message = format!("the guest file path {path:?} is not absolute");
            return Err(Error::refused(message, "start the path with a slash"));
        }

        let settings =
            [("time zone", &self.timezone), ("locale", &self.locale), ("password", &self.password)];
        for (setting, value) in settings {
            if let Some(value) = value {
                check_single_line(setting, value)?;
            }
        }
        for package in &self.packages {
            check_single_line("package name", package)?;
        }
        Ok(())
    }
}

fn check_single_line(setting: &str, value: &str) -> Result<()> {
    if value.is_empty() || value.contains(char::is_control) {
        let message = format!("the {setting} is empty or contains a control character");
        return Err(Error::refused(message, "use a single line of text"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
