//! Identifies the current *test run*: one invocation of the test runner, which may consist of many processes.
//!
//! If a setup's inputs cannot be compared, its snapshot is only shared within the test run that made it.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::sync::OnceLock;
use std::time::SystemTime;

use super::digests::digest;
use crate::base::env;

/// Derives the ID from `FLEETBOX_RUN_ID` or from nextest's run ID. Without either, this process is a run of its own.
pub(in crate::api) fn current_run_id() -> &'static str {
    static RUN_ID: OnceLock<String> = OnceLock::new();
    RUN_ID.get_or_init(|| match env::os(env::RUN_ID).or_else(|| env::os(env::NEXTEST_RUN_ID)) {
        Some(id) => digest(id.as_encoded_bytes()),
        None => digest(format!("{} {:?}", std::process::id(), SystemTime::now())),
    })
}
