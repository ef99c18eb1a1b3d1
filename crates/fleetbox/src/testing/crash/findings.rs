//! Owns the findings of one crash test: it shrinks, explains and stores each, and writes the page of the first.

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
    findings: Vec<(FindingKey, CrashFinding)>,
    records: Vec<FindingRecord>,
    page: Option<FindingPageData>,
}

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

    pub(super) fn uses_recording(&self, id: RecordingId) -> bool {
        self.records.iter().any(|record| record.recording_id() == id)
    }

    pub(super) async fn add(
        &mut self,
        mut found: ConfirmedFailure<'_>,
        fault: Option<InjectedFault>,
        verdicts: Vec<PointVerdict>,
    ) -> Result<()> {
        let (test, saved) = (self.test, self.pool.saved);
        test.progress.say("shrinking and explaining the finding");
        // After a fault, the failed request matters, and not which other blocks are lost.
        let is_shrunk = fault.is_some()
            || minimize::lose_fewest_blocks(self.pool, &mut found, test.finds_all).await?;
        let explained =
            explain(self.pool, &found, saved.finding_name(self.findings.len()), fault).await?;
        let fault = fault.map(|injected| FaultRecord {
            injected,
            workload: test.workload_command.clone(),
            workload_timeout: test.workload_timeout,
            limit_mib: test.limit_mib,
        });
        self.records.push(FindingRecord {
            causes: explained.finding.causes.clone(),
            fault,
            ..saved.settings.clone().into_finding(found.run.id, found.state)
        });
        saved.store_findings(&self.records).await?;
        self.findings.push((found.key, CrashFinding { is_shrunk, ..explained.finding }));
        self.page.get_or_insert_with(|| FindingPageData {
            run: WorkloadRun::from_events(found.run.id, found.run.events.clone()),
            verdicts,
            owners: explained.owners,
        });
        Ok(())
    }

    /// Puts the findings into the report, and the report on a page.
    pub(super) async fn finish(
        self,
        groups: &FindingGroups,
        layout: &DiskLayout,
        report: &mut CrashReport,
    ) {
        for (key, finding) in self.findings {
            report.add_finding(CrashFinding { alike: groups.alike(&key), ..finding });
        }
        if groups.overflow() > 0 {
            report.warnings.push(CrashWarning::new(
                CrashWarningKind::Unfinished,
                format!(
                    "{} more failures are unlike the first {GROUPS_MAX} findings",
                    groups.overflow()
                ),
                "make the check print the same words for the same kind of damage",
            ));
        }
        let Some(FindingPageData { run, verdicts, owners }) = &self.page else { return };
        let page = FindingPage { run, state: &self.records[0].state, verdicts, owners, layout };
        match page.write(self.pool.saved, report).await {
            Ok(path) => report.page = Some(path),
            Err(e) => self
                .test
                .progress
                .say(&format!("cannot write the finding's failure page: {}", e.report())),
        }
    }
}
