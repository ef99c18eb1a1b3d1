//! Owns finding the imports between the library's modules: it follows each path in the code through re-exports to the
//! module that defines the item. It must not judge the imports; `layers` does.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Item, UseTree};

use crate::failure::{Failure, Outcome};

/// A module as the list of names from the crate's root.
type ModulePath = Vec<String>;

/// What a name in a module refers to.
#[derive(Debug, Clone)]
enum Binding {
    /// An item that the module defines.
    Item,
    /// A submodule.
    Module,
    /// What a `use` refers to: a path as seen from the module that has the `use`.
    Import(Vec<String>),
}

/// The names in a module, and the modules from which it imports all names.
#[derive(Debug, Default)]
struct Scope {
    named: HashMap<String, Binding>,
    globs: Vec<Vec<String>>,
}

/// A path in a module's code.
#[derive(Debug)]
struct PathUse {
    place: ModulePath,
    file: PathBuf,
    line: usize,
    path: Vec<String>,
}

/// One import of one module from another.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Import {
    pub(crate) file: PathBuf,
    pub(crate) line: usize,
    /// The module that has the import, as a path from the crate's root.
    pub(crate) from: String,
    /// The module that defines the item, as a path from the crate's root.
    pub(crate) to: String,
    /// The path as it is in the code.
    pub(crate) path: String,
}

/// The parsed crate.
#[derive(Debug, Default)]
struct ParsedCrate {
    modules: HashMap<ModulePath, Scope>,
    mentions: Vec<PathUse>,
}

/// All imports between modules of the crate whose root file is `root`. Code for tests is ignored.
pub(crate) fn find_in_crate(root: &Path) -> Outcome<Vec<Import>> {
    let mut read = ParsedCrate::default();
    let directory = root.parent().unwrap_or(root);
    read.file(root, directory, &Vec::new())?;
    let mut imports: Vec<Import> = read
        .mentions
        .iter()
        .filter_map(|mention| {
            let defined = read.definition(&mention.place, &mention.path, &mut HashSet::new())?;
            Some(Import {
                file: mention.file.clone(),
                line: mention.line,
                from: mention.place.join("::"),
                to: defined.join("::"),
                path: mention.path.join("::"),
            })
        })
        .filter(|import| import.from != import.to)
        .collect();
    imports.sort();
    imports.dedup();
    Ok(imports)
}

impl ParsedCrate {
    /// Reads the file of the module `place`. The files of its submodules are in `directory`.
    fn file(&mut self, file: &Path, directory: &Path, place: &ModulePath) -> Outcome<()> {
        let text = std::fs::read_to_string(file).map_err(Failure::io("read", file))?;
        let parsed = syn::parse_file(&text)
            .map_err(Failure::context(format!("cannot parse {}", file.display())))?;
        self.items(&parsed.items, file, directory, place)
    }

    fn items(
        &mut self,
        items: &[Item],
        file: &Path,
        directory: &Path,
        place: &ModulePath,
    ) -> Outcome<()> {
        self.modules.entry(place.clone()).or_default();
        for item in items.iter().filter(|item| !is_for_tests(item) && !is_deprecated_alias(item)) {
            if let Some(name) = name_of(item) {
                self.name(place, name, Binding::Item);
            }
            match item {
                Item::Mod(module) => self.module(module, file, directory, place)?,
                Item::Use(of) => {
                    let line = of.use_token.span.start().line;
                    self.import(&of.tree, &mut Vec::new(), place, &(file, line));
                }
                other => {
                    let mut paths = PathCollector { found: Vec::new() };
                    paths.visit_item(other);
                    for (line, path) in paths.found {
                        self.mention(place, file, line, path);
                    }
                }
            }
        }
        Ok(())
    }

    fn module(
        &mut self,
        of: &syn::ItemMod,
        file: &Path,
        directory: &Path,
        place: &ModulePath,
    ) -> Outcome<()> {
        let name = of.ident.to_string();
        self.name(place, name.clone(), Binding::Module);
        let (mut inner, below) = (place.clone(), directory.join(&name));
        inner.push(name.clone());
        if let Some((_, items)) = &of.content {
            return self.items(items, file, &below, &inner);
        }
        let beside = directory.join(format!("{name}.rs"));
        let file = if beside.is_file() { beside } else { below.join("mod.rs") };
        self.file(&file, &below, &inner)
    }

    fn name(&mut self, place: &ModulePath, name: String, named: Binding) {
        self.modules.entry(place.clone()).or_default().named.entry(name).or_insert(named);
    }

    fn mention(&mut self, place: &ModulePath, file: &Path, line: usize, path: Vec<String>) {
        self.mentions.push(PathUse { place: place.clone(), file: file.to_owned(), line, path });
    }

    fn import(
        &mut self,
        tree: &UseTree,
        before: &mut Vec<String>,
        place: &ModulePath,
        at: &(&Path, usize),
    ) {
        match tree {
            UseTree::Path(path) => {
                before.push(path.ident.to_string());
                self.import(&path.tree, before, place, at);
                before.pop();
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.import(tree, before, place, at);
                }
            }
            UseTree::Glob(_) => {
                self.modules.entry(place.clone()).or_default().globs.push(before.clone());
                self.mention(place, at.0, at.1, before.clone());
            }
            UseTree::Name(name) => self.imported(&name.ident, &name.ident, before, place, at),
            UseTree::Rename(rename) => {
                self.imported(&rename.ident, &rename.rename, before, place, at);
            }
        }
    }

    fn imported(
        &mut self,
        name: &syn::Ident,
        here: &syn::Ident,
        before: &[String],
        place: &ModulePath,
        at: &(&Path, usize),
    ) {
        let mut path = before.to_vec();
        let mut here = here.to_string();
        if name == "self" {
            here = path.last().cloned().unwrap_or_default();
        } else {
            path.push(name.to_string());
        }
        self.name(place, here, Binding::Import(path.clone()));
        self.mention(place, at.0, at.1, path);
    }

    /// The module that defines the item to which `path` refers in the module `place`; `None` for items of other crates.
    /// `passed` has the visited names, so that circular imports end.
    fn definition(
        &self,
        place: &ModulePath,
        path: &[String],
        passed: &mut HashSet<(ModulePath, Vec<String>)>,
    ) -> Option<ModulePath> {
        if !passed.insert((place.clone(), path.to_vec())) {
            return None;
        }
        let (first, rest) = path.split_first()?;
        match first.as_str() {
            "crate" => self.below(&Vec::new(), rest, passed),
            "self" => self.below(place, rest, passed),
            "super" => {
                let above = place[..place.len().checked_sub(1)?].to_vec();
                // Further `super` may follow.
                let rest = [&["self".to_owned()], rest].concat();
                let rest = if rest.get(1).is_some_and(|word| word == "super") {
                    &rest[1..]
                } else {
                    &rest[..]
                };
                self.definition(&above, rest, passed)
            }
            _ => self.below(place, path, passed),
        }
    }

    /// The module that defines the item to which `path` refers, where `path` begins with a name in the module `place`.
    fn below(
        &self,
        place: &ModulePath,
        path: &[String],
        passed: &mut HashSet<(ModulePath, Vec<String>)>,
    ) -> Option<ModulePath> {
        let Some((first, rest)) = path.split_first() else { return Some(place.clone()) };
        let names = self.modules.get(place)?;
        match names.named.get(first) {
            Some(Binding::Item) => Some(place.clone()),
            Some(Binding::Module) => {
                let mut inner = place.clone();
                inner.push(first.clone());
                self.below(&inner, rest, passed)
            }
            Some(Binding::Import(import)) => {
                let whole: Vec<String> = import.iter().chain(rest).cloned().collect();
                self.definition(place, &whole, passed)
            }
            None => names.globs.iter().find_map(|glob| {
                let whole: Vec<String> = glob.iter().chain(path).cloned().collect();
                self.definition(place, &whole, passed)
            }),
        }
    }
}

/// Collects the paths in code, including those in the arguments of macros.
struct PathCollector {
    found: Vec<(usize, Vec<String>)>,
}

impl<'ast> Visit<'ast> for PathCollector {
    fn visit_path(&mut self, path: &'ast syn::Path) {
        let words = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
        let line = path.segments.first().map_or(0, |first| first.ident.span().start().line);
        self.found.push((line, words));
        visit::visit_path(self, path);
    }

    // A path in a visibility, such as `pub(in crate::a)`, is not an import.
    fn visit_visibility(&mut self, _: &'ast syn::Visibility) {}

    fn visit_macro(&mut self, of: &'ast syn::Macro) {
        tokens(of.tokens.clone(), &mut self.found);
        // `pub(crate)` in a macro is a visibility, too.
        self.found.retain(|(_, path)| path != &["crate"]);
        visit::visit_macro(self, of);
    }
}

/// Finds paths in the tokens of a macro, whose grammar is unknown: words with `::` between them.
fn tokens(stream: TokenStream, found: &mut Vec<(usize, Vec<String>)>) {
    let (mut path, mut line, mut colons) = (Vec::new(), 0, 0);
    for token in stream {
        match token {
            TokenTree::Ident(word) => {
                if colons != 2 && !path.is_empty() {
                    found.push((line, std::mem::take(&mut path)));
                }
                line = word.span().start().line;
                path.push(word.to_string());
                colons = 0;
            }
            TokenTree::Punct(sign) if sign.as_char() == ':' => colons += 1,
            TokenTree::Group(group) => {
                tokens(group.stream(), found);
                colons = 0;
            }
            _ => colons = 0,
        }
    }
    if !path.is_empty() {
        found.push((line, path));
    }
}

fn name_of(item: &Item) -> Option<String> {
    let ident = match item {
        Item::Const(of) => &of.ident,
        Item::Enum(of) => &of.ident,
        Item::Fn(of) => &of.sig.ident,
        Item::Macro(of) => of.ident.as_ref()?,
        Item::Static(of) => &of.ident,
        Item::Struct(of) => &of.ident,
        Item::Trait(of) => &of.ident,
        Item::Type(of) => &of.ident,
        Item::Union(of) => &of.ident,
        _ => return None,
    };
    Some(ident.to_string())
}

/// Whether the item keeps a path that a release had, wherever its type is now.
fn is_deprecated_alias(item: &Item) -> bool {
    matches!(item, Item::Type(alias) if alias.attrs.iter().any(|attr| attr.path().is_ident("deprecated")))
}

/// Whether the item exists only in tests.
fn is_for_tests(item: &Item) -> bool {
    let attributes = match item {
        Item::Const(of) => &of.attrs,
        Item::Enum(of) => &of.attrs,
        Item::Fn(of) => &of.attrs,
        Item::Impl(of) => &of.attrs,
        Item::Mod(of) => &of.attrs,
        Item::Static(of) => &of.attrs,
        Item::Struct(of) => &of.attrs,
        Item::Type(of) => &of.attrs,
        Item::Use(of) => &of.attrs,
        _ => return false,
    };
    attributes.iter().any(|attribute| match &attribute.meta {
        syn::Meta::List(list) if list.path.is_ident("cfg") => {
            matches!(list.tokens.to_string().as_str(), "test" | "doctest")
                || list.tokens.to_string().starts_with("all (test")
        }
        _ => false,
    })
}
