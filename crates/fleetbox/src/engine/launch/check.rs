//! Validates a start up front, so that a bad request fails before any download, wait or boot.

use std::collections::BTreeSet;

use super::sources::Sources;
use super::{additions, ready};
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::base::progress::ProgressSink;
use crate::disk::fixture;
use crate::engine::choose::select::{self, WantedBackend};
use crate::engine::keys;
use crate::holder::net;
use crate::model::machine::{Backend, Capability};
use crate::model::policy::CheckedEgress;
use crate::model::record::VmRecord;
use crate::model::request::{Origin, StartRequest};
use crate::model::spec::{Arch, VmSpec};
use crate::model::user_data::UserPart;
use crate::ssh::keys::KeyKind;
use crate::store::paths::Paths;

/// Checks the request, the host files that it names, and the environment variables that the start will read.
pub(super) fn request(paths: &Paths, request: &StartRequest) -> Result<()> {
    let spec = &request.spec;
    let sources = Sources { paths, sent: request.sent.as_ref(), staged: None };
    spec.check()?;
    needs(request.backend, spec.arch, &spec.needed())?;
    CheckedEgress::try_from(&spec.egress)?;
    // A fork of a named snapshot gets the saved files, so the originals need not exist any more.
    if !matches!(request.origin, Origin::Snapshot(..)) {
        let parts = spec.user_data.read().map_err(|e| e.within("cannot use the user data"))?;
        // A lean boot skips cloud-init. It uses a disk to which one full boot has applied the user data.
        if spec.kernel.lean && parts.all().any(UserPart::runs_early) {
            return Err(Error::refused(
                "the user data may contain per-boot steps, but a lean boot does not run cloud-init",
                "remove bootcmd, boothooks, templates and includes, or turn off `lean`",
            ));
        }
        let resolved = sources.spec(spec)?;
        fixtures(paths, &resolved)?;
        additions::check(paths, &resolved)?;
        // `resolved` only covers the kernel files, so each disk's source is located separately.
        spec.disks.iter().try_for_each(|disk| additions::check_disk(sources, disk))?;
    }
    // These values are used later. Parsing them now reports a malformed variable early.
    env::memory_limit()?;
    env::cache_bytes()?;
    if request.host_routable {
        net::check_host_routable()?;
    }
    ready::boot_timeout(request.timeout, None).map(drop)
}

/// Checks that the host files which an existing VM needs for its next boot are still usable.
pub(super) fn existing_vm(sources: Sources<'_>, record: &VmRecord) -> Result<()> {
    let paths = sources.paths;
    // A remote caller's paths refer to its own computer. If it has not uploaded the files again, the VM keeps its
    // current copies.
    if sources.sent.is_none() {
        let hint = format!(
            "restore the directory, or run `fleetbox rm {}` and create the VM again",
            record.name
        );
        fixtures(paths, &record.spec).map_err(|e| e.hint(hint))?;
        additions::check(paths, &record.spec)?;
    }
    // A VM whose key cannot be read could not be reached.
    keys::installation_key(paths, KeyKind::of(&record.host_key)).map(drop)
}

fn fixtures(paths: &Paths, spec: &VmSpec) -> Result<()> {
    spec.fixtures.iter().try_for_each(|it| fixture::check_host(it, paths.root()))
}

/// Fails if no backend that may be used on this host has all the required capabilities.
pub(crate) fn needs(
    asked: Option<Backend>,
    arch: Arch,
    needs: &BTreeSet<Capability>,
) -> Result<()> {
    select::check_needs(WantedBackend { recorded: None, asked, network: None }, arch, needs)
}

/// Warns about host ports that the request opens but its egress policy blocks.
pub(super) fn note_closed_ports(request: &StartRequest, progress: &ProgressSink) -> Result<()> {
    let policy = &request.spec.egress;
    let checked = CheckedEgress::try_from(policy)?;
    for port in request.spec.host_ports.iter().filter(|port| !checked.allows_host_port(**port)) {
        progress.note(format!(
                "egress {policy} also blocks host port {port}; add host.fleetbox.internal:{port} to the policy \
                 to allow it"
            ));
    }
    Ok(())
}
