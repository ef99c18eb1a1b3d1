//! Owns waiting until cloud-init has done the caller's user data, also across reboots, and judging what it came to.

use std::time::Duration;

use serde_json::Value;

use super::context::Launch;
use super::ready;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::base::untrusted::console;
use crate::control::client::Hold;
use crate::engine::prepare::seed;
use crate::model::record::VmRecord;
use crate::model::request::Origin;
use crate::model::spec::is_default;
use crate::ssh::{Command, Session};

/// The pause between a guest's looks for the result of its user data.
const USER_DATA_LOOK: Duration = Duration::from_millis(250);
const SCRIPT: &str = include_str!("user_data.sh");
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// The most warnings that are shown.
const WARNINGS_MAX: usize = 20;
/// The texts of warnings about a part, from cloud-init's `handlers/`, `user_data.py`, `util.py` and `config/modules.py`.
const OF_A_PART: [&str; 12] = [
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
const HINT: &str =
    "mend the step; to look around in the guest, start it with `keep_failed` or `up --keep-failed`";

/// Waits for cloud-init, which goes on after the first login.
pub(super) async fn is_done(
    launch: &Launch,
    (record, session, hold): (&VmRecord, &Session, &mut Hold),
    late: impl Future<Output = Duration>,
) -> Result<()> {
    if is_default(&record.spec.user_data)
        || record.spec.kernel.lean
        || !record.backend.capabilities().guest
    {
        return Ok(());
    }
    launch.progress.note("waiting until cloud-init has done the user data");
    let mut last_try = None;
    let mut outcome = tokio::select! {
        outcome = ask(launch, session, &mut last_try) => outcome?,
        ended = ready::machine_ended(&record.name, hold) => {
            return Err(ended.within("the user data was not done").hint("a step may reboot the guest, but not power it off"));
        }
        time = late => {
            let message = format!("the user data was not done within {} s", time.as_secs());
            let error = Error::new(ErrorKind::BootFailed, message).hint("give the start a longer timeout");
            return Err(last_try.into_iter().fold(error, Error::detail));
        }
    };
    // The logs of a machine that has been up are no news, and must not keep it from starting.
    if !launch.trail.is_first_boot() || matches!(launch.request.origin, Origin::Snapshot(..)) {
        outcome = CloudInitOutcome {
            result: outcome.result,
            output: outcome.output,
            ..CloudInitOutcome::default()
        };
    }
    for note in outcome.judge(&seed::called_modules(&record.spec.user_data))? {
        launch.progress.note(note);
    }
    Ok(())
}

async fn ask(
    launch: &Launch,
    session: &Session,
    last_try: &mut Option<String>,
) -> Result<CloudInitOutcome> {
    let (pause, mut backoff) = (USER_DATA_LOOK.as_secs_f64().to_string(), timeouts::REBOOT_POLL);
    loop {
        let mut asking = Command::new(session.clone(), "sh");
        // The script is the input, so that no error shows it.
        asking
            .args(["-s", &pause])
            .stdin_bytes(format!("{{\n{SCRIPT}}} </dev/null\n").into_bytes());
        let why = match asking.sudo().output_limit_bytes(ANSWER_BYTES_MAX).output().await {
            Ok(answer) => {
                let sections: Vec<_> =
                    answer.stdout.splitn(7, |byte| *byte == 0).map(console::harmless).collect();
                if let Ok([result, warnings, schema, failed_commands, output, _]) =
                    <[_; 6]>::try_from(sections)
                {
                    return Ok(CloudInitOutcome {
                        result,
                        warnings,
                        schema,
                        failed_commands,
                        output,
                    });
                }
                format!("{}: {}", answer.status, answer.stderr_text())
            }
            Err(e) if e.kind() == ErrorKind::HostKeyMismatch => return Err(e),
            Err(e) => e.line(),
        };
        if last_try.replace(format!("the last try to ask the guest: {why}")).is_none() {
            launch.progress.note("waiting for the guest, which reboots or does not answer");
        }
        session.reset();
        backoff.pause().await;
    }
}

/// The sections that the script prints.
#[derive(Default)]
struct CloudInitOutcome {
    result: String,
    warnings: String,
    schema: String,
    failed_commands: String,
    output: String,
}

impl CloudInitOutcome {
    /// Fails if cloud-init has failed, or has warned about a part or in one of the caller's `modules`. Otherwise returns
    /// what the caller should know.
    fn judge(&self, modules: &[&str]) -> Result<Vec<String>> {
        let result: Value = serde_json::from_str(&self.result).unwrap_or_default();
        let mut failures = match result["v1"]["errors"].as_array() {
            Some(errors) => errors.iter().filter_map(Value::as_str).collect(),
            None => vec!["the result of cloud-init cannot be read"],
        };
        failures.extend(Some(self.schema.trim()).filter(|said| !said.is_empty()));
        let mut notes = Vec::new();
        for line in self.warnings.lines() {
            let said = line.split_once("]: ").map_or(line, |(_, said)| said);
            let is_theirs = OF_A_PART.iter().any(|text| line.contains(text))
                || modules.iter().any(|module| line.contains(&format!("cc_{module}.py[")));
            // A deprecated key still works.
            let list = if is_theirs && !said.to_lowercase().contains("deprecat") {
                &mut failures
            } else {
                &mut notes
            };
            if list.len() < WARNINGS_MAX && !list.contains(&said) {
                list.push(said);
            }
        }
        if !failures.is_empty() {
            return Err(Error::new(ErrorKind::BootFailed, "a step of the user data failed")
                .because(&failures.join("; "))
                .detail(format!("cloud-init's last lines:\n{}", self.output))
                .hint(HINT));
        }
        let mut notes: Vec<_> =
            notes.iter().map(|said| format!("cloud-init warns: {said}")).collect();
        if !self.failed_commands.is_empty() {
            notes.push(format!(
                "a command of the user data failed, and the next ones ran:\n{}",
                self.failed_commands.trim_end()
            ));
        }
        Ok(notes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            ("cc_resizefs.py[WARNING]: Not resizing unknown filesystem type", false),
        ] {
            let (result, warnings) = (r#"{"v1": {"errors": []}}"#.to_owned(), line.to_owned());
            let judged = CloudInitOutcome { result, warnings, ..CloudInitOutcome::default() }
                .judge(&["set_passwords"]);
            assert_eq!(judged.is_err(), fails, "{line}");
            let said = judged.map_or_else(|e| e.report(), |notes| notes.concat());
            assert!(said.contains(line.split_once("]: ").unwrap().1), "{said}");
        }
    }
}
