//! Owns the indexes that modprobe needs in a directory of modules, as depmod(8) makes them. A module's dependencies are
//! those that its build has noted in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

use super::{given, modules};
use crate::base::error::{Error, Result};
use crate::base::work::Cancel;
use crate::store::optional;
use crate::store::whole::write_atomic;

/// Keys with their values. Of several values for a key, the first counts.
type IndexRows = Vec<(String, String)>;

/// Writes the indexes for the modules among these files of `dir`.
pub(super) fn write(dir: &Path, files: &[String], cancel: &Cancel) -> Result<()> {
    let (mut known, mut aliases, mut soft) = (BTreeMap::new(), IndexRows::new(), String::new());
    for (path, name) in files.iter().filter_map(|path| Some((path, modules::name(path)?))) {
        cancel.check()?;
        let code = modules::unpacked(given::read(&dir.join(path))?);
        let info = modules::info(&code).ok_or_else(|| {
            Error::refused(format!("{path} is no kernel module"), "build it again, or remove it")
        })?;
        let mut needs = Vec::new();
        for (key, value) in info {
            match key {
                "depends" => needs.extend(value.split(',').map(normal)),
                "alias" => aliases.push((normal(value), name.clone())),
                "softdep" => _ = writeln!(soft, "softdep {name} {value}"),
                _ => {}
            }
        }
        known.insert(name, (path.as_str(), needs));
    }
    let lines = known.iter().map(|(name, (path, _))| {
        let mut needed = Vec::new();
        load_order(&known, name, &mut BTreeSet::new(), &mut needed);
        (
            name.clone(),
            needed.iter().rev().skip(1).fold(format!("{path}:"), |line, path| line + " " + path),
        )
    });
    let lines: IndexRows = lines.collect();
    let built_in = optional::read(&dir.join("modules.builtin"))?.unwrap_or_default();
    let built_in = String::from_utf8_lossy(&built_in)
        .lines()
        .filter_map(|path| Some((modules::name(path)?, String::new())))
        .collect();
    let text = lines.iter().flat_map(|(_, line)| [line, "\n"]).collect::<String>();
    for (name, content) in [
        ("dep", text.into()),
        ("softdep", soft.into()),
        ("dep.bin", index(lines)),
        ("alias.bin", index(aliases)),
        ("builtin.bin", index(built_in)),
        ("symbols.bin", index(Vec::new())),
        ("builtin.alias.bin", index(Vec::new())),
    ] {
        write_atomic(&dir.join(format!("modules.{name}")), &content)?;
    }
    Ok(())
}

/// Adds the paths of all that the module needs, and then its own.
fn load_order<'a>(
    known: &'a BTreeMap<String, (&str, Vec<String>)>,
    name: &'a str,
    seen: &mut BTreeSet<&'a str>,
    order: &mut Vec<&'a str>,
) {
    const NEEDS_MAX: usize = 500;
    if let Some((path, needs)) = known.get(name)
        && seen.len() < NEEDS_MAX
        && seen.insert(name)
    {
        for needed in needs {
            load_order(known, needed, seen, order);
        }
        order.push(path);
    }
}

/// A hyphen counts as an underscore, except in a range such as `[0-9]`.
fn normal(alias: &str) -> String {
    let mut in_range = false;
    alias
        .chars()
        .map(|c| {
            in_range = c == '[' || in_range && c != ']';
            if c == '-' && !in_range { '_' } else { c }
        })
        .collect()
}

/// A radix tree in version 2.1 of the format that kmod's `libkmod-index.c` describes.
fn index(mut rows: IndexRows) -> Vec<u8> {
    rows.retain(|(key, _)| key.is_ascii() && key.len() <= 1000);
    rows.sort_by(|a, b| a.0.cmp(&b.0));
    let mut file = [0xb007_f457_u32, 0x2_0001, 0].map(u32::to_be_bytes).concat();
    let root = node(&mut file, &rows, 0);
    file[8..12].copy_from_slice(&root.to_be_bytes());
    file
}

/// Appends the node of sorted rows whose first `depth` bytes are equal. Returns its offset, with a flag for each of its parts.
fn node(file: &mut Vec<u8>, rows: &[(String, String)], depth: usize) -> u32 {
    let [first, last] = [rows.first(), rows.last()]
        .map(|row| row.map_or(&[][..], |row| &row.0.as_bytes()[depth..]));
    let prefix = &first[..first.iter().zip(last).take_while(|(a, b)| a == b).count()];
    let end = depth + prefix.len();
    let (values, longer) = rows.split_at(rows.partition_point(|row| row.0.len() == end));
    let next = |row: &(String, String)| row.0.as_bytes()[end];
    let children: BTreeMap<_, _> = longer
        .chunk_by(|a, b| next(a) == next(b))
        .map(|rows| (next(&rows[0]), node(file, rows, end + 1)))
        .collect();
    let mut offset = file.len() as u32 | 1 << 31;
    file.extend([prefix, &[0]].concat());
    if let Some((low, high)) = longer.first().map(next).zip(longer.last().map(next)) {
        offset |= 1 << 29;
        file.extend([low, high]);
        file.extend((low..=high).flat_map(|byte| children.get(&byte).unwrap_or(&0).to_be_bytes()));
    }
    if !values.is_empty() {
        offset |= 1 << 30;
        file.extend((values.len() as u32).to_be_bytes());
        for (priority, (_, value)) in (0_u32..).zip(values) {
            file.extend([&priority.to_be_bytes(), value.as_bytes(), &[0]].concat());
        }
    }
    offset
}
