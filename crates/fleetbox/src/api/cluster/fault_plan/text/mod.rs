//! Formats and parses the text form of a plan, which has one step per line: `1.200s +3.400s isolate node-2`.
//!
//! Parsing a formatted plan gives an equal plan, so a printed plan can be replayed. Parse errors name the line.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use super::{EndCondition, FaultPlan, PlanKind, PlanStep, PlannedFault, STEPS_MAX};
use crate::api::vm::damage::DamageKind;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::base::value::{Refused, jump_ms, kbit_per_s, share, time_or_zero};
use crate::base::words::Worded;
use crate::model::impairment::Impairment;
use crate::sys::user_file::UserFile;

const TITLE: &str = "# fleetbox fault plan";
const BYTES_MAX: usize = 4 << 20;
/// Twice as long as a partition of the largest cluster with the longest names.
const LINE_BYTES_MAX: usize = 32 << 10;

impl fmt::Display for FaultPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(TITLE)?;
        if let Some(seed) = self.seed {
            write!(f, ", seed {seed}")?;
        }
        writeln!(f)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

/// Formats the step as one line of a plan.
impl fmt::Display for PlanStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} +{} {}", Seconds(self.at), Seconds(self.length), self.fault)?;
        if let Some(condition) = self.until {
            write!(f, " {condition}")?;
        }
        Ok(())
    }
}

/// Formats the fault as arguments for `fleetbox net` or `fleetbox fault`.
impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind().as_str())?;
        match self {
            Self::Cut { from, to } => write!(f, " {from} {to}"),
            Self::Partition { groups } => {
                let groups: Vec<String> = groups.iter().map(|group| group.join(",")).collect();
                write!(f, " {}", groups.join(" / "))
            }
            Self::Isolate { vm }
            | Self::PowerCut { vm }
            | Self::Pause { vm }
            | Self::Kill { vm }
            | Self::PauseProcess { vm } => write!(f, " {vm}"),
            Self::Link { vm, peer, impairment, seed } => {
                write!(f, " {vm}")?;
                if let Some(peer) = peer {
                    write!(f, " {peer}")?;
                }
                write!(f, " {impairment}")?;
                write_seed(f, "--seed", *seed)
            }
            Self::Run { vm, name } => write!(f, " {vm} {name}"),
            Self::SlowFlush { vm, by } => write!(f, " {vm} --by={}", Seconds(*by)),
            Self::TornCut { vm, seed } => write!(f, " {vm} --seed {seed}"),
            Self::Blackout { vms } => write!(f, " {}", vms.join(" ")),
            Self::Damage { vm, pattern, kind, seed } => {
                write!(f, " {vm} {pattern} --kind {kind} --seed {seed}")
            }
            Self::CutAtFlush { vms, nth, from_kib, torn } => {
                write!(f, " {} --nth {nth}", vms.join(" "))?;
                if *from_kib > 0 {
                    write!(f, " --from-kib {from_kib}")?;
                }
                write_seed(f, "--torn", *torn)
            }
            Self::CutAfterAck { vms, torn } => {
                write!(f, " {}", vms.join(" "))?;
                write_seed(f, "--torn", *torn)
            }
            Self::ClockJump { vm, by_ms } => {
                let by = humantime::format_duration(Duration::from_millis(by_ms.unsigned_abs()));
                let sign = if *by_ms < 0 { "-" } else { "" };
                // humantime writes `1h 30m`, but the parser splits a line at white space.
                write!(f, " {vm} --by={sign}{}", by.to_string().replace(' ', ""))
            }
        }
    }
}

/// Appends an option with a seed as its value, if there is a seed.
fn write_seed(f: &mut fmt::Formatter<'_>, option: &str, seed: Option<u64>) -> fmt::Result {
    match seed {
        Some(seed) => write!(f, " {option} {seed}"),
        None => Ok(()),
    }
}

/// Formats seconds with three decimal places, or with nine if three are not exact.
pub(super) struct Seconds(pub Duration);

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs();
        let ns = self.0.subsec_nanos();
        if ns.is_multiple_of(1_000_000) {
            write!(f, "{seconds}.{:03}s", ns / 1_000_000)
        } else {
            write!(f, "{seconds}.{ns:09}s")
        }
    }
}

/// The error is [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec); its hint lists all kinds.
impl FromStr for PlanKind {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            let words: Vec<&str> = Self::every()
                .chain(Self::OF_SERVER)
                .chain(Self::NOT_GENERATED)
                .map(Self::as_str)
                .collect();
            let message = format!("\"{}\" is not a kind of fault", text.escape_debug());
            Error::refused(message, format!("use {}", words.join(", ")))
        })
    }
}

/// The error is [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) or
/// [`ErrorKind::InvalidName`](crate::ErrorKind::InvalidName) and names the line.
impl FromStr for FaultPlan {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::parse_text(text, "the fault plan")
    }
}

impl FaultPlan {
    /// Begins the comment line in which a fault test stores its measurements of the system with a failing plan. Earlier
    /// releases skip it like any other comment.
    pub(crate) const MEASUREMENTS_PREFIX: &str = "# measured: ";

    /// Reads a plan from a file of at most 4 MiB.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath) if the file cannot be read, or any error from
    /// `FromStr`. Every error includes the file name.
    ///
    /// ```no_run
    /// let plan = fleetbox::FaultPlan::from_file("tests/split-brain.plan")?;
    /// # Ok::<(), fleetbox::Error>(())
    /// ```
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self> {
        let file = UserFile { path: path.as_ref(), what: "fault plan", bytes_max: BYTES_MAX };
        Self::parse_text(&file.text()?, &file.name())
    }

    /// Parses a whole plan. `name` identifies the text in error messages.
    fn parse_text(text: &str, name: &str) -> Result<Self> {
        let too_large = |limit: &str| {
            Error::refused(format!("{name} is too large: the limit is {limit}"), "shorten the plan")
        };
        if text.len() > BYTES_MAX {
            return Err(too_large("4 MiB"));
        }
        let at_line = |number: usize, error: Error| {
            error.within(format!("cannot read line {number} of {name}"))
        };
        // Accept a byte order mark and any line ending. CRLF becomes one separator to keep line numbers correct.
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        let mut steps = Vec::new();
        let mut seed = None;
        let mut measurements = None;
        for (number, line) in (1..).zip(text.split(['\n', '\r']).map(str::trim)) {
            if let Some(title) = line.strip_prefix(TITLE) {
                let title_seed = title.strip_prefix(", seed ").and_then(|seed| seed.parse().ok());
                seed = seed.or(title_seed);
            } else if let Some(text) = line.strip_prefix(Self::MEASUREMENTS_PREFIX) {
                measurements = Some(text.to_owned());
            } else if !line.is_empty() && !line.starts_with('#') {
                if steps.len() == STEPS_MAX || line.len() > LINE_BYTES_MAX {
                    return Err(at_line(
                        number,
                        too_large(&format!("{STEPS_MAX} steps of 32 KiB")),
                    ));
                }
                let step = line.parse::<PlanStep>().map_err(|e| at_line(number, e))?;
                steps.push((step, number));
            }
        }
        if steps.is_empty() {
            return Err(syntax_error(format!("{name} has no steps")));
        }
        // The overlap check needs the steps in time order. Each keeps its line number for the error message.
        steps.order_by_key(|(step, _)| step.at);
        let (steps, lines): (Vec<_>, Vec<_>) = steps.into_iter().unzip();
        super::check_overlaps(&steps).map_err(|(index, error)| at_line(lines[index], error))?;
        Ok(Self { seed, steps, measurements })
    }
}

/// Parses one line of a plan.
impl FromStr for PlanStep {
    type Err = Error;

    fn from_str(line: &str) -> Result<Self> {
        let mut words = line.split_whitespace();
        let at = words.next().map(|at| parse_value(at, time_or_zero)).transpose()?;
        let length = words.next().map(parse_length).transpose()?;
        let kind = words.next().map(str::parse).transpose()?;
        let (Some(at), Some(length), Some(kind)) = (at, length, kind) else {
            return Err(syntax_error(format!("\"{}\" is incomplete", line.escape_debug())));
        };
        let mut arguments = words.collect();
        let until = EndCondition::take_from(&mut arguments)?;
        let fault = parse_fault(kind, &arguments)?;
        let step = Self { at, length, fault, until };
        super::check_step(&step)?;
        Ok(step)
    }
}

fn syntax_error(message: String) -> Error {
    Error::refused(
        message,
        "write a start time, a duration and a fault, as in `1.200s +3.400s isolate node-2`",
    )
}

/// Parses the arguments that follow a fault's keyword.
fn parse_fault(kind: PlanKind, words: &[&str]) -> Result<PlannedFault> {
    let name = |name: &str| name.to_owned();
    let invalid = || {
        Err(syntax_error(format!(
            "invalid arguments for {kind}: \"{}\"",
            words.join(" ").escape_debug()
        )))
    };
    Ok(match (kind, words) {
        (PlanKind::Cut, [from, to]) => PlannedFault::Cut { from: name(from), to: name(to) },
        (PlanKind::Isolate, [vm]) => PlannedFault::Isolate { vm: name(vm) },
        (PlanKind::PowerCut, [vm]) => PlannedFault::PowerCut { vm: name(vm) },
        (PlanKind::Pause, [vm]) => PlannedFault::Pause { vm: name(vm) },
        (PlanKind::Kill, [vm]) => PlannedFault::Kill { vm: name(vm) },
        (PlanKind::PauseProcess, [vm]) => PlannedFault::PauseProcess { vm: name(vm) },
        (PlanKind::Run, [vm, command]) => PlannedFault::Run { vm: name(vm), name: name(command) },
        (PlanKind::Partition, words) => {
            // Spaces around `/` and `,` are optional, so the word boundaries do not mark the groups.
            let line = words.join(" ");
            let groups = line.split('/').map(|group| member_list(&[group])).collect();
            PlannedFault::Partition { groups }
        }
        (PlanKind::ClockJump, [vm, by @ ..]) => match parse_options(by)?[..] {
            [("--by", by)] => {
                PlannedFault::ClockJump { vm: name(vm), by_ms: parse_value(by, jump_ms)? }
            }
            _ => return invalid(),
        },
        (PlanKind::SlowFlush, [vm, by @ ..]) => match parse_options(by)?[..] {
            [("--by", by)] => {
                PlannedFault::SlowFlush { vm: name(vm), by: parse_value(by, time_or_zero)? }
            }
            _ => return invalid(),
        },
        (PlanKind::TornCut, [vm, seed @ ..]) => match parse_options(seed)?[..] {
            [("--seed", seed)] => {
                PlannedFault::TornCut { vm: name(vm), seed: parse_plain(seed, "a seed")? }
            }
            _ => return invalid(),
        },
        (PlanKind::Blackout, vms) => PlannedFault::Blackout { vms: member_list(vms) },
        (PlanKind::Damage, [vm, pattern, rest @ ..]) => {
            parse_damage(vm, pattern, &parse_options(rest)?)?
        }
        (PlanKind::CutAtFlush | PlanKind::CutAfterAck, words) => parse_aimed_cut(kind, words)?,
        (PlanKind::Link, [vm, rest @ ..]) => {
            let (peer, rest) = match rest {
                [peer, rest @ ..] if !peer.starts_with("--") => (Some(name(peer)), rest),
                rest => (None, rest),
            };
            let (impairment, seed) = parse_link(&parse_options(rest)?)?;
            PlannedFault::Link { vm: name(vm), peer, impairment, seed }
        }
        _ => return invalid(),
    })
}

/// Parses member names that are separated by spaces, commas or both.
fn member_list(words: &[&str]) -> Vec<String> {
    let names = words.iter().flat_map(|word| word.split([',', ' ']));
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

fn parse_damage(vm: &str, pattern: &str, options: &[(&str, &str)]) -> Result<PlannedFault> {
    let mut kind = DamageKind::FlipBit;
    let mut seed = 0;
    for (option, value) in options {
        match *option {
            "--kind" => kind = value.parse()?,
            "--seed" => seed = parse_plain(value, "a seed")?,
            other => return Err(syntax_error(format!("unknown damage option {other:?}"))),
        }
    }
    // Accept quotes, because the same pattern needs them on the command line.
    let pattern = pattern.trim_matches(['\'', '"']).to_owned();
    Ok(PlannedFault::Damage { vm: vm.to_owned(), pattern, kind, seed })
}

/// Parses the arguments of `cut-at-flush` or `cut-after-ack`: any number of members, followed by options.
fn parse_aimed_cut(kind: PlanKind, words: &[&str]) -> Result<PlannedFault> {
    let options_start = words.iter().take_while(|word| !word.starts_with("--")).count();
    let vms = member_list(&words[..options_start]);
    let is_at_flush = kind == PlanKind::CutAtFlush;
    let mut nth = 1;
    let mut from_kib = 0;
    let mut torn = None;
    for (option, value) in parse_options(&words[options_start..])? {
        match option {
            "--nth" if is_at_flush => nth = parse_plain(value, "the number of a flush")?,
            "--from-kib" if is_at_flush => from_kib = parse_plain(value, "a number of KiB")?,
            "--torn" => torn = Some(parse_plain(value, "a seed")?),
            other => return Err(syntax_error(format!("unknown {kind} option {other:?}"))),
        }
    }
    Ok(if is_at_flush {
        PlannedFault::CutAtFlush { vms, nth, from_kib, torn }
    } else {
        PlannedFault::CutAfterAck { vms, torn }
    })
}

/// Parses options of the forms `--name value` and `--name=value`.
pub(super) fn parse_options<'a>(words: &[&'a str]) -> Result<Vec<(&'a str, &'a str)>> {
    let mut options = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let option = match word.split_once('=') {
            Some(option) => Some(option),
            None => words.next().map(|value| (*word, *value)),
        };
        let invalid = |problem| Err(syntax_error(format!("\"{}\" {problem}", word.escape_debug())));
        match option {
            _ if !word.starts_with("--") => return invalid("is not expected here"),
            None | Some((_, "")) => return invalid("has no value"),
            Some((name, _)) if options.iter().any(|(known, _)| *known == name) => {
                return invalid("is given more than once");
            }
            Some(option) => options.push(option),
        }
    }
    Ok(options)
}

/// Parses a link fault's options into its impairment and seed.
fn parse_link(options: &[(&str, &str)]) -> Result<(Impairment, Option<u64>)> {
    let mut impairment = Impairment::default();
    let mut seed = None;
    for (option, value) in options {
        match *option {
            "--latency" => impairment.latency = parse_value(value, time_or_zero)?,
            "--jitter" => impairment.jitter = parse_value(value, time_or_zero)?,
            "--loss" => impairment.loss = parse_value(value, share)?,
            "--duplicate" => impairment.duplicate = parse_value(value, share)?,
            "--reorder" => impairment.reorder = parse_value(value, share)?,
            "--corrupt" => impairment.corrupt = parse_value(value, share)?,
            "--mtu" => impairment.mtu = Some(parse_plain(value, "an mtu")?),
            "--direction" => {
                impairment.direction = Some(parse_plain(value, "a direction: use out or in")?);
            }
            "--bandwidth" => {
                impairment.bandwidth_kbit_per_s = Some(parse_value(value, kbit_per_s)?);
            }
            "--seed" => seed = Some(parse_plain(value, "a seed")?),
            other => {
                return Err(syntax_error(format!(
                    "unknown link option \"{}\"",
                    other.escape_debug()
                )));
            }
        }
    }
    Ok((impairment, seed))
}

/// Parses a value with `FromStr`. `expected` describes a valid value in the error message.
fn parse_plain<T: FromStr>(text: &str, expected: &str) -> Result<T> {
    text.parse().map_err(|_| syntax_error(format!("\"{}\" is not {expected}", text.escape_debug())))
}

/// Parses a value with one of the parsers that the CLI also uses.
pub(super) fn parse_value<T>(
    text: &str,
    parse: fn(&str) -> std::result::Result<T, Refused>,
) -> Result<T> {
    parse(text).map_err(|refused| {
        let error = syntax_error(format!("\"{}\" is {refused}", text.escape_debug()));
        match refused.hint {
            Some(hint) => error.hint(hint),
            None => error,
        }
    })
}

/// Parses a fault's duration, such as `+3.400s`.
fn parse_length(text: &str) -> Result<Duration> {
    match text.strip_prefix('+') {
        Some(length) if !length.is_empty() => parse_value(length, time_or_zero),
        _ => Err(syntax_error(format!(
            "\"{}\" is not a duration starting with +",
            text.escape_debug()
        ))),
    }
}

#[cfg(test)]
mod tests;
