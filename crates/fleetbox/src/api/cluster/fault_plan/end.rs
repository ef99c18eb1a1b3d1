//! Defines [`EndCondition`], which keeps a fault active past its planned duration, for example until 1,000 writes have
//! been acknowledged. This file formats, parses and validates conditions. A fault test waits for them.

use std::fmt;
use std::time::Duration;

use super::text::{Seconds, parse_options, parse_value};
use super::{PlanKind, PlanStep};
use crate::base::error::{Error, Result};
use crate::base::timeouts;
use crate::base::value::time_or_zero;

const UNTIL: &str = "--until";
const AT_MOST: &str = "--at-most";
const THEN: &str = "--then";
const HINT: &str = "end the line with `--until writes=1000`, `--until writes=1000 --at-most 2m` or `--until others-back`";

/// Keeps a fault of a [fault test](crate::testing::FaultTest) active past its planned duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum EndCondition {
    /// `--until writes=COUNT [--at-most TIME] [--then slow]`: waits until this many writes have begun and been
    /// acknowledged during the fault. A `run` step that begins during the fault waits for them too.
    Writes {
        /// The number of writes.
        count: usize,
        /// Ends the fault once it has lasted this long, and reports how many writes there were. Without this limit, the
        /// run is inconclusive if the writes take more than five times the recovery timeout.
        at_most: Option<Duration>,
        /// Slows the clients down for the rest of the run. Otherwise their writes may make the recovering member
        /// compact its data, which would hide any writes that it failed to store while catching up.
        slows_clients: bool,
    },
    /// `--until others-back`: the overlapping faults that end earlier in the plan must be over, and their members must
    /// have booted. The time that the plan leaves between their end and this one only starts then.
    OthersBack,
}

impl fmt::Display for EndCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Writes { count, at_most, slows_clients } => {
                write!(f, "{UNTIL} writes={count}")?;
                if let Some(time) = at_most {
                    write!(f, " {AT_MOST} {}", Seconds(time))?;
                }
                if slows_clients { write!(f, " {THEN} slow") } else { Ok(()) }
            }
            Self::OthersBack => write!(f, "{UNTIL} others-back"),
        }
    }
}

impl EndCondition {
    /// Parses the condition at the end of a fault's arguments, if there is one, and removes its words from `arguments`.
    pub(super) fn take_from(arguments: &mut Vec<&str>) -> Result<Option<Self>> {
        // The condition's options come last, so everything from the first of them on belongs to it. An option can be
        // written as `--name value` or `--name=value`.
        let begins_condition =
            |word: &&str| matches!(word.split('=').next(), Some(UNTIL | AT_MOST | THEN));
        let Some(start) = arguments.iter().position(begins_condition) else { return Ok(None) };
        let words = arguments.split_off(start);
        let invalid = || {
            let message = format!("\"{}\" is not an end condition", words.join(" ").escape_debug());
            Error::refused(message, HINT)
        };
        let options = parse_options(&words).map_err(|_| invalid())?;
        if options == [(UNTIL, "others-back")] {
            return Ok(Some(Self::OthersBack));
        }
        let mut count = None;
        let mut at_most = None;
        let mut slows_clients = false;
        for option in options {
            match option {
                (UNTIL, goal) => {
                    count = goal.strip_prefix("writes=").and_then(|digits| digits.parse().ok());
                }
                (AT_MOST, time) => at_most = Some(parse_value(time, time_or_zero)?),
                (THEN, "slow") => slows_clients = true,
                _ => return Err(invalid()),
            }
        }
        let count = count.ok_or_else(invalid)?;
        Ok(Some(Self::Writes { count, at_most, slows_clients }))
    }

    /// Returns the reason if this condition is invalid for the step. The text completes "the fault X ...".
    pub(super) fn problem_with(self, step: &PlanStep) -> Option<&'static str> {
        if step.fault.kind() == PlanKind::Run {
            return Some("ends with its command, and cannot have an end condition");
        }
        match self {
            Self::Writes { at_most: Some(time), .. } if time < step.length => {
                Some("has a limit that is shorter than its duration")
            }
            Self::Writes { at_most: Some(time), .. } if time > timeouts::FAULT_PLAN_SPAN_MAX => {
                Some("has a limit of more than a week")
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::cluster::FaultPlan;

    #[test]
    fn conditions_survive_their_text_form() {
        for line in [
            "0.000s +2.000s kill a --until writes=7",
            "0.000s +2.000s partition a / b --until writes=7 --at-most 60.000s --then slow",
            "0.000s +2.000s link a --loss 5% --until others-back",
        ] {
            let step: PlanStep = line.parse().unwrap();
            assert!(step.until.is_some());
            assert_eq!(step.to_string(), line);
        }
    }

    #[test]
    fn a_wrong_condition_is_refused() {
        for (fault, why) in [
            ("kill a --until", "not an end condition"),
            ("kill a --until writes=-1", "not an end condition"),
            ("kill a --at-most 1m", "not an end condition"),
            ("kill a --until others-back --at-most 1m", "not an end condition"),
            ("link a --until writes=1 --loss 5%", "not an end condition"),
            ("kill a --until writes=1 --at-most 1s", "shorter than its duration"),
            ("run a compact --until writes=1", "cannot have an end condition"),
        ] {
            let error = format!("0s +2s {fault}").parse::<PlanStep>().unwrap_err();
            assert!(error.message().contains(why), "{fault}: {error}");
        }
    }

    #[test]
    fn only_a_fault_test_can_wait_for_a_condition() {
        let plan: FaultPlan = "0s +2s isolate a --until writes=1".parse().unwrap();
        assert!(plan.refuse_fault_test_steps().is_err());
    }
}
