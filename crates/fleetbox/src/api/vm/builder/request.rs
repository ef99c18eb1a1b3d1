//! Owns turning a [`VmBuilder`] into a request to an engine.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::VmBuilder;
use super::kernel::brings_guest_files;
use crate::base::error::{Error, Result};
use crate::engine::HostPool;
use crate::model::caller::FromCaller;
use crate::model::egress::Egress;
use crate::model::request::{Fallback, Origin, StartRequest};
use crate::model::spec::{CA_BYTES_MAX, Name, VmSpec};
use crate::sys::{user, user_file};

impl VmBuilder {
    /// The hosts that may run the VM. They report to the builder's receiver of events.
    pub(crate) fn hosts(&self) -> Result<HostPool> {
        Ok(self.hosts.clone().map_or_else(HostPool::from_env, Ok)?.telling(self.progress.clone()))
    }

    /// Does what all starts with these options share, and returns the key of their VM. With [`Origin::Golden`] no
    /// VM boots for that.
    pub(crate) async fn make_ready(&self, origin: Option<Origin>) -> Result<String> {
        let mut request = self.request()?;
        let engine = self.hosts()?.place(&[], std::slice::from_ref(&request), &[]).await?;
        request.origin = origin.unwrap_or(request.origin);
        let mut request = engine.send_files(request).await?;
        // This may wait for another caller's boot, which could need the claimed memory.
        request.claim = None;
        engine.make_ready(request).await
    }

    /// Turns the options into a request. Only the name and the links in paths are checked here.
    pub(crate) fn request(&self) -> Result<StartRequest> {
        let (name, mut spec) = (Name::new(&self.name)?, self.base.clone());
        // A fork has the policy that was saved.
        if !matches!(self.origin, Origin::Snapshot(..)) {
            spec.egress = if crate::base::env::denies_egress()? {
                // The variable keeps tests off the internet. A port that the caller opens is still meant to work.
                Egress::only_host_ports(&self.apply_options(spec.clone()).host_ports)
            } else {
                Egress::Allow
            };
            // The paths in a snapshot are its host's word.
            let VmSpec { image, fixtures, disks, kernel, .. } = &self.base;
            if image != crate::model::spec::DEFAULT_IMAGE
                || fixtures.len() + disks.len() + kernel.files().count() > 0
            {
                self.hosts()?.only_here("start a fork without its snapshot")?;
            }
        }
        let mut spec = self.apply_options(spec);
        let mut given: BTreeSet<_> =
            self.options.iter().map(|(key, _)| (*key).to_owned()).collect();
        for path in &self.ca_certificates {
            spec.ca_certificates.push(read_certificates(path)?);
            given.insert("ca_certificates".to_owned());
        }
        if let Some(path) = spec.kernel.file.clone().filter(|path| brings_guest_files(path))
            && spec.modules().is_none()
            && given.contains("kernel.file")
        {
            return self.clone().modules(path).request();
        }
        spec.kernel.extends_image = spec.kernel.file.is_none() && spec.modules().is_some();
        user_file::check_links(&spec)?;
        for mount in &mut spec.mounts {
            // The root of a mount's server has this path and no other, so the path must not lead through `..`.
            mount.host = mount.host.canonicalize().unwrap_or_else(|_| mount.host.clone());
        }
        if let Some(image) = &self.engine_image {
            spec.image = image.for_request();
            given.insert("image".to_owned());
        }
        let mut fallback = self.choice.fallback;
        if crate::base::env::denies_emulation()? {
            fallback = fallback.max(Fallback::Accelerated);
        }
        let named = self.apply_options(VmSpec { image: String::new(), ..VmSpec::default() });
        Ok(StartRequest {
            name,
            spec,
            given,
            cluster: None,
            index: self.index,
            label: self.label.clone(),
            backend: self.choice.backend,
            fallback,
            network: self.network,
            origin: self.origin.clone(),
            detached: self.detached,
            ephemeral: self.ephemeral,
            host_routable: self.host_routable,
            keep_failed: self.keep_failed,
            timeout: self.timeout,
            via: self.chosen_via()?,
            trusts_login: self.trusts_login,
            sent: None,
            claim: None,
            named: FromCaller::argument(named).into(),
        })
    }
}

/// Reads a file with the rights of the user who asks, and not much more than may be in it.
fn read_certificates(path: &Path) -> Result<String> {
    let read = || -> io::Result<String> {
        let mut text = String::new();
        File::open(path)?.take(CA_BYTES_MAX as u64 + 1).read_to_string(&mut text)?;
        Ok(text)
    };
    user::as_invoking(read).flatten().map_err(|e| Error::io("read", path, e))
}
