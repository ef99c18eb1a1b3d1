//! Writes a *finding*, a failed run of a fault plan, to a directory: its plans, its history, the members' logs, and an
//! HTML page that presents them.
//!
//! A finding is written as soon as a run fails, and again after its plan has been *shrunk* to a smaller one that still
//! fails. `plot` draws the page's chart.

use std::collections::{BTreeMap, BTreeSet};
// Writing to a `String` cannot fail, so the results of `write!` are dropped.
use std::fmt::Write;
use std::time::SystemTime;

use serde_json::{Value, json};

use super::forks::{MemberLog, SERVER_OUTPUT};
use super::history::History;
use super::plot::LatencyPlot;
use super::report::{FailingPlan, RunFailure};
use crate::api::cluster::FaultPlan;
use crate::base::error::Result;
use crate::base::untrusted::secrets::redacted;
use crate::ssh::shell_word;
use crate::testing::bundle::page::{escaped, head};
use crate::testing::bundle::{self, PAGE};

const PLAN_FILE: &str = "plan.txt";
/// The page shows a server's output unfolded if it has at most this many lines.
const UNFOLDED_LINES_MAX: usize = 40;

/// What a finding records about the test that produced it.
pub(super) struct TestDescription {
    pub title: String,
    /// The user's commands by name.
    pub commands: BTreeMap<String, String>,
    /// The shell command that started the test, if it was started from the CLI.
    pub command_line: Option<String>,
    /// Whether the user supplied the plan, as with `--plan`.
    pub was_given_plan: bool,
    /// What a fault test has measured about the system.
    pub measurements: Option<Value>,
}

/// A finding, together with everything else that its directory contains.
pub(super) struct StoredFinding {
    test: TestDescription,
    directory_name: String,
    pub finding: FailingPlan,
    /// The indexes of the operations that show the failure. The chart circles them.
    evidence: BTreeSet<usize>,
    logs: Vec<MemberLog>,
}

impl StoredFinding {
    pub(super) fn new(test: TestDescription, directory_name: String, finding: FailingPlan) -> Self {
        Self { test, directory_name, finding, evidence: BTreeSet::new(), logs: Vec::new() }
    }

    /// Sets the run that the finding shows. Shrinking calls this again whenever a smaller plan fails.
    pub(super) fn set_failing_run(
        &mut self,
        failure: RunFailure,
        history: History,
        logs: Vec<MemberLog>,
    ) {
        self.finding.operations = failure
            .evidence
            .iter()
            .map(|index| history.log().operations[*index].to_string())
            .collect();
        self.finding.message = failure.message;
        self.finding.history = history;
        self.evidence = failure.evidence;
        self.logs = logs;
    }

    /// Writes or replaces the files, and stores their paths in the finding.
    pub(super) fn write(&mut self) -> Result<()> {
        // The page contains the path of the plan file, but the directory is only known once something has been written
        // to it. The first call therefore writes everything twice.
        if self.finding.page.is_none() {
            self.write_files()?;
        }
        self.write_files()
    }

    fn write_files(&mut self) -> Result<()> {
        let logs: Vec<_> =
            self.logs.iter().map(|log| format!("== {}\n{}\n", log.title, log.text)).collect();
        // `drawn` is the plan before shrinking. `redacted` masks secrets, which the guests' output may contain.
        let mut files = vec![
            (PLAN_FILE, self.plan_text()),
            ("original-plan.txt", self.finding.drawn.to_string()),
            ("history.json", redacted(&self.finding.history.to_json())),
            ("logs.txt", redacted(&logs.concat())),
        ];
        // The page links to the files so far. `failure.txt` needs no link, because the page itself shows that text.
        let page = self.page(files.iter().map(|(name, _)| *name));
        files.push(("failure.txt", redacted(&self.finding.description())));
        files.push((PAGE, page));

        let directory = bundle::write_named(&self.test.title, &self.directory_name, files)?;
        self.finding.page = Some(directory.join(PAGE));
        // If the run without faults has failed, there is no plan to run again.
        let has_faults = !self.finding.plan.steps().is_empty();
        self.finding.plan_file = has_faults.then(|| directory.join(PLAN_FILE));
        Ok(())
    }

    /// Returns the contents of the plan file. A fault test appends its measurements as a comment line, which
    /// `fault_test/rerun.rs` reads.
    fn plan_text(&self) -> String {
        let plan = &self.finding.plan;
        let Some(system) = &self.test.measurements else { return plan.to_string() };
        let stored = json!({ "finding": self.finding.kind.as_str(), "system": system });
        format!("{plan}{}{stored}\n", FaultPlan::MEASUREMENTS_PREFIX)
    }

    /// Returns the text that tells the user how to run the failing plan again.
    fn rerun_instructions(&self) -> Option<String> {
        // The original command is enough if it already names the plan, or if the test failed without faults.
        let plan_file = match &self.finding.plan_file {
            Some(file) if !self.test.was_given_plan => file.to_string_lossy(),
            _ => return self.test.command_line.clone(),
        };
        let shell_argument = shell_word(&plan_file);
        Some(match &self.test.command_line {
            Some(line) => format!("{line} --plan {shell_argument}"),
            None => format!(
                "Rust:   .plan(FaultPlan::from_file({plan_file:?})?)\npytest: plan={plan_file:?}\nshell:  --plan {shell_argument}"
            ),
        })
    }

    /// Returns the HTML page, which links to the `linked_files` beside it.
    fn page<'a>(&self, linked_files: impl Iterator<Item = &'a str>) -> String {
        // The description locks the log too, so it must be built first.
        let description = self.finding.description();
        let log = self.finding.history.log();
        let mut html = head(&self.test.title, SystemTime::now() - log.elapsed(), &description);

        html.push_str("<nav>");
        for file in linked_files {
            let _ = write!(html, r#"<a href="{file}">{file}</a>"#);
        }
        html.push_str(
            "</nav>\n<h2>Operations and faults</h2>\n<p class=\"dim\">Each point shows when an operation began and how long it \
             took. Green is an acknowledged write, blue a successful read, grey a failure and red an unknown outcome. \
             The operations listed above are circled. A bar shows when a member claimed to be the leader.</p>\n",
        );
        html += &LatencyPlot::draw(&log, &self.evidence);

        if !self.test.commands.is_empty() {
            let lines: Vec<_> =
                self.test.commands.iter().map(|(name, line)| format!("{name:6} {line}")).collect();
            let _ = writeln!(html, "<h2>Commands</h2>\n<pre>{}</pre>", escaped(&lines.join("\n")));
        }
        if let Some(instructions) = self.rerun_instructions() {
            let _ = writeln!(html, "<h2>Run it again</h2>\n<pre>{}</pre>", escaped(&instructions));
        }

        html.push_str("<h2>Logs</h2>\n");
        for MemberLog { title, text } in &self.logs {
            let is_unfolded =
                title.ends_with(SERVER_OUTPUT) && text.lines().count() <= UNFOLDED_LINES_MAX;
            let open = if is_unfolded { " open" } else { "" };
            let _ = writeln!(
                html,
                "<details{open}><summary>{}</summary><pre>{}</pre></details>",
                escaped(title),
                escaped(text)
            );
        }
        html + "</html>\n"
    }
}
