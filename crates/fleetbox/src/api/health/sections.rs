//! Splits the output of the health check's guest script into named sections.
//!
//! The script prints many files at once with `head -v`, which puts a line `==> NAME <==` before each of them. Some of
//! the files are binary, such as the ELF notes that contain build IDs, so this works on bytes.

use std::borrow::Cow;

use memchr::memmem;

/// A guest has a few hundred modules at most. Each adds two sections: one for now, and one that was saved at boot.
const SECTIONS_MAX: usize = 20_000;
const HEADING_START: &[u8] = b"\n==> ";
const HEADING_END: &str = " <==";

pub(super) struct Section<'a> {
    /// Empty for the text before the first heading.
    pub name: &'a str,
    pub content: &'a [u8],
}

pub(super) fn split(answer: &[u8]) -> Vec<Section<'_>> {
    let mut sections = Vec::new();
    let mut name = "";
    let mut content_start = 0;
    for heading_start in memmem::find_iter(answer, HEADING_START).take(SECTIONS_MAX) {
        let name_start = heading_start + HEADING_START.len();
        let rest_of_line =
            answer[name_start..].split(|byte| *byte == b'\n').next().unwrap_or_default();
        let Some(next_name) = parse_name(rest_of_line) else { continue };

        // If two headings are adjacent, they share a newline, and this range is reversed. The section is then empty.
        let content = answer.get(content_start..heading_start).unwrap_or_default();
        sections.push(Section { name, content });
        name = next_name;
        content_start = name_start + rest_of_line.len() + 1;
    }
    sections.push(Section { name, content: answer.get(content_start..).unwrap_or_default() });
    sections
}

/// Returns `None` if the line only began like a heading.
fn parse_name(rest_of_line: &[u8]) -> Option<&str> {
    str::from_utf8(rest_of_line).ok()?.strip_suffix(HEADING_END)
}

/// The text of the first section with that name. It is empty if there is no such section.
pub(super) fn text<'a>(sections: &[Section<'a>], name: &str) -> Cow<'a, str> {
    match sections.iter().find(|section| section.name == name) {
        Some(section) => String::from_utf8_lossy(section.content),
        None => Cow::Borrowed(""),
    }
}
