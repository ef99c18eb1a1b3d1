//! Owns the version of a set-up function: a hash of its source. An attribute sees only its own item, so this looks for the
//! function in the files of the package. It must not miss a change; a change too many costs only one run of the set-up.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use quote::{ToTokens, quote};
use syn::{Error, ImplItem, Item, Result};

pub(crate) fn version(function: &syn::Path) -> Result<String> {
    let name = function.segments.last().map(|last| last.ident.to_string()).unwrap_or_default();
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let mut sources = BTreeSet::new();
    search(&package, &name, &mut sources);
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

/// Adds the sources of all functions of that name below the directory. What cannot be read is not compiled either.
fn search(dir: &Path, name: &str, sources: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            let is_foreign = ["Cargo.toml", "CACHEDIR.TAG", ".rustc_info.json"]
                .iter()
                .any(|mark| path.join(mark).exists());
            if !is_foreign && !entry.file_name().as_encoded_bytes().starts_with(b".") {
                search(&path, name, sources);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs")
            && let Ok(text) = std::fs::read_to_string(&path)
            && ["(", "<"].iter().any(|next| text.contains(&format!("fn {name}{next}")))
        {
            sources.extend(named_by(&text, name).unwrap_or_else(|| vec![text]));
        }
    }
}

/// The function, and the items of its file that it names, directly or through others. `None` if it is no plain item there.
fn named_by(file: &str, function: &str) -> Option<Vec<String>> {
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
    (!sources.is_empty()).then_some(sources)
}

fn words(text: &str) -> impl Iterator<Item = &str> {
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
        let differs =
            |old, new| named_by(&file.replace(old, new), "prepare") != named_by(file, "prepare");
        assert!(
            differs("80", "81") && differs("format", "print") && differs("::line()", "::line();")
        );
        assert!(!differs("{ 1 }", "{ 2 }") && !differs("why", "because"));
    }

    #[test]
    fn methods_and_what_macros_define_count() {
        let file =
            "impl Steps for Vm { fn install(&self) { 1 } } thread_local!(static PORT: u16 = 80);
                    async fn prepare(nodes: Cluster) { nodes[0].install(PORT) }";
        for (old, new) in [("{ 1 }", "{ 2 }"), ("80", "81")] {
            assert_ne!(named_by(&file.replace(old, new), "prepare"), named_by(file, "prepare"));
        }
    }
}
