//! Checks the library's layering, as part of `tidy` (decision 0031).
//!
//! Each top-level module of the library is a layer, and may only import from the layers below it. In addition, the
//! submodules of some directories of the library and the CLI must not import each other in a cycle. `imports` finds the
//! imports, and ignores test code.

use std::collections::BTreeSet;
use std::path::Path;

use crate::failure::Outcome;
use crate::imports::{self, Import};

const LIBRARY_ROOT: &str = "crates/fleetbox/src/lib.rs";
const CLI_ROOT: &str = "crates/fleetbox-cli/src/main.rs";

/// The library's top-level modules, from the lowest layer to the highest.
const LAYERS: &[&str] = &[
    "base",
    "guest",
    "model",
    "sys",
    "store",
    "control",
    "disk",
    "ssh",
    "holder",
    "engine",
    "api",
    "container",
    "testing",
    "fuzz",
    "host",
    "__private",
];
/// The layers that run in the caller's process. The engine may be on another host, so they must not touch its files
/// directly.
const CALLER_LAYERS: [&str; 3] = ["api", "container", "testing"];
const ENGINE_SIDE_LAYERS: [&str; 4] = ["store", "disk", "holder", "engine"];
/// The only modules on the engine's side that the caller's layers may import from.
const ENGINE_INTERFACE: [&str; 4] =
    ["engine::handle", "engine::pool", "engine::answer", "engine::held"];
/// The library's modules whose direct submodules must not import each other in a cycle. A rule only looks one level
/// deep, so `api::` does not cover the cycles within `api::inputs::`.
const LIBRARY_WITHOUT_CYCLES: &[&str] = &[
    "api::",
    "api::health::",
    "api::inputs::",
    "api::inputs::project::",
    "disk::",
    "holder::",
    "engine::launch::",
    "engine::images::",
    "testing::",
];
/// The same for the CLI, which has no layers.
const CLI_WITHOUT_CYCLES: &[&str] = &["args::"];

/// Describes each upward or forbidden import, each module without a layer, and each cycle.
pub(crate) fn check(root: &Path) -> Outcome<Vec<String>> {
    let library_imports = imports::find_in_crate(&root.join(LIBRARY_ROOT))?;
    let mut violations = find_layer_violations(&library_imports, LAYERS, root);
    for parent in LIBRARY_WITHOUT_CYCLES {
        if let Some(cycle) = find_cycle(&library_imports, parent) {
            violations.push(format!("{LIBRARY_ROOT}: {cycle}"));
        }
    }

    let cli_imports = imports::find_in_crate(&root.join(CLI_ROOT))?;
    for parent in CLI_WITHOUT_CYCLES {
        if let Some(cycle) = find_cycle(&cli_imports, parent) {
            violations.push(format!("{CLI_ROOT}: {cycle}"));
        }
    }
    Ok(violations)
}

fn find_layer_violations(imports: &[Import], layers: &[&str], root: &Path) -> Vec<String> {
    let height = |layer: &str| layers.iter().position(|listed| *listed == layer);
    let mut violations = Vec::new();
    let mut modules_without_layer = BTreeSet::new();
    for import in imports {
        let from = first_segment(&import.from);
        let to = first_segment(&import.to);
        // An empty name is the crate's root. It only exports items, so it may import from any layer.
        if from.is_empty() || from == to {
            continue;
        }

        let file = import.file.strip_prefix(root).unwrap_or(&import.file);
        let location = format!("{}:{}", file.display(), import.line);
        if is_forbidden(from, &import.to) {
            violations.push(format!("{location}: `{from}` must not import from `{}`", import.to));
        }

        let path = &import.path;
        match (height(from), height(to)) {
            (Some(from_height), Some(to_height)) => {
                if to_height > from_height {
                    let module = &import.to;
                    violations.push(format!(
                        "{location}: `{path}` is defined in `{module}`, a layer above `{from}`"
                    ));
                }
            }
            (Some(_), None) if to.is_empty() => violations
                .push(format!("{location}: `{path}` is defined in the root, above all layers")),
            (Some(_), None) => {
                modules_without_layer.insert(to);
            }
            (None, _) => {
                modules_without_layer.insert(from);
            }
        }
    }

    for module in modules_without_layer {
        violations.push(format!("{LIBRARY_ROOT}: `{module}` has no layer"));
    }
    violations
}

/// Whether the layer `from` must not import from `to_module` even if that is in a lower layer. These rules keep the
/// holder, the engine and the caller apart, which are separate programs.
fn is_forbidden(from: &str, to_module: &str) -> bool {
    let to = first_segment(to_module);
    if CALLER_LAYERS.contains(&from) {
        return ENGINE_SIDE_LAYERS.contains(&to) && !ENGINE_INTERFACE.contains(&to_module);
    }
    from == "holder" && to == "ssh"
}

/// Describes the import cycles among the direct submodules of `parent`, if there are any. `parent` ends with `::`.
/// Imports to and from `parent` itself do not count.
fn find_cycle(imports: &[Import], parent: &str) -> Option<String> {
    let mut edges = BTreeSet::new();
    for import in imports {
        if let Some(from) = import.from.strip_prefix(parent).map(first_segment)
            && let Some(to) = import.to.strip_prefix(parent).map(first_segment)
            && from != to
        {
            edges.insert((from, to));
        }
    }

    // An edge can only be on a cycle if another edge leads to its start, and another one leaves its end. Removing all
    // other edges may expose more of them, so this repeats until nothing changes. Edges remain exactly if there is a
    // cycle.
    loop {
        let importers: BTreeSet<&str> = edges.iter().map(|(from, _)| *from).collect();
        let imported: BTreeSet<&str> = edges.iter().map(|(_, to)| *to).collect();
        let count_before = edges.len();
        edges.retain(|(from, to)| imported.contains(from) && importers.contains(to));
        if edges.len() == count_before {
            break;
        }
    }

    if edges.is_empty() {
        return None;
    }
    Some(format!("{parent}* has a cycle of imports: {edges:?}"))
}

fn first_segment(module: &str) -> &str {
    module.split("::").next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The imports of a crate with these files.
    fn imports(files: &[(&str, &str)]) -> Vec<Import> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        imports::find_in_crate(&dir.path().join("lib.rs")).unwrap()
    }

    fn count(files: &[(&str, &str)]) -> usize {
        find_layer_violations(&imports(files), &["ground", "roof"], Path::new("/")).len()
    }

    #[test]
    fn imports_go_down_only() {
        let lib = ("lib.rs", "mod ground;\nmod roof;\npub use roof::Tile;");
        let roof = (
            "roof/mod.rs",
            "use crate::ground::Stone;\npub struct Tile(Stone);\npub mod gable { pub struct Beam; }",
        );
        let upwards = [
            ("pub struct Stone;", 0),
            ("use crate::roof::Tile;\npub struct Stone;", 1),
            ("use crate::Tile as Other;\npub struct Stone;", 1),
            ("pub struct Stone(crate::Tile);", 1),
            ("pub struct Stone;\nfn f() { g!(a, crate::roof::gable::Beam) }", 1),
            (
                "pub struct Stone;\nmod deep { use super::super::roof::gable; fn f(_: gable::Beam) {} }",
                2,
            ),
            ("use crate::{Tile, roof::*};\npub struct Stone;\nfn f(_: gable::Beam) {}", 3),
            ("pub struct Stone;\n#[cfg(test)]\nmod tests { use crate::roof::Tile; }", 0),
            ("pub struct Stone;\n// use crate::roof::Tile;\npub(crate) fn f() {}", 0),
            ("pub struct Stone;\nmacro_rules! m { () => { pub(crate) fn f() {} }; }", 0),
        ];
        for (ground, expected) in upwards {
            assert_eq!(count(&[lib, roof, ("ground.rs", ground)]), expected, "{ground}");
        }
    }

    #[test]
    fn each_module_has_a_floor() {
        let files = [
            ("lib.rs", "mod ground;\nmod attic;"),
            ("ground.rs", "pub struct Stone;"),
            ("attic.rs", "use crate::ground::Stone;"),
        ];
        assert_eq!(count(&files), 1);
    }

    #[test]
    fn a_caller_reaches_no_store_and_files_form_no_cycle() {
        let text = "mod store { pub struct Lock; } mod api { use crate::store::Lock; }";
        assert_eq!(
            find_layer_violations(&imports(&[("lib.rs", text)]), LAYERS, Path::new("/")).len(),
            1
        );
        for (back, is_cycle) in [("", false), ("use super::a::A;", true)] {
            let text = format!(
                "mod x {{ mod a {{ struct A(super::b::B); }} mod b {{ {back} struct B; }} }}"
            );
            assert_eq!(find_cycle(&imports(&[("lib.rs", &text)]), "x::").is_some(), is_cycle);
        }
    }

    #[test]
    fn cycles_are_found_in_the_inputs_the_health_check_and_the_arguments_of_the_cli() {
        let violations = |back_import: &str| {
            let pair =
                format!("mod a {{ struct A(super::b::B); }} mod b {{ {back_import} struct B; }}");
            let root = tempfile::tempdir().unwrap();
            let library = format!("mod api {{ mod health {{ {pair} }} mod inputs {{ {pair} }} }}");
            crate::fs::write(&root.path().join(LIBRARY_ROOT), library).unwrap();
            let cli = format!("mod args {{ {pair} }} mod commands {{ {pair} }}");
            crate::fs::write(&root.path().join(CLI_ROOT), cli).unwrap();
            check(root.path()).unwrap()
        };
        assert_eq!(violations(""), [""; 0]);

        let cycle = r#"* has a cycle of imports: {("a", "b"), ("b", "a")}"#;
        let expected = [
            format!("{LIBRARY_ROOT}: api::health::{cycle}"),
            format!("{LIBRARY_ROOT}: api::inputs::{cycle}"),
            format!("{CLI_ROOT}: args::{cycle}"),
        ];
        assert_eq!(violations("use super::a::A;"), expected);
    }
}
