//! Describes what a cached setup depends on, for `fleetbox snapshot inputs`.

use serde::Serialize;

use super::manifest::SetupManifest;
use super::scan::InputExtent;

/// One thing whose change makes a setup run again.
#[derive(Debug, Serialize)]
pub struct SetupInput {
    /// `run`, `project`, `environment`, `variable`, `path` or `value`.
    pub kind: &'static str,
    /// A path, or the name of a variable or value.
    pub name: String,
    /// How much of it counts, or why.
    pub detail: String,
}

impl SetupManifest {
    pub(in crate::api) fn summary(self) -> Vec<SetupInput> {
        let mut inputs = Vec::new();
        let mut add = |kind, name: &str, detail: &str| {
            inputs.push(SetupInput { kind, name: name.to_owned(), detail: detail.to_owned() });
        };
        let doubts = self.doubts.unwrap_or_default();
        let changed = self.unsettled.or(self.outdated).map(|file| format!("{file} changed"));
        if let Some(why) = doubts.single_run.or(changed) {
            add("run", "the test run", &why);
        }
        let unseen = doubts.unseen.unwrap_or_default();
        for project in &doubts.projects {
            let detail = format!("{} files, since {unseen}", project.file_count);
            add("project", &project.root.to_string_lossy(), &detail);
        }
        if doubts.environment.is_some() {
            add(
                "environment",
                "all variables",
                "except those of a terminal, test runner or CI job",
            );
        }
        if doubts.repository.is_some() || doubts.projects.iter().any(|it| it.repository.is_some()) {
            add("value", "the commit, branch and index", "");
        }
        for path in self.paths {
            let detail = match path.input.extent {
                InputExtent::Existence => "whether it exists",
                InputExtent::Content => "its content",
                InputExtent::Copy => "all that a copy transfers",
                InputExtent::Reachable => "all in it, following links",
            };
            add("path", &path.input.path.to_string_lossy(), detail);
        }
        self.variables.keys().for_each(|name| add("variable", name, ""));
        self.parts.keys().for_each(|name| add("value", name, ""));
        inputs
    }
}
