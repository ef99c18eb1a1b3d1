//! Applies image operations to every host of a pool, so that tests can run on any of them.
//!
//! A host that misses a rebuild keeps the old image under the same name, and a test there would pass on old code. So a
//! marker file on this computer records each such host, and no VM of that image is placed there until a later build
//! reaches it.
//!
//! Each of the pool's `members` is one address in its list: a single host, or a group of Kubernetes pods that are one
//! host each. An `Engine` is the handle to one host.

use std::path::PathBuf;

use super::survey::{SurveyScope, no_pod_fits};
use super::{HostPool, PoolMember};
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::handle::Engine;
use crate::engine::remote::caller;
use crate::model::image::{ImageInfo, ImageState};
use crate::store::optional;
use crate::store::whole::write_atomic;

impl HostPool {
    /// The images of all hosts. Each reference is listed once, preferably from a host that has it cached.
    pub(crate) async fn images(&self) -> Result<Vec<ImageInfo>> {
        let survey = self
            .survey(SurveyScope::Usable, |host| async move { host.engine.images().await }, |_| true)
            .await;
        let mut lists = self.accept_partial(survey)?.answers.into_iter().map(|answer| answer.value);
        let mut merged = lists.next().unwrap_or_default();
        for image in lists.flatten() {
            match merged
                .iter_mut()
                .find(|known| known.reference == image.reference && known.arch == image.arch)
            {
                // `Available` means that the image is published, but that host has not downloaded it.
                Some(known) if known.state == ImageState::Available => *known = image,
                Some(_) => {}
                None => merged.push(image),
            }
        }
        Ok(merged)
    }

    /// Runs `make`, which pulls, imports or builds an image, on each reachable host in the order of the pool's list.
    /// Returns the first host's result. `replaces` is the image name whose content may change, if there is one.
    ///
    /// The hosts take turns, so a broken recipe fails only once, and their stages do not interleave in the one progress
    /// sink that they share.
    pub(crate) async fn make_image<F: Future<Output = Result<ImageInfo>>>(
        &self,
        replaces: Option<&str>,
        make: impl Fn(Engine) -> F,
    ) -> Result<ImageInfo> {
        let engines = self.answering().await?;
        // `answering` fails if every address is down, so this error is only a safeguard. It names the first address.
        let (first, others) = engines.split_first().ok_or_else(|| no_pod_fits(&self.members[0]))?;
        // If this fails, no host has the new image yet, so they all still agree and the operation can simply fail. Once
        // it succeeds, returning early would leave the other hosts with the old image and no marker. Their failures
        // therefore only cause a warning and a marker.
        let image = Box::pin(make(first.clone())).await?;
        // Hosts that did not answer have missed this build too.
        let mut outdated = self.missing_from(&engines);
        let mut current = vec![first];
        for engine in others {
            match Box::pin(make(engine.clone())).await {
                Ok(_) => current.push(engine),
                Err(error) => {
                    self.report_skipped(&[
                        error.within(format!("cannot create the image on {engine}"))
                    ]);
                    outdated.push(engine.identity());
                }
            }
        }
        if let Some(name) = replaces {
            current.into_iter().try_for_each(|engine| mark_current(engine, name))?;
            outdated.iter().try_for_each(|host| write_atomic(&outdated_note(host, name)?, b""))?;
        }
        Ok(image)
    }

    /// Returns the bytes freed on all hosts together.
    pub(crate) async fn remove_image(&self, reference: &str, force: bool) -> Result<u64> {
        // Hosts need not have the same images, so "not found" is only an error if every host says so.
        let mut freed_bytes = Vec::new();
        let mut not_found = None;
        for engine in self.answering().await? {
            match engine.remove_image(reference.to_owned(), force).await {
                Err(error) if error.kind() == ErrorKind::NotFound => not_found = Some(error),
                removed => freed_bytes.push(removed?),
            }
            // The host has no copy any more, so it has no outdated one.
            mark_current(&engine, reference)?;
        }
        match not_found {
            Some(error) if freed_bytes.is_empty() => Err(error),
            _ => Ok(freed_bytes.into_iter().fold(0, u64::saturating_add)),
        }
    }

    /// The pool's addresses that did not answer, given the `engines` that did. A group of pods counts as missing only
    /// if none of its pods answered.
    fn missing_from(&self, engines: &[Engine]) -> Vec<String> {
        let pods: Vec<_> = engines.iter().filter_map(|engine| engine.link()?.route.pod()).collect();
        let missing = |member: &PoolMember| match member {
            PoolMember::Single(engine) => (!engines.contains(engine)).then(|| engine.identity()),
            PoolMember::Pods(group) => {
                (!pods.iter().any(|pod| group.owns(pod))).then(|| group.address.text.clone())
            }
        };
        self.members.iter().filter_map(missing).collect()
    }

    /// The hosts that can be reached, in the order of the pool's list. The user is warned about the others.
    async fn answering(&self) -> Result<Vec<Engine>> {
        if let Some(engine) = self.single() {
            return Ok(vec![engine]);
        }
        let survey = self
            .survey(SurveyScope::Usable, |host| async move { host.engine.greet().await }, |()| true)
            .await;
        Ok(self.accept_partial(survey)?.answers.into_iter().map(|answer| answer.engine).collect())
    }
}

/// The marker file, in this computer's state directory, whose existence means that the host's copy of the image is
/// outdated.
fn outdated_note(host: &str, image: &str) -> Result<PathBuf> {
    caller::shared_file("outdated", &format!("{image} {host}"))
}

/// The markers that can apply to a host. A pod is marked by its own name if its build failed, and by its group's
/// address if the whole group was unreachable.
fn outdated_notes(engine: &Engine, image: &str) -> Result<Vec<PathBuf>> {
    let names = engine.link().into_iter().flat_map(|link| [link.name(), link.address.clone()]);
    names.map(|host| outdated_note(&host, image)).collect()
}

fn mark_current(engine: &Engine, image: &str) -> Result<()> {
    outdated_notes(engine, image)?.iter().try_for_each(|note| optional::remove_file(note))
}

/// Fails if the host has missed the last update of the image.
pub(super) fn check_current(engine: &Engine, image: &str) -> Result<()> {
    if !outdated_notes(engine, image)?.iter().any(|note| note.exists()) {
        return Ok(());
    }
    let message = format!("the host {engine} missed the last update of the image {image}");
    Err(Error::new(ErrorKind::Conflict, message).hint("build, import or refresh the image again"))
}
