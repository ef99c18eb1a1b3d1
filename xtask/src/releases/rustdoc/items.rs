//! Turns each public item into lines of the API listing: one for the item itself, and one for each of its fields,
//! variants, methods and trait implementations.

use std::collections::BTreeSet;

use serde_json::Value;

use super::index::ApiIndex;
use super::json::{elements, join, text, variant};
use crate::releases::api::rename_type;

/// Traits that the compiler implements and no stable program can name.
const UNSTABLE_TRAITS: [&str; 3] = ["std::Freeze", "std::StructuralPartialEq", "std::UnsafeUnpin"];

impl ApiIndex<'_> {
    pub(super) fn describe_all(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for (path, item) in &self.items_by_path {
            let name = &self.names_by_id[&item["id"].to_string()];
            // `Self` is spelled out, so that it makes no difference which of the two the source uses.
            for line in self.describe_item(path, name, item) {
                lines.insert(rename_type(&line, "Self", name));
            }
        }
        lines
    }

    fn describe_item(&self, path: &str, name: &str, item: &Value) -> Vec<String> {
        let (kind, details) = variant(&item["inner"]);
        let mut lines = Vec::new();
        match kind {
            "struct" | "enum" | "trait" => {
                // Only this line contains the path. The others use the name, so a type with two paths is described
                // once.
                lines.push(format!("path {path} = {name}"));
                lines.push(format!("{kind} {name}{}", self.format_generics(&details["generics"])));
                self.describe_declared_members(name, item, &mut lines);
                self.describe_impls(name, details, &mut lines);
            }
            "type_alias" => {
                let generics = self.format_generics(&details["generics"]);
                let target = self.format_type(&details["type"]);
                lines.push(format!("path {path}{generics} = {target}"));
            }
            "function" | "constant" => self.describe_member(path, item, &mut lines),
            _ => lines.push(format!("item {path}")),
        }
        lines
    }

    /// Describes the fields of a struct, the variants of an enum, or the items of a trait.
    fn describe_declared_members(&self, name: &str, item: &Value, lines: &mut Vec<String>) {
        let (kind, details) = variant(&item["inner"]);
        let (struct_form, struct_fields) = variant(&details["kind"]);
        let member_ids = match kind {
            "enum" => &details["variants"],
            "trait" => &details["items"],
            _ if struct_form == "tuple" => struct_fields,
            _ => &struct_fields["fields"],
        };
        let members: Vec<&Value> = elements(member_ids).map(|id| self.item(id)).collect();

        // If users can see all members, they can match or construct the type exhaustively, or implement the trait. A
        // new member would then break their code. The `closed` line lists all members, so that it changes when one is
        // added.
        let has_hidden_members = details["has_stripped_variants"] == true
            || struct_fields["has_stripped_fields"] == true
            || members.iter().any(|member| member.is_null());
        if !has_hidden_members && !is_non_exhaustive(item) {
            // A trait may still gain methods that have a default.
            let mut required: Vec<&str> = members
                .iter()
                .filter(|member| member["inner"]["function"]["has_body"] != true)
                .map(|member| text(&member["name"]))
                .collect();
            required.sort_unstable();
            required.dedup();
            lines.push(format!("closed {name} = {}", required.join(" ")));
        }

        for member in members {
            self.describe_member_of(name, member, lines);
        }
    }

    /// Describes a type's methods and trait implementations, or a trait's implementations.
    fn describe_impls(&self, name: &str, details: &Value, lines: &mut Vec<String>) {
        for id in elements(&details["impls"]).chain(elements(&details["implementations"])) {
            let block = &self.item(id)["inner"]["impl"];
            if block["trait"].is_null() {
                for member_id in elements(&block["items"]) {
                    self.describe_member_of(name, self.item(member_id), lines);
                }
                continue;
            }

            // A blanket implementation follows from other lines, and a negative one such as `!Sync` promises nothing.
            if !block["blanket_impl"].is_null() || block["is_negative"] != false {
                continue;
            }
            let trait_name = self.format_path(&block["trait"]);
            if !UNSTABLE_TRAITS.contains(&trait_name.as_str()) {
                let generics = self.format_generics(&block["generics"]);
                let implementor = self.format_type(&block["for"]);
                lines.push(format!("impl{generics} {trait_name} for {implementor}"));
            }
        }
    }

    /// Describes a member of the type `owner`, unless it is private.
    fn describe_member_of(&self, owner: &str, member: &Value, lines: &mut Vec<String>) {
        if !member.is_null() {
            self.describe_member(&format!("{owner}::{}", text(&member["name"])), member, lines);
        }
    }

    fn describe_member(&self, path: &str, item: &Value, lines: &mut Vec<String>) {
        match variant(&item["inner"]) {
            ("function", function) => self.describe_function(path, function, lines),
            ("struct_field", field_type) => {
                lines.push(format!("field {path}: {}", self.format_type(field_type)));
            }
            ("constant" | "assoc_const", constant) => {
                lines.push(format!("const {path}: {}", self.format_type(&constant["type"])));
            }
            ("variant", _) => self.describe_enum_variant(path, item, lines),
            _ => lines.push(format!("item {path}")),
        }
    }

    fn describe_function(&self, path: &str, function: &Value, lines: &mut Vec<String>) {
        let keyword = if function["header"]["is_async"] == true { "async fn" } else { "fn" };
        let generics = self.format_generics(&function["generics"]);
        // Each input is a pair of a name and a type. Callers do not depend on the name.
        let inputs = join(&function["sig"]["inputs"], ", ", |input| self.format_type(&input[1]));
        let output = self.format_return_type(&function["sig"]["output"]);
        lines.push(format!("{keyword} {path}{generics}({inputs}){output}"));

        // This is a line of its own, so that making a function `const` only adds to the API.
        if function["header"]["is_const"] == true {
            lines.push(format!("const fn {path}"));
        }
    }

    fn describe_enum_variant(&self, path: &str, item: &Value, lines: &mut Vec<String>) {
        let (form, content) = variant(&item["inner"]["variant"]["kind"]);
        lines.push(format!("variant {path} {form}"));

        // A tuple variant's content is the list of its fields. A struct variant has that list under `fields`.
        let field_ids = elements(content).chain(elements(&content["fields"]));
        let fields: Vec<&Value> = field_ids.map(|id| self.item(id)).collect();
        if !is_non_exhaustive(item) {
            let names: Vec<&str> = fields.iter().map(|field| text(&field["name"])).collect();
            lines.push(format!("closed {path} = {}", names.join(" ")).trim_end().to_owned());
        }
        for field in fields {
            self.describe_member(&format!("{path}::{}", text(&field["name"])), field, lines);
        }
    }
}

fn is_non_exhaustive(item: &Value) -> bool {
    elements(&item["attrs"]).any(|attribute| attribute == "non_exhaustive")
}
