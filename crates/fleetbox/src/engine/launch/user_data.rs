//! Waits until cloud-init has applied the caller's user data, even across reboots, and decides whether it succeeded.
//!
//! cloud-init only logs a warning for some input that it skips, such as invalid YAML. Its result file is therefore not
//! enough, and its warnings and schema violations are examined too.

use std::time::Duration;

use serde_json::Value;

use super::context::Launch;
use super::ready;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::base::untrusted::console;
use crate::control::client::Hold;
use crate::engine::prepare::seed;
use crate::guest;
use crate::model::record::VmRecord;
use crate::model::request::Origin;
use crate::model::spec::is_default;
use crate::ssh::{Command, Session};

/// How often the guest script checks whether cloud-init has finished.
const RESULT_POLL: Duration = Duration::from_millis(250);
const DROPPED_KEYS: &str = guest::ready::DROPPED_KEYS.text;
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of warnings to show.
const WARNINGS_MAX: usize = 20;
/// Substrings of warnings about a user data part, from cloud-init's `handlers/`, `user_data.py`, `util.py` and
/// `config/modules.py`.
const PART_WARNINGS: [&str; 12] = [
    "cloud_config.py[",
    "jinja_template.py[",
    "user_data.py[",
    "Failed loading yaml",
    "Failed at merging",
    "Failed calling handler",
    "Failed at registering",
    "Unhandled ",
    "Boothooks ",
    "Could not find module",
    "Running module ",
    "Applying SSH credentials",
];
/// Substrings of warnings that do not mean that any work was skipped, from cloud-init's `config/cc_*.py`.
const HARMLESS: [&str; 8] = [
    // A part with invalid YAML gets this, too, but also "Failed loading yaml".
    ": empty cloud config",
    "Rebooting after upgrade or install",
    "Destroying filesystem on",
    "Force flag for",
    "Used fallback datasource",
    "doesn't use thinpool by default",
    "Not validating unknown",
    "treating as a single enable",
];
const HINT: &str =
    "fix the step; to inspect the guest, start it with `keep_failed` or `up --keep-failed`";

/// Waits for cloud-init, which keeps running after the first login succeeds, and fails if the user data failed.
pub(super) async fn wait_until_applied(
    launch: &Launch,
    (record, session, hold): (&VmRecord, &Session, &mut Hold),
    timeout: impl Future<Output = Duration>,
) -> Result<()> {
    // A lean boot does not run cloud-init, and the fake backend has no guest system.
    if is_default(&record.spec.user_data)
        || record.spec.kernel.lean
        || !record.backend.capabilities().guest
    {
        return Ok(());
    }
    launch.progress.note("waiting for cloud-init to apply the user data");
    let mut last_try = None;
    let mut outcome = tokio::select! {
        outcome = query_outcome(launch, session, &mut last_try) => outcome?,
        ended = ready::wait_for_exit(&record.name, hold) => {
            return Err(ended.within("the user data did not finish")
                .hint("a step may reboot the guest, but not power it off"));
        }
        time = timeout => {
            let message = format!("the user data did not finish within {} s", time.as_secs());
            let error = Error::new(ErrorKind::BootFailed, message).hint("increase the start timeout");
            return Err(last_try.into_iter().fold(error, Error::detail));
        }
    };
    // If the disk has booted before, its logs contain old warnings, which must not fail this start. The result file is
    // in `/run`, so it always describes this boot.
    if !launch.undo_log.is_first_boot() || matches!(launch.request.origin, Origin::Snapshot(..)) {
        outcome = CloudInitOutcome {
            result: outcome.result,
            output: outcome.output,
            ..CloudInitOutcome::default()
        };
    }
    for note in outcome.judge(&seed::modules_for_user_data(&record.spec.user_data))? {
        launch.progress.note(note);
    }
    Ok(())
}

/// Runs the guest script that waits for cloud-init. The user data may reboot the guest, so this reconnects until it
/// gets a complete reply. `last_try` keeps the latest failure for the caller's timeout error.
async fn query_outcome(
    launch: &Launch,
    session: &Session,
    last_try: &mut Option<String>,
) -> Result<CloudInitOutcome> {
    let pause = RESULT_POLL.as_secs_f64().to_string();
    let mut backoff = timeouts::REBOOT_POLL;
    loop {
        let mut query =
            Command::hidden_script(session, guest::ready::USER_DATA, &[&pause, DROPPED_KEYS]);
        let why = match query.sudo().output_limit_bytes(ANSWER_BYTES_MAX).output().await {
            Ok(answer) => {
                // Six NUL-terminated sections split into seven pieces. A truncated reply has fewer, and an eighth piece
                // is enough to detect too many.
                let sections: Vec<_> =
                    answer.stdout.splitn(8, |byte| *byte == 0).map(console::harmless).collect();
                if let Ok([result, warnings, schema, dropped_keys, failed_commands, output, _]) =
                    <[_; 7]>::try_from(sections)
                {
                    return Ok(CloudInitOutcome {
                        result,
                        warnings,
                        schema,
                        dropped_keys,
                        failed_commands,
                        output,
                    });
                }
                format!("{}: {}", answer.status, answer.stderr_text())
            }
            Err(e) if e.kind() == ErrorKind::HostKeyMismatch => return Err(e),
            Err(e) => e.line(),
        };
        let is_first_failure = last_try.is_none();
        *last_try = Some(format!("last attempt to query the guest: {why}"));
        if is_first_failure {
            launch.progress.note("waiting for the guest, which is rebooting or not responding");
        }
        // After a reboot the old connection is dead, so make the next attempt open a new one.
        session.reset();
        backoff.pause().await;
    }
}

/// The sections that the guest script prints, in order.
#[derive(Default)]
struct CloudInitOutcome {
    /// The contents of cloud-init's `result.json`.
    result: String,
    /// The warning and error lines of cloud-init's log.
    warnings: String,
    /// All violations of the schema.
    schema: String,
    /// The violations that make cloud-init ignore or misread something.
    dropped_keys: String,
    failed_commands: String,
    /// The last lines of `cloud-init-output.log`.
    output: String,
}

impl CloudInitOutcome {
    /// Fails if cloud-init reported an error, or skipped a part, a key, or work in one of the `modules` that the user
    /// data invokes. Otherwise returns the warnings to show to the user.
    fn judge(&self, modules: &[&str]) -> Result<Vec<String>> {
        let result: Value = serde_json::from_str(&self.result).unwrap_or_default();
        let mut failures = match result["v1"]["errors"].as_array() {
            Some(errors) => errors.iter().filter_map(Value::as_str).collect(),
            None => vec!["cannot read the cloud-init result"],
        };
        // A schema violation only fails the start if it made cloud-init ignore or misread something. The rest are
        // notes.
        failures.extend(self.dropped_keys.lines().take(WARNINGS_MAX));
        let mut notes = Vec::new();
        let violations = self.schema.trim().trim_start_matches("Error:").trim_start();
        if !violations.is_empty() {
            notes.push(violations);
        }
        for line in self.warnings.lines() {
            // This log line only says that there are violations, and the details are already in `notes`.
            if !violations.is_empty() && line.contains("schema.py[") {
                continue;
            }
            let said = line.split_once("]: ").map_or(line, |(_, said)| said);
            // Warnings from modules that the user data does not invoke are shown, but do not fail the start.
            let is_about_user_data = PART_WARNINGS.iter().any(|text| line.contains(text))
                || modules.iter().any(|module| line.contains(&format!("cc_{module}.py[")));
            let list =
                if is_about_user_data && !is_harmless(said) { &mut failures } else { &mut notes };
            if list.len() < WARNINGS_MAX && !list.contains(&said) {
                list.push(said);
            }
        }
        if !failures.is_empty() {
            return Err(Error::new(ErrorKind::BootFailed, "a user data step failed")
                .because(&failures.join("; "))
                .detail(format!("last lines of cloud-init output:\n{}", self.output))
                .hint(HINT));
        }
        let mut notes: Vec<_> =
            notes.iter().map(|said| format!("cloud-init warning: {said}")).collect();
        // cloud-init only fails a script if its last command fails, which is then among the errors above. It carries on
        // after the other commands, so their failures are only pointed out. They are not errors, because a line such as
        // `grep -q x file && …` fails on purpose.
        if !self.failed_commands.is_empty() {
            notes.push(format!(
                "a user data command failed, but the following commands still ran:\n{}",
                self.failed_commands.trim_end()
            ));
        }
        Ok(notes)
    }
}

fn is_harmless(warning: &str) -> bool {
    // A deprecated key still works.
    warning.to_lowercase().contains("deprecat")
        || HARMLESS.iter().any(|text| warning.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_violation_fails_a_start_only_if_content_is_dropped() {
        let mut outcome = CloudInitOutcome {
            result: r#"{"v1": {"errors": []}}"#.to_owned(),
            schema: "Error:\n420 is not a string".to_owned(),
            ..CloudInitOutcome::default()
        };
        assert_eq!(outcome.judge(&[]).unwrap(), ["cloud-init warning: 420 is not a string"]);
        outcome.dropped_keys = "users.1.shel: unknown key\n".to_owned();
        assert!(outcome.judge(&[]).unwrap_err().report().contains("users.1.shel"));
    }

    #[test]
    fn dropped_keys_are_told_from_violations_that_cloud_init_tolerates() {
        let packages = "../../target/tools/cloud-init/usr/lib/python3/dist-packages";
        if !std::path::Path::new(packages).exists() {
            return crate::base::skip::skipped("cloud-init is not unpacked");
        }
        let dropped_keys = |case: &str| {
            let mut python = std::process::Command::new("/usr/bin/python3");
            python.args(["-c", DROPPED_KEYS, case]).env("PYTHONPATH", packages);
            let output = python.output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        assert_eq!(dropped_keys("tests/cases/tolerated.yaml"), "");
        let dropped = dropped_keys("tests/cases/dropped.yaml");
        for key in [
            "package_update",
            "ssh_authorized_keys",
            "users.0.shel",
            "users.1.lock_passwd",
            "users.2.inactive",
            "write_files.0.contents",
        ] {
            assert!(dropped.contains(&format!("{key}: ")), "{key}: {dropped}");
        }
    }

    #[test]
    fn only_warnings_about_the_callers_data_fail_a_start() {
        for (line, fails) in [
            (
                "util.py[WARNING]: Failed loading yaml blob. Invalid format at line 3 column 23",
                true,
            ),
            (
                "cc_set_passwords.py[WARNING]: No default or defined user to change password for.",
                true,
            ),
            ("cc_set_passwords.py[WARNING]: DEPRECATION: key 'lists' is now deprecated.", false),
            (
                "cloud_config.py[WARNING]: Failed at merging in cloud config part from a: empty cloud config",
                false,
            ),
            ("cc_disk_setup.py[WARNING]: Destroying filesystem on /dev/vdb", false),
            ("cc_resizefs.py[WARNING]: Not resizing unknown filesystem type", false),
        ] {
            let result = r#"{"v1": {"errors": []}}"#.to_owned();
            let warnings = line.to_owned();
            let judged = CloudInitOutcome { result, warnings, ..CloudInitOutcome::default() }
                .judge(&["set_passwords", "disk_setup"]);
            assert_eq!(judged.is_err(), fails, "{line}");
            let said = judged.map_or_else(|e| e.report(), |notes| notes.concat());
            assert!(said.contains(line.split_once("]: ").unwrap().1), "{said}");
        }
    }
}
