//! Computes the *version* of a setup function, which prepares a test's VMs once and is then cached as a snapshot. The
//! version is a hash of its source code, so that editing it invalidates that snapshot.
//!
//! An attribute only sees its own item, and `setup = prepare` is just a name. So this searches the package's files for
//! functions of that name, and follows what they refer to. A macro cannot resolve names, so references are matched by
//! text, generously: a missed change would reuse a stale snapshot, whereas a false one only runs the setup once more.
//!
//! A hash of the test executable would be simpler, but would change with each edit of any test. A separate attribute on
//! the setup function could not see the constants and functions that it uses.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use quote::{ToTokens, quote};
use syn::{Error, ImplItem, Item, Result};

/// A directory with one of these files is another package or Cargo's build output.
const FOREIGN_DIR_MARKERS: [&str; 3] = ["Cargo.toml", "CACHEDIR.TAG", ".rustc_info.json"];

/// An item of a source file.
struct NamedItem {
    /// Text whose words are the names by which other code can refer to the item.
    names: String,
    item: Item,
}

pub(crate) fn version(function: &syn::Path) -> Result<String> {
    let name = function.segments.last().map_or_default(|last| last.ident.to_string());
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let sources = setup_sources(&package, &name);
    if sources.is_empty() {
        let message = format!(
            "this package has no `fn {name}`; to use a setup from another package, call it from a function in this \
             package and list its source files in `setup_inputs`"
        );
        return Err(Error::new_spanned(function, message));
    }
    let mut hash = DefaultHasher::new();
    sources.hash(&mut hash);

    // The same source can compile to different code. This macro runs inside the compiler, so it can add the crate's
    // features from the command line, and the values of the variables that `env!` and `option_env!` read.
    for argument in std::env::args_os() {
        if argument.as_encoded_bytes().starts_with(b"feature=") {
            argument.hash(&mut hash);
        }
    }
    for source in sources.iter().filter(|source| source.contains('!')) {
        for (word, next_word) in words(source).zip(words(source).skip(1)) {
            if matches!(word, "env" | "option_env") {
                std::env::var_os(next_word).hash(&mut hash);
            }
        }
    }
    Ok(format!("{:016x}", hash.finish()))
}

/// Returns the source of every function called `name` in the package, and of everything that those refer to.
fn setup_sources(package: &Path, name: &str) -> BTreeSet<String> {
    let mut files = Vec::new();
    list_sources(package, &mut files);

    let mut sources = BTreeSet::new();
    for path in &files {
        // A file that cannot be read is not compiled either.
        let Ok(text) = std::fs::read_to_string(path) else { continue };
        let defines_function =
            text.contains(&format!("fn {name}(")) || text.contains(&format!("fn {name}<"));
        if !defines_function {
            continue;
        }

        // Only look for modules in the same top-level directory. A function in `tests` cannot name the private modules
        // in `src`.
        let top_dir = path.ancestors().find(|dir| dir.parent() == Some(package)).unwrap_or(package);
        let mut modules: Vec<_> =
            files.iter().filter(|file| file.starts_with(top_dir) && *file != path).collect();

        // The function's own file usually contains tests too, and editing those should not rerun the setup. So only the
        // items that it uses count there. If they cannot be picked out, the whole file counts, as other modules do.
        let items = reachable_items(&text, name).unwrap_or_else(|| vec![text]);
        add_with_references(path, items.join("\n"), &mut modules, &mut sources);
    }
    sources
}

/// Adds `text`, which comes from `file`, to `sources`. Also adds the files that it includes and, recursively, the whole
/// of each file in `modules` that it names in a path.
fn add_with_references(
    file: &Path,
    text: String,
    modules: &mut Vec<&PathBuf>,
    sources: &mut BTreeSet<String>,
) {
    for included in included_paths(&text) {
        let mut hash = DefaultHasher::new();
        std::fs::read(file.with_file_name(included)).ok().hash(&mut hash);
        sources.insert(format!("{included} {}", hash.finish()));
    }

    // Any word in front of `::` may be a module. A module is removed from `modules` before it is visited, so modules
    // that refer to each other do not recurse forever.
    let path_prefixes: BTreeSet<_> =
        text.split("::").filter_map(|before| words(before).next_back()).collect();
    let is_referenced =
        |path: &mut &PathBuf| module_name(path).is_some_and(|name| path_prefixes.contains(name));
    let referenced: Vec<_> = modules.extract_if(.., is_referenced).collect();
    for module in referenced {
        let module_text = std::fs::read_to_string(module).unwrap_or_default();
        add_with_references(module, module_text, modules, sources);
    }
    sources.insert(text);
}

/// Returns `a` for both `a.rs` and `a/mod.rs`.
fn module_name(file: &Path) -> Option<&str> {
    let path = if file.ends_with("mod.rs") { file.parent()? } else { file };
    path.file_stem()?.to_str()
}

/// Returns the first string literal after each `include_str!` and `include_bytes!`.
fn included_paths(text: &str) -> impl Iterator<Item = &str> {
    let after_macros =
        ["include_str", "include_bytes"].into_iter().flat_map(|name| text.split(name).skip(1));
    after_macros.filter_map(|rest| rest.split('"').nth(1))
}

/// Adds the Rust files below `dir` to `files`, except in hidden directories, other packages and build output.
fn list_sources(dir: &Path, files: &mut Vec<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            let is_foreign = FOREIGN_DIR_MARKERS.iter().any(|marker| path.join(marker).exists());
            let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            if !is_foreign && !is_hidden {
                list_sources(&path, files);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

/// Returns the source of `function`, and of the items in its file that it refers to, directly or through other items.
/// Editing anything else in the file, such as a test, then keeps the setup's version.
///
/// Returns `None` if the file does not parse, or if no item in it has that name.
fn reachable_items(file_text: &str, function: &str) -> Option<Vec<String>> {
    let mut unvisited = Vec::new();
    flatten(syn::parse_file(file_text).ok()?.items, &mut unvisited);

    let mut pending_names = vec![function.to_owned()];
    let mut sources = Vec::new();
    while let Some(name) = pending_names.pop() {
        let has_name = |named: &mut NamedItem| words(&named.names).any(|word| word == name);
        for named in unvisited.extract_if(.., has_name) {
            // Printing the tokens drops ordinary comments and formatting.
            let source = named.item.to_token_stream().to_string();
            // Every word may be a reference, even inside a string: `"{PORT}"` formats a constant.
            pending_names.extend(words(&source).map(str::to_owned));
            sources.push(source);
        }
    }
    if sources.is_empty() {
        return None;
    }

    // Any name may come from a glob import, so all of those count.
    for NamedItem { names, item } in unvisited {
        if matches!(item, Item::Use(_)) && names.contains('*') {
            sources.push(names);
        }
    }
    Some(sources)
}

/// Splits text into runs of letters, digits and underscores.
fn words(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Adds `items` to `all` with their names. An inline module is replaced by its own items.
fn flatten(items: Vec<Item>, all: &mut Vec<NamedItem>) {
    for item in items {
        let names = match &item {
            Item::Mod(module) => {
                if let Some((_, inner_items)) = &module.content {
                    flatten(inner_items.clone(), all);
                }
                continue;
            }
            Item::Fn(function) => function.sig.ident.to_token_stream(),
            Item::Const(constant) => constant.ident.to_token_stream(),
            Item::Static(variable) => variable.ident.to_token_stream(),
            Item::Struct(definition) => definition.ident.to_token_stream(),
            Item::Enum(definition) => definition.ident.to_token_stream(),
            Item::Type(alias) => alias.ident.to_token_stream(),
            Item::Trait(definition) => definition.ident.to_token_stream(),
            Item::Macro(definition) if definition.ident.is_some() => {
                definition.ident.to_token_stream()
            }
            // A macro call, such as `thread_local!`, may define any word that appears in it.
            Item::Macro(call) => call.mac.tokens.clone(),
            Item::Use(import) => import.tree.to_token_stream(),
            Item::Impl(block) => {
                // A caller need not name the type of a method, so the members' names count too.
                let members = block.items.iter().filter_map(|member| match member {
                    ImplItem::Fn(method) => Some(&method.sig.ident),
                    ImplItem::Const(constant) => Some(&constant.ident),
                    _ => None,
                });
                let self_type = &block.self_ty;
                quote!(#self_type #(#members)*)
            }
            _ => continue,
        };
        all.push(NamedItem { names: names.to_string(), item });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_function_names_counts() {
        let file = r#"const PORT: u16 = 80; mod steps { fn line() { format!("{PORT}") } }
                      fn other() { 1 } async fn prepare() { /* why */ steps::line() }"#;
        let differs = |old, new| {
            reachable_items(&file.replace(old, new), "prepare") != reachable_items(file, "prepare")
        };
        assert!(
            differs("80", "81") && differs("format", "print") && differs("::line()", "::line();")
        );
        assert!(!differs("{ 1 }", "{ 2 }") && !differs("why", "because"));
    }

    #[test]
    fn included_files_and_helper_modules_count() {
        let package = tempfile::tempdir().unwrap();
        let tests = package.path().join("tests");
        std::fs::create_dir_all(tests.join("common")).unwrap();
        let files = [
            ("it.rs", r#"use common::*; fn prepare() { install(include_str!("a.sql")) }"#, false),
            ("a.sql", "", true),
            ("common/mod.rs", "pub fn install() { steps::first() }", true),
            ("common/steps.rs", r#"pub fn first() { include_bytes!("b.conf") }"#, true),
            ("common/b.conf", "", true),
            ("unrelated.rs", "", false),
        ];
        for (name, text, _) in files {
            std::fs::write(tests.join(name), text).unwrap();
        }
        for (name, text, counts) in files {
            let before = setup_sources(package.path(), "prepare");
            std::fs::write(tests.join(name), format!("{text} fn more() {{}}")).unwrap();
            assert_eq!(setup_sources(package.path(), "prepare") != before, counts, "{name}");
        }
    }

    #[test]
    fn methods_and_what_macros_define_count() {
        let file =
            "impl Steps for Vm { fn install(&self) { 1 } } thread_local!(static PORT: u16 = 80);
                    async fn prepare(nodes: Cluster) { nodes[0].install(PORT) }";
        for (old, new) in [("{ 1 }", "{ 2 }"), ("80", "81")] {
            assert_ne!(
                reachable_items(&file.replace(old, new), "prepare"),
                reachable_items(file, "prepare")
            );
        }
    }
}
