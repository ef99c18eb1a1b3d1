//! Owns the order of the library's modules, and the rule that a module imports only from lower ones. It must not know
//! how imports are found; `imports` does that.

use std::collections::BTreeSet;
use std::path::Path;

use crate::failure::Outcome;
use crate::imports::{self, Import};

/// The top-level modules of the library. Each one is above all modules that it imports from. Code for tests may import
/// from any module.
const FLOORS: &[&str] = &[
    "words",
    "absent",
    "background",
    "backoff",
    "dice",
    "text",
    "value",
    "waits",
    "mutex",
    "console",
    "credentials",
    "guest_text",
    "progress",
    "outcome",
    "error",
    "model",
    "env",
    "timings",
    "sys",
    "user_file",
    "logs",
    "store",
    "control",
    "fault",
    "net",
    "http",
    "ssh",
    "images",
    "prepare",
    "backend",
    "choose",
    "holder",
    "capture",
    "diagnose",
    "snapshot",
    "launch",
    "host",
    "vm",
    "cluster",
    "derive",
    "timeline",
    "prune",
    "unusable",
    "deprecated",
    "health",
    "wait",
    "bundle",
    "blocking",
    "testing",
    "fuzz",
    "bench",
];

/// Finds imports from a higher module, and modules that are not in the list.
pub(crate) fn check(root: &Path) -> Outcome<Vec<String>> {
    let library = root.join("crates/fleetbox/src/lib.rs");
    let imports = imports::of_crate(&library)?;
    Ok(judge(&imports, FLOORS, root))
}

fn judge(imports: &[Import], floors: &[&str], root: &Path) -> Vec<String> {
    let top = |module: &str| module.split("::").next().unwrap_or_default().to_owned();
    let floor = |module: &str| floors.iter().position(|floor| *floor == module);
    let (mut violations, mut homeless) = (Vec::new(), BTreeSet::new());
    for import in imports {
        // The crate's root only exports items, so it may import from any module.
        let (from, to) = (top(&import.from), top(&import.to));
        if from.is_empty() || from == to {
            continue;
        }
        let file = import.file.strip_prefix(root).unwrap_or(&import.file).display();
        let at = format!("{file}:{}", import.line);
        match (floor(&from), floor(&to)) {
            (Some(below), Some(above)) if above > below => violations.push(format!(
                "{at}: `{}` is of `{}`, a floor above `{from}`",
                import.path, import.to
            )),
            (Some(_), None) if to.is_empty() => {
                violations
                    .push(format!("{at}: `{}` is of the root, above all floors", import.path));
            }
            (None, _) => drop(homeless.insert(from)),
            (_, None) => drop(homeless.insert(to)),
            _ => {}
        }
    }
    let named = |module| format!("crates/fleetbox/src/lib.rs: `{module}` has no floor");
    violations.extend(homeless.into_iter().map(named));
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
        imports::of_crate(&dir.path().join("lib.rs")).unwrap()
    }

    fn count(files: &[(&str, &str)]) -> usize {
        judge(&imports(files), &["ground", "roof"], Path::new("/")).len()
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
}
