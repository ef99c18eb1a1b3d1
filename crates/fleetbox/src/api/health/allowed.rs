//! Decides which findings of a health check (problems in a guest's logs) do not fail a test: those that match one of
//! the user's `allow_health` patterns, and those that are only a warning outside strict mode.

use std::sync::Arc;

use regex_lite::Regex;

use super::finding::{Ailment, Finding};
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};

/// The patterns of the findings that a user expects.
#[derive(Debug, Clone, Default)]
pub struct AllowedHealth {
    patterns: Arc<[Regex]>,
    /// Whether a kernel report of an unknown kind or an unexpected reset is a failure, and not just a warning.
    pub(crate) is_strict: bool,
}

impl AllowedHealth {
    /// Compiles the regular expressions. `FLEETBOX_STRICT` decides whether the check is strict.
    pub fn new(patterns: &[String]) -> Result<Self> {
        let compile = |pattern: &String| {
            Regex::new(pattern).map_err(|e| {
                let message = format!("cannot use allow_health = \"{}\"", pattern.escape_debug());
                Error::new(ErrorKind::InvalidSpec, message)
                    .source(e)
                    .hint("use a valid regular expression")
            })
        };
        let patterns = patterns.iter().map(compile).collect::<Result<_>>()?;
        Ok(Self { patterns, is_strict: env::is_strict() })
    }

    /// If `is_strict` is set, makes the check strict even without `FLEETBOX_STRICT`.
    #[must_use]
    pub fn strict_if(self, is_strict: bool) -> Self {
        Self { is_strict: self.is_strict || is_strict, ..self }
    }

    /// Whether a pattern matches the finding's one-line form, which does not include its trace.
    pub(crate) fn allows(&self, finding: &Finding) -> bool {
        self.matches(&finding.to_string())
    }

    /// Like `allows`, for a warning that is only text, such as the one about unused modules.
    pub(crate) fn matches(&self, text: &str) -> bool {
        self.patterns.iter().any(|pattern| pattern.is_match(text))
    }

    /// Whether the finding is only a warning, even where other problems fail a test.
    #[must_use]
    pub fn is_only_a_warning(&self, finding: &Finding) -> bool {
        matches!(finding.ailment, Ailment::KernelReport | Ailment::UnexpectedReset)
            && !self.is_strict
    }

    /// The findings that no pattern matches, including those that are only a warning.
    pub fn unexpected(&self, findings: &[Finding]) -> Vec<Finding> {
        findings.iter().filter(|finding| !self.allows(finding)).cloned().collect()
    }
}
