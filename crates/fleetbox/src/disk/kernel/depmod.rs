//! Owns the indexes that modprobe needs in a directory of modules, as depmod(8) makes them. A module's dependencies are
//! those that its build has noted in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{given, modules};
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::base::work::Cancel;
use crate::model::given_code::ModuleBuild;
use crate::store::optional;
use crate::store::whole::write_atomic;

/// Keys with their values. Of several values for a key, the first counts.
type IndexRows = Vec<(String, String)>;

/// The most bytes of dependencies and aliases in one directory.
const INFO_BYTES_MAX: usize = 64 << 20;

/// Modules by their relative paths.
pub(super) type ModuleInfos = BTreeMap<String, ModuleInfo>;

/// What the indexes need to know about a module.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct ModuleInfo {
    pub build: ModuleBuild,
    needs: Vec<String>,
    aliases: Vec<String>,
    soft_dependencies: Vec<String>,
}

impl ModuleInfo {
    /// The device node that loads the module when it is opened, as in `net/tun c10:200`.
    fn device_node(&self) -> Option<String> {
        let name = self.aliases.iter().find_map(|alias| alias.strip_prefix("devname:"))?;
        self.aliases.iter().find_map(|alias| {
            let (kind, numbers) = alias.split_once("-major-")?;
            let kind = match kind {
                "char" => 'c',
                "block" => 'b',
                _ => return None,
            };
            let (major, minor) = numbers.split_once('-')?;
            let major: u32 = major.parse().ok()?;
            let minor: u32 = minor.parse().ok()?;
            Some(format!("{name} {kind}{major}:{minor}"))
        })
    }
}

/// Reads the modules among these files of `dir`.
pub(super) fn scan(dir: &Path, files: &[String], cancel: &Cancel) -> Result<ModuleInfos> {
    scan_with(files, |path| given::read(&dir.join(path)), cancel)
}

pub(super) fn scan_with(
    files: &[String],
    read: impl Fn(&str) -> Result<Vec<u8>>,
    cancel: &Cancel,
) -> Result<ModuleInfos> {
    let mut infos = ModuleInfos::new();
    let mut bytes = 0;
    for path in files.iter().filter(|path| modules::name_from_path(path).is_some()) {
        cancel.check()?;
        let refused = |problem| Error::refused(format!("{path} {problem}"), "rebuild or remove it");
        let code = modules::decompress(read(path)?);
        let build = modules::identify_build(path, &code)
            .ok_or_else(|| refused("is not a kernel module"))?;
        let mut info = ModuleInfo { build, ..ModuleInfo::default() };
        for (key, value) in modules::read_modinfo(&code).unwrap_or_default() {
            bytes += value.len() + size_of::<String>() * value.split(',').count();
            if bytes > INFO_BYTES_MAX {
                return Err(refused("has too many aliases or dependencies"));
            }
            match key {
                "depends" => info.needs.extend(value.split(',').map(normalize_alias)),
                "alias" => info.aliases.push(value.to_owned()),
                "softdep" => info.soft_dependencies.push(value.to_owned()),
                _ => {}
            }
        }
        infos.insert(path.clone(), info);
    }
    Ok(infos)
}

/// Writes the indexes for these modules of `dir`.
pub(super) fn write(dir: &Path, infos: &ModuleInfos) -> Result<()> {
    let mut known = BTreeMap::new();
    let mut aliases = IndexRows::new();
    let mut soft = String::new();
    let mut nodes = String::new();
    for (path, info) in infos {
        let Some(name) = modules::name_from_path(path) else { continue };
        aliases.extend(info.aliases.iter().map(|alias| (normalize_alias(alias), name.clone())));
        for dependency in &info.soft_dependencies {
            _ = writeln!(soft, "softdep {name} {dependency}");
        }
        if let Some(node) = info.device_node() {
            _ = writeln!(nodes, "{name} {node}");
        }
        known.insert(name, (path.as_str(), info.needs.clone()));
    }
    let lines = known.iter().map(|(name, (path, _))| {
        let mut needed = Vec::new();
        collect_load_order(&known, name, &mut BTreeSet::new(), &mut needed);
        (
            name.clone(),
            needed.iter().rev().skip(1).fold(format!("{path}:"), |line, path| line + " " + path),
        )
    });
    let lines: IndexRows = lines.collect();
    let built_in = optional::read(&dir.join("modules.builtin"))?.unwrap_or_default();
    let built_in = String::from_utf8_lossy(&built_in)
        .lines()
        .filter_map(|path| Some((modules::name_from_path(path)?, String::new())))
        .collect();
    let text = lines.iter().flat_map(|(_, line)| [line, "\n"]).collect::<String>();
    for (name, content) in [
        ("dep", text.into()),
        ("softdep", soft.into()),
        ("devname", nodes.into()),
        ("dep.bin", build_index(lines)),
        ("alias.bin", build_index(aliases)),
        ("builtin.bin", build_index(built_in)),
        ("symbols.bin", build_index(Vec::new())),
        ("builtin.alias.bin", build_index(Vec::new())),
    ] {
        write_atomic(&dir.join(format!("modules.{name}")), &content)?;
    }
    Ok(())
}

/// Adds the paths of all that the module needs, and then its own.
fn collect_load_order<'a>(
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
            collect_load_order(known, needed, seen, order);
        }
        order.push(path);
    }
}

/// A hyphen counts as an underscore, except in a range such as `[0-9]`.
fn normalize_alias(alias: &str) -> String {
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
fn build_index(mut rows: IndexRows) -> Vec<u8> {
    rows.retain(|(key, _)| key.is_ascii() && key.len() <= 1000);
    rows.order_by(|a, b| a.0.cmp(&b.0));
    let mut file = [0xb007_f457_u32, 0x2_0001, 0].map(u32::to_be_bytes).concat();
    let root = write_node(&mut file, &rows, 0);
    file[8..12].copy_from_slice(&root.to_be_bytes());
    file
}

/// Appends the node of sorted rows whose first `depth` bytes are equal. Returns its offset, with a flag for each of its parts.
fn write_node(file: &mut Vec<u8>, rows: &[(String, String)], depth: usize) -> u32 {
    let [first, last] = [rows.first(), rows.last()]
        .map(|row| row.map_or(&[][..], |row| &row.0.as_bytes()[depth..]));
    let prefix = &first[..first.iter().zip(last).take_while(|(a, b)| a == b).count()];
    let end = depth + prefix.len();
    let (values, longer) = rows.split_at(rows.partition_point(|row| row.0.len() == end));
    let next = |row: &(String, String)| row.0.as_bytes()[end];
    let children: BTreeMap<_, _> = longer
        .chunk_by(|a, b| next(a) == next(b))
        .map(|rows| (next(&rows[0]), write_node(file, rows, end + 1)))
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
