//! Identifies the current test run.

use std::sync::OnceLock;
use std::time::SystemTime;

use super::digests::digest;
use crate::base::env;

/// Identifies one invocation of the test runner, which may consist of many processes.
pub(in crate::api) fn current_run_id() -> &'static str {
    static RUN: OnceLock<String> = OnceLock::new();
    RUN.get_or_init(|| match env::os(env::RUN_ID).or_else(|| env::os(env::NEXTEST_RUN_ID)) {
        Some(id) => digest(id.as_encoded_bytes()),
        None => digest(format!("{} {:?}", std::process::id(), SystemTime::now())),
    })
}
