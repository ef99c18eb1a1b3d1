//! Owns the library's public API as lines of text, made from rustdoc's JSON. Each line is a promise: a program may stop
//! compiling if it goes. It must not compare releases.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::failure::{Failure, Outcome};
use crate::process::run;

/// JSON is unstable. With the variable in cargo's own environment, build scripts would run again, and all would be compiled again.
const RUSTDOC: &str = "#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc \"$@\"\n";
/// Traits that the compiler implements and no stable program can name.
const UNSTABLE_TRAITS: [&str; 3] = ["std::Freeze", "std::StructuralPartialEq", "std::UnsafeUnpin"];

/// Runs that `cargo doc`, whose build directory is `target`, and lists the API.
pub(super) fn list(cargo_doc: &mut Command, target: &Path) -> Outcome<BTreeSet<String>> {
    let (rustdoc, json) = (target.join("unstable-rustdoc"), target.join("doc/fleetbox.json"));
    super::write(&rustdoc, RUSTDOC)?;
    std::fs::set_permissions(&rustdoc, PermissionsExt::from_mode(0o755))
        .map_err(Failure::io("change", &rustdoc))?;
    // cargo runs rustdoc only if this page is missing or old.
    drop(std::fs::remove_file(target.join("doc/fleetbox/index.html")));
    cargo_doc.args(["--locked", "--no-deps"]).env("RUSTDOC", rustdoc);
    run(cargo_doc.env("RUSTDOCFLAGS", "-Zunstable-options --output-format json"))?;
    let doc: Value = serde_json::from_str(&super::read(&json)?)
        .map_err(Failure::context("cannot read rustdoc's JSON"))?;
    let mut api = ApiLister { doc: &doc, paths: BTreeMap::new(), names: BTreeMap::new() };
    api.walk(api.item(&doc["root"]), "");
    let mut lines = BTreeSet::new();
    for (path, item) in &api.paths {
        api.describe(path, item, &mut lines);
    }
    Ok(lines)
}

struct ApiLister<'a> {
    doc: &'a Value,
    /// Each public path, without the crate's name, and its item.
    paths: BTreeMap<String, &'a Value>,
    /// The public name of each item, by its id.
    names: BTreeMap<String, String>,
}

/// The name and the content of an enum's variant in serde's form.
fn tagged(value: &Value) -> (&str, &Value) {
    let first = value.as_object().and_then(|object| object.iter().next());
    first.map_or((text(value), &Value::Null), |(tag, inner)| (tag, inner))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn each(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn joined(list: &Value, separator: &str, show: impl Fn(&Value) -> String) -> String {
    each(list).map(show).filter(|shown| !shown.is_empty()).collect::<Vec<_>>().join(separator)
}

fn angled(inner: &str) -> String {
    if inner.is_empty() { String::new() } else { format!("<{inner}>") }
}

/// Other lifetimes may be named or elided as the author likes.
fn lifetime(lifetime: &Value) -> &str {
    if lifetime == "'static" { "'static" } else { "" }
}

fn is_open(item: &Value) -> bool {
    each(&item["attrs"]).any(|attribute| attribute == "non_exhaustive")
}

impl<'a> ApiLister<'a> {
    fn item(&self, id: &Value) -> &'a Value {
        &self.doc["index"][id.to_string()]
    }

    fn walk(&mut self, module: &'a Value, prefix: &str) {
        for id in each(&module["inner"]["module"]["items"]) {
            let (mut item, mut name) = (self.item(id), &self.item(id)["name"]);
            if let ("use", import) = tagged(&item["inner"]) {
                (item, name) = (self.item(&import["id"]), &import["name"]);
            }
            let path = format!("{prefix}{}", text(name));
            if tagged(&item["inner"]).0 == "module" {
                self.walk(item, &format!("{path}::"));
            }
            self.names.entry(item["id"].to_string()).or_insert_with(|| text(name).to_owned());
            self.paths.insert(path, item);
        }
    }

    fn describe(&self, path: &str, item: &Value, lines: &mut BTreeSet<String>) {
        let (kind, inner) = tagged(&item["inner"]);
        let name = self.names[&item["id"].to_string()].as_str();
        let mut own = Vec::new();
        match kind {
            "struct" | "enum" | "trait" => {
                own.push(format!("path {path} = {name}"));
                own.push(format!("{kind} {name}{}", self.generics(&inner["generics"])));
                self.members(name, item, &mut own);
            }
            "type_alias" => own.push(format!(
                "path {path}{} = {}",
                self.generics(&inner["generics"]),
                self.ty(&inner["type"])
            )),
            "function" | "constant" => self.member(path, item, &mut own),
            _ => own.push(format!("item {path}")),
        }
        lines.extend(own.into_iter().map(|line| super::api::rename(&line, "Self", name)));
    }

    fn members(&self, name: &str, item: &Value, lines: &mut Vec<String>) {
        let (kind, inner) = tagged(&item["inner"]);
        let (form, fields) = tagged(&inner["kind"]);
        let ids = match (kind, form) {
            ("enum", _) => &inner["variants"],
            ("trait", _) => &inner["items"],
            (_, "tuple") => fields,
            _ => &fields["fields"],
        };
        let members: Vec<_> = each(ids).map(|id| self.item(id)).collect();
        // A program may match or build all of such a type, or implement such a trait. So it cannot grow.
        let has_hidden =
            inner["has_stripped_variants"] == true || fields["has_stripped_fields"] == true;
        if !is_open(item) && !has_hidden && members.iter().all(|member| !member.is_null()) {
            let needed =
                members.iter().filter(|member| member["inner"]["function"]["has_body"] != true);
            let names: BTreeSet<_> = needed.map(|member| text(&member["name"])).collect();
            lines.push(format!(
                "closed {name} = {}",
                names.into_iter().collect::<Vec<_>>().join(" ")
            ));
        }
        let mut members = members;
        for block in each(&inner["impls"]).chain(each(&inner["implementations"])) {
            let block = &self.item(block)["inner"]["impl"];
            if block["trait"].is_null() {
                members.extend(each(&block["items"]).map(|id| self.item(id)));
            } else if block["blanket_impl"].is_null() && block["is_negative"] == false {
                let implemented = self.path(&block["trait"]);
                if !UNSTABLE_TRAITS.contains(&implemented.as_str()) {
                    lines.push(format!(
                        "impl{} {implemented} for {}",
                        self.generics(&block["generics"]),
                        self.ty(&block["for"])
                    ));
                }
            }
        }
        for member in members.into_iter().filter(|member| !member.is_null()) {
            self.member(&format!("{name}::{}", text(&member["name"])), member, lines);
        }
    }

    fn member(&self, path: &str, item: &Value, lines: &mut Vec<String>) {
        match tagged(&item["inner"]) {
            ("function", function) => {
                let (header, generics) =
                    (&function["header"], self.generics(&function["generics"]));
                let inputs = joined(&function["sig"]["inputs"], ", ", |input| self.ty(&input[1]));
                let word = if header["is_async"] == true { "async " } else { "" };
                lines.push(format!(
                    "{word}fn {path}{generics}({inputs}){}",
                    self.output(&function["sig"]["output"])
                ));
                lines.extend((header["is_const"] == true).then(|| format!("const fn {path}")));
            }
            ("struct_field", ty) => lines.push(format!("field {path}: {}", self.ty(ty))),
            ("constant" | "assoc_const", constant) => {
                lines.push(format!("const {path}: {}", self.ty(&constant["type"])));
            }
            ("variant", variant) => {
                let (form, fields) = tagged(&variant["kind"]);
                let fields: Vec<_> =
                    each(fields).chain(each(&fields["fields"])).map(|id| self.item(id)).collect();
                lines.push(format!("variant {path} {form}"));
                if !is_open(item) {
                    let names: Vec<_> = fields.iter().map(|field| text(&field["name"])).collect();
                    lines
                        .push(format!("closed {path} = {}", names.join(" ")).trim_end().to_owned());
                }
                for field in fields {
                    self.member(&format!("{path}::{}", text(&field["name"])), field, lines);
                }
            }
            _ => lines.push(format!("item {path}")),
        }
    }

    fn output(&self, ty: &Value) -> String {
        if ty.is_null() { String::new() } else { format!(" -> {}", self.ty(ty)) }
    }

    fn generics(&self, generics: &Value) -> String {
        let bounded = |name: &str, bounds: &Value| match self.bounds(bounds) {
            bounds if bounds.is_empty() => name.to_owned(),
            bounds => format!("{name}: {bounds}"),
        };
        let parameters =
            joined(&generics["params"], ", ", |parameter| match tagged(&parameter["kind"]) {
                ("type", kind) if kind["is_synthetic"] == false => {
                    bounded(text(&parameter["name"]), &kind["bounds"])
                }
                ("const", kind) => format!("const {}", self.ty(&kind["type"])),
                _ => String::new(),
            });
        let predicates = joined(&generics["where_predicates"], ", ", |predicate| {
            let predicate = &predicate["bound_predicate"];
            bounded(&self.ty(&predicate["type"]), &predicate["bounds"])
        });
        angled(&if predicates.is_empty() {
            parameters
        } else {
            format!("{parameters} where {predicates}")
        })
    }

    fn bounds(&self, bounds: &Value) -> String {
        joined(bounds, " + ", |bound| match tagged(bound) {
            ("trait_bound", bound) => self.path(&bound["trait"]),
            (_, other) => lifetime(other).to_owned(),
        })
    }

    /// A type or trait with its arguments. One of another crate has only that crate's name before it, as its modules may change.
    fn path(&self, path: &Value) -> String {
        let id = path["id"].to_string();
        let name = self.names.get(&id).cloned().unwrap_or_else(|| {
            let parts: Vec<_> = each(&self.doc["paths"][&id]["path"]).map(text).collect();
            match parts[..] {
                ["core" | "alloc", .., last] => format!("std::{last}"),
                [first, .., last] => format!("{first}::{last}"),
                _ => text(&path["path"]).to_owned(),
            }
        });
        name + &self.arguments(&path["args"])
    }

    fn arguments(&self, arguments: &Value) -> String {
        match tagged(arguments) {
            ("parenthesized", call) => format!(
                "({}){}",
                joined(&call["inputs"], ", ", |ty| self.ty(ty)),
                self.output(&call["output"])
            ),
            (_, list) => {
                let plain = joined(&list["args"], ", ", |argument| match tagged(argument) {
                    ("type", ty) => self.ty(ty),
                    (_, other) => lifetime(other).to_owned(),
                });
                let bound = joined(&list["constraints"], ", ", |constraint| {
                    match tagged(&constraint["binding"]) {
                        ("equality", term) => {
                            format!("{} = {}", text(&constraint["name"]), self.ty(&term["type"]))
                        }
                        (_, bounds) => {
                            format!("{}: {}", text(&constraint["name"]), self.bounds(bounds))
                        }
                    }
                });
                angled([plain, bound].join(", ").trim_matches([',', ' ']))
            }
        }
    }

    fn ty(&self, ty: &Value) -> String {
        match tagged(ty) {
            ("resolved_path", path) => self.path(path),
            ("generic" | "primitive", name) => text(name).to_owned(),
            ("tuple", types) => format!("({})", joined(types, ", ", |ty| self.ty(ty))),
            ("slice", ty) => format!("[{}]", self.ty(ty)),
            ("array", array) => format!("[{}; {}]", self.ty(&array["type"]), text(&array["len"])),
            ("impl_trait", bounds) => format!("impl {}", self.bounds(bounds)),
            ("dyn_trait", object) => format!(
                "dyn {}",
                joined(&object["traits"], " + ", |bound| self.path(&bound["trait"]))
            ),
            ("qualified_path", path) => {
                format!("{}::{}", self.ty(&path["self_type"]), text(&path["name"]))
            }
            ("borrowed_ref", reference) => {
                let words = [
                    lifetime(&reference["lifetime"]),
                    if reference["is_mutable"] == true { "mut" } else { "" },
                ];
                let words: String = words
                    .iter()
                    .filter(|word| !word.is_empty())
                    .flat_map(|word| [word, " "])
                    .collect();
                format!("&{words}{}", self.ty(&reference["type"]))
            }
            (other, _) => other.to_owned(),
        }
    }
}
