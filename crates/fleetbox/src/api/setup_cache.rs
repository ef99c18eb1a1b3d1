//! Finds, names and replaces the snapshot of a setup. It must not run a setup.
//!
//! ```text
//! setup-install-1a2b3c4d-0123456789abcdef
//! └────── family ──────┘ from the manifest
//! ```
//!
//! A family is one function of one package, with the same values, on VMs with the same options. It has one manifest, and
//! keeps only the snapshot that this manifest describes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::inputs::digests::digest;
use super::inputs::doubts::PROJECTS_MAX;
use super::inputs::exclusions::InputExclusions;
use super::inputs::manifest::{INPUTS_MAX, SetupManifest};
use super::inputs::memo::InputMemo;
use super::inputs::recorder::{InputRecorder, RecordedInputs};
use super::inputs::rules::InputRules;
use super::inputs::run_id::current_run_id;
use super::inputs::scan::first_difference;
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
use crate::model::file_name::FileWord;
use crate::model::request::{Forking, Origin, SetupFile, SnapshotId};
use crate::model::spec::Name;
use crate::sys::random;

/// What is done to the VMs before they are saved: a test's setup, or the start of containers.
#[derive(Default, Clone)]
pub(crate) struct SetupIdentity {
    pub name: String,
    /// Snapshots of different variants are kept side by side.
    pub variant: String,
    /// If one of these texts changes, the snapshot is replaced. Their keys are shown before the word "changed".
    pub parts: BTreeMap<String, String>,
    /// The paths that the user has declared. The targets of their links count too.
    pub inputs: Vec<PathBuf>,
    /// The paths that are going to be copied into the VMs.
    pub copies: Vec<PathBuf>,
    pub exclusions: Vec<String>,
    /// Snapshots from earlier test runs are not used.
    pub is_forced: bool,
    /// It may read more than is tracked or declared.
    pub may_read_unseen: bool,
    pub is_strict: bool,
    pub environment: SetupEnvironment,
    pub projects: ProjectView,
}

pub(crate) struct SetupKey {
    engine: Engine,
    family: String,
    setup: SetupIdentity,
    part_digests: BTreeMap<String, String>,
    rules: InputRules,
}

pub(crate) enum SetupLookup {
    Current(Box<Snapshot>),
    New,
    /// The setup must run again. The text reads on after "because".
    Stale(String),
}

impl SetupKey {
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
        let mut options = Vec::new();
        let mut machines = Vec::new();
        for member in members {
            let request = member.request()?;
            let spec = &request.spec;
            if let Some(what) = spec.unsavable(spec.disks.iter()) {
                let message = format!(
                    "a VM with {what} cannot be saved in a snapshot, so it cannot use a setup"
                );
                return Err(Error::refused(message, "call the function in each test"));
            }
            machines.push(member.make_ready(Some(Origin::Golden)).await?);
            let network = env::text(env::NETWORK)?.map_or(json!(request.network), Value::from);
            options.push(json!([spec, request.label, request.backend, network]));
            // Such a setup may lock SSH out, so tests that use SSH must not share it.
            if request.via == Via::Agent {
                options.push(json!(request.via));
            }
            setup.copies.extend(spec.fixtures.iter().map(|fixture| fixture.host.clone()));
        }
        let paths = [setup.inputs.as_slice(), &setup.copies].concat();
        let places = format!("{:?} {paths:?}{}", std::env::current_dir()?, setup.variant);
        let family =
            digest(json!([setup.name, places, options, env::text(env::BACKEND)?]).to_string());
        let family = format!("setup-{}-{family:.8}-", name_part(&setup.name, 16));
        setup.parts.extend([
            (
                "its image, kernel, VMM, host CPU or login key".to_owned(),
                json!(machines).to_string(),
            ),
            ("its list of exclusions".to_owned(), json!(setup.exclusions).to_string()),
        ]);
        let part_digests =
            setup.parts.iter().map(|(name, text)| (name.clone(), digest(text))).collect();
        Ok(Self { engine: engine.clone(), family, setup, part_digests, rules })
    }

    /// Names something that was known beforehand and differs in the other key.
    pub(crate) fn changed_part(&self, other: &Self) -> Option<String> {
        let has_other_options = self.family != other.family;
        first_difference(&self.part_digests, &other.part_digests)
            .or_else(|| has_other_options.then(|| "its VM configuration".to_owned()))
    }

    /// Compares the family's manifest with the present. `damaged` is a snapshot that could not be restored.
    pub(crate) fn look_up(&self, damaged: Option<&Snapshot>) -> Result<SetupLookup> {
        let stale = |why: &str| Ok(SetupLookup::Stale(format!("{why:.600}")));
        let Some(manifest) = self.load_manifest()? else {
            return Ok(SetupLookup::New);
        };
        let is_forced = self.setup.is_forced || env::is_on(env::RERUN_SETUPS);
        if is_forced && manifest.run != current_run_id() {
            return stale("a rerun was requested");
        }
        if let Some(part) = first_difference(&manifest.parts, &self.part_digests) {
            return stale(&format!("{part} changed"));
        }
        let mut memo = InputMemo::load(&self.family);
        if let Some(why) = manifest.stale_reason(&self.rules, &mut memo)? {
            return stale(&why);
        }
        memo.save();
        let name = self.snapshot_name(&manifest);
        match now(Snapshot::on(&HostPool::of(&self.engine), &name)) {
            Ok(found) if damaged.is_none_or(|damaged| damaged.name() != name) => {
                Ok(SetupLookup::Current(Box::new(require_memory(found))))
            }
            Err(e) if e.kind() == ErrorKind::NotFound => stale("its snapshot was removed"),
            Err(e) if e.kind() != ErrorKind::SnapshotUnusable => Err(e),
            _ => stale("its snapshot is damaged"),
        }
    }

    fn load_manifest(&self) -> Result<Option<SetupManifest>> {
        let manifest = self.read_note::<SetupManifest>(SetupFile::Inputs)?;
        Ok(manifest.filter(|it| {
            let projects = it.doubts.as_ref().map_or(0, |doubts| doubts.projects.len());
            it.paths.len() <= INPUTS_MAX
                && projects <= PROJECTS_MAX
                && Name::new(&self.snapshot_name(it)).is_ok()
        }))
    }

    fn snapshot_name(&self, manifest: &SetupManifest) -> String {
        format!("{}{}", self.family, manifest.suffix)
    }

    /// Begins a run of the setup. Fails if an input that is known beforehand cannot be read.
    pub(crate) fn record(&self) -> Result<Arc<InputRecorder>> {
        let recorder = InputRecorder::new(self.rules.clone());
        self.setup.inputs.iter().try_for_each(|path| recorder.declare(path, true))?;
        self.setup.copies.iter().try_for_each(|path| recorder.declare(path, false))?;
        Ok(recorder)
    }

    /// Stores the manifest, and the snapshot that `save` makes under the given name. The caller must have the turn.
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
        let mut memo = InputMemo::reset(&self.family, &recorded.contents);
        for (stamp, content) in recorded.stamps.into_iter().zip(&recorded.contents) {
            memo.remember_stamp(stamp, &content.digest);
        }
        memo.save();
        // The manifest comes first, because only a snapshot whose family has one is removed when it gets old.
        self.write_note(SetupFile::Inputs, json!(manifest))?;
        Ok(require_memory(save(self.snapshot_name(&manifest)).await?))
    }

    /// A note that an earlier test has left for the family.
    fn read_note<T: DeserializeOwned>(&self, file: SetupFile) -> Result<Option<T>> {
        let note = now(self.engine.setup_note(FileWord(self.family.clone()), file))?;
        Ok(note.and_then(|note| json::from_value(&note).ok()))
    }

    fn write_note(&self, file: SetupFile, note: Value) -> Result<()> {
        now(self.engine.write_setup_note(FileWord(self.family.clone()), file, note))
    }

    /// Tells those who are waiting for their turn that they need not try.
    pub(crate) fn note_failure(&self, failure: &str) -> Result<()> {
        self.write_note(
            SetupFile::Failure,
            json!([self.version_digest(), SystemTime::now(), failure]),
        )
    }

    /// Why another attempt at this version of the setup has failed since that time, if one has.
    pub(crate) fn failure_since(&self, since: SystemTime) -> Result<Option<String>> {
        let note = self.read_note::<(String, SystemTime, String)>(SetupFile::Failure)?;
        Ok(note
            .filter(|(of, at, _)| *of == self.version_digest() && *at >= since)
            .map(|(.., failure)| failure))
    }

    /// Waits until no other test makes a snapshot of the family. `waiting` hears if one does.
    pub(crate) async fn turn(&self, waiting: ProgressSink) -> Result<Leased<()>> {
        self.engine.telling([waiting]).setup_turn(FileWord(self.family.clone())).await
    }

    fn version_digest(&self) -> String {
        digest(json!([self.part_digests, self.rules.is_strict]).to_string())
    }

    /// Removes the family's other snapshots, and all of the families that no test uses any more.
    pub(crate) fn remove_others(&self, kept: &Snapshot) -> Result<()> {
        for name in now(self.engine.snapshot_names())? {
            if name.starts_with(&self.family) && name != kept.name() {
                self.remove(&name)?;
            }
        }
        now(self.engine.remove_old_setups())
    }

    /// A snapshot that VMs run on stays until the next one is made.
    fn remove(&self, name: &str) -> Result<()> {
        match now(self.engine.remove_snapshot(SnapshotId::named(name))) {
            Err(e) if e.kind() == ErrorKind::Conflict => Ok(()),
            removed => removed,
        }
    }
}

/// What the snapshot depends on, or `None` if it is not the current snapshot of a setup.
pub fn setup_inputs(snapshot: &Snapshot) -> Result<Option<Vec<SetupInput>>> {
    let Some((family, suffix)) = snapshot.name().rsplit_once('-') else { return Ok(None) };
    let note = now(snapshot.engine.setup_note(FileWord(format!("{family}-")), SetupFile::Inputs))?;
    let manifest = note.and_then(|note| json::from_value::<SetupManifest>(&note).ok());
    Ok(manifest.filter(|it| it.suffix == suffix).map(SetupManifest::summary))
}

/// Tests count on the setup's processes, so it must run again if their memory cannot be restored.
fn require_memory(mut snapshot: Snapshot) -> Snapshot {
    snapshot.forking = Forking::Restore;
    snapshot
}
