//! Splits a user data document into parts as cloud-init does (in its `user_data.py` and `handlers/`), and rejects any
//! part that cloud-init would drop.
//!
//! A *part* is one cloud-config, script or similar item. A document is either a single part or a *container* of parts:
//! a MIME multipart message, or a YAML list that begins with `#cloud-config-archive`. Containers can be nested and
//! parts can be compressed, so [`PartReader`] limits the depth, the number of parts and the decompressed size.

use std::collections::BTreeSet;
use std::io::Read;

use serde_json::{Map, Value};

use super::mime::{self, MimeEntity};
use super::yaml::{self, UserDataYamlError};
use super::{BYTES_MAX, too_large};
use crate::base::error::{Error, Result};
use crate::base::text;

pub(crate) const CLOUD_CONFIG: &str = "text/cloud-config";
const ARCHIVE: &str = "text/cloud-config-archive";
const BOOTHOOK: &str = "text/cloud-boothook";
const SCRIPT: &str = "text/x-shellscript";
const TEMPLATE: &str = "text/jinja2";
/// The type of a part whose real type cloud-init detects from its first line.
const PLAIN: &str = "text/plain";
/// The prefixes that identify a part's content type. The first match wins, so a longer prefix must come before a
/// shorter one that it begins with.
const TYPES_BY_PREFIX: [(&str, &str); 9] = [
    ("#cloud-config-archive", ARCHIVE),
    ("#cloud-config-jsonp", "text/cloud-config-jsonp"),
    ("#cloud-config", CLOUD_CONFIG),
    ("#cloud-boothook", BOOTHOOK),
    ("#include-once", "text/x-include-once-url"),
    ("#include", "text/x-include-url"),
    ("#part-handler", "text/part-handler"),
    ("## template: jinja", TEMPLATE),
    ("#!", SCRIPT),
];
/// Tells cloud-init how to merge a document into the earlier ones: lists are concatenated, and for any other value, the
/// earlier one wins.
const APPEND_MERGE_TYPE: &str = "list(append)+dict(no_replace,recurse_list)+str()";
/// The keys whose lists are appended to fleetbox's own lists. The merge would drop a value that is not a list.
const LIST_KEYS: [&str; 5] = ["users", "bootcmd", "runcmd", "write_files", "packages"];
const PARTS_MAX: usize = 500;
/// The maximum number of containers around a part.
const NESTING_MAX: usize = 8;
const HEADER_BYTES_MAX: usize = 255;
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// A part of user data that is not a container.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct UserPart {
    pub content_type: String,
    pub filename: Option<String>,
    /// cloud-init's `Merge-Type`.
    pub merge: Option<String>,
    pub content: Vec<u8>,
    /// The parsed content, if this part is a cloud-config. If only the guest can parse it, as with a template, just the
    /// top-level keys are known, and their values are null.
    pub config: Map<String, Value>,
}

impl UserPart {
    /// Wraps a document without parsing it, which leaves it to cloud-init to detect its type.
    pub(super) fn unparsed(text: &str) -> Self {
        Self {
            content_type: PLAIN.into(),
            merge: Some(APPEND_MERGE_TYPE.into()),
            content: text.into(),
            ..Self::default()
        }
    }

    /// Whether this part is an include or a JSON patch, so that only the guest finds out which keys it sets.
    pub(crate) fn is_opaque(&self) -> bool {
        self.content_type.starts_with("text/x-include") || self.content_type.ends_with("jsonp")
    }

    /// Whether this part could overwrite the values of earlier parts, rather than only adding to them.
    pub(crate) fn may_replace(&self) -> bool {
        let has_merge_key =
            self.config.contains_key("merge_how") || self.config.contains_key("merge_type");
        let has_other_merge_type =
            !self.config.is_empty() && self.merge.as_deref() != Some(APPEND_MERGE_TYPE);
        self.is_opaque() || has_merge_key || has_other_merge_type
    }

    /// Whether this part fetches or runs something during cloud-init's early `init` stage.
    pub(crate) fn runs_early(&self) -> bool {
        self.is_opaque() || self.content_type == BOOTHOOK || self.config.contains_key("bootcmd")
    }
}

/// Decompresses gzip data, and returns any other data unchanged.
pub(crate) fn unpacked(bytes: Vec<u8>) -> Result<Vec<u8>> {
    if !bytes.starts_with(GZIP_MAGIC) {
        return Ok(bytes);
    }
    // One byte beyond the limit is enough to show that the content is too large.
    let mut content = Vec::new();
    let read = flate2::read::MultiGzDecoder::new(&bytes[..])
        .take(BYTES_MAX as u64 + 1)
        .read_to_end(&mut content);
    read.map_err(|e| Error::refused("the gzip data is damaged", "compress it again").source(e))?;
    if content.len() > BYTES_MAX { Err(too_large()) } else { Ok(content) }
}

/// Returns the prefix that `text` begins with and its content type, ignoring case and leading white space.
fn detect_type(text: &str) -> Option<(&'static str, &'static str)> {
    let begins_with = |prefix: &str| {
        text.trim_start()
            .get(..prefix.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };
    TYPES_BY_PREFIX.into_iter().find(|(prefix, _)| begins_with(prefix))
}

/// Parses all documents of one VM, which share its limits.
pub(super) struct PartReader {
    /// The remaining room in the *seed*, the drive from which cloud-init reads the user data.
    bytes_left: usize,
    /// The remaining budget for decompressed content. It also counts archives, so nested content counts at each level.
    unpacked_bytes_left: usize,
    /// The remaining budget for YAML values.
    values_left: usize,
    part_count: usize,
    /// The content type and file name of each script so far, to detect duplicates.
    pub scripts: BTreeSet<(String, String)>,
}

impl PartReader {
    /// Creates a reader for a seed in which the caller's files already take up `file_bytes`.
    pub(super) fn new(file_bytes: usize) -> Self {
        Self {
            bytes_left: BYTES_MAX.saturating_sub(file_bytes),
            unpacked_bytes_left: 4 * BYTES_MAX,
            values_left: yaml::VALUES_MAX,
            part_count: 0,
            scripts: BTreeSet::new(),
        }
    }

    /// Parses one document into a flat list of parts.
    pub(super) fn read(&mut self, text: &str) -> Result<Vec<UserPart>> {
        let text = text::unix(text);
        let message = MimeEntity::of(text.trim_start());
        let is_mime = detect_type(&text).is_none()
            && message.header("content-type").or(message.header("mime-version")).is_some();
        let mut parts = if is_mime {
            self.read_mime_entity(&message, 0)?
        } else {
            // The document declares no merge type. One is added below if it turns out to contain a cloud-config.
            self.read_part(UserPart { merge: None, ..UserPart::unparsed(&text) }, 0)?
        };
        if parts.is_empty() {
            return Err(Error::refused(
                "the user data is empty",
                "check the file, or leave it out",
            ));
        }

        // The document's first cloud-config is appended to the earlier configuration, unless it has its own merge
        // type. Any later cloud-configs in the same container keep cloud-init's default, as they would on any cloud.
        if let Some(first) = parts.iter_mut().find(|part| !part.config.is_empty()) {
            first.merge.get_or_insert(APPEND_MERGE_TYPE.into());
        }
        Ok(parts)
    }

    /// Parses each item of a container with `read`. `depth` is the number of containers around this one.
    fn read_children<T>(
        &mut self,
        items: &[T],
        depth: usize,
        read: fn(&mut Self, &T, usize) -> Result<Vec<UserPart>>,
    ) -> Result<Vec<UserPart>> {
        if depth >= NESTING_MAX {
            let message =
                format!("the parts are nested too deeply: the limit is {NESTING_MAX} levels");
            return Err(Error::refused(message, "use a flat list of parts"));
        }
        let mut parts = Vec::new();
        for (number, item) in (1..).zip(items) {
            let item_parts = read(self, item, depth + 1)
                .map_err(|e| e.within(format!("part {number} is invalid")))?;
            parts.extend(item_parts);
        }
        Ok(parts)
    }

    fn read_mime_entity(&mut self, entity: &MimeEntity<'_>, depth: usize) -> Result<Vec<UserPart>> {
        let content_type = entity.content_type();
        if content_type.starts_with("multipart/") {
            return self.read_children(&entity.parts()?, depth, Self::read_mime_entity);
        }
        let merge = entity.header("merge-type").or(entity.header("x-merge-type"));
        let part = UserPart {
            content_type,
            filename: entity.filename().map(str::to_owned),
            merge: merge.map(str::to_owned),
            content: entity.content()?,
            config: Map::new(),
        };
        self.read_part(part, depth)
    }

    /// Parses an entry of an archive: either a string, or a map with `content` and optional headers.
    fn read_archive_entry(&mut self, entry: &Value, depth: usize) -> Result<Vec<UserPart>> {
        let text = entry.as_str().or(entry["content"].as_str());
        let content = if let Some(text) = text {
            text.as_bytes().to_vec()
        } else if let Some(base64) = entry["content"][yaml::BINARY_KEY].as_str() {
            mime::decode_base64(base64)?
        } else {
            return Err(Error::refused(
                "its content is missing or is not text",
                "write `content: |`, followed by the text on the next lines",
            ));
        };

        // In an archive, text without a known prefix is a cloud-config.
        let default_type = match text {
            Some(text) => detect_type(text).map_or(CLOUD_CONFIG, |(_, detected)| detected),
            None => PLAIN,
        };
        let field = |name: &str| entry[name].as_str().map(str::to_owned);
        let part = UserPart {
            content_type: entry["type"].as_str().unwrap_or(default_type).to_ascii_lowercase(),
            filename: field("filename"),
            merge: field("Merge-Type").or(field("X-Merge-Type")),
            content,
            config: Map::new(),
        };
        self.read_part(part, depth)
    }

    /// Decompresses and parses one part. A blank part yields nothing, and an archive yields the parts that it contains.
    fn read_part(&mut self, mut part: UserPart, depth: usize) -> Result<Vec<UserPart>> {
        self.part_count += 1;
        if self.part_count > PARTS_MAX {
            let message = format!("the user data is too large: the limit is {PARTS_MAX} parts");
            return Err(Error::refused(message, "merge some of the parts"));
        }

        // A gzip type says nothing about what is inside, so that is detected from the first line below.
        if is_compressed_type(&part.content_type) {
            part.content = unpacked(part.content)?;
            part.content_type = PLAIN.into();
        }
        self.unpacked_bytes_left =
            self.unpacked_bytes_left.checked_sub(part.content.len()).ok_or_else(too_large)?;

        // Anything but text is passed on unchecked, because a custom part handler may consume it. If none does,
        // cloud-init warns about it in the guest.
        if part.content_type.starts_with("text/")
            && let Ok(text) = str::from_utf8(&part.content)
        {
            let text = text::unix(text);
            if text.trim().is_empty() {
                return Ok(Vec::new());
            }
            normalize_type_and_prefix(&mut part, &text)?;
            match &*part.content_type {
                ARCHIVE => return self.read_archive(&text, depth),
                CLOUD_CONFIG => part.config = self.read_cloud_config(&text)?,
                // A template is not YAML until the guest has rendered it.
                TEMPLATE if text.to_ascii_lowercase().contains("#cloud-config") => {
                    part.config = scan_top_level_keys(&text);
                }
                _ => {}
            }
        }

        self.reserve_in_seed(&part)?;
        Ok(vec![part])
    }

    fn read_archive(&mut self, text: &str, depth: usize) -> Result<Vec<UserPart>> {
        match yaml::read(text, &mut self.values_left) {
            Ok(Value::Array(entries)) => {
                self.read_children(&entries, depth, Self::read_archive_entry)
            }
            Ok(_) => Err(Error::refused(
                "the archive is not a list",
                "begin each part with `- content:`",
            )),
            Err(UserDataYamlError::Refused(e) | UserDataYamlError::Indentation(e)) => Err(e),
        }
    }

    /// Parses a cloud-config, and rejects settings that would be dropped or would break the start.
    fn read_cloud_config(&mut self, text: &str) -> Result<Map<String, Value>> {
        let config = match yaml::read(text, &mut self.values_left) {
            Ok(Value::Object(config)) => config,
            // The text contains only comments. cloud-init warns about that, but nothing is lost.
            Ok(Value::Null) => Map::new(),
            Ok(_) => {
                return Err(Error::refused(
                    "the cloud-config is not a YAML mapping",
                    "write lines such as `packages: [nginx]`",
                ));
            }
            // cloud-init may accept this text although our parser does not, so leave it to the guest.
            Err(UserDataYamlError::Indentation(_)) => return Ok(scan_top_level_keys(text)),
            Err(UserDataYamlError::Refused(e)) => return Err(e),
        };

        for key in LIST_KEYS {
            if let Some(value) = config.get(key)
                && !value.is_array()
                && !value.is_null()
            {
                return Err(invalid_key(text, key, "is not a list", "begin each entry with `- `"));
            }
        }
        if config.get("power_state").is_some_and(shuts_down) {
            return Err(invalid_key(
                text,
                "power_state",
                "would shut down the VM during startup",
                "remove it, and stop the VM after it has started",
            ));
        }
        Ok(config)
    }

    /// Counts a part against the room in the seed. Fails if it does not fit, if its headers cannot be written as MIME,
    /// or if it would overwrite an earlier script.
    fn reserve_in_seed(&mut self, part: &UserPart) -> Result<()> {
        let mut bytes = part.content.len();
        for header in part.filename.iter().chain(&part.merge).chain([&part.content_type]) {
            if header.len() > HEADER_BYTES_MAX
                || header.contains(|c: char| c.is_control() || c == '"')
            {
                let message = "its name, type or merge type is too long, or contains a quote or a control character";
                return Err(Error::refused(
                    message,
                    "use a short value without special characters",
                ));
            }
            bytes += header.len();
        }
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or_else(too_large)?;

        if let Some(name) = &part.filename
            && part.content_type.starts_with(SCRIPT)
        {
            let is_new = self.scripts.insert((part.content_type.clone(), name.clone()));
            if !is_new {
                return Err(Error::refused(
                    format!("two scripts have the file name {name:?}"),
                    "rename one; cloud-init would run only the last",
                ));
            }
        }
        Ok(())
    }
}

/// Whether a content type announces gzip data, as `application/gzip` and `application/x-compressed` do.
fn is_compressed_type(content_type: &str) -> bool {
    let Some(subtype) = content_type.strip_prefix("application/") else { return false };
    let subtype = subtype.trim_start_matches("x-");
    ["gzip", "gunzip", "compress"].iter().any(|prefix| subtype.starts_with(prefix))
}

/// Whether the value of a cloud-config's `power_state` key turns the VM off.
fn shuts_down(power_state: &Value) -> bool {
    let mode = &power_state["mode"];
    (*mode == "poweroff" || *mode == "halt") && power_state["condition"] != false
}

/// Creates an error about a top-level key of the cloud-config `text`, with the key's line number if it can be found.
fn invalid_key(text: &str, key: &str, problem: &str, hint: &str) -> Error {
    let message = match text.lines().position(|line| line.starts_with(key)) {
        Some(index) => format!("`{key}` in line {} {problem}", index + 1),
        None => format!("`{key}` {problem}"),
    };
    Error::refused(message, hint)
}

/// Sets the part's content type from its prefix, and rewrites that prefix into the exact form that is expected.
fn normalize_type_and_prefix(part: &mut UserPart, text: &str) -> Result<()> {
    let is_untyped = [PLAIN, "text/x-not-multipart"].contains(&&*part.content_type);
    let Some((prefix, detected_type)) = detect_type(text) else {
        if is_untyped {
            return Err(Error::refused(
                "the first line does not identify a cloud-config, a script or any other form of user data",
                "begin it with the line #cloud-config or #!/bin/sh",
            ));
        }
        return Ok(());
    };
    // As in cloud-init, the first line also overrules the script type, since other user data is often mislabelled as a
    // script. Any other declared type is kept.
    if is_untyped || part.content_type == SCRIPT {
        part.content_type = detected_type.into();
    }

    let content = if detected_type == CLOUD_CONFIG {
        // Keep any leading blank lines, so that line numbers in the guest's messages match the user's file.
        text.to_owned()
    } else {
        // Detection ignores case and leading white space, but the kernel (for `#!`) and cloud-init's handlers do not.
        prefix.to_owned() + &text.trim_start()[prefix.len()..]
    };
    part.content = content.into();
    Ok(())
}

/// Finds the top-level keys of a cloud-config that cannot be parsed here, such as a template. All values are null.
fn scan_top_level_keys(text: &str) -> Map<String, Value> {
    // A space is not among these bytes, which rules out the indented keys of nested maps.
    let is_key_byte = |b: u8| b.is_ascii_alphanumeric() || b"_-".contains(&b);

    let mut keys = Map::new();
    // In a template, a key can also follow a Jinja statement: `{% if x %}runcmd:`.
    for fragment in text.lines().flat_map(|line| line.split("%}")) {
        let Some((key, _)) = fragment.split_once(':') else { continue };
        let key = key.trim_end().trim_matches(['"', '\'']);
        if !key.is_empty() && key.bytes().all(is_key_byte) {
            keys.insert(key.to_owned(), Value::Null);
        }
    }
    keys
}
