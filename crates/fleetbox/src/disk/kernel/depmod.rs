//! Writes the index files that modprobe needs in a directory of kernel modules. This replaces depmod(8), which macOS
//! does not have.
//!
//! [`scan`] reads each module's metadata, and [`write()`] turns it into these files:
//!
//! - `modules.dep` and `modules.dep.bin`: each module's path, and the paths of all modules that it needs.
//! - `modules.alias.bin`: patterns, such as device IDs, and the modules that they load.
//! - `modules.builtin.bin`: the names of the drivers that are compiled into the kernel.
//! - `modules.softdep`: optional modules to load before or after another.
//! - `modules.devname`: device nodes that load a module when they are opened.
//!
//! Unlike depmod, this does not resolve symbols. A module's dependencies are those that its build recorded in it.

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

/// The limit on the memory that the metadata of one directory may take.
const INFO_BYTES_MAX: usize = 64 << 20;

const INDEX_MAGIC: u32 = 0xb007_f457;
/// Version 2.1.
const INDEX_VERSION: u32 = 0x2_0001;
const INDEX_KEY_BYTES_MAX: usize = 1000;
// The top bits of a pointer to a node say which parts the node has.
const INDEX_NODE_PREFIX: u32 = 1 << 31;
const INDEX_NODE_VALUES: u32 = 1 << 30;
const INDEX_NODE_CHILDS: u32 = 1 << 29;

/// The metadata of a directory's modules, by their relative paths.
pub(super) type ModuleInfos = BTreeMap<String, ModuleInfo>;

/// What the indexes need to know about a module.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct ModuleInfo {
    pub build: ModuleBuild,
    /// The names of its direct dependencies.
    needs: Vec<String>,
    aliases: Vec<String>,
    soft_dependencies: Vec<String>,
}

/// A module as it is looked up by name.
struct IndexedModule<'a> {
    path: &'a str,
    needs: &'a [String],
}

/// An entry of a `.bin` index. If several rows have the same key, the first has priority.
struct IndexRow {
    key: String,
    value: String,
}

impl ModuleInfo {
    /// The device node that loads this module, such as `net/tun c10:200`. A module declares it with two aliases, here
    /// `devname:net/tun` and `char-major-10-200`.
    fn device_node(&self) -> Option<String> {
        let name = self.aliases.iter().find_map(|alias| alias.strip_prefix("devname:"))?;
        let number = self.aliases.iter().find_map(|alias| parse_device_number(alias))?;
        Some(format!("{name} {number}"))
    }
}

/// Turns an alias such as `char-major-10-200` into `c10:200`.
fn parse_device_number(alias: &str) -> Option<String> {
    let (kind, numbers) = alias.split_once("-major-")?;
    let kind = match kind {
        "char" => 'c',
        "block" => 'b',
        _ => return None,
    };
    let (major, minor) = numbers.split_once('-')?;
    let major: u32 = major.parse().ok()?;
    let minor: u32 = minor.parse().ok()?;
    Some(format!("{kind}{major}:{minor}"))
}

/// Reads the metadata of the modules among `files`, which are relative to `dir`.
pub(super) fn scan(dir: &Path, files: &[String], cancel: &Cancel) -> Result<ModuleInfos> {
    scan_with(files, |path| given::read(&dir.join(path)), cancel)
}

/// Like [`scan`], for files that `read` fetches from elsewhere, such as an image.
pub(super) fn scan_with(
    files: &[String],
    read: impl Fn(&str) -> Result<Vec<u8>>,
    cancel: &Cancel,
) -> Result<ModuleInfos> {
    let mut infos = ModuleInfos::new();
    let mut total_bytes = 0;
    for path in files.iter().filter(|path| modules::name_from_path(path).is_some()) {
        cancel.check()?;
        let refused = |problem| Error::refused(format!("{path} {problem}"), "rebuild or remove it");
        let code = modules::decompress(read(path)?);
        let Some(build) = modules::identify_build(path, &code) else {
            return Err(refused("is not a kernel module"));
        };

        let mut info = ModuleInfo { build, ..ModuleInfo::default() };
        for (key, value) in modules::read_modinfo(&code).unwrap_or_default() {
            // Each item of a list becomes a `String`, so even a value of nothing but commas takes a lot of memory.
            total_bytes += value.len() + size_of::<String>() * value.split(',').count();
            if total_bytes > INFO_BYTES_MAX {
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

/// Writes the indexes for these modules into `dir`.
pub(super) fn write(dir: &Path, infos: &ModuleInfos) -> Result<()> {
    let mut by_name = BTreeMap::new();
    let mut alias_rows = Vec::new();
    let mut softdep_text = String::new();
    let mut devname_text = String::new();
    for (path, info) in infos {
        let Some(name) = modules::name_from_path(path) else { continue };
        for alias in &info.aliases {
            alias_rows.push(IndexRow { key: normalize_alias(alias), value: name.clone() });
        }
        for dependency in &info.soft_dependencies {
            _ = writeln!(softdep_text, "softdep {name} {dependency}");
        }
        if let Some(node) = info.device_node() {
            _ = writeln!(devname_text, "{name} {node}");
        }
        by_name.insert(name, IndexedModule { path, needs: &info.needs });
    }

    // The binary index maps each name to its line of the text file.
    let mut dep_text = String::new();
    let mut dep_rows = Vec::new();
    for (name, module) in &by_name {
        let line = dependency_line(&by_name, name, module.path);
        _ = writeln!(dep_text, "{line}");
        dep_rows.push(IndexRow { key: name.clone(), value: line });
    }

    // The kernel's build supplies `modules.builtin`, with one path per line.
    let builtin_file = optional::read(&dir.join("modules.builtin"))?.unwrap_or_default();
    let builtin_rows = String::from_utf8_lossy(&builtin_file)
        .lines()
        .filter_map(modules::name_from_path)
        .map(|key| IndexRow { key, value: String::new() })
        .collect();

    for (name, content) in [
        ("modules.dep", dep_text.into_bytes()),
        ("modules.softdep", softdep_text.into_bytes()),
        ("modules.devname", devname_text.into_bytes()),
        ("modules.dep.bin", build_index(dep_rows)),
        ("modules.alias.bin", build_index(alias_rows)),
        ("modules.builtin.bin", build_index(builtin_rows)),
        // libkmod expects these two indexes as well. They stay empty, because neither the modules' symbols nor the
        // aliases of built-in drivers are collected here.
        ("modules.symbols.bin", build_index(Vec::new())),
        ("modules.builtin.alias.bin", build_index(Vec::new())),
    ] {
        write_atomic(&dir.join(name), &content)?;
    }
    Ok(())
}

/// A module's line in `modules.dep`: its path and a colon, then all its direct and indirect dependencies.
fn dependency_line(
    by_name: &BTreeMap<String, IndexedModule<'_>>,
    name: &str,
    path: &str,
) -> String {
    let mut load_order = Vec::new();
    collect_load_order(by_name, name, &mut BTreeSet::new(), &mut load_order);
    // The last item is the module itself.
    load_order.pop();

    // modprobe loads the dependencies from right to left.
    let mut line = format!("{path}:");
    for dependency in load_order.into_iter().rev() {
        line.push(' ');
        line.push_str(dependency);
    }
    line
}

/// Appends the paths of everything that the module `name` needs to `order`, and then its own. Unknown names are
/// skipped.
fn collect_load_order<'a>(
    by_name: &'a BTreeMap<String, IndexedModule<'_>>,
    name: &'a str,
    seen: &mut BTreeSet<&'a str>,
    order: &mut Vec<&'a str>,
) {
    /// Bounds the length of a line, and the depth of the recursion.
    const NEEDS_MAX: usize = 500;
    let Some(module) = by_name.get(name) else { return };
    // Visiting each module only once also ends a cycle.
    if seen.len() >= NEEDS_MAX || !seen.insert(name) {
        return;
    }
    for dependency in module.needs {
        collect_load_order(by_name, dependency, seen, order);
    }
    order.push(module.path);
}

/// Replaces hyphens with underscores, as modprobe does before a lookup. A range such as `[0-9]` keeps its hyphen.
fn normalize_alias(alias: &str) -> String {
    let mut normalized = String::with_capacity(alias.len());
    let mut is_in_range = false;
    for c in alias.chars() {
        match c {
            '[' => is_in_range = true,
            ']' => is_in_range = false,
            _ => {}
        }
        normalized.push(if c == '-' && !is_in_range { '_' } else { c });
    }
    normalized
}

/// Builds a `.bin` index, in the format that kmod's `libkmod-index.c` describes.
///
/// The file is a radix tree with big-endian numbers. Its header holds a magic number, the version and a pointer to the
/// root. A node has up to three parts:
///
/// ```text
/// prefix:    the bytes that all keys below this node share, and a NUL
/// children:  the lowest and the highest next byte, then a pointer for each byte in that range, or 0
/// values:    a count, then a priority and a NUL-terminated string for each key that ends here
/// ```
fn build_index(mut rows: Vec<IndexRow>) -> Vec<u8> {
    const ROOT_POINTER: std::ops::Range<usize> = 8..12;
    // The format only allows ASCII keys.
    rows.retain(|row| row.key.is_ascii() && row.key.len() <= INDEX_KEY_BYTES_MAX);
    // The sort is stable, so rows with the same key keep their priority.
    rows.order_by(|a, b| a.key.cmp(&b.key));

    // The root is written last, so its pointer is filled in afterwards.
    let mut file = [INDEX_MAGIC, INDEX_VERSION, 0].map(u32::to_be_bytes).concat();
    let root = write_node(&mut file, &rows, 0);
    file[ROOT_POINTER].copy_from_slice(&root.to_be_bytes());
    file
}

/// Appends the subtree for `rows`, which are sorted and agree in the first `depth` bytes of their keys. Returns the
/// pointer to its top node: the file offset, with an `INDEX_NODE_*` flag for each part.
fn write_node(file: &mut Vec<u8>, rows: &[IndexRow], depth: usize) -> u32 {
    // Keys that end with the prefix sort first, and become this node's values. The others go to its children.
    let prefix = common_prefix(rows, depth);
    let prefix_end = depth + prefix.len();
    let value_count = rows.partition_point(|row| row.key.len() == prefix_end);
    let (value_rows, child_rows) = rows.split_at(value_count);

    // Write the children first, because this node contains their offsets. The byte that selects a child is implied by
    // its position, so the child's own prefix starts one byte later.
    let next_byte = |row: &IndexRow| row.key.as_bytes()[prefix_end];
    let mut children: BTreeMap<u8, u32> = BTreeMap::new();
    for group in child_rows.chunk_by(|a, b| next_byte(a) == next_byte(b)) {
        children.insert(next_byte(&group[0]), write_node(file, group, prefix_end + 1));
    }

    let mut pointer = file.len() as u32 | INDEX_NODE_PREFIX;
    file.extend_from_slice(prefix);
    file.push(0);

    if let Some((&lowest, _)) = children.first_key_value()
        && let Some((&highest, _)) = children.last_key_value()
    {
        pointer |= INDEX_NODE_CHILDS;
        file.extend([lowest, highest]);
        for byte in lowest..=highest {
            let child = children.get(&byte).copied().unwrap_or(0);
            file.extend(child.to_be_bytes());
        }
    }

    if !value_rows.is_empty() {
        pointer |= INDEX_NODE_VALUES;
        file.extend((value_count as u32).to_be_bytes());
        for (priority, row) in (0_u32..).zip(value_rows) {
            file.extend(priority.to_be_bytes());
            file.extend_from_slice(row.value.as_bytes());
            file.push(0);
        }
    }
    pointer
}

/// The bytes from `depth` on that all keys share. The rows are sorted, so comparing the first and the last is enough.
fn common_prefix(rows: &[IndexRow], depth: usize) -> &[u8] {
    let Some((first, last)) = rows.first().zip(rows.last()) else { return &[] };
    let first = &first.key.as_bytes()[depth..];
    let last = &last.key.as_bytes()[depth..];
    let length = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    &first[..length]
}
