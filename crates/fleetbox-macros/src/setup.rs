//! Owns the version of a setup function: a hash of its source. An attribute sees only its own item, so this looks for the
//! function in the files of the package. It must not miss a change; a change too many costs only one run of the setup.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use quote::{ToTokens, quote};
use syn::{Error, ImplItem, Item, Result};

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
    // This runs inside the compiler, which has the crate's features as arguments, and the variables of `env!`.
    std::env::args_os()
        .filter(|word| word.as_encoded_bytes().starts_with(b"feature="))
        .for_each(|word| word.hash(&mut hash));
    for source in &sources {
        let pairs = words(source)
            .zip(words(source).skip(1))
            .filter(|(before, _)| ["env", "option_env"].contains(before));
        pairs
            .filter(|_| source.contains('!'))
            .for_each(|(_, name)| std::env::var_os(name).hash(&mut hash));
    }
    Ok(format!("{:016x}", hash.finish()))
}

/// The sources of all functions of that name in the package, and of what they refer to.
fn setup_sources(package: &Path, name: &str) -> BTreeSet<String> {
    let mut files = Vec::new();
    list_sources(package, &mut files);
    let mut sources = BTreeSet::new();
    for path in &files {
        // What cannot be read is not compiled either.
        let Ok(text) = std::fs::read_to_string(path) else { continue };
        if !["(", "<"].iter().any(|next| text.contains(&format!("fn {name}{next}"))) {
            continue;
        }
        // A function in `tests` cannot name the private modules in `src`.
        let top = path.ancestors().find(|above| above.parent() == Some(package)).unwrap_or(package);
        let mut modules: Vec<_> =
            files.iter().filter(|it| it.starts_with(top) && *it != path).collect();
        let items = reachable_items(&text, name).unwrap_or_else(|| vec![text]);
        add_with_references(path, items.join("\n"), &mut modules, &mut sources);
    }
    sources
}

/// Adds a source text, the files that it includes, and the whole of each module in `modules` that it names in a path.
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
    let named: BTreeSet<_> =
        text.split("::").filter_map(|before| words(before).next_back()).collect();
    let is_named = |path: &mut &PathBuf| module_name(path).is_some_and(|name| named.contains(name));
    for module in modules.extract_if(.., is_named).collect::<Vec<_>>() {
        add_with_references(
            module,
            std::fs::read_to_string(module).unwrap_or_default(),
            modules,
            sources,
        );
    }
    sources.insert(text);
}

fn module_name(file: &Path) -> Option<&str> {
    let named = if file.ends_with("mod.rs") { file.parent()? } else { file };
    named.file_stem()?.to_str()
}

/// The first string after each `include_str!` and `include_bytes!`.
fn included_paths(text: &str) -> impl Iterator<Item = &str> {
    let calls =
        ["include_str", "include_bytes"].into_iter().flat_map(|name| text.split(name).skip(1));
    calls.filter_map(|rest| rest.split('"').nth(1))
}

fn list_sources(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            let is_foreign = ["Cargo.toml", "CACHEDIR.TAG", ".rustc_info.json"]
                .iter()
                .any(|mark| path.join(mark).exists());
            if !is_foreign && !entry.file_name().as_encoded_bytes().starts_with(b".") {
                list_sources(&path, files);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

/// The function, and the items of its file that it names, directly or through others. `None` if it is no plain item there.
fn reachable_items(file: &str, function: &str) -> Option<Vec<String>> {
    let mut items = Vec::new();
    flatten(syn::parse_file(file).ok()?.items, &mut items);
    let (mut wanted, mut sources) = (vec![function.to_owned()], Vec::new());
    while let Some(name) = wanted.pop() {
        for (_, item) in items.extract_if(.., |(names, _)| words(names).any(|word| word == name)) {
            let source = item.to_token_stream().to_string();
            // A word inside a string counts, too: it may be a constant that is formatted.
            wanted.extend(words(&source).map(str::to_owned));
            sources.push(source);
        }
    }
    if sources.is_empty() {
        return None;
    }
    // Any name may come from a glob import.
    let globs = items
        .into_iter()
        .filter(|(names, item)| matches!(item, Item::Use(_)) && names.contains('*'));
    sources.extend(globs.map(|(names, _)| names));
    Some(sources)
}

fn words(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Adds the items, also those of modules, each with the names that lead to it.
fn flatten(items: Vec<Item>, all: &mut Vec<(String, Item)>) {
    for item in items {
        let names = match &item {
            Item::Mod(module) => {
                flatten(module.content.clone().unwrap_or_default().1, all);
                continue;
            }
            Item::Fn(it) => it.sig.ident.to_token_stream(),
            Item::Const(it) => it.ident.to_token_stream(),
            Item::Static(it) => it.ident.to_token_stream(),
            Item::Struct(it) => it.ident.to_token_stream(),
            Item::Enum(it) => it.ident.to_token_stream(),
            Item::Type(it) => it.ident.to_token_stream(),
            Item::Trait(it) => it.ident.to_token_stream(),
            Item::Macro(it) if it.ident.is_some() => it.ident.to_token_stream(),
            // The call of a macro may define any word in it.
            Item::Macro(it) => it.mac.tokens.clone(),
            Item::Use(it) => it.tree.to_token_stream(),
            Item::Impl(it) => {
                // A caller need not name the type of a method.
                let members = it.items.iter().filter_map(|member| match member {
                    ImplItem::Fn(it) => Some(&it.sig.ident),
                    ImplItem::Const(it) => Some(&it.ident),
                    _ => None,
                });
                let own = &it.self_ty;
                quote!(#own #(#members)*)
            }
            _ => continue,
        };
        all.push((names.to_string(), item));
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
