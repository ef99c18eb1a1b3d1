//! Owns taking a text of user data apart as cloud-init does (its `user_data.py` and `handlers/`), and refusing a part that
//! cloud-init would drop.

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
/// cloud-init tells a part of this type by its beginning.
const PLAIN: &str = "text/plain";
/// The beginnings of parts, each before those that it begins with, and their types.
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
/// How a text is merged with those before it: lists are joined, and of two other values the earlier one stays.
const APPEND_MERGE_TYPE: &str = "list(append)+dict(no_replace,recurse_list)+str()";
/// The keys whose lists are joined with fleetbox's own. Another value would be dropped.
const LIST_KEYS: [&str; 5] = ["users", "bootcmd", "runcmd", "write_files", "packages"];
const PARTS_MAX: usize = 500;
/// The most containers around a part.
const NESTING_MAX: usize = 8;
const HEADER_BYTES_MAX: usize = 255;

/// A part of user data that contains no others.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct UserPart {
    pub content_type: String,
    pub filename: Option<String>,
    /// cloud-init's `Merge-Type`.
    pub merge: Option<String>,
    pub content: Vec<u8>,
    /// Its cloud-config. Of a template only the keys are known, and their values are null.
    pub config: Map<String, Value>,
}

impl UserPart {
    pub(super) fn unparsed(text: &str) -> Self {
        Self {
            content_type: PLAIN.into(),
            merge: Some(APPEND_MERGE_TYPE.into()),
            content: text.into(),
            ..Self::default()
        }
    }

    /// Whether only the guest learns which keys it sets.
    pub(crate) fn is_opaque(&self) -> bool {
        self.content_type.starts_with("text/x-include") || self.content_type.ends_with("jsonp")
    }

    /// Whether it may replace the values of earlier parts.
    pub(crate) fn may_replace(&self) -> bool {
        let has_own_way =
            ["merge_how", "merge_type"].iter().any(|key| self.config.contains_key(*key));
        self.is_opaque()
            || has_own_way
            || !self.config.is_empty() && self.merge.as_deref() != Some(APPEND_MERGE_TYPE)
    }

    /// Whether it fetches or runs something in cloud-init's stage `init`.
    pub(crate) fn runs_early(&self) -> bool {
        self.is_opaque() || self.content_type == BOOTHOOK || self.config.contains_key("bootcmd")
    }
}

/// The bytes, or their content if they are packed with gzip.
pub(crate) fn unpacked(bytes: Vec<u8>) -> Result<Vec<u8>> {
    if !bytes.starts_with(b"\x1f\x8b") {
        return Ok(bytes);
    }
    let mut content = Vec::new();
    let read = flate2::read::MultiGzDecoder::new(&bytes[..])
        .take(BYTES_MAX as u64 + 1)
        .read_to_end(&mut content);
    read.map_err(|e| Error::refused("the gzip data is damaged", "compress it again").source(e))?;
    if content.len() > BYTES_MAX { Err(too_large()) } else { Ok(content) }
}

fn detect_type(text: &str) -> Option<(&'static str, &'static str)> {
    let begins = |prefix: &str| {
        text.trim_start().get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix))
    };
    TYPES_BY_PREFIX.into_iter().find(|(prefix, _)| begins(prefix))
}

/// Reads texts within limits that they share.
pub(super) struct PartReader {
    bytes_left: usize,
    /// What is left for all levels of containers together.
    unpacked_bytes_left: usize,
    values_left: usize,
    part_count: usize,
    /// The type and the file name of each script.
    pub scripts: BTreeSet<(String, String)>,
}

impl PartReader {
    /// A reader for the room that files of this size leave.
    pub(super) fn new(file_bytes: usize) -> Self {
        Self {
            bytes_left: BYTES_MAX.saturating_sub(file_bytes),
            unpacked_bytes_left: 4 * BYTES_MAX,
            values_left: yaml::VALUES_MAX,
            part_count: 0,
            scripts: BTreeSet::new(),
        }
    }

    pub(super) fn read(&mut self, text: &str) -> Result<Vec<UserPart>> {
        let text = text::unix(text);
        let message = MimeEntity::of(text.trim_start());
        let is_mime = detect_type(&text).is_none()
            && message.header("content-type").or(message.header("mime-version")).is_some();
        let mut parts = if is_mime {
            self.read_mime_entity(&message, 0)?
        } else {
            self.read_part(UserPart { merge: None, ..UserPart::unparsed(&text) }, 0)?
        };
        if parts.is_empty() {
            return Err(Error::refused(
                "the user data is empty",
                "check the file, or leave it out",
            ));
        }
        // The further cloud-configs of a container are merged as on any cloud.
        if let Some(first) = parts.iter_mut().find(|part| !part.config.is_empty()) {
            first.merge.get_or_insert(APPEND_MERGE_TYPE.into());
        }
        Ok(parts)
    }

    /// Reads the items of a container that is inside of `depth` others.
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
            parts.extend(
                read(self, item, depth + 1)
                    .map_err(|e| e.within(format!("part {number} is invalid")))?,
            );
        }
        Ok(parts)
    }

    fn read_mime_entity(&mut self, entity: &MimeEntity<'_>, depth: usize) -> Result<Vec<UserPart>> {
        let content_type = entity.content_type();
        if content_type.starts_with("multipart/") {
            return self.read_children(&entity.parts()?, depth, Self::read_mime_entity);
        }
        let merge =
            entity.header("merge-type").or(entity.header("x-merge-type")).map(str::to_owned);
        let (filename, content) = (entity.filename().map(str::to_owned), entity.content()?);
        self.read_part(
            UserPart { content_type, filename, merge, content, config: Map::new() },
            depth,
        )
    }

    /// Reads an entry of an archive.
    fn read_archive_entry(&mut self, entry: &Value, depth: usize) -> Result<Vec<UserPart>> {
        let (content, guessed) = match (
            entry.as_str().or(entry["content"].as_str()),
            entry["content"][yaml::BINARY_KEY].as_str(),
        ) {
            (Some(text), _) => {
                (text.into(), detect_type(text).map_or(CLOUD_CONFIG, |(_, kind)| kind))
            }
            (_, Some(binary)) => (mime::decode_base64(binary)?, PLAIN),
            _ => {
                return Err(Error::refused(
                    "its content is missing or is not text",
                    "write `content: |`, followed by the text on the next lines",
                ));
            }
        };
        let field = |name| entry[name].as_str().map(str::to_owned);
        let content_type = field("type").unwrap_or(guessed.into()).to_ascii_lowercase();
        let (filename, merge) = (field("filename"), field("Merge-Type").or(field("X-Merge-Type")));
        self.read_part(
            UserPart { content_type, filename, merge, content, config: Map::new() },
            depth,
        )
    }

    fn read_part(&mut self, mut part: UserPart, depth: usize) -> Result<Vec<UserPart>> {
        self.part_count += 1;
        if self.part_count > PARTS_MAX {
            let message = format!("the user data is too large: the limit is {PARTS_MAX} parts");
            return Err(Error::refused(message, "merge some of the parts"));
        }
        let packing = part
            .content_type
            .strip_prefix("application/")
            .unwrap_or_default()
            .trim_start_matches("x-");
        if ["gzip", "gunzip", "compress"].iter().any(|word| packing.starts_with(word)) {
            (part.content, part.content_type) = (unpacked(part.content)?, PLAIN.into());
        }
        self.unpacked_bytes_left =
            self.unpacked_bytes_left.checked_sub(part.content.len()).ok_or_else(too_large)?;
        // A part that is no text may be for a part handler. Otherwise the guest warns of it.
        if let (true, Ok(text)) =
            (part.content_type.starts_with("text/"), str::from_utf8(&part.content))
        {
            let text = text::unix(text);
            if text.trim().is_empty() {
                return Ok(Vec::new());
            }
            normalize_type_and_prefix(&mut part, &text)?;
            match &*part.content_type {
                ARCHIVE => return self.read_archive(&text, depth),
                CLOUD_CONFIG => part.config = self.read_cloud_config(&text)?,
                TEMPLATE if text.to_ascii_lowercase().contains("#cloud-config") => {
                    part.config = scan_top_level_keys(&text);
                }
                _ => {}
            }
        }
        self.reserve_in_seed(&part).map(|()| vec![part])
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

    fn read_cloud_config(&mut self, text: &str) -> Result<Map<String, Value>> {
        let config = match yaml::read(text, &mut self.values_left) {
            Ok(Value::Object(config)) => config,
            // It has only comments. cloud-init warns about that, but nothing is lost.
            Ok(Value::Null) => Map::new(),
            Ok(_) => {
                return Err(Error::refused(
                    "the cloud-config is not a YAML mapping",
                    "write lines such as `packages: [nginx]`",
                ));
            }
            Err(UserDataYamlError::Indentation(_)) => return Ok(scan_top_level_keys(text)),
            Err(UserDataYamlError::Refused(e)) => return Err(e),
        };
        let refused = |key: &str, problem: &str, hint: &str| {
            let line = text.lines().position(|line| line.starts_with(key));
            let line = line.map_or_default(|at| format!(" in line {}", at + 1));
            Err(Error::refused(format!("`{key}`{line} {problem}"), hint))
        };
        let is_odd = |key: &&str| {
            config.get(*key).is_some_and(|value| !value.is_array() && !value.is_null())
        };
        if let Some(key) = LIST_KEYS.into_iter().find(is_odd) {
            return refused(key, "is not a list", "begin each entry with `- `");
        }
        let ends = |state: &Value| {
            (state["mode"] == "poweroff" || state["mode"] == "halt") && state["condition"] != false
        };
        if config.get("power_state").is_some_and(ends) {
            return refused(
                "power_state",
                "would shut down the VM during startup",
                "remove it, and stop the VM after it has started",
            );
        }
        Ok(config)
    }

    /// Refuses a part that cannot be written into the seed, or that would replace another one's file.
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
        match part.filename.as_ref().filter(|_| part.content_type.starts_with(SCRIPT)) {
            Some(name) if !self.scripts.insert((part.content_type.clone(), name.clone())) => {
                Err(Error::refused(
                    format!("two scripts have the file name {name:?}"),
                    "rename one; cloud-init would run only the last",
                ))
            }
            _ => Ok(()),
        }
    }
}

/// Gives the part its type, and the beginning that the kernel and cloud-init's handlers expect.
fn normalize_type_and_prefix(part: &mut UserPart, text: &str) -> Result<()> {
    let is_untyped = [PLAIN, "text/x-not-multipart"].contains(&&*part.content_type);
    let Some((prefix, kind)) = detect_type(text) else {
        if is_untyped {
            return Err(Error::refused(
                "the first line does not identify a cloud-config, a script or any other form of user data",
                "begin it with the line #cloud-config or #!/bin/sh",
            ));
        }
        return Ok(());
    };
    if is_untyped || part.content_type == SCRIPT {
        part.content_type = kind.into();
    }
    // A cloud-config keeps its lines, whose numbers are in the guest's messages.
    let tidy = if kind == CLOUD_CONFIG {
        text.to_owned()
    } else {
        prefix.to_owned() + &text.trim_start()[prefix.len()..]
    };
    part.content = tidy.into();
    Ok(())
}

/// The top-level keys of a cloud-config that only the guest can read.
fn scan_top_level_keys(text: &str) -> Map<String, Value> {
    let is_key = |key: &&str| {
        !key.is_empty() && key.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b))
    };
    let lines = text.lines().flat_map(|line| line.split("%}"));
    let keys =
        lines.filter_map(|line| Some(line.split_once(':')?.0.trim_end().trim_matches(['"', '\''])));
    keys.filter(is_key).map(|key| (key.to_owned(), Value::Null)).collect()
}
