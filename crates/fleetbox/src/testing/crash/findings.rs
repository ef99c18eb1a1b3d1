//! Collects the findings of one crash test.
//!
//! Each confirmed failure is shrunk, explained, and stored in the test's snapshot so that it can be replayed. At the
//! end of the test, the findings go into the report, and the first one gets an HTML page.
//!
//! A finding is a *crash state* (a disk that a power cut could leave) on which the user's check has failed twice. To
//! *shrink* it is to find the fewest lost blocks with which it still fails.

use super::explain::{BlockOwners, explain};
use super::forks::ForkPool;
use super::groups::{FindingGroups, FindingKey, GROUPS_MAX};
use super::layout::DiskLayout;
use super::page::FindingPage;
use super::record::WorkloadRun;
use super::search::{ConfirmedFailure, PointVerdict};
use super::{CrashFinding, CrashReport, CrashTest, CrashWarning, CrashWarningKind, minimize};
use crate::base::error::Result;
use crate::model::crash::{FaultRecord, FindingRecord, InjectedFault, RecordingId};

pub(super) struct FindingList<'a, 'c> {
    test: &'a CrashTest,
    pool: &'a ForkPool<'a, 'c>,
    /// The findings for the report. The keys are needed to count their duplicates at the end.
    findings: Vec<(FindingKey, CrashFinding)>,
    /// The same findings in their stored form.
    records: Vec<FindingRecord>,
    page: Option<FindingPageData>,
}

/// What the page needs to know about the first finding. The page also shows the final report, so it is written last.
struct FindingPageData {
    run: WorkloadRun,
    verdicts: Vec<PointVerdict>,
    owners: BlockOwners,
}

impl<'a, 'c> FindingList<'a, 'c> {
    pub(super) fn new(test: &'a CrashTest, pool: &'a ForkPool<'a, 'c>) -> Self {
        Self { test, pool, findings: Vec::new(), records: Vec::new(), page: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.findings.is_empty()
    }

    /// Whether the replay of some finding needs this recording.
    pub(super) fn uses_recording(&self, id: RecordingId) -> bool {
        self.records.iter().any(|record| record.recording_id() == id)
    }

    /// Shrinks, explains and stores a failure. `fault` is the I/O error that was injected, if any. `verdicts` are the
    /// results for the other states of its recording.
    pub(super) async fn add(
        &mut self,
        mut found: ConfirmedFailure<'_>,
        fault: Option<InjectedFault>,
        verdicts: Vec<PointVerdict>,
    ) -> Result<()> {
        let test = self.test;
        let saved = self.pool.saved;
        test.progress.say("shrinking and explaining the finding");

        // After an I/O error the failed request is what matters, so the lost blocks need no shrinking.
        let mut is_shrunk = true;
        if fault.is_none() {
            // A test that reports all findings keeps the message alike too, or one finding could shrink into another.
            is_shrunk = minimize::lose_fewest_blocks(self.pool, &mut found, test.finds_all).await?;
        }
        let name = saved.finding_name(self.findings.len());
        let explained = explain(self.pool, &found, name, fault).await?;

        let fault_record = fault.map(|injected| FaultRecord {
            injected,
            workload: test.workload_command.clone(),
            workload_timeout: test.workload_timeout,
            limit_mib: test.limit_mib,
        });
        self.records.push(FindingRecord {
            causes: explained.finding.causes.clone(),
            fault: fault_record,
            ..saved.settings.clone().into_finding(found.run.id, found.state)
        });
        // The snapshot has one record for all findings, so the earlier ones are written again.
        saved.store_findings(&self.records).await?;

        self.findings.push((found.key, CrashFinding { is_shrunk, ..explained.finding }));
        if self.page.is_none() {
            // The page is written at the end of the test, when the recording of a recovery or a fault is no longer in
            // memory. So it keeps a copy of the events.
            let run = WorkloadRun::from_events(found.run.id, found.run.events.clone());
            self.page = Some(FindingPageData { run, verdicts, owners: explained.owners });
        }
        Ok(())
    }

    /// Adds the findings to the report, and writes the page. If the page cannot be written, that is only printed.
    pub(super) async fn finish(
        self,
        groups: &FindingGroups,
        layout: &DiskLayout,
        report: &mut CrashReport,
    ) {
        for (key, finding) in self.findings {
            report.add_finding(CrashFinding { alike: groups.alike(&key), ..finding });
        }
        // Similar failures form a group, which has one finding. These failures fit no group, and came after the limit
        // on groups was reached.
        let overflow = groups.overflow();
        if overflow > 0 {
            report.warnings.push(CrashWarning::new(
                CrashWarningKind::Unfinished,
                format!("{overflow} more failures are unlike the first {GROUPS_MAX} findings"),
                "make the check print the same words for the same kind of damage",
            ));
        }

        let Some(FindingPageData { run, verdicts, owners }) = &self.page else { return };
        let page = FindingPage { run, state: &self.records[0].state, verdicts, owners, layout };
        match page.write(self.pool.saved, report).await {
            Ok(path) => report.page = Some(path),
            Err(e) => {
                let message = format!("cannot write the finding's failure page: {}", e.report());
                self.test.progress.say(&message);
            }
        }
    }
}
