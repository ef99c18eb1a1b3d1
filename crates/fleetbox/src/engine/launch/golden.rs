//! Finds or creates a *golden snapshot*: a VM that was saved after its first boot. A *warm start* restores a copy of
//! it, which is much faster than a *cold boot*.
//!
//! The first start of a VM configuration boots a temporary VM, waits until it is idle, and saves it under a hash of
//! that configuration. Concurrent starts wait on a lock for that key, and then use the same snapshot. If no snapshot
//! can be saved, the start falls back to a cold boot.
//!
//! Hot-plugging memory and vCPUs into a single snapshot would avoid the boot for each size, but the kernel sizes its
//! tables and limits by what it finds when it boots.
//!
//! There are two cache keys: `key` identifies a whole snapshot, and `root_key` only its root disk. That disk is reused
//! by *lean boots*, which skip cloud-init and so need a configured disk, and as a source of *boot caches*, such as
//! compiled AppArmor profiles. Any change to the hashed bytes invalidates users' caches.

use std::time::Duration;

use serde_json::json;

use super::context::{AttemptFailure, FailedAt, Launch};
use super::destroy::destroy;
use super::permit::StartPermit;
use super::prepared::{PreparedLaunch, key_kind_for};
use super::restore::SavedVm;
use super::{additions, boot, boot_cache, create, finish, fixtures};
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink, Stage};
use crate::base::text::hex;
use crate::control::client::Hold;
use crate::engine::choose::select::Choice;
use crate::engine::held::WatchedHold;
use crate::engine::snapshot::{self, SaveSource, given_up};
use crate::engine::{images, keys};
use crate::guest;
use crate::model::agent::Via;
use crate::model::egress::Egress;
use crate::model::record::{SnapshotRecord, VmRecord};
use crate::model::request::{Origin, StartRequest};
use crate::model::spec::{Name, VmSpec, is_default};
use crate::ssh::{Session, settle, shell_word};
use crate::store::paths::SnapshotPaths;
use crate::store::whole::{StagingDir, write_atomic};
use crate::store::{lock, optional};
use crate::sys::random;

/// How long the guest may take from its first login until it is idle. A booted system settles in a minute even under
/// emulation. A system that does not settle is saved as it is.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(5);
/// How long to wait for idle vCPUs once the boot has finished.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(15);
/// The interval at which the guest samples its CPU usage.
const IDLE_POLL: Duration = Duration::from_millis(500);
const SETTLE: &str = guest::ready::SETTLE.text;

/// The outcome of looking for a golden snapshot.
enum GoldenOutcome {
    Saved(Box<SavedVm>),
    /// No golden snapshot can be used, so the VM boots cold.
    Unavailable,
    /// The VMM failed before the golden snapshot's guest ran.
    VmmFailed(Error),
}

/// Sets `prepared.saved` to the golden snapshot, creating it if necessary. Leaves it unset if the VM must boot cold.
pub(super) async fn provide(launch: &Launch, prepared: &mut PreparedLaunch) -> Result<()> {
    let Launch { paths, request, progress, .. } = launch;
    let saved = loop {
        match Box::pin(find_or_make(launch, prepared)).await? {
            GoldenOutcome::Saved(saved) => break *saved,
            GoldenOutcome::Unavailable => return Ok(()),
            GoldenOutcome::VmmFailed(error) => {
                // The next backend has a different key, so repeat the lookup.
                prepared.start =
                    prepared.start.fall_back(paths, &request.spec, error, progress).await?;
            }
        }
    };
    match saved.check(&prepared.start) {
        Ok(()) => prepared.saved = Some(saved),
        // The snapshot's VM made no progress on KVM and fell back to emulation, so it does not match this plan.
        Err(error) => {
            progress
                .note(format!("using a cold boot instead of a warm start: {}", error.message()));
        }
    }
    Ok(())
}

/// Looks up the golden snapshot for the planned backend. On a miss, boots a temporary VM and saves it.
async fn find_or_make(launch: &Launch, prepared: &PreparedLaunch) -> Result<GoldenOutcome> {
    let Launch { paths, request, progress, .. } = launch;
    let start = &prepared.start;
    if !start.choice.can_save() {
        let backend = start.choice.backend;
        progress.note(format!("using a cold boot because {backend} cannot save VMs on this host"));
        return Ok(GoldenOutcome::Unavailable);
    }
    if let Some(what) = request.spec.unsavable(request.spec.disks.iter()) {
        progress.note(format!("using a cold boot because a VM with {what} cannot be saved"));
        return Ok(GoldenOutcome::Unavailable);
    }
    if request.spec.user_data.has_scripts() && !request.spec.fixtures.is_empty() {
        progress
            .note("using a cold boot because the user data may need fixtures, which golden snapshots do not include");
        return Ok(GoldenOutcome::Unavailable);
    }
    // The caller wants to inspect a failed boot, so that boot must happen in its own VM and not in a temporary one.
    if request.keep_failed {
        return Ok(GoldenOutcome::Unavailable);
    }
    let key = key(launch, prepared).await?;
    let dir = paths.golden(&key);
    if let Some(cached) = cached(&dir, progress) {
        return Ok(cached);
    }
    crate::store::whole::make_private_dir(&paths.goldens())?;
    let waiting = || {
        progress.note(
            "waiting for another process or member that is creating the same golden snapshot",
        );
    };
    let _making = lock::lock(&paths.golden_lock(&key), waiting).await?;
    // Another start may have created the snapshot, or given up on it, while this one waited for the lock.
    if let Some(cached) = cached(&dir, progress) {
        return Ok(cached);
    }
    progress.begin(Stage::Golden);
    if let Some(reason) = miss_reason(launch, prepared)? {
        progress.note(format!("cannot reuse the cached golden snapshot: {reason}"));
    }
    // Clear away the partial snapshots of killed processes.
    snapshot::remove_half_made(&paths.goldens())?;
    // Whatever is left in the directory is not a usable golden snapshot.
    match snapshot::remove(&dir) {
        // The golden snapshot is damaged, but other VMs still run on it.
        Err(e) if e.kind() == ErrorKind::Conflict => {
            progress.note(format!("using a cold boot: {}", e.report()));
            return Ok(GoldenOutcome::Unavailable);
        }
        removed => removed?,
    }
    let mut golden = new_launch(launch, &prepared.start.choice)?;
    let name = golden.request.name.to_string();
    let mut first_boot = prepared.for_golden();
    // Dropping this guard deletes the initrd, so it is kept during the boot.
    let _initrd = with_boot_caches(launch, &mut first_boot).await;
    let up = match bring_up(&mut golden, first_boot).await {
        Ok(up) => up,
        Err(AttemptFailure(error, FailedAt::Vmm)) => {
            return Ok(GoldenOutcome::VmmFailed(error.vm(name)));
        }
        Err(AttemptFailure(error, _)) => return Err(error.vm(name)),
    };
    if let Some(refusal) = save(golden, up, &dir).await? {
        progress.note(format!("using a cold boot: {}", refusal.report()));
        // Otherwise every later start would boot twice: once for the failing save, and once for its own VM.
        given_up::remember(&dir, &refusal);
        return Ok(GoldenOutcome::Unavailable);
    }
    let spec = &request.spec;
    // Write the marker file that offers this disk to `find_with_same_root`, unless the boot was lean (without
    // cloud-init), or used a custom kernel, extra disks or firmware. The root key covers none of those.
    if !spec.kernel.is_fixed() && spec.disks.is_empty() && spec.hardware.firmware.is_none() {
        write_atomic(&dir.root_mark(&root_key(launch, prepared)?), b"")?;
    }
    // Open it before trimming the cache, since an open snapshot cannot be removed.
    let made = open_usable(&dir, progress);
    snapshot::keep_within_budget(paths, dir.dir())?;
    Ok(made.map_or(GoldenOutcome::Unavailable, |made| GoldenOutcome::Saved(made.into())))
}

/// The caches only save time, so a boot goes ahead without them if they cannot be read.
async fn with_boot_caches(launch: &Launch, prepared: &mut PreparedLaunch) -> Option<StagingDir> {
    let added = async {
        let Some(source) = find_with_same_root(launch, prepared)? else { return Ok(None) };
        boot_cache::add(launch, prepared, source).await
    };
    added.await.unwrap_or_else(|e: Error| {
        log::info!("booting without the boot caches: {}", e.report());
        None
    })
}

/// Finds any golden snapshot whose root file system matches what this VM's first boot would produce.
pub(super) fn find_with_same_root(
    launch: &Launch,
    prepared: &PreparedLaunch,
) -> Result<Option<SavedVm>> {
    let key = root_key(launch, prepared)?;
    let names = optional::subdirectories(&launch.paths.goldens())?;
    let goldens = names.iter().map(|name| launch.paths.golden(name));
    let mut marked = goldens.filter(|dir| dir.root_mark(&key).exists());
    Ok(marked.find_map(|dir| open_usable(&dir, &launch.progress)))
}

/// Returns what earlier starts left under this key: a snapshot, or a recent failure to save or restore one.
fn cached(dir: &SnapshotPaths, progress: &ProgressSink) -> Option<GoldenOutcome> {
    if let Some(why) = given_up::cold_boot_note(dir) {
        progress.note(why);
        return Some(GoldenOutcome::Unavailable);
    }
    open_usable(dir, progress).map(|saved| GoldenOutcome::Saved(saved.into()))
}

/// Opens the golden snapshot in `dir`, if there is one. A damaged snapshot is removed, and the user is told why.
pub(super) fn open_usable(dir: &SnapshotPaths, progress: &ProgressSink) -> Option<SavedVm> {
    let opened = SnapshotRecord::read(dir).and_then(|record| {
        let Some(record) = record else { return Ok(None) };
        let Some(vm) = record.members.first().map(|member| member.record.name.clone()) else {
            return Ok(None);
        };
        SavedVm::open(dir.clone(), record, &vm, None).map(Some)
    });
    match opened {
        Ok(saved) => saved,
        Err(e) => {
            progress.note(format!("recreating the golden snapshot: {}", e.report()));
            if let Err(e) = snapshot::remove(dir) {
                log::warn!("cannot remove {}: {}", dir.dir().display(), e.report());
            }
            None
        }
    }
}

/// The golden snapshot's cache key: a hash of everything that affects the saved VM. The setup cache uses it too.
pub(super) async fn key(
    launch: &Launch,
    PreparedLaunch { start, image, .. }: &PreparedLaunch,
) -> Result<String> {
    let Launch { paths, request, progress, .. } = launch;
    let stamps = additions::stamps(launch.sources(), &request.spec, progress).await?;
    let client_key = keys::installation_key(paths, key_kind_for(image, &request.spec))?;
    let golden_spec = spec_of(request);
    let inputs = json!({
        "release": env!("CARGO_PKG_VERSION"),
        // The VMM, virtual hardware and host, which a restore must match, and the kernel or firmware that is booted.
        "maker": start.maker_of(&request.spec.machine())?,
        "from": start.shape(&request.spec)?,
        // Host ports are left out, because a test's listener gets a different port in each run.
        "spec": without_host_ports(golden_spec.clone()),
        // A boot that could reach the host must not stand in for one that could not.
        "may_reach_host": golden_spec.egress != golden_spec.egress.without_host_ports(),
        "image": &image.0.digest,
        "files": stamps,
        "seed": create::seed_shape(&client_key, &request.spec)?,
        // These guest programs are saved while they run. The helper gives each restored copy its own identity.
        "helper": snapshot::helper_version(),
        "agent": guest::agent::version(),
        "init": request.spec.kernel.lean.then(|| guest::digest(&[guest::boot::LEAN, guest::boot::LEAN_POWER])),
    });
    // The kernel and the VMM may be in the state directory, which can move, so strip that prefix from all paths. It is
    // JSON-encoded to match the text, and keeps its opening quote to match only at the start of a string.
    let root = json!(paths.root().join("")).to_string();
    let portable = inputs.to_string().replace(root.trim_end_matches('"'), "\"");
    Ok(hex(&Sha256::digest(portable)[..16]))
}

/// Why the most recent golden snapshot with the same VM options does not fit. `None` if there is no such snapshot.
fn miss_reason(launch: &Launch, prepared: &PreparedLaunch) -> Result<Option<String>> {
    let spec = spec_of(&launch.request);
    let candidates = optional::subdirectories(&launch.paths.goldens())?
        .into_iter()
        // A root disk for lean boots is stored like a golden snapshot, under the key of that root.
        .filter(|key| !launch.paths.golden(key).root_mark(key).exists())
        .filter_map(|key| SnapshotRecord::read(&launch.paths.golden(&key)).ok()?)
        .flat_map(|snapshot| snapshot.members)
        .filter(|saved| saved.record.spec == spec);
    let Some(saved) = candidates.max_by_key(|saved| saved.record.created_at.clone()) else {
        return Ok(None);
    };
    let login_key = keys::login_key(launch.paths.root(), &saved.record)?;
    let reason = if saved.login_key.is_some_and(|key| key != login_key) {
        "it has another login key; cache the `keys` directory too".to_owned()
    } else if saved.record.image_digest != prepared.image.0.digest {
        "the image has changed".to_owned()
    } else if let Some(difference) = prepared.start.maker_of(&spec)?.differs(&saved.maker) {
        difference
    } else {
        "the kernel, its arguments, a disk file or fleetbox itself has changed".to_owned()
    };
    Ok(Some(reason))
}

/// The spec of the golden snapshot, without the settings that each fork applies for itself: disk durability, fixture
/// contents and host ports.
///
/// It has the same number of fixture drives, but they are empty and unmounted. Host ports are only kept if the user
/// data may need them, for example to reach a proxy.
fn spec_of(StartRequest { spec, .. }: &StartRequest) -> VmSpec {
    let connects = spec.user_data.has_scripts() || !spec.user_data.packages.is_empty();
    let golden = VmSpec {
        durable: false,
        fixtures: fixtures::blank(spec),
        egress: egress_of(spec),
        host_ports: spec.host_ports.clone(),
        ..spec.machine()
    };
    if connects { golden } else { without_host_ports(golden) }
}

fn without_host_ports(spec: VmSpec) -> VmSpec {
    VmSpec { host_ports: Vec::new(), egress: spec.egress.without_host_ports(), ..spec }
}

/// The egress policy for the golden snapshot's boot, which runs the image's code and so must not allow more than the
/// request does. A stock image needs no network to boot, so all allowlists share the snapshot that denies everything.
fn egress_of(spec: &VmSpec) -> Egress {
    let is_stock = images::is_in_catalog(&spec.image) && is_default(&spec.user_data);
    match &spec.egress {
        Egress::Only(_) if is_stock => Egress::Deny,
        egress => egress.clone(),
    }
}

/// Sets up the start of the temporary VM, which gets a random name and its own cluster.
pub(super) fn new_launch(launch: &Launch, choice: &Choice) -> Result<Launch> {
    let Launch { request, progress, .. } = launch;
    progress.note(format!(
        "booting {} once to save a snapshot that speeds up later starts",
        request.spec.image
    ));
    let name = Name::new(&format!("golden-{}x", random::hex::<4>()?))?;
    // Report its stages as golden snapshot stages, to distinguish them from those of the caller's VM.
    let outer = progress.clone();
    let progress = move |event| match event {
        Progress::Begin(stage) => outer.send(Progress::GoldenStage(stage)),
        Progress::Note(_) => outer.send(event),
        _ => {}
    };
    let golden = StartRequest {
        name,
        cluster: None,
        index: None,
        label: None,
        // The snapshot must be made with the backend and network that the caller's VM will restore it on.
        backend: Some(choice.backend),
        network: Some(choice.network),
        spec: spec_of(request),
        origin: Origin::Golden,
        detached: false,
        ephemeral: true,
        host_routable: false,
        // Tests that use SSH share this snapshot, so its guest must accept logins.
        via: Via::Ssh,
        ..request.clone()
    };
    let golden = Launch::new(&launch.paths, golden, ProgressSink::new(progress))?;
    // The caller's VM is not running yet, so the temporary VM can use its memory reservation.
    Ok(Launch { memory: launch.memory.clone(), staged: launch.staged.clone(), ..golden })
}

/// Boots the temporary VM and waits until it is ready.
pub(super) async fn bring_up(
    golden: &mut Launch,
    prepared: PreparedLaunch,
) -> Result<(VmRecord, Session, Hold), AttemptFailure> {
    golden.admit().await?;
    let running = boot::boot(golden, prepared, StartPermit::new(golden).await?).await?;
    Ok(finish::wait(golden, running, None).await?)
}

/// Waits until the guest has finished booting and is idle. After a full boot, also flushes its root file system.
pub(super) async fn wait_until_idle(record: &VmRecord, session: &Session) -> Result<()> {
    let looks = IDLE_WAIT_MAX.as_millis() / IDLE_POLL.as_millis();
    let pause = IDLE_POLL.as_secs_f64();
    let script = format!("exec bash -c {} bash {looks} {pause}", shell_word(SETTLE));
    settle(session, &script, SETTLE_TIMEOUT).await?;
    if record.backend.capabilities().guest && !record.spec.kernel.lean {
        // Lean VMs boot from this disk. A freeze leaves them no journal to replay.
        settle(session, "sync; sudo -n sh -c 'fsfreeze -f / && fsfreeze -u /'", SETTLE_TIMEOUT)
            .await?;
    }
    Ok(())
}

/// Saves the temporary VM to `dir`, and destroys the VM.
///
/// Returns `Ok(Some(error))` if the host, VMM or guest cannot save it, which the caller remembers for later starts.
/// Other failures are returned as `Err`.
async fn save(
    Launch { cluster, client, .. }: Launch,
    (record, session, hold): (VmRecord, Session, Hold),
    dir: &SnapshotPaths,
) -> Result<Option<Error>> {
    let name = record.name.clone();
    let _held = WatchedHold::new(hold, name.clone(), &session)?;
    wait_until_idle(&record, &session).await?;
    let source = SaveSource { record, session: session.clone() };
    // `None`: this is not a snapshot of a whole cluster. `true`: close the session first, so that no fork inherits it.
    let saved = snapshot::save(&cluster, vec![source], None, true, dir).await;
    session.close();
    // A save that failed because the holder died says nothing about the next attempt.
    let holder_is_running = matches!(client.find().await, Ok(Some(_)));
    let destroyed = destroy(&cluster, &client, &name).await;
    match saved {
        Ok(_) => destroyed.map(|()| None),
        Err(error) if holder_is_running && is_refusal(&error) => Ok(Some(error)),
        Err(error) => Err(error),
    }
}

/// Whether another save would fail in the same way. That is not the case if the VM was killed or became unreachable.
fn is_refusal(error: &Error) -> bool {
    use ErrorKind as K;
    !error.is_about_stopped_vm()
        && !matches!(error.kind(), K::NotRunning | K::ConnectionLost | K::Connect)
}

/// The cache key of a root disk that cloud-init has configured: a hash of what determines its content after a first
/// boot.
pub(super) fn root_key(
    Launch { paths, request, .. }: &Launch,
    PreparedLaunch { image, .. }: &PreparedLaunch,
) -> Result<String> {
    let spec = &request.spec;
    let seed =
        create::seed_shape(&*keys::installation_key(paths, key_kind_for(image, spec))?, spec)?;
    let inputs = json!([image.0.digest, spec.disk_gib, seed, spec.ca_certificates, spec.proxy]);
    Ok(hex(&Sha256::digest(inputs.to_string())[..16]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::vm::builder::VmBuilder;

    #[test]
    fn an_image_boots_under_the_policy_of_its_vms() {
        let vm = VmBuilder::new("web".to_owned()).host_port(80).egress(Egress::Deny);
        let golden = spec_of(&vm.request().unwrap());
        assert_eq!((golden.egress, golden.host_ports), (Egress::Deny, Vec::new()));
    }

    #[test]
    fn lists_of_destinations_share_a_golden_snapshot_unless_the_boot_may_need_them() {
        let golden = |vm: VmBuilder| spec_of(&vm.request().unwrap());
        let list = Egress::only(["example.org"]);
        let vm = VmBuilder::new("web".to_owned()).egress(list.clone());
        assert_eq!(golden(vm.clone()), golden(vm.clone().egress(Egress::Deny)));
        assert_eq!(golden(vm.clone().packages(["nginx"])).egress, list);
        assert_eq!(golden(vm.image("our-own")).egress, list);
    }

    #[test]
    fn waiting_for_an_idle_guest_starts_no_program() {
        let Some(bash) =
            crate::sys::which::which("bash").filter(|_| std::env::consts::OS == "linux")
        else {
            return crate::base::skip::skipped("this needs bash and /proc");
        };
        let script = format!("PATH=/nowhere; systemctl() {{ echo running; }}\n{SETTLE}");
        let began = std::time::Instant::now();
        let mut command = std::process::Command::new(bash);
        let output = command.args(["-c", &script, "bash", "3", "0.1"]).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        assert!(began.elapsed() >= Duration::from_millis(200));
    }

    #[test]
    fn a_policy_that_only_opens_host_ports_needs_no_golden_snapshot_of_its_own() {
        let vm = VmBuilder::new("web".to_owned()).image("our-own");
        let opened = vm.clone().host_port(80).egress(Egress::only_host_ports(&[80]));
        let [opened, closed] =
            [opened, vm.egress(Egress::Deny)].map(|vm| spec_of(&vm.request().unwrap()));
        assert_eq!(opened, closed);
    }

    #[test]
    fn user_data_reaches_the_ports_of_the_host() {
        let vm = VmBuilder::new("web".to_owned()).host_port(80);
        for vm in [vm.clone().packages(["nginx"]), vm.run_once("true")] {
            assert_eq!(spec_of(&vm.request().unwrap()).host_ports, [80]);
        }
    }
}
