//! Creates a VM's fixture drives, and checks that the guest has mounted them.
//!
//! A *fixture* is a read-only copy of a host directory, packed into a drive. Drives are packed anew for each boot or
//! warm start, but a fork of a named snapshot gets the saved ones. Members that start together (*siblings*) share them
//! through hard links, and a remote caller uploads them already packed. `disk::fixture` writes the file systems.
//!
//! Unlike a shared directory, a drive needs no server on the host and no driver that a stock guest might lack. It also
//! works alike on every VMM, and a snapshot can contain it.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::sources::Sources;
use crate::base::backoff::Backoff;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::untrusted::console;
use crate::base::work;
use crate::disk::fixture;
use crate::guest;
use crate::model::fixture::FixtureSpec;
use crate::model::kernel::MODULES;
use crate::model::record::VmRecord;
use crate::model::saved::Mount;
use crate::model::spec::VmSpec;
use crate::ssh::{Command, Session};
use crate::store::optional;
use crate::store::paths::{ClusterPaths, MemberPaths};
use crate::store::whole::create_staging_dir;
use crate::sys::nofollow;

/// The timeout for one mount check. Even an emulated guest replies in a second, so this only bounds a guest that hangs.
const MOUNT_CHECK_TIMEOUT: Duration = Duration::from_mins(3);
/// How long after its first login a guest may take to mount its fixtures. They are mounted before anyone can log in,
/// unless the image runs cloud-init later.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// The backoff between mount checks.
const MOUNT_POLL: Backoff = Backoff::from_millis(20, 250);

/// The drives that sibling starts have already packed, so that other members can link to them.
#[derive(Debug, Clone, Default)]
pub(crate) struct PackedFixtures(Arc<Mutex<Vec<PackedMember>>>);

/// Fixtures, and a member that has their drives.
type PackedMember = (Vec<FixtureSpec>, MemberPaths);

impl PackedFixtures {
    /// Notes that the member has the drives of these fixtures.
    pub(super) fn note(&self, fixtures: &[FixtureSpec], member: &MemberPaths) {
        let mut packed = unpoisoned(&self.0);
        packed.push((fixtures.to_vec(), member.clone()));
    }

    fn find(&self, fixtures: &[FixtureSpec]) -> Option<MemberPaths> {
        let packed = unpoisoned(&self.0);
        let found = packed.iter().find(|(specs, _)| specs == fixtures);
        found.map(|(_, member)| member.clone())
    }
}

/// One empty drive for each fixture. A golden snapshot (the cached first boot that a warm start restores) is saved with
/// these, so that it has the same number of drives as its forks.
pub(super) fn blank(spec: &VmSpec) -> Vec<FixtureSpec> {
    spec.fixtures.iter().map(|_| FixtureSpec::blank()).collect()
}

/// Puts the fixture drives into a temporary member directory, linking uploaded or already packed drives where possible.
pub(super) async fn pack(
    (sources, packed): (Sources<'_>, &PackedFixtures),
    fixtures: &[FixtureSpec],
    member: &MemberPaths,
) -> Result<()> {
    let mut to_pack: Vec<_> = (0..fixtures.len()).collect();
    if let Some(drives) = sources.drives(fixtures)? {
        // A remote caller packs every drive, except one with kernel modules that had to be combined with the image's
        // own. Only this host has the image, so it packs that drive again.
        let has_modules = sources.staged.is_some_and(|staged| staged.modules.is_some());
        to_pack.retain(|index| has_modules && fixtures[*index].guest == MODULES);
        for (index, blob) in drives.iter().enumerate().filter(|it| !to_pack.contains(&it.0)) {
            nofollow::hard_link(blob, &member.fixture(index))
                .map_err(|e| Error::io("link", blob, e))?;
        }
    } else if let Some(sibling) = packed.find(&sources.staged_fixtures(fixtures))
        && link_all(fixtures.len(), &sibling, member)?
    {
        return Ok(());
    }
    // Pack what could not be linked. For the kernel modules, this uses the prepared directory, not the caller's path.
    let fixtures = sources.staged_fixtures(fixtures);
    let member = member.clone();
    work::run("pack fixtures", move |cancel| {
        to_pack
            .into_iter()
            .try_for_each(|index| fixture::pack(&fixtures, index, &member.fixture(index), cancel))
    })
    .await
}

/// Repacks an existing VM's fixtures before it boots. Each drive is replaced by a rename, because a running sibling may
/// share the old file.
pub(super) async fn renew(
    (sources, packed): (Sources<'_>, &PackedFixtures),
    cluster: &ClusterPaths,
    record: &VmRecord,
) -> Result<()> {
    let fixtures = &record.spec.fixtures;
    if fixtures.is_empty() {
        return Ok(());
    }
    let half_made = create_staging_dir(cluster.dir())?;
    let fresh = MemberPaths::at(half_made.path().to_owned());
    pack((sources, packed), fixtures, &fresh).await?;
    let member = cluster.member(&record.name);
    for index in 0..fixtures.len() {
        let from = fresh.fixture(index);
        let to = member.fixture(index);
        nofollow::rename(&from, &to).map_err(|e| Error::io("create", &to, e))?;
    }
    packed.note(&sources.staged_fixtures(fixtures), &member);
    Ok(())
}

/// Links a sibling's drives into the member's directory; false if the sibling's drives are gone.
fn link_all(count: usize, from: &MemberPaths, to: &MemberPaths) -> Result<bool> {
    for index in 0..count {
        if !optional::link(&from.fixture(index), &to.fixture(index))? {
            // The caller will pack new drives at these paths, so remove the links made so far.
            for made in 0..index {
                optional::remove_file(&to.fixture(made))?;
            }
            return Ok(false);
        }
    }
    Ok(true)
}

/// The fixtures and live mounts in the order in which the guest mounts them, with parents before nested paths.
pub(super) fn all_mounts(spec: &VmSpec) -> Vec<Mount> {
    let mut mounts = fixture::mounts(&spec.fixtures);
    let live = spec.mounts.iter().enumerate();
    mounts.extend(
        live.map(|(index, live)| Mount { serial: live.tag(index), path: live.guest.clone() }),
    );
    // The kernel modules come first, because a live mount may need one of them.
    mounts.order_by_key(|mount| (mount.path != MODULES, mount.path.clone()));
    mounts
}

/// Waits until a booted guest has mounted its fixtures. In nearly all guests nobody can log in before that.
pub(super) async fn wait_until_mounted(session: &Session, record: &VmRecord) -> Result<()> {
    let mounts = all_mounts(&record.spec);
    // A lean init mounts before it starts sshd.
    if mounts.is_empty() || record.spec.kernel.lean {
        return Ok(());
    }
    let deadline = Instant::now() + MOUNT_TIMEOUT;
    let mut backoff = MOUNT_POLL;
    loop {
        let paths = mounts.iter().map(|mount| mount.path.clone());
        let mut check = Command::script(session, guest::ready::MOUNTS);
        let output = check.args(paths).timeout(MOUNT_CHECK_TIMEOUT).output().await?;
        if output.status.success() {
            return Ok(());
        }
        if Instant::now() > deadline {
            let stdout = console::harmless(&output.stdout);
            return Err(Error::new(ErrorKind::BootFailed, "the guest did not mount its fixtures")
                .vm(record.name.as_str())
                .detail(stdout)
                .hint(
                    "the guest needs ext4, Python 3, cloud-init and, for live mounts, virtiofs",
                ));
        }
        backoff.pause().await;
    }
}
