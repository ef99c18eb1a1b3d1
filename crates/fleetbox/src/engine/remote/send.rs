//! Uploads the local files that a request names to a remote engine, which stores each as a *blob* named after its
//! digest.
//!
//! The host is not trusted, and must not be able to choose which files it receives. A path in a VM's record or in
//! `request.spec` may have come from the host. So every path that reaches `upload` must be one that the user passed to
//! the public API, such as those in `request.named`. Other modules mark such values with the type `FromCaller`.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use super::blob::{self, BlobId};
use super::{RemoteEngine, caller, only_local, ports};
use crate::base::codec::garbled;
use crate::base::digest::Sha256;
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::base::text::hex;
use crate::base::work;
use crate::disk::fixture;
use crate::disk::host_file::HostFile;
use crate::disk::kernel::stage::StagedKernel;
use crate::engine::handle::Engine;
use crate::model::caller::CallerSpec;
use crate::model::disk::{Disk, DiskSource};
use crate::model::file_name::SafeFileName;
use crate::model::request::{Origin, SentFiles, StartRequest};
use crate::model::spec::{Arch, VmSpec};
use crate::store::paths::MemberPaths;
use crate::store::whole::{StagingDir, create_staging_dir, write_json};
use crate::store::{lock, optional};

/// The digest of a file of at least this size is cached. A smaller file is hashed each time.
const CACHED_DIGEST_BYTES_MIN: u64 = 16 << 20;

impl RemoteEngine {
    /// Uploads the files that a VM needs in order to start, and returns the request that tells the engine where they
    /// are.
    pub(in crate::engine) async fn send_files(
        &self,
        mut request: StartRequest,
    ) -> Result<StartRequest> {
        let sent = Box::pin(self.send_all(&mut request)).await;
        let label = request.label.as_ref().unwrap_or(&request.name);
        let sent = sent.map_err(|e| e.vm(label.as_str()))?;
        // If a host pool has reserved memory on this host, the first start takes that reservation over.
        let claim = unpoisoned(&self.claim).take();
        Ok(StartRequest { sent: Some(sent), claim, ..request })
    }

    /// Forwards the local ports that guests may reach, and uploads the fixtures (directories that are copied into the
    /// guest), kernel, disks and image. The spec's image names are replaced by their names on the host.
    ///
    /// The request describes the VM in three ways:
    ///
    /// - `spec` is the complete configuration, which the engine uses. It may contain values from the host.
    /// - `named` contains only the options that the caller supplied. All ports and paths are taken from there.
    /// - `given` lists the names of the options that were set explicitly. It is empty for a plain restart.
    async fn send_all(&self, request: &mut StartRequest) -> Result<SentFiles> {
        let link = &self.link;
        let spec = &mut request.spec;
        let mut sent = SentFiles::default();
        spec.check()?;
        if let Some(pod) = link.route.pod() {
            pod.check_same_build()?;
        }
        if !spec.mounts.is_empty() {
            return Err(only_local("use a live mount", link));
        }
        if request.host_routable {
            return Err(only_local("route to a VM", link));
        }

        for port in &request.named.host_ports {
            ports::lend(link, *port).await?;
        }
        sent.ports = unpoisoned(&link.ports).lent.clone().into_iter().collect();
        // A VM that is restored from a snapshot gets its files from there.
        if matches!(request.origin, Origin::Snapshot(..)) {
            return Ok(sent);
        }

        // Every boot reloads the fixtures and the kernel, but a plain restart names no files, and the VM's record
        // cannot be trusted. So `caller_specs` remembers each VM's latest `request.named` that had files, and the local
        // `named` is that entry. A new process remembers nothing, and uploads nothing: the VM then keeps its current
        // copies, and the engine tells the user so.
        let has_files =
            |spec: &VmSpec| !spec.fixtures.is_empty() || spec.kernel.files().next().is_some();
        let named = {
            let mut named = unpoisoned(&link.caller_specs);
            if has_files(&request.named) {
                named.insert(request.name.clone(), request.named.clone());
            } else if !request.given.is_empty() {
                // The caller has set options, but no files, so the remembered ones no longer apply.
                named.remove(&request.name);
            }
            named.get(&request.name).cloned()
        };

        if let Some(named) = named {
            let (packed, staged) = pack(named.clone()).await?;
            if let Some(warning) = &staged.warning {
                // Listener 0 receives the progress of the first or only VM.
                self.listeners.of(0).note(warning.clone());
            }

            let mut drives = Vec::new();
            for index in 0..named.fixtures.len() {
                let file = File::open(MemberPaths::at(packed.path().to_owned()).fixture(index))?;
                let id = blob::identify(&file).await?;
                blob::send(link, file, &id, &self.listeners).await?;
                drives.push(id.digest);
            }

            // `staged` is the caller's kernel, located and unpacked. `early` lists the modules for the initramfs, and
            // `added` the modules that the caller adds to the kernel's own. `code` identifies the builds of the kernel
            // and its modules, so that the health check can verify that the guest runs those.
            if staged.early.is_some() {
                let path = packed.path().join("early.json");
                write_json(&path, &staged.early)?;
                sent.early = Some(self.upload(&path).await?);
            }
            if let Some(code) = &staged.code {
                let path = packed.path().join("code.json");
                write_json(&path, code)?;
                sent.code = Some(self.upload(&path).await?);
            }
            for (file, path) in &staged.added {
                sent.modules.insert(file.clone(), self.upload(path).await?);
            }
            // Each staged file is listed under the path that the caller named.
            let kernel = staged.applied_to(&named).kernel;
            for (path, file) in named.kernel.files().zip(kernel.files()) {
                sent.files.insert(path.to_owned(), self.upload(file).await?);
            }
            sent.drives.push((named.fixtures.clone(), drives));
        }

        // Unlike fixtures, the image and the disks' sources are only read when the VM is created, so they need not be
        // remembered. The disks are taken from `named` so that no path from the host is opened.
        spec.disks.clone_from(&request.named.disks);
        for disk in &mut spec.disks {
            self.upload_disk(disk, spec.arch, &mut sent).await?;
        }
        if !request.named.image.is_empty() {
            spec.image = self.upload_image(&request.named.image, spec.arch).await?;
        }
        Ok(sent)
    }

    /// Uploads the source of an extra disk. A file is listed in `sent`, and an image is replaced by its name on the
    /// host.
    pub(in crate::engine) async fn upload_disk(
        &self,
        disk: &mut Disk,
        arch: Arch,
        sent: &mut SentFiles,
    ) -> Result<()> {
        match &mut disk.source {
            DiskSource::File(path) => {
                HostFile::open_disk(path)?.check_unused()?;
                sent.files.insert(path.clone(), self.upload(path).await?);
            }
            DiskSource::Image(image) => *image = self.upload_image(image, arch).await?,
            DiskSource::Blank { .. } | DiskSource::Invalid(_) => {}
        }
        Ok(())
    }

    /// Uploads one file, and returns its digest.
    pub(in crate::engine) async fn upload(&self, path: &Path) -> Result<SafeFileName> {
        let link = &self.link;
        let (file, id) = open_and_identify(path).await?;
        let sent = blob::send(link, file, &id, &self.listeners).await;
        sent.map(|()| id.digest)
            .map_err(|e| e.within(format!("cannot send {} to {link}", path.display())))
    }

    /// The image's name on the host. A local file is uploaded and imported, unless the host has already imported it.
    pub(in crate::engine) async fn upload_image(
        &self,
        reference: &str,
        arch: Arch,
    ) -> Result<String> {
        if !is_path(reference) {
            return Ok(reference.to_owned());
        }
        let path = Path::new(reference.trim());
        let mut digest = open_and_identify(path).await?.1.digest;
        let engine = Engine::Remote(self.clone());
        if engine.sent_image(digest.clone(), arch).await?.is_none() {
            digest = self.upload(path).await?;
            let imported = engine.sent_image(digest.clone(), arch).await;
            let imported =
                imported.map_err(|e| e.within(format!("cannot use the image {reference}")))?;
            imported.ok_or_else(|| garbled("the host has lost a blob"))?;
        }
        // The host answers with a name too, but the digest already determines it.
        Ok(blob::image_alias(&digest))
    }
}

/// Whether an image reference names a file of the caller.
pub(in crate::engine) fn is_path(reference: &str) -> bool {
    !reference.contains("://") && (reference.contains('/') || Path::new(reference.trim()).is_file())
}

/// Opens and hashes a file. The digest of a large file is cached in the caller's state directory, for later processes.
pub(super) async fn open_and_identify(path: &Path) -> Result<(File, BlobId)> {
    let HostFile { file, size_bytes, stamp, .. } = HostFile::open(path)?;
    if size_bytes < CACHED_DIGEST_BYTES_MIN {
        return blob::identify(&file).await.map(|id| (file, id));
    }
    let paths = caller::own_paths()?;
    let key = Sha256::digest(format!("{} {stamp}", path.display()));
    // `note` is the cache file. `stamp` changes when the file does, so an outdated digest is never found.
    let note = paths.blobs().join(hex(&key)).with_extension("json");
    if let Some(id) = optional::read_json(&note) {
        return Ok((file, id));
    }
    // Callers that start together take turns, so that only the first hashes the file and the others find its result.
    let _turn =
        lock::lock(&caller::shared_file("hashing", &path.to_string_lossy())?, || ()).await?;
    if let Some(id) = optional::read_json(&note) {
        return Ok((file, id));
    }
    let id = blob::identify(&file).await?;
    write_json(&note, &id).map(|()| (file, id))
}

/// Checks the kernel and its modules, and packs the fixtures.
async fn pack(spec: Arc<CallerSpec>) -> Result<(StagingDir, StagedKernel)> {
    work::run("pack fixtures", move |cancel| {
        let paths = caller::own_paths()?;
        let dir = create_staging_dir(&paths.blobs())?;
        let member = MemberPaths::at(dir.path().to_owned());
        spec.fixtures.iter().try_for_each(|entry| fixture::check_host(entry, paths.root()))?;
        let staged = StagedKernel::of(&paths, &spec, cancel)?;
        let spec = staged.applied_to(&spec);
        for index in 0..spec.fixtures.len() {
            fixture::pack(&spec.fixtures, index, &member.fixture(index), cancel)?;
        }
        Ok((dir, staged))
    })
    .await
}
