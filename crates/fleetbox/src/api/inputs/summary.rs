//! Turns a cached setup's manifest (the stored list of its inputs) into the rows that `fleetbox snapshot inputs`
//! prints: one for each thing that the setup depends on.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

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
    /// How much of the input counts, or why it counts.
    pub detail: String,
}

impl SetupManifest {
    /// Lists the inputs, the broadest first.
    pub(in crate::api) fn summary(self) -> Vec<SetupInput> {
        let mut inputs = Vec::new();
        let mut add = |kind, name: &str, detail: &str| {
            inputs.push(SetupInput { kind, name: name.to_owned(), detail: detail.to_owned() });
        };
        let doubts = self.doubts.unwrap_or_default();

        // If no later test run can reuse the snapshot, that is shown as a dependency on the test run itself.
        // `unsettled` names a file that changed during the setup, and `outdated` one that changed after its code was
        // loaded.
        if let Some(reason) = &doubts.single_run {
            add("run", "the test run", reason);
        } else if let Some(file) = self.unsettled.or(self.outdated) {
            add("run", "the test run", &format!("{file} changed"));
        }

        // What the setup may have read without fleetbox seeing it.
        let unseen_reason = doubts.unseen.unwrap_or_default();
        for project in &doubts.projects {
            let detail = format!("{} files, since {unseen_reason}", project.file_count);
            add("project", &project.root.to_string_lossy(), &detail);
        }
        if doubts.environment.is_some() {
            let detail = "except those of a terminal, test runner or CI job";
            add("environment", "all variables", detail);
        }
        let reads_git = doubts.repository.is_some()
            || doubts.projects.iter().any(|project| project.repository.is_some());
        if reads_git {
            add("value", "the commit, branch and index", "");
        }

        // What was declared, or what the setup was seen to read.
        for path in self.paths {
            let detail = match path.input.extent {
                InputExtent::Existence => "whether it exists",
                InputExtent::Content => "its content",
                InputExtent::Copy => "all that a copy transfers",
                InputExtent::Reachable => "all in it, following links",
            };
            add("path", &path.input.path.to_string_lossy(), detail);
        }
        for name in self.variables.keys() {
            add("variable", name, "");
        }
        // What was known before the setup ran, such as its code and its VMs' image.
        for name in self.parts.keys() {
            add("value", name, "");
        }
        inputs
    }
}
