//! Checks the library's layering: a module imports only from lower layers, and some directories must be free of import
//! cycles. `imports` finds the imports.

use std::collections::BTreeSet;
use std::path::Path;

use crate::failure::Outcome;
use crate::imports::{self, Import};

/// The top-level modules of the library. Each one is above all modules that it imports from. Code for tests may import
/// from any module.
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
    "bench",
    "host",
    "__private",
];
/// Lower layers that a module still must not import, because the holder, engine and caller are separate programs.
const FORBIDDEN: &[(&str, &[&str])] = &[
    ("holder", &["ssh"]),
    ("api", BEHIND_THE_ENGINE),
    ("container", BEHIND_THE_ENGINE),
    ("testing", BEHIND_THE_ENGINE),
];
const BEHIND_THE_ENGINE: &[&str] = &["store", "disk", "holder", "engine"];
/// The parts of the engine that a caller may import.
const ENGINE_INTERFACE: [&str; 4] =
    ["engine::handle", "engine::pool", "engine::answer", "engine::held"];
/// The modules whose direct children must not import each other in a cycle.
const WITHOUT_CYCLES: [&str; 6] =
    ["api::", "disk::", "holder::", "engine::launch::", "engine::images::", "testing::"];

/// Finds upward and forbidden imports, modules without a layer, and cycles.
pub(crate) fn check(root: &Path) -> Outcome<Vec<String>> {
    let library = root.join("crates/fleetbox/src/lib.rs");
    let imports = imports::find_in_crate(&library)?;
    let cycles = WITHOUT_CYCLES.iter().filter_map(|parent| find_cycle(&imports, parent));
    Ok(find_layer_violations(&imports, LAYERS, root).into_iter().chain(cycles).collect())
}

/// Describes the import cycles among the children of `parent`, if any. Items defined in `parent` itself do not count.
fn find_cycle<'a>(imports: &'a [Import], parent: &str) -> Option<String> {
    let child = |module: &'a str| module.strip_prefix(parent)?.split("::").next();
    let edges = imports.iter().filter_map(|import| child(&import.from).zip(child(&import.to)));
    let mut edges: BTreeSet<_> = edges.filter(|(from, to)| from != to).collect();
    // An edge on a cycle has both a predecessor and a successor. Repeatedly removing all other edges leaves nothing
    // exactly if the graph is acyclic.
    loop {
        let before = edges.clone();
        edges.retain(|(from, to)| {
            before.iter().any(|edge| edge.1 == *from) && before.iter().any(|edge| edge.0 == *to)
        });
        if edges == before {
            return (!edges.is_empty())
                .then(|| format!("{parent}* has a cycle of imports: {edges:?}"));
        }
    }
}

fn find_layer_violations(imports: &[Import], layers: &[&str], root: &Path) -> Vec<String> {
    let top = |module: &str| module.split("::").next().unwrap_or_default().to_owned();
    let layer = |module: &str| layers.iter().position(|layer| *layer == module);
    let mut violations = Vec::new();
    let mut unlisted = BTreeSet::new();
    for import in imports {
        let from = top(&import.from);
        let to = top(&import.to);
        // The crate's root only exports items, so it may import from any module.
        if from.is_empty() || from == to {
            continue;
        }
        let file = import.file.strip_prefix(root).unwrap_or(&import.file).display();
        let at = format!("{file}:{}", import.line);
        let is_forbidden =
            FORBIDDEN.iter().any(|(side, others)| *side == from && others.contains(&&*to));
        if is_forbidden && !ENGINE_INTERFACE.contains(&&*import.to) {
            violations.push(format!("{at}: `{from}` must not import from `{}`", import.to));
        }
        match (layer(&from), layer(&to)) {
            (Some(below), Some(above)) if above > below => violations.push(format!(
                "{at}: `{}` is of `{}`, a layer above `{from}`",
                import.path, import.to
            )),
            (Some(_), None) if to.is_empty() => {
                violations
                    .push(format!("{at}: `{}` is of the root, above all layers", import.path));
            }
            (None, _) => drop(unlisted.insert(from)),
            (_, None) => drop(unlisted.insert(to)),
            _ => {}
        }
    }
    let named = |module| format!("crates/fleetbox/src/lib.rs: `{module}` has no layer");
    violations.extend(unlisted.into_iter().map(named));
    violations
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
}
