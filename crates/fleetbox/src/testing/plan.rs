//! Validates a [`Test`], combines it with the environment's settings, and decides whether the host can run it. No VM
//! starts here, so a mistake in a test is reported before any slow work.
//!
//! A VM's *label* is its short name within the test, such as `web`. A *setup* is a function that prepares VMs once;
//! they are saved as a snapshot, and each test runs on copies of it.

use std::rc::Rc;
use std::time::Duration;

use super::breakpoint::PauseAt;
use super::bundle::TestRecord;
use super::machines::CLUSTER_VMS;
use super::required::Required;
use super::setup::Setup;
use super::start::TestStart;
use super::status::StartStatus;
use super::{Options, Requirement, Test};
use crate::api::health::check::AllowedHealth;
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Progress;
use crate::base::{background, env};
use crate::container::Compose;
use crate::engine::{HostPool, now};
use crate::model::machine::Capability;
use crate::model::spec::Name;
use crate::model::spec::label_of;

/// The memory of a test's VM, unless the test sets it.
const MEMORY_MIB: u32 = 1024;

/// A validated test, before any work is done.
pub(super) struct TestPlan {
    pub name: String,
    pub start: TestStart,
    /// The pool from which the host of `start` was chosen, if there was a choice.
    pub pool: Option<HostPool>,
    pub setup: Option<Setup>,
    pub status: StartStatus,
    /// The host features that the test needs. It is skipped if one is missing.
    requires: Vec<Requirement>,
    /// What the environment insists on, such as with `FLEETBOX_REQUIRE`. If that is missing, the test fails instead.
    pub required: Required,
    pub timeout: Option<Duration>,
    pub expected_panic: Option<String>,
    pub allowed: AllowedHealth,
    /// Whether the VMs keep running after a failure (`FLEETBOX_KEEP`).
    pub keep: bool,
    pub pause: PauseAt,
    /// The `fleetbox test` command that runs this test, unless it is a Rust test.
    pub command_line: Option<String>,
}

/// Determines the number of VMs, and checks that the test's options agree on it. `takes` is the number of VMs that the
/// body takes, or `None` for a cluster.
fn vm_count(test: &Test, takes: Option<usize>, from: Option<&Snapshot>) -> Result<usize> {
    let saved = from.map(|snapshot| snapshot.members().len());
    let named = (!test.names.is_empty()).then_some(test.names.len());
    // The body's arguments cannot be overridden, so they come first, and `vms` and the snapshot must agree with the
    // result. The names are only a fallback and need not match, since a VM without a name gets a default label.
    let vms = takes.or(test.vms).or(saved).or(named).unwrap_or(CLUSTER_VMS);
    let (problem, hint) = if let Some(other) = test.vms.filter(|other| *other != vms) {
        (format!("`vms` is {other}"), "`vms` is for tests that take a Cluster")
    } else if let Some(other) = saved.filter(|other| *other != vms) {
        (format!("its snapshot contains {other}"), "take a Cluster, or as many VMs as were saved")
    } else if let Some((position, _)) =
        test.member_options.iter().find(|(position, _)| *position >= vms)
    {
        (format!("sets options for the VM at index {position}"), "indices start at 0")
    } else if test.setup.as_ref().is_some_and(|setup| setup.takes != takes) {
        (
            "its setup takes different arguments".to_owned(),
            "give the test and its setup the same arguments",
        )
    } else {
        return Ok(vms);
    };
    Err(Error::refused(format!("the test takes {vms} VMs, but {problem}"), hint))
}

/// The label of each VM. A missing or invalid name becomes `node-N`.
fn labels(names: &[String], vms: usize) -> Result<Vec<Name>> {
    let mut labels = Vec::new();
    for position in 0..vms {
        let given = names.get(position).and_then(|name| Name::new(&name.replace('_', "-")).ok());
        let label = given.map_or_else(|| Name::new(&format!("node-{}", position + 1)), Ok)?;
        if labels.contains(&label) {
            return Err(Error::refused(
                format!("two VMs are named {label}"),
                "give each VM a unique name",
            ));
        }
        labels.push(label);
    }
    Ok(labels)
}

/// Rejects a label that belongs to a different VM in the snapshot, because the guests still know that VM by it.
fn check_order(labels: &[Name], saved: &[String]) -> Result<()> {
    let mut pairs = labels.iter().map(Name::to_string).zip(saved);
    match pairs.find(|(label, own)| label != *own && saved.contains(label)) {
        Some((label, own)) => Err(Error::refused(
            format!("the test gives the name {label} to the saved VM {own}"),
            format!("list the VMs in the snapshot's order: {}", saved.join(", ")),
        )),
        None => Ok(()),
    }
}

/// Turns the test's Compose file into VM names and options.
fn expand_compose(test: &mut Test, takes: Option<usize>, status: &StartStatus) -> Result<()> {
    if test.compose.is_none() && !test.services.is_empty() {
        return Err(Error::refused(
            "the test selects services, but has no Compose file",
            "add `compose`",
        ));
    }
    let Some(path) = test.compose.take() else { return Ok(()) };
    let compose =
        Rc::new(background::runtime().block_on(Compose::read_services(path, &test.services))?);
    for warning in compose.warnings() {
        status.on_progress(Progress::Note(warning.clone()));
    }
    let services: Vec<_> = compose.labels().iter().map(Name::to_string).collect();
    test.names = if test.names.is_empty() {
        services.clone()
    } else {
        test.names.iter().map(|it| label_of(it)).collect()
    };
    // The test may list the services in any order, so each service is matched to its VM by name. There must be exactly
    // one VM for each service.
    let count = takes.or(test.vms).unwrap_or(test.names.len());
    let mut service_options: Vec<(usize, Options)> = Vec::new();
    for (index, service) in services.iter().enumerate() {
        let position =
            test.names.iter().position(|name| name == service).filter(|_| count == services.len());
        let position = position.ok_or_else(|| {
            Error::refused(
                "the test's VMs are not the services of its Compose file",
                format!(
                    "take a Cluster without `vms`, or one VM for each service: {}",
                    services.join(", ")
                ),
            )
        })?;
        let compose = compose.clone();
        service_options.push((position, Box::new(move |vm| compose.configure_one(index, vm))));
    }
    // The test's own options come after the file's, so they win.
    test.member_options.splice(0..0, service_options);
    test.options.insert(0, Box::new(move |vm| compose.configure_all(vm)));
    Ok(())
}

impl TestPlan {
    /// Builds the plan. `takes` is the number of VMs that the body takes, or `None` for a cluster.
    pub(super) fn of(mut test: Test, takes: Option<usize>) -> Result<Self> {
        let allowed = AllowedHealth::new(&test.allowed)?.strict_if(test.is_strict);
        let timeout = match test.timeout {
            Some(timeout) => Some(timeout),
            None => env::duration(env::TEST_TIMEOUT)?,
        };
        if test.from.is_some() && test.setup.is_some() {
            return Err(Error::refused(
                "the test has both a snapshot and a setup",
                "use either `from` or `setup`",
            ));
        }
        let status = StartStatus::of(&test.name);
        expand_compose(&mut test, takes, &status)?;
        let listener = status.clone();
        // `test` is a temporary name: each VM gets a unique one when it starts. An ephemeral VM is deleted after use,
        // and a warm one starts from a cached snapshot instead of booting.
        let mut builder = Vm::builder("test")
            .ephemeral(true)
            .warm(true)
            .default_memory_mib(MEMORY_MIB)
            .on_progress(move |event| listener.on_progress(event));
        if test.requires.contains(&Requirement::Nested) {
            builder = builder.nested_virt(true);
        }
        builder = builder.allow_emulation(!test.requires.contains(&Requirement::Kvm));
        // Declaring this need lets a host without snapshots skip the test before the setup runs.
        if test.setup.is_some() {
            builder = builder.needs(Capability::Snapshot);
        }
        // Later options win: first the defaults above, then the options for every VM, then those for one VM.
        let every = test.options.drain(..).fold(builder, |builder, option| option(builder));
        // `now` blocks on an async call. A test that names no VMs takes its labels from the snapshot, if it has one.
        let find = |name| now(Snapshot::on(&every.hosts()?, name));
        let from = test.from.as_deref().map(find).transpose()?;
        let saved = from.iter().flat_map(|snapshot| &snapshot.record().members);
        let saved: Vec<_> = saved.map(|member| member.record.label().to_string()).collect();
        let names = if test.names.is_empty() { &saved } else { &test.names };
        let labels = labels(names, vm_count(&test, takes, from.as_ref())?)?;
        check_order(&labels, &saved)?;
        let required = Required::from_env()?;
        let keep = env::keep_failed()?;
        let pause = PauseAt::from_env()?;
        let Test { name, member_options, requires, expected_panic, setup, .. } = test;
        let mut members: Vec<_> =
            labels.into_iter().map(|label| every.clone().labelled(label)).collect();
        for (position, options) in member_options {
            members[position] = options(members[position].clone());
        }
        // A fault test uses the pool later, to spread its runs over the other hosts.
        let pool = every.hosts().ok().filter(|hosts| hosts.single().is_none());
        // A body that takes exactly one VM gets no cluster, so it needs no options for members that join later.
        let start = TestStart { every: (takes != Some(1)).then_some(every), members, from }
            .choose_host(&requires)?;
        Ok(Self {
            name,
            start,
            pool,
            setup,
            status,
            requires,
            required,
            timeout,
            expected_panic,
            allowed,
            keep,
            pause,
            command_line: None,
        })
    }

    /// Creates the record from which a failure bundle is written.
    pub(super) fn record(&self) -> TestRecord {
        let mut record = TestRecord::new(&self.name);
        record.command_line.clone_from(&self.command_line);
        record
    }

    /// Why this host cannot run the test, as far as that is known before the start.
    ///
    /// # Panics
    /// If `FLEETBOX_REQUIRE` names what is missing.
    pub(super) fn skip_reason(&self) -> Option<String> {
        // An error from the host or an invalid request is no reason to skip. Starting the VMs reports it.
        let engine = self.start.engine().ok()?;
        for requirement in &self.requires {
            let Some(why) = now(engine.why_unmet(*requirement)).ok()? else { continue };
            let required = self.required.requirements.contains(requirement);
            assert!(!required, "{requirement} is required: {why}");
            return Some(why);
        }
        // The VMs' options may also need capabilities of a backend, such as snapshots. `flat_map` leaves out the
        // invalid requests.
        self.start.members.iter().flat_map(VmBuilder::request).find_map(|request| {
            let checked =
                engine.check_needs(request.backend, request.spec.arch, request.spec.needed());
            let error = now(checked).err().filter(is_host_limitation)?;
            assert!(!self.required.covers_any(&request.spec.needed()), "{}", error.report());
            Some(error.report())
        })
    }
}

/// Whether a failed start may skip the test. A backend that the user selected with `FLEETBOX_BACKEND` is expected to
/// work, so its absence is a failure.
pub(super) fn is_skippable(error: &Error) -> bool {
    let was_selected =
        error.kind() == ErrorKind::BackendUnavailable && env::os(env::BACKEND).is_some();
    is_host_limitation(error) && !was_selected
}

/// Whether the error means that this host cannot run the test. This includes a missing image that `FLEETBOX_OFFLINE`
/// forbids downloading.
pub(super) fn is_host_limitation(error: &Error) -> bool {
    use ErrorKind as K;
    matches!(error.kind(), K::HostUnsupported | K::BackendUnavailable | K::Offline)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_patterns_that_cannot_be_are_refused_before_any_work() {
        let refused = |test: Test, takes| {
            let error = TestPlan::of(test, takes).err().expect("it is refused");
            assert_eq!(error.kind(), ErrorKind::InvalidSpec);
            assert!(error.hint_text().is_some());
        };
        refused(Test::new("x").vms(2), Some(1));
        refused(Test::new("x").vms(2), Some(3));
        refused(Test::new("x").allow_health("("), Some(1));
        refused(Test::new("x").names(["a_b", "a-b"]), None);
        refused(Test::new("x").vm_at(2, |vm| vm), Some(2));
        let size = |test: Test, takes| {
            let start = TestPlan::of(test, takes).unwrap().start;
            start.every.map(|_| start.members.len())
        };
        assert_eq!(size(Test::new("x"), None), Some(CLUSTER_VMS));
        assert_eq!(size(Test::new("x").vms(5), None), Some(5));
        assert_eq!(size(Test::new("x").vms(1), None), Some(1));
        assert_eq!(size(Test::new("x").vms(1), Some(1)), None);
    }
}
