//! The cache of setup snapshots: finds a setup's current snapshot, or stores a new one. A *setup* prepares the VMs of a
//! test, and later tests restore its snapshot instead of repeating it. The callers run the setup.
//!
//! A snapshot's name has two parts:
//!
//! ```text
//! setup-install-1a2b3c4d-0123456789abcdef
//! └────── family ──────┘ random suffix
//! ```
//!
//! A *family* is one setup in one working directory, with the same values, on VMs with the same options. Each family
//! has one *manifest*, which contains the suffix of its current snapshot, and the digests of the code, files and
//! variables that went into it (see `inputs`). When any of those changes, a new snapshot replaces the old one.
//! Different families are kept side by side.
//!
//! The name cannot simply be a hash of the inputs, because users do not declare every file that a setup reads. The full
//! list is only known once the setup has run, so it is stored in the manifest and compared at each lookup.
//!
//! A caller first tries [`SetupKey::look_up`]. If that finds no current snapshot, it takes the family's lock with
//! [`SetupKey::turn`], looks again, runs the setup under [`SetupKey::record`], and calls [`SetupKey::store`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::inputs::digests::{digest, first_difference};
use super::inputs::doubts::PROJECTS_MAX;
use super::inputs::exclusions::InputExclusions;
use super::inputs::manifest::{INPUTS_MAX, SetupManifest};
use super::inputs::memo::InputMemo;
use super::inputs::recorder::{InputRecorder, RecordedInputs};
use super::inputs::rules::InputRules;
use super::inputs::run_id::current_run_id;
use super::inputs::{ProjectView, SetupEnvironment, SetupInput};
use crate::api::snapshot::Snapshot;
use crate::api::vm::builder::VmBuilder;
use crate::base::env;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::text::name_part;
use crate::engine::answer::Leased;
use crate::engine::{Engine, HostPool, now};
use crate::model::agent::Via;
use crate::model::file_name::SafeFileName;
use crate::model::request::{Forking, Origin, SetupFile, SnapshotId};
use crate::model::spec::Name;
use crate::sys::random;

/// How much of a setup's name goes into the name of its family.
const NAME_CHARS_MAX: usize = 16;
const REASON_CHARS_MAX: usize = 600;

/// Describes what is done to VMs before they are saved: a test's setup, or the start of containers.
#[derive(Default, Clone)]
pub(crate) struct SetupIdentity {
    pub name: String,
    /// The setup's values (`setup_value`). Each variant is a family of its own.
    pub variant: String,
    /// What the setup is known to depend on before it runs, such as its code. If a value changes, the snapshot is
    /// replaced, and the user is told that "KEY changed".
    pub parts: BTreeMap<String, String>,
    /// The paths that the user has declared. The targets of symlinks in them count too.
    pub inputs: Vec<PathBuf>,
    /// The paths that are going to be copied into the VMs.
    pub copies: Vec<PathBuf>,
    /// Patterns for the paths and variables that do not count as inputs.
    pub exclusions: Vec<String>,
    /// Whether snapshots from earlier test runs are ignored.
    pub is_forced: bool,
    /// Whether the setup may read more than is declared or reported. `setup_inputs_complete` turns this off.
    pub may_read_unseen: bool,
    pub is_strict: bool,
    pub environment: SetupEnvironment,
    pub projects: ProjectView,
}

/// A setup's place in the cache: its family, and the digests of everything that is known before it runs.
pub(crate) struct SetupKey {
    engine: Engine,
    /// The common prefix of the family's snapshot names, including the last hyphen.
    family: String,
    setup: SetupIdentity,
    part_digests: BTreeMap<String, String>,
    rules: InputRules,
}

pub(crate) enum SetupLookup {
    /// This snapshot can be used.
    Current(Box<Snapshot>),
    /// The family has no usable manifest yet.
    New,
    /// The setup must run again. The text completes "the setup runs again because ...".
    Stale(String),
}

impl SetupKey {
    /// Computes the key for a setup on these VMs. This prepares their images and kernels, but boots nothing.
    pub(crate) async fn of(
        setup: &SetupIdentity,
        members: &[VmBuilder],
        engine: &Engine,
    ) -> Result<Self> {
        let mut setup = setup.clone();
        let rules = InputRules {
            exclusions: InputExclusions::new(&setup.exclusions)?,
            environment: setup.environment.clone(),
            projects: setup.projects.clone(),
            are_inputs_complete: !setup.may_read_unseen,
            is_strict: setup.is_strict,
        };

        // Each VM contributes two things. Its options select the family. The key of its golden snapshot (the cached
        // result of its first boot) covers what those options resolve to at present, such as the image's content, and a
        // change there replaces the snapshot.
        let mut options = Vec::new();
        let mut golden_keys = Vec::new();
        for member in members {
            let request = member.request()?;
            let spec = &request.spec;
            if let Some(feature) = spec.unsavable(spec.disks.iter()) {
                let message = format!(
                    "a VM with {feature} cannot be saved in a snapshot, so it cannot use a setup"
                );
                return Err(Error::refused(message, "call the function in each test"));
            }
            // With this origin, `make_ready` only computes that key, and boots nothing.
            golden_keys.push(member.make_ready(Some(Origin::Golden)).await?);

            // `FLEETBOX_NETWORK` overrides the builder's choice.
            let network = env::text(env::NETWORK)?.map_or(json!(request.network), Value::from);
            options.push(json!([spec, request.label, request.backend, network]));
            // A setup that runs its commands through the guest agent may lock SSH out, so tests that use SSH must not
            // share it.
            if request.via == Via::Agent {
                options.push(json!(request.via));
            }
            // The golden key does not cover the content of fixtures (host directories that are copied into the VM), so
            // they are tracked as inputs.
            setup.copies.extend(spec.fixtures.iter().map(|fixture| fixture.host.clone()));
        }
        let family = family_name(&setup, &options)?;

        setup.parts.insert(
            "its image, kernel, VMM, host CPU or login key".to_owned(),
            json!(golden_keys).to_string(),
        );
        // A manifest lacks whatever was excluded when it was recorded, so it is only valid for the same exclusions.
        let exclusions = json!(setup.exclusions).to_string();
        setup.parts.insert("its list of exclusions".to_owned(), exclusions);
        let part_digests =
            setup.parts.iter().map(|(name, text)| (name.clone(), digest(text))).collect();
        Ok(Self { engine: engine.clone(), family, setup, part_digests, rules })
    }

    /// Names something that differs between two keys for the same setup, which were computed at different times.
    pub(crate) fn changed_part(&self, other: &Self) -> Option<String> {
        if let Some(part) = first_difference(&self.part_digests, &other.part_digests) {
            return Some(part);
        }
        (self.family != other.family).then(|| "its VM configuration".to_owned())
    }

    /// Finds the family's snapshot, and checks that none of its inputs has changed. `damaged` is a snapshot that the
    /// caller has failed to restore, and that must not be returned again.
    pub(crate) fn look_up(&self, damaged: Option<&Snapshot>) -> Result<SetupLookup> {
        let stale = |reason: &str| Ok(SetupLookup::Stale(format!("{reason:.REASON_CHARS_MAX$}")));
        let Some(manifest) = self.load_manifest()? else {
            return Ok(SetupLookup::New);
        };

        // A forced setup runs once in each test run, not once for each test.
        let is_forced = self.setup.is_forced || env::is_on(env::RERUN_SETUPS);
        if is_forced && manifest.run != current_run_id() {
            return stale("a rerun was requested");
        }
        if let Some(part) = first_difference(&manifest.parts, &self.part_digests) {
            return stale(&format!("{part} changed"));
        }
        // Comparing the files is the slow check, so it comes after the others. The *memo* is a local cache of their
        // metadata, with which unchanged files need not be read.
        let mut memo = InputMemo::load(&self.family);
        if let Some(reason) = manifest.stale_reason(&self.rules, &mut memo)? {
            return stale(&reason);
        }
        memo.save();

        let name = self.snapshot_name(&manifest);
        let is_known_damaged = damaged.is_some_and(|damaged| damaged.name() == name);
        match now(Snapshot::on(&HostPool::of(&self.engine), &name)) {
            Ok(snapshot) if !is_known_damaged => {
                Ok(SetupLookup::Current(Box::new(require_memory(snapshot))))
            }
            Err(e) if e.kind() == ErrorKind::NotFound => stale("its snapshot was removed"),
            Err(e) if e.kind() != ErrorKind::SnapshotUnusable => Err(e),
            // Either its record is unusable, or the caller has just failed to restore it.
            _ => stale("its snapshot is damaged"),
        }
    }

    /// Reads the family's manifest. It may come from a remote host, so one that exceeds the recorder's limits or gives
    /// an invalid snapshot name counts as missing.
    fn load_manifest(&self) -> Result<Option<SetupManifest>> {
        let Some(manifest) = self.read_note::<SetupManifest>(SetupFile::Inputs)? else {
            return Ok(None);
        };
        let project_count = manifest.doubts.as_ref().map_or(0, |doubts| doubts.projects.len());
        let is_valid = manifest.paths.len() <= INPUTS_MAX
            && project_count <= PROJECTS_MAX
            && Name::new(&self.snapshot_name(&manifest)).is_ok();
        Ok(is_valid.then_some(manifest))
    }

    fn snapshot_name(&self, manifest: &SetupManifest) -> String {
        format!("{}{}", self.family, manifest.suffix)
    }

    /// Takes the family's lock, so that only one test at a time runs the setup. `waiting` is notified if another test
    /// holds the lock.
    pub(crate) async fn turn(&self, waiting: ProgressSink) -> Result<Leased<()>> {
        self.engine.with_progress([waiting]).setup_turn(SafeFileName(self.family.clone())).await
    }

    /// Starts recording what the setup reads. Fails if a declared input or a path to be copied cannot be read.
    pub(crate) fn record(&self) -> Result<Arc<InputRecorder>> {
        let recorder = InputRecorder::new(self.rules.clone());
        for path in &self.setup.inputs {
            recorder.declare(path, true)?;
        }
        // A copy transfers symlinks as they are, so their targets do not count.
        for path in &self.setup.copies {
            recorder.declare(path, false)?;
        }
        Ok(recorder)
    }

    /// Stores a new manifest, and calls `save` to make the snapshot under the name that goes with it. The caller must
    /// hold the family's lock.
    pub(crate) async fn store<F: Future<Output = Result<Snapshot>>>(
        &self,
        recorded: RecordedInputs,
        save: impl FnOnce(String) -> F,
    ) -> Result<Snapshot> {
        let manifest = SetupManifest {
            parts: self.part_digests.clone(),
            run: current_run_id().to_owned(),
            suffix: random::hex::<8>()?,
            ..recorded.manifest
        };

        // With the inputs' metadata in the local memo, the next lookup need not read them again.
        let mut memo = InputMemo::reset(&self.family, &recorded.contents);
        for (stamp, content) in recorded.stamps.into_iter().zip(&recorded.contents) {
            memo.remember_stamp(stamp, &content.digest);
        }
        memo.save();

        // The manifest is written before the snapshot, because an old snapshot only expires if its family has one.
        self.write_note(SetupFile::Inputs, json!(manifest))?;
        let snapshot = save(self.snapshot_name(&manifest)).await?;
        Ok(require_memory(snapshot))
    }

    /// Reads a *note*: a JSON file that the snapshot's host keeps for the family. An invalid one counts as missing.
    fn read_note<T: DeserializeOwned>(&self, file: SetupFile) -> Result<Option<T>> {
        let note = now(self.engine.setup_note(SafeFileName(self.family.clone()), file))?;
        Ok(note.and_then(|note| json::from_value(&note).ok()))
    }

    fn write_note(&self, file: SetupFile, note: Value) -> Result<()> {
        now(self.engine.write_setup_note(SafeFileName(self.family.clone()), file, note))
    }

    /// Records that the setup has failed, so that the tests waiting for the lock need not each repeat it.
    pub(crate) fn note_failure(&self, failure: &str) -> Result<()> {
        let note = json!([self.version_digest(), SystemTime::now(), failure]);
        self.write_note(SetupFile::Failure, note)
    }

    /// Returns the failure message if this version of the setup has failed in another test since that time.
    pub(crate) fn failure_since(&self, since: SystemTime) -> Result<Option<String>> {
        let note = self.read_note::<(String, SystemTime, String)>(SetupFile::Failure)?;
        let Some((version, failed_at, failure)) = note else { return Ok(None) };
        let applies = version == self.version_digest() && failed_at >= since;
        Ok(applies.then_some(failure))
    }

    /// Identifies a version of the setup. Strict mode is part of it, because that can make the same setup fail.
    fn version_digest(&self) -> String {
        digest(json!([self.part_digests, self.rules.is_strict]).to_string())
    }

    /// Removes the family's other snapshots, and the families that no test has used for a long time.
    pub(crate) fn remove_others(&self, kept: &Snapshot) -> Result<()> {
        for name in now(self.engine.snapshot_names())? {
            if name.starts_with(&self.family) && name != kept.name() {
                self.remove(&name)?;
            }
        }
        now(self.engine.remove_old_setups())
    }

    fn remove(&self, name: &str) -> Result<()> {
        match now(self.engine.remove_snapshot(SnapshotId::named(name))) {
            // VMs still run from this snapshot. It stays until the family's next snapshot is made.
            Err(e) if e.kind() == ErrorKind::Conflict => Ok(()),
            result => result,
        }
    }
}

/// Names a family: the setup's name for people, and a short digest of everything that distinguishes families.
fn family_name(setup: &SetupIdentity, vm_options: &[Value]) -> Result<String> {
    let paths = [setup.inputs.as_slice(), &setup.copies].concat();
    let context = format!("{:?} {paths:?}{}", std::env::current_dir()?, setup.variant);
    let backend = env::text(env::BACKEND)?;
    let family_digest = digest(json!([setup.name, context, vm_options, backend]).to_string());
    Ok(format!("{}{family_digest:.8}-", setup_snapshot_prefix(&setup.name)))
}

/// What the names of a setup's snapshots begin with, in all its families.
#[must_use]
pub fn setup_snapshot_prefix(setup_name: &str) -> String {
    format!("setup-{}-", name_part(setup_name, NAME_CHARS_MAX))
}

/// Lists what the snapshot depends on. Returns `None` if it is not the current snapshot of a setup.
pub fn setup_inputs(snapshot: &Snapshot) -> Result<Option<Vec<SetupInput>>> {
    let Some((family, suffix)) = snapshot.name().rsplit_once('-') else { return Ok(None) };
    let note =
        now(snapshot.engine.setup_note(SafeFileName(format!("{family}-")), SetupFile::Inputs))?;
    match note.and_then(|note| json::from_value::<SetupManifest>(&note).ok()) {
        Some(manifest) if manifest.suffix == suffix => Ok(Some(manifest.summary())),
        _ => Ok(None),
    }
}

/// Makes forks (VMs started from the snapshot) fail if the saved memory cannot be restored, instead of booting from the
/// saved disk. Tests rely on the processes that the setup has started, so the setup must run again in that case.
fn require_memory(mut snapshot: Snapshot) -> Snapshot {
    snapshot.forking = Forking::Restore;
    snapshot
}
