//! Finds every public path of the crate in rustdoc's JSON, and the item to which it leads.
//!
//! rustdoc stores all items in one table, and they refer to each other by ID. Most of fleetbox's items are defined in
//! private modules, which may change freely. So the paths come from following the public modules and re-exports from
//! the crate's root.

use std::collections::BTreeMap;

use serde_json::Value;

use super::json::{elements, text, variant};

pub(super) struct ApiIndex<'a> {
    /// rustdoc's whole output.
    pub doc: &'a Value,
    /// The item at each public path. The paths do not begin with the crate's name.
    pub items_by_path: BTreeMap<String, &'a Value>,
    /// The name under which each item is exported. If there are several, this is the first one found.
    pub names_by_id: BTreeMap<String, String>,
}

impl<'a> ApiIndex<'a> {
    pub(super) fn new(doc: &'a Value) -> Self {
        let mut index = Self { doc, items_by_path: BTreeMap::new(), names_by_id: BTreeMap::new() };
        index.add_module(index.item(&doc["root"]), "");
        index
    }

    /// Returns `null` for an item that rustdoc has left out, because it is private or belongs to another crate.
    pub(super) fn item(&self, id: &Value) -> &'a Value {
        &self.doc["index"][id.to_string()]
    }

    fn add_module(&mut self, module: &'a Value, prefix: &str) {
        for id in elements(&module["inner"]["module"]["items"]) {
            let mut item = self.item(id);
            let mut name = text(&item["name"]);
            // A re-export stands for the item that it imports, possibly under another name.
            if let ("use", import) = variant(&item["inner"]) {
                item = self.item(&import["id"]);
                name = text(&import["name"]);
            }

            let path = format!("{prefix}{name}");
            if let ("module", _) = variant(&item["inner"]) {
                self.add_module(item, &format!("{path}::"));
            }
            self.names_by_id.entry(item["id"].to_string()).or_insert_with(|| name.to_owned());
            self.items_by_path.insert(path, item);
        }
    }
}
