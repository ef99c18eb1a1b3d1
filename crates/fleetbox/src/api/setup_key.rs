//! Owns the name of a set-up's snapshot, which has digests of all that the snapshot depends on. It must not run a set-up.
//!
//! ```text
//! setup-install-1a2b3c4d-MMMMMMMMMMFFFFFFFFFFIIIIIIIIII
//! └────── family ──────┘ machines  function  inputs
//! ```
//!
//! A family is one function of one package on machines with the same options. It keeps only its newest snapshot.

use std::path::PathBuf;
use std::time::SystemTime;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::api::derive::key;
use crate::api::snapshot::Snapshot;
use crate::api::vm::builder::VmBuilder;
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::text::name_part;
use crate::engine::answer::Leased;
use crate::engine::{Engine, HostPool, now};
use crate::model::file_name::FileWord;
use crate::model::request::{Origin, SetupFile, SnapshotId};

const DIGITS: usize = 10;
const PARTS: [&str; 3] = [
    "its image, kernel, VMM, host CPU or login key",
    "its function or container",
    "an input or fixture",
];

/// What is done to the VMs before they are saved: a test's setup, or the start of containers.
#[derive(Default)]
pub(crate) struct SetupIdentity {
    pub name: String,
    /// Snapshots of different variants are kept side by side.
    pub variant: String,
    /// A new version replaces the snapshot.
    pub version: String,
    pub inputs: Vec<PathBuf>,
}

pub(crate) struct SetupKey {
    engine: Engine,
    family: String,
    digests: String,
}

fn digest(value: &Value) -> String {
    crate::base::text::hex(&Sha256::digest(value.to_string())[..DIGITS / 2])
}

impl SetupKey {
    pub(crate) async fn of(
        setup: &SetupIdentity,
        members: &[VmBuilder],
        engine: &Engine,
    ) -> Result<Self> {
        let (mut options, mut machines, mut inputs) =
            (Vec::new(), Vec::new(), setup.inputs.clone());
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
            inputs.extend(spec.fixtures.iter().map(|fixture| fixture.host.clone()));
        }
        let places = format!("{:?} {inputs:?}{}", std::env::current_dir()?, setup.variant);
        let family = digest(&json!([setup.name, places, options, env::text(env::BACKEND)?]));
        let family = format!("setup-{}-{family:.8}-", name_part(&setup.name, 16));
        let key = Self { engine: engine.clone(), family, digests: String::new() };
        let content = key.content(&inputs).map_err(|e| match e.kind() {
            ErrorKind::InvalidPath => e.hint(
                "setup inputs must be files or directories; relative paths start at the working directory",
            ),
            _ => e,
        })?;
        let digests =
            [json!(machines), json!(setup.version), json!(content)].iter().map(digest).collect();
        Ok(Self { digests, ..key })
    }

    /// The key of the inputs' content. They are read only after a change.
    fn content(&self, inputs: &[PathBuf]) -> Result<String> {
        let (stamps, known) =
            (key::of_stamps(inputs)?, self.note::<[String; 2]>(SetupFile::Inputs)?);
        if let Some([_, content]) = known.filter(|[of, _]| *of == stamps) {
            return Ok(content);
        }
        let content = key::of_content(inputs)?;
        self.write_note(SetupFile::Inputs, json!([stamps, content])).map(|()| content)
    }

    /// A note that an earlier test has left for the family.
    fn note<T: DeserializeOwned>(&self, file: SetupFile) -> Result<Option<T>> {
        let note = now(self.engine.setup_note(FileWord(self.family.clone()), file))?;
        Ok(note.and_then(|note| json::from_value(&note).ok()))
    }

    fn write_note(&self, file: SetupFile, note: Value) -> Result<()> {
        now(self.engine.write_setup_note(FileWord(self.family.clone()), file, note))
    }

    /// Tells those who are waiting for their turn that they need not try.
    pub(crate) fn note_failure(&self, failure: &str) -> Result<()> {
        self.write_note(SetupFile::Failure, json!([self.name(), SystemTime::now(), failure]))
    }

    /// Why another attempt to make this very snapshot has failed since that time, if one has.
    pub(crate) fn failure_since(&self, since: SystemTime) -> Result<Option<String>> {
        let note = self.note::<(String, SystemTime, String)>(SetupFile::Failure)?;
        Ok(note
            .filter(|(of, at, _)| *of == self.name() && *at >= since)
            .map(|(.., failure)| failure))
    }

    /// Waits until no other test makes a snapshot of the family. `waiting` hears if one does.
    pub(crate) async fn turn(&self, waiting: ProgressSink) -> Result<Leased<()>> {
        self.engine.telling([waiting]).setup_turn(FileWord(self.family.clone())).await
    }

    pub(crate) fn name(&self) -> String {
        format!("{}{}", self.family, self.digests)
    }

    /// The snapshot, unless it cannot be read or is the one that could not be restored.
    pub(crate) fn find(&self, damaged: Option<&Snapshot>) -> Result<Option<Snapshot>> {
        match now(Snapshot::on(&HostPool::of(&self.engine), &self.name())) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::SnapshotUnusable) => {
                Ok(None)
            }
            found => {
                // Tests count on the set-up's processes, so it runs again if its memory cannot be restored.
                let mut found = found?;
                found.may_boot = false;
                Ok(Some(found)
                    .filter(|found| Some(found.record()) != damaged.map(Snapshot::record)))
            }
        }
    }

    /// The names of the family's other snapshots.
    fn others(&self) -> Result<Vec<String>> {
        let mut names = now(self.engine.snapshot_names())?;
        names.retain(|name| {
            name.strip_prefix(&self.family).is_some_and(|digests| digests != self.digests)
        });
        Ok(names)
    }

    /// Why the snapshot has to be made. The text reads on after "because".
    pub(crate) fn why(&self) -> Result<String> {
        if now(self.engine.snapshot_names())?.contains(&self.name()) {
            return Ok("its snapshot is damaged".to_owned());
        }
        let Some(other) = self.others()?.pop() else {
            return Ok("it has no snapshot for these VMs yet".to_owned());
        };
        let pairs = other.as_bytes()[self.family.len()..]
            .chunks(DIGITS)
            .zip(self.digests.as_bytes().chunks(DIGITS));
        let changed: Vec<_> = pairs
            .zip(PARTS)
            .filter_map(|((old, new), part)| (old != new).then_some(part))
            .collect();
        Ok(format!("{} changed", changed.join(" and ")))
    }

    pub(crate) fn discard(&self) -> Result<()> {
        self.remove(&self.name())
    }

    /// Removes the family's other snapshots, and all of the families that no test uses any more.
    pub(crate) fn remove_others(&self) -> Result<()> {
        self.others()?.iter().try_for_each(|name| self.remove(name))?;
        now(self.engine.remove_old_setups())
    }

    /// A snapshot that machines run on stays until the next one is made.
    fn remove(&self, name: &str) -> Result<()> {
        match now(self.engine.remove_snapshot(SnapshotId::named(name))) {
            Err(e) if e.kind() == ErrorKind::Conflict => Ok(()),
            removed => removed,
        }
    }
}
