//! Splits a guest's answer into the files that `head -v` has joined. Some of them are binary.

use std::borrow::Cow;

use memchr::memmem;

/// A guest has a few hundred modules at most, each with one section now and one from its boot.
const SECTIONS_MAX: usize = 20_000;
const START: &[u8] = b"\n==> ";

pub(super) struct Section<'a> {
    /// Empty for the text before the first heading.
    pub name: &'a str,
    pub content: &'a [u8],
}

pub(super) fn split(answer: &[u8]) -> Vec<Section<'_>> {
    let mut sections = Vec::new();
    let mut name = "";
    let mut start = 0;
    for at in memmem::find_iter(answer, START).take(SECTIONS_MAX) {
        let line =
            answer[at + START.len()..].split(|byte| *byte == b'\n').next().unwrap_or_default();
        let Some(next) = str::from_utf8(line).ok().and_then(|it| it.strip_suffix(" <==")) else {
            continue;
        };
        sections.push(Section { name, content: answer.get(start..at).unwrap_or_default() });
        name = next;
        start = at + START.len() + line.len() + 1;
    }
    sections.push(Section { name, content: answer.get(start..).unwrap_or_default() });
    sections
}

/// The text of the first section with that name, or an empty one.
pub(super) fn text<'a>(sections: &[Section<'a>], name: &str) -> Cow<'a, str> {
    let found = sections.iter().find(|section| section.name == name);
    String::from_utf8_lossy(found.map_or(&[], |section| section.content))
}
