//! Owns the name of a set-up's snapshot, which has digests of all that the snapshot depends on. It must not run a set-up.
//!
//! ```text
//! setup-install-1a2b3c4d-MMMMMMMMMMFFFFFFFFFFIIIIIIIIII
//! └────── family ──────┘ machines  function  inputs
//! ```
//!
//! A family is one function of one package on machines with the same options. It keeps only its newest snapshot.

use std::path::PathBuf;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::name::part_of;
use super::setup::Setup;
use super::start::TestStart;
use crate::api::derive::key;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::{env, timeouts};
use crate::engine::launch;
use crate::engine::snapshot::{self, Snapshot};
use crate::model::spec::Name;
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_json};
use crate::store::{lock, optional};

const INPUTS: &str = "inputs.json";
const DIGITS: usize = 10;
const PARTS: [&str; 3] = ["its image, kernel or monitor", "its function", "an input or fixture"];

pub(super) struct SetupKey {
    paths: Paths,
    family: String,
    digests: String,
}

fn digest(value: &Value) -> String {
    crate::base::text::hex(&Sha256::digest(value.to_string())[..DIGITS / 2])
}

impl SetupKey {
    pub(super) async fn of(setup: &Setup, start: &TestStart) -> Result<Self> {
        let (mut options, mut machines, mut inputs) =
            (Vec::new(), Vec::new(), setup.inputs.clone());
        for request in start.requests()? {
            let spec = &request.spec;
            if let Some(what) = spec.unsavable(spec.disks.iter()) {
                let message =
                    format!("a machine with {what} cannot be saved, so it cannot have a set-up");
                return Err(Error::refused(message, "call the function in each test"));
            }
            machines.push(launch::machine_key(request.clone()).await?);
            options.push(json!([spec, request.label, request.backend, request.network]));
            inputs.extend(spec.fixtures.iter().map(|fixture| fixture.host.clone()));
        }
        let places = format!("{:?} {inputs:?}", std::env::current_dir()?);
        let family = digest(&json!([setup.name, places, options, env::text(env::BACKEND)?]));
        let family = format!("setup-{}-{family:.8}-", part_of(&setup.name, 16));
        let key = Self { paths: Paths::from_env()?, family, digests: String::new() };
        let content = key.content(&inputs).map_err(|e| match e.kind() {
            ErrorKind::InvalidPath => e.hint(
                "the inputs of a set-up are files and directories, from the package's directory",
            ),
            _ => e,
        })?;
        let digests =
            [json!(machines), json!(setup.version), json!(content)].iter().map(digest).collect();
        Ok(Self { digests, ..key })
    }

    /// The key of the inputs' content. They are read only after a change.
    fn content(&self, inputs: &[PathBuf]) -> Result<String> {
        let (stamps, known) = (key::of_stamps(inputs)?, self.file(INPUTS));
        if let Some([_, content]) =
            optional::read_json::<[String; 2]>(&known).filter(|[of, _]| *of == stamps)
        {
            return Ok(content);
        }
        let content = key::of_content(inputs)?;
        make_private_dir(&self.paths.setups())?;
        write_json(&known, &[&stamps, &content]).map(|()| content)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.paths.setups().join(format!("{}{name}", self.family))
    }

    /// The lock of whoever makes a snapshot of the family.
    pub(super) fn lock(&self) -> PathBuf {
        self.file("turn.lock")
    }

    /// The file that tells the last failure to the tests that have waited for the lock.
    pub(super) fn failure(&self) -> PathBuf {
        self.file("failure.json")
    }

    pub(super) fn name(&self) -> String {
        format!("{}{}", self.family, self.digests)
    }

    /// The snapshot, unless it cannot be read or is the one that could not be restored.
    pub(super) fn find(&self, damaged: Option<&Snapshot>) -> Result<Option<Snapshot>> {
        match Snapshot::find(&self.name()) {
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
        let mut names = optional::subdirectories(&self.paths.snapshots())?;
        names.retain(|name| {
            name.strip_prefix(&self.family).is_some_and(|digests| digests != self.digests)
        });
        Ok(names)
    }

    /// Why the snapshot has to be made. The text reads on after "because".
    pub(super) fn why(&self) -> Result<String> {
        if self.paths.snapshots().join(self.name()).exists() {
            return Ok("its snapshot is damaged".to_owned());
        }
        let Some(other) = self.others()?.pop() else {
            return Ok("it is not saved yet for these machines".to_owned());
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

    pub(super) fn discard(&self) -> Result<()> {
        self.remove(&self.name())
    }

    /// Removes the family's other snapshots, and all of the families that no test uses any more.
    pub(super) fn remove_others(&self) -> Result<()> {
        self.others()?.iter().try_for_each(|name| self.remove(name))?;
        for name in optional::subdirectories(&self.paths.snapshots())? {
            let family = name.trim_end_matches(|c| c != '-').to_owned();
            let other = Self { paths: self.paths.clone(), family, digests: String::new() };
            let is_setup = other.file(INPUTS).exists();
            if is_setup
                && optional::is_older(
                    &self.paths.snapshot(&Name::new(&name)?).used(),
                    timeouts::SETUP_LEFT,
                )
                && let Some(_turn) = lock::try_lock(&other.lock())?
            {
                self.remove(&name)?;
                [other.file(INPUTS), other.failure(), other.lock()]
                    .iter()
                    .try_for_each(|path| optional::remove_file(path))?;
            }
        }
        Ok(())
    }

    /// A snapshot that machines run on stays until the next one is made.
    fn remove(&self, name: &str) -> Result<()> {
        match snapshot::remove(&self.paths.snapshot(&Name::new(name)?)) {
            Err(e) if e.kind() == ErrorKind::Conflict => Ok(()),
            removed => removed,
        }
    }
}
