//! Formats the types, generics and bounds in rustdoc's JSON much like Rust source.
//!
//! Whatever can change without affecting users is left out: the names of lifetimes, and the modules in which types are
//! defined.

use serde_json::Value;

use super::index::ApiIndex;
use super::json::{elements, join, text, variant};

impl ApiIndex<'_> {
    pub(super) fn format_type(&self, ty: &Value) -> String {
        match variant(ty) {
            ("resolved_path", path) => self.format_path(path),
            ("generic" | "primitive", name) => text(name).to_owned(),
            ("tuple", types) => format!("({})", self.format_type_list(types)),
            ("slice", element) => format!("[{}]", self.format_type(element)),
            ("array", array) => {
                format!("[{}; {}]", self.format_type(&array["type"]), text(&array["len"]))
            }
            ("impl_trait", bounds) => format!("impl {}", self.format_bounds(bounds)),
            ("dyn_trait", object) => {
                let traits =
                    join(&object["traits"], " + ", |bound| self.format_path(&bound["trait"]));
                format!("dyn {traits}")
            }
            ("qualified_path", path) => {
                format!("{}::{}", self.format_type(&path["self_type"]), text(&path["name"]))
            }
            ("borrowed_ref", reference) => {
                let lifetime = if reference["lifetime"] == "'static" { "'static " } else { "" };
                let mutability = if reference["is_mutable"] == true { "mut " } else { "" };
                format!("&{lifetime}{mutability}{}", self.format_type(&reference["type"]))
            }
            // Other types, such as function pointers, are only listed by their kind.
            (kind, _) => kind.to_owned(),
        }
    }

    fn format_type_list(&self, types: &Value) -> String {
        join(types, ", ", |ty| self.format_type(ty))
    }

    pub(super) fn format_return_type(&self, ty: &Value) -> String {
        if ty.is_null() { String::new() } else { format!(" -> {}", self.format_type(ty)) }
    }

    /// Formats the name of a type or trait, with its generic arguments.
    pub(super) fn format_path(&self, path: &Value) -> String {
        self.format_name(path) + &self.format_arguments(&path["args"])
    }

    /// One of fleetbox's public items gets its exported name. Any other item gets `crate::Name`, without the modules
    /// between the two, which that crate may reorganize.
    fn format_name(&self, path: &Value) -> String {
        let id = path["id"].to_string();
        if let Some(name) = self.names_by_id.get(&id) {
            return name.clone();
        }
        let segments: Vec<&str> = elements(&self.doc["paths"][&id]["path"]).map(text).collect();
        match segments[..] {
            ["core" | "alloc", .., name] => format!("std::{name}"),
            [crate_name, .., name] => format!("{crate_name}::{name}"),
            _ => text(&path["path"]).to_owned(),
        }
    }

    /// Formats `<A, Item = B>`, or `(A) -> B` for the `Fn` traits.
    fn format_arguments(&self, arguments: &Value) -> String {
        let (form, arguments) = variant(arguments);
        if form == "parenthesized" {
            let inputs = self.format_type_list(&arguments["inputs"]);
            return format!("({inputs}){}", self.format_return_type(&arguments["output"]));
        }

        let positional = join(&arguments["args"], ", ", |argument| match variant(argument) {
            ("type", ty) => self.format_type(ty),
            (_, lifetime) => format_lifetime(lifetime),
        });
        let constraints =
            join(&arguments["constraints"], ", ", |constraint| self.format_constraint(constraint));
        // Either list may be empty, which would leave a comma at that end.
        in_angle_brackets(format!("{positional}, {constraints}").trim_matches([',', ' ']))
    }

    /// Formats a constraint on an associated type: `Item = u8` or `Item: Clone`.
    fn format_constraint(&self, constraint: &Value) -> String {
        let name = text(&constraint["name"]);
        match variant(&constraint["binding"]) {
            ("equality", term) => format!("{name} = {}", self.format_type(&term["type"])),
            (_, bounds) => format!("{name}: {}", self.format_bounds(bounds)),
        }
    }

    /// Formats an item's generic parameters and its `where` clause, both inside the angle brackets.
    pub(super) fn format_generics(&self, generics: &Value) -> String {
        let parameters =
            join(&generics["params"], ", ", |parameter| self.format_parameter(parameter));
        let predicates = join(&generics["where_predicates"], ", ", |predicate| {
            let predicate = &predicate["bound_predicate"];
            self.format_bounded(&self.format_type(&predicate["type"]), &predicate["bounds"])
        });
        if predicates.is_empty() {
            in_angle_brackets(&parameters)
        } else {
            in_angle_brackets(&format!("{parameters} where {predicates}"))
        }
    }

    fn format_parameter(&self, parameter: &Value) -> String {
        match variant(&parameter["kind"]) {
            // A synthetic parameter stands for an `impl Trait` argument, which already appears among the inputs.
            ("type", details) if details["is_synthetic"] == false => {
                self.format_bounded(text(&parameter["name"]), &details["bounds"])
            }
            ("const", details) => format!("const {}", self.format_type(&details["type"])),
            _ => String::new(),
        }
    }

    /// Formats `T: A + B`, or only `T` if there are no bounds.
    fn format_bounded(&self, name: &str, bounds: &Value) -> String {
        let bounds = self.format_bounds(bounds);
        if bounds.is_empty() { name.to_owned() } else { format!("{name}: {bounds}") }
    }

    fn format_bounds(&self, bounds: &Value) -> String {
        join(bounds, " + ", |bound| match variant(bound) {
            ("trait_bound", bound) => self.format_path(&bound["trait"]),
            (_, lifetime) => format_lifetime(lifetime),
        })
    }
}

/// Only `'static` is listed. Any other lifetime may be renamed or elided freely.
fn format_lifetime(lifetime: &Value) -> String {
    if lifetime == "'static" { "'static".to_owned() } else { String::new() }
}

fn in_angle_brackets(list: &str) -> String {
    if list.is_empty() { String::new() } else { format!("<{list}>") }
}
