//! Owns what a caller adds to a guest's seed, and its checks. It must not know the seed's own content.

use serde::{Deserialize, Serialize};
use yaml_rust2::YamlLoader;

use crate::error::{Error, Result};

/// The most bytes of everything together, as JSON. The seed has room for twice as much beside the certificates.
const BYTES_MAX: usize = 256 * 1024;
pub(crate) const CLOUD_CONFIG: &str = "#cloud-config";

/// The caller's settings for cloud-init.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UserData {
    /// Each is a cloud-config or a script.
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
    /// The top-level keys of all cloud-configs.
    pub(crate) fn keys(&self) -> Vec<String> {
        // A part that cannot be read was refused before.
        self.texts().flat_map(|text| keys_of(text).unwrap_or_default()).collect()
    }

    /// Whether it has cloud-configs or scripts, which may use anything that the guest has.
    pub(crate) fn has_scripts(&self) -> bool {
        self.texts().next().is_some()
    }

    fn texts(&self) -> impl Iterator<Item = &String> {
        self.parts.iter().chain(&self.vendor_data)
    }

    pub(super) fn check(&self) -> Result<()> {
        if serde_json::json!(self).to_string().len() > BYTES_MAX {
            return Err(Error::refused(
                "the user data and its files are longer than 256 KiB together",
                "put large files into a fixture",
            ));
        }
        if let Some((path, _)) = self.files.iter().find(|(path, _)| !path.starts_with('/')) {
            let message = format!("the path {path:?} of a file in the guest is not absolute");
            return Err(Error::refused(message, "begin it with a slash"));
        }
        let named =
            [("time zone", &self.timezone), ("locale", &self.locale), ("password", &self.password)];
        let lines = named.into_iter().filter_map(|(what, line)| Some((what, line.as_ref()?)));
        let mut lines = lines.chain(self.packages.iter().map(|name| ("name of a package", name)));
        if let Some((what, _)) =
            lines.find(|(_, line)| line.is_empty() || line.contains(char::is_control))
        {
            let message = format!("the {what} is empty or has a control character");
            return Err(Error::refused(message, "give one line of text"));
        }
        self.texts().try_for_each(|text| keys_of(text).map(drop))
    }
}

/// The top-level keys of a cloud-config. A script has none.
fn keys_of(text: &str) -> Result<Vec<String>> {
    if text.starts_with("#!") {
        return Ok(Vec::new());
    }
    if text.lines().next().map(str::trim_end) != Some(CLOUD_CONFIG) {
        return Err(Error::refused(
            "the user data is neither a cloud-config nor a script",
            "begin it with the line #cloud-config or #!/bin/sh",
        ));
    }
    let invalid = |what: &str| {
        let hint = "`cloud-init schema --config-file FILE` checks it in detail";
        Error::refused(format!("the cloud-config is not {what}"), hint)
    };
    let documents = YamlLoader::load_from_str(text).map_err(|e| invalid("valid YAML").source(e))?;
    let only = documents.first().filter(|_| documents.len() == 1);
    let map = only.and_then(|only| only.as_hash()).ok_or_else(|| invalid("one map of keys"))?;
    Ok(map.keys().filter_map(|key| Some(key.as_str()?.to_owned())).collect())
}
