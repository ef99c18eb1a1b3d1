//! Finds which modules of a crate use items of which other modules. `layers` checks its rules against the result.
//!
//! Searching for `use` lines would not be enough: a path may appear anywhere in the code, and may reach its item
//! through re-exports, such as `crate::Vm`. So this works in two passes. The first parses the crate, and records the
//! names that each module declares and every path that it uses. The second resolves each path to the module that
//! defines the item. That is a simplified form of Rust's name resolution, which ignores visibility, namespaces and the
//! names that are declared inside functions.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree};

use crate::failure::{Failure, Outcome};
use crate::fs;

/// The names that lead from the crate's root to a module. It is empty for the root.
type ModulePath = Vec<String>;
/// The segments of a path as it is written in the code, such as `super::Vm`.
type WrittenPath = Vec<String>;

/// One module's use of an item that another module defines.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Import {
    pub(crate) file: PathBuf,
    pub(crate) line: usize,
    /// The module that uses the item, as a path from the crate's root.
    pub(crate) from: String,
    /// The module that defines the item, as a path from the crate's root.
    pub(crate) to: String,
    /// The path as it is written in the code.
    pub(crate) path: String,
}

/// Returns all imports between the modules of the crate that begins at `root_file`. Test code is ignored.
pub(crate) fn find_in_crate(root_file: &Path) -> Outcome<Vec<Import>> {
    let root = Module {
        path: ModulePath::new(),
        file: root_file.to_owned(),
        submodule_dir: root_file.parent().unwrap_or(root_file).to_owned(),
    };
    let mut parsed = ParsedCrate::default();
    parsed.add_file(&root)?;

    let mut imports = Vec::new();
    for PathUse { module, file, line, path } in &parsed.path_uses {
        if let Some(defining_module) = parsed.resolve(module, path, &mut Visited::new())
            && defining_module != *module
        {
            imports.push(Import {
                file: file.clone(),
                line: *line,
                from: module.join("::"),
                to: defining_module.join("::"),
                path: path.join("::"),
            });
        }
    }
    imports.sort();
    imports.dedup();
    Ok(imports)
}

/// A module that is being parsed.
struct Module {
    path: ModulePath,
    file: PathBuf,
    /// The directory with the files of its submodules.
    submodule_dir: PathBuf,
}

/// The names that one module declares.
#[derive(Debug, Default)]
struct Scope {
    bindings: HashMap<String, Binding>,
    /// The path before the asterisk of each `use path::*`.
    globs: Vec<WrittenPath>,
}

/// What a name in a module refers to.
#[derive(Debug, Clone)]
enum Binding {
    /// An item that the module defines.
    Item,
    Submodule,
    /// The target of a `use`. It is relative to the module that contains the `use`.
    Use(WrittenPath),
}

/// An occurrence of a path in a module's code.
#[derive(Debug)]
struct PathUse {
    module: ModulePath,
    file: PathBuf,
    line: usize,
    path: WrittenPath,
}

/// The paths that one resolution has tried, each with the module in which it was tried.
type Visited = HashSet<(ModulePath, WrittenPath)>;

#[derive(Debug, Default)]
struct ParsedCrate {
    scopes: HashMap<ModulePath, Scope>,
    path_uses: Vec<PathUse>,
}

// The first pass: parsing.
impl ParsedCrate {
    fn add_file(&mut self, module: &Module) -> Outcome<()> {
        let syntax = syn::parse_file(&fs::read_text(&module.file)?)
            .map_err(Failure::context(format!("cannot parse {}", module.file.display())))?;
        self.add_items(module, &syntax.items)
    }

    fn add_items(&mut self, module: &Module, items: &[Item]) -> Outcome<()> {
        for item in items {
            if is_for_tests(item) || is_deprecated_alias(item) {
                continue;
            }
            if let Some(name) = defined_name(item) {
                self.bind(module, name, Binding::Item);
            }
            match item {
                Item::Mod(declaration) => self.add_submodule(module, declaration)?,
                Item::Use(declaration) => {
                    let line = declaration.use_token.span.start().line;
                    self.add_use_tree(module, line, &[], &declaration.tree);
                }
                _ => {
                    let mut collector = PathCollector::default();
                    collector.visit_item(item);
                    for FoundPath { line, path } in collector.found {
                        self.add_path_use(module, line, path);
                    }
                }
            }
        }
        Ok(())
    }

    fn add_submodule(&mut self, parent: &Module, declaration: &syn::ItemMod) -> Outcome<()> {
        let name = declaration.ident.to_string();
        self.bind(parent, name.clone(), Binding::Submodule);
        let path = with_segment(&parent.path, &declaration.ident);
        let submodule_dir = parent.submodule_dir.join(&name);

        if let Some((_, items)) = &declaration.content {
            let inline_module = Module { path, file: parent.file.clone(), submodule_dir };
            return self.add_items(&inline_module, items);
        }
        let own_file = parent.submodule_dir.join(format!("{name}.rs"));
        let file = if own_file.is_file() { own_file } else { submodule_dir.join("mod.rs") };
        self.add_file(&Module { path, file, submodule_dir })
    }

    /// Adds each name that a `use` imports. `prefix` is the part of the path that comes before `tree`.
    fn add_use_tree(&mut self, module: &Module, line: usize, prefix: &[String], tree: &UseTree) {
        match tree {
            UseTree::Path(segment) => {
                self.add_use_tree(
                    module,
                    line,
                    &with_segment(prefix, &segment.ident),
                    &segment.tree,
                );
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_use_tree(module, line, prefix, tree);
                }
            }
            UseTree::Glob(_) => {
                self.scope(module).globs.push(prefix.to_vec());
                self.add_path_use(module, line, prefix.to_vec());
            }
            // `use a::b::{self}` imports the module `b` itself.
            UseTree::Name(syn::UseName { ident })
            | UseTree::Rename(syn::UseRename { ident, .. })
                if ident == "self" =>
            {
                let name = prefix.last().cloned().unwrap_or_default();
                self.add_use(module, line, name, prefix.to_vec());
            }
            UseTree::Name(syn::UseName { ident }) => {
                self.add_use(module, line, ident.to_string(), with_segment(prefix, ident));
            }
            UseTree::Rename(syn::UseRename { ident, rename, .. }) => {
                self.add_use(module, line, rename.to_string(), with_segment(prefix, ident));
            }
        }
    }

    /// A `use` both declares a name and uses a path.
    fn add_use(&mut self, module: &Module, line: usize, name: String, target: WrittenPath) {
        self.bind(module, name, Binding::Use(target.clone()));
        self.add_path_use(module, line, target);
    }

    fn add_path_use(&mut self, module: &Module, line: usize, path: WrittenPath) {
        let file = module.file.clone();
        self.path_uses.push(PathUse { module: module.path.clone(), file, line, path });
    }

    /// If a name is declared twice, for example for different operating systems, the first declaration counts.
    fn bind(&mut self, module: &Module, name: String, binding: Binding) {
        self.scope(module).bindings.entry(name).or_insert(binding);
    }

    fn scope(&mut self, module: &Module) -> &mut Scope {
        self.scopes.entry(module.path.clone()).or_default()
    }
}

// The second pass: resolution.
impl ParsedCrate {
    /// Returns the module that defines the item to which `path` refers in `module`. Returns `None` if the crate does
    /// not define it, as for an item of another crate or a local variable.
    fn resolve(
        &self,
        module: &[String],
        path: &[String],
        visited: &mut Visited,
    ) -> Option<ModulePath> {
        // Imports can be circular, for example if two modules import all of each other's names.
        if !visited.insert((module.to_vec(), path.to_vec())) {
            return None;
        }
        let (first, rest) = path.split_first()?;
        match first.as_str() {
            "crate" => self.look_up(&[], rest, visited),
            "self" => self.look_up(module, rest, visited),
            "super" => {
                let (_, parent) = module.split_last()?;
                if rest.first().is_some_and(|next| next == "super") {
                    self.resolve(parent, rest, visited)
                } else {
                    self.look_up(parent, rest, visited)
                }
            }
            _ => self.look_up(module, path, visited),
        }
    }

    /// Like [`Self::resolve`], for a path that begins with a name in `module` rather than with a keyword.
    fn look_up(
        &self,
        module: &[String],
        path: &[String],
        visited: &mut Visited,
    ) -> Option<ModulePath> {
        let Some((name, rest)) = path.split_first() else {
            // The path has ended at this module.
            return Some(module.to_vec());
        };
        let scope = self.scopes.get(module)?;
        match scope.bindings.get(name) {
            // The rest of the path names a method or a variant, which belongs to the item.
            Some(Binding::Item) => Some(module.to_vec()),
            Some(Binding::Submodule) => self.look_up(&with_segment(module, name), rest, visited),
            Some(Binding::Use(target)) => self.resolve(module, &[target, rest].concat(), visited),
            // An undeclared name may come from any of the module's glob imports.
            None => scope
                .globs
                .iter()
                .find_map(|glob| self.resolve(module, &[glob, path].concat(), visited)),
        }
    }
}

fn with_segment(path: &[String], segment: &impl ToString) -> Vec<String> {
    let mut longer = path.to_vec();
    longer.push(segment.to_string());
    longer
}

/// Collects all paths in an item, including the ones in the arguments of macros.
#[derive(Default)]
struct PathCollector {
    found: Vec<FoundPath>,
}

struct FoundPath {
    line: usize,
    path: WrittenPath,
}

impl<'ast> Visit<'ast> for PathCollector {
    fn visit_path(&mut self, syntax: &'ast syn::Path) {
        let path = syntax.segments.iter().map(|segment| segment.ident.to_string()).collect();
        let line = syntax.segments.first().map_or(0, |first| first.ident.span().start().line);
        self.found.push(FoundPath { line, path });
        visit::visit_path(self, syntax);
    }

    // A path in a visibility, such as `pub(in crate::a)`, is not an import.
    fn visit_visibility(&mut self, _: &'ast syn::Visibility) {}

    fn visit_macro(&mut self, invocation: &'ast syn::Macro) {
        self.scan_tokens(invocation.tokens.clone());
        // Among a macro's tokens, the `crate` of `pub(crate)` looks like a path.
        self.found.retain(|found| found.path != ["crate"]);
        visit::visit_macro(self, invocation);
    }
}

impl PathCollector {
    /// syn cannot parse a macro's arguments, since their grammar is unknown. So every run of identifiers with `::`
    /// between them counts as a path.
    fn scan_tokens(&mut self, tokens: TokenStream) {
        let mut path = WrittenPath::new();
        let mut line = 0;
        // The number of colons directly before the current token.
        let mut colons = 0;
        for token in tokens {
            match token {
                TokenTree::Punct(punct) if punct.as_char() == ':' => {
                    colons += 1;
                    continue;
                }
                TokenTree::Ident(ident) => {
                    let continues_path = colons == 2;
                    if !continues_path && !path.is_empty() {
                        self.found.push(FoundPath { line, path: std::mem::take(&mut path) });
                    }
                    line = ident.span().start().line;
                    path.push(ident.to_string());
                }
                TokenTree::Group(group) => self.scan_tokens(group.stream()),
                TokenTree::Punct(_) | TokenTree::Literal(_) => {}
            }
            colons = 0;
        }
        if !path.is_empty() {
            self.found.push(FoundPath { line, path });
        }
    }
}

/// Returns the name that the item defines. Modules and imports are handled separately.
fn defined_name(item: &Item) -> Option<String> {
    let ident = match item {
        Item::Const(item) => &item.ident,
        Item::Enum(item) => &item.ident,
        Item::Fn(item) => &item.sig.ident,
        Item::Macro(item) => item.ident.as_ref()?,
        Item::Static(item) => &item.ident,
        Item::Struct(item) => &item.ident,
        Item::Trait(item) => &item.ident,
        Item::Type(item) => &item.ident,
        Item::Union(item) => &item.ident,
        _ => return None,
    };
    Some(ident.to_string())
}

/// Such an alias only keeps a released path working. It has to stay where it is, whichever layer its type has moved to.
fn is_deprecated_alias(item: &Item) -> bool {
    let Item::Type(alias) = item else { return false };
    alias.attrs.iter().any(|attribute| attribute.path().is_ident("deprecated"))
}

/// Whether the item is only compiled for tests.
fn is_for_tests(item: &Item) -> bool {
    let attributes = match item {
        Item::Const(item) => &item.attrs,
        Item::Enum(item) => &item.attrs,
        Item::Fn(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Static(item) => &item.attrs,
        Item::Struct(item) => &item.attrs,
        Item::Type(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => return false,
    };
    attributes.iter().any(is_cfg_test)
}

/// Recognizes `#[cfg(test)]`, `#[cfg(doctest)]` and `#[cfg(all(test, ...))]`.
fn is_cfg_test(attribute: &Attribute) -> bool {
    let syn::Meta::List(list) = &attribute.meta else { return false };
    // Converting tokens to text puts a space before each parenthesis.
    let condition = list.tokens.to_string();
    list.path.is_ident("cfg")
        && (condition == "test" || condition == "doctest" || condition.starts_with("all (test"))
}
