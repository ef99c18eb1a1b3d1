//! Turns a [`VmBuilder`] into a [`StartRequest`], the plain data that an engine needs to start a VM.
//!
//! The engine manages one host's VMs, and that host may be remote. So this file resolves what depends on the calling
//! process: its environment variables, its certificate files and the links in its paths. The engine validates the rest.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::VmBuilder;
use super::kernel::brings_guest_files;
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::engine::HostPool;
use crate::model::caller::FromCaller;
use crate::model::egress::Egress;
use crate::model::request::{Fallback, Origin, StartRequest};
use crate::model::spec::{CA_BYTES_MAX, DEFAULT_IMAGE, Name, VmSpec};
use crate::sys::{user, user_file};

impl VmBuilder {
    /// Returns the hosts that may run the VM. They send their progress events to the builder's callback.
    pub(crate) fn hosts(&self) -> Result<HostPool> {
        let hosts = match &self.hosts {
            Some(hosts) => hosts.clone(),
            None => HostPool::from_env()?,
        };
        Ok(hosts.with_progress(self.progress.clone()))
    }

    /// Does the work that all starts with these options share, such as fetching the image, without starting this VM.
    /// Returns a key that changes whenever the options would produce a different VM.
    ///
    /// `origin` overrides the builder's origin. The origin says whether a VM boots or is restored. A warm origin also
    /// creates the golden snapshot (the cached result of a first boot), whereas [`Origin::Golden`] boots no VM.
    pub(crate) async fn make_ready(&self, origin: Option<Origin>) -> Result<String> {
        let mut request = self.request()?;
        let engine = self.hosts()?.place(&[], std::slice::from_ref(&request), &[]).await?;
        if let Some(origin) = origin {
            request.origin = origin;
        }

        let mut request = engine.send_files(request).await?;
        // Give up the memory that was claimed when the host was chosen. The engine may wait for another caller's boot,
        // which could need that memory.
        request.claim = None;
        engine.make_ready(request).await
    }

    /// Turns the options into a request. Of the options, only the name and the links in paths are checked here.
    ///
    /// The request describes the VM in three ways. `spec` is its whole configuration, including defaults and what it
    /// inherits from a snapshot. `given` has the keys of the settings that the caller chose, so that the engine can
    /// report those that an existing VM does not match. `named` has only the caller's own values, and limits which
    /// files may be uploaded.
    pub(crate) fn request(&self) -> Result<StartRequest> {
        let name = Name::new(&self.name)?;
        let mut spec = self.apply_options(self.base_spec()?);
        // The keys of the settings that the caller chose. The spec alone cannot tell them from defaults.
        let mut given: BTreeSet<_> =
            self.options.iter().map(|(key, _)| (*key).to_owned()).collect();

        for path in &self.ca_certificates {
            spec.ca_certificates.push(read_certificates(path)?);
            given.insert("ca_certificates".to_owned());
        }

        // A kernel package or build tree also provides the modules, unless the caller has named others. Start over as
        // if the caller had passed it to `modules` too. The spec then has modules, so this recurses only once. A kernel
        // that is inherited from a snapshot is not in `given`, and keeps the modules that were saved with it.
        if let Some(kernel) = &spec.kernel.file
            && brings_guest_files(kernel)
            && spec.modules().is_none()
            && given.contains("kernel.file")
        {
            return self.clone().modules(kernel).request();
        }
        // Modules without a custom kernel are added to the modules of the image's own kernel.
        spec.kernel.extends_image = spec.kernel.file.is_none() && spec.modules().is_some();

        // A guest may have left a symlink in a writable mount, to get at another of the caller's files. Check for that
        // before any link is resolved.
        user_file::check_links(&spec)?;
        for mount in &mut spec.mounts {
            // The mount's file server is confined to a root that contains only this path, so the path must not lead
            // through `..`.
            if let Ok(canonical) = mount.host.canonicalize() {
                mount.host = canonical;
            }
        }

        // This reference came from the engine and not from the caller. It is set here and not as an option, so it stays
        // out of `caller_spec` below, and is never uploaded as a file.
        if let Some(image) = &self.engine_image {
            spec.image = image.for_request();
            given.insert("image".to_owned());
        }

        let mut fallback = self.choice.fallback;
        if env::denies_emulation()? {
            // The variants are ordered from lenient to strict, so a stricter choice is kept.
            fallback = fallback.max(Fallback::Accelerated);
        }

        // Only files that the caller named may be uploaded to a remote host. `spec` can also contain paths from a
        // snapshot, which that host controls, so apply the options once more to a spec without any paths.
        let caller_spec = self.apply_options(VmSpec { image: String::new(), ..VmSpec::default() });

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
            // These two are filled in later: the files uploaded to a remote host, and the memory claimed on the chosen
            // host.
            sent: None,
            claim: None,
            named: FromCaller::argument(caller_spec).into(),
        })
    }

    /// Returns the spec to which the options are applied, with the default policy for outbound traffic.
    fn base_spec(&self) -> Result<VmSpec> {
        let mut spec = self.base.clone();
        // A fork (a VM restored from a snapshot) keeps the policy that was saved in its snapshot.
        if matches!(self.origin, Origin::Snapshot(..)) {
            return Ok(spec);
        }

        spec.egress = if env::denies_egress()? {
            // `FLEETBOX_EGRESS` is meant to keep tests off the internet, so host ports that the caller exposes stay
            // open.
            let host_ports = self.apply_options(spec.clone()).host_ports;
            Egress::only_host_ports(&host_ports)
        } else {
            Egress::Allow
        };

        // The base can come from a snapshot even though the origin does not, if the caller has called `warm` on a
        // fork's builder. The start would then need the image and files that the snapshot names. Those paths came from
        // the snapshot's host, and a remote host is not trusted to name files.
        let VmSpec { image, fixtures, disks, kernel, .. } = &self.base;
        let has_paths_from_snapshot = image != DEFAULT_IMAGE
            || !fixtures.is_empty()
            || !disks.is_empty()
            || kernel.files().next().is_some();
        if has_paths_from_snapshot {
            self.hosts()?.require_local("start a fork without its snapshot")?;
        }
        Ok(spec)
    }
}

/// Reads a PEM file. Under sudo, it is read with the rights of the invoking user.
fn read_certificates(path: &Path) -> Result<String> {
    let read = || -> io::Result<String> {
        let mut text = String::new();
        // One byte more than the limit is enough for the start to reject a file that is too large.
        File::open(path)?.take(CA_BYTES_MAX as u64 + 1).read_to_string(&mut text)?;
        Ok(text)
    };
    user::as_invoking(read).flatten().map_err(|e| Error::io("read", path, e))
}
