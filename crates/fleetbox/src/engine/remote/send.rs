//! Owns which of a caller's files an engine gets. A local one takes the paths. A remote one gets blobs, and only of paths
//! in a [`FromCaller`]: a path in a record or a spec may come from that host.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use super::blob::{self, BlobId};
use super::link::HostLink;
use super::ports;
use super::stream::garbled;
use crate::base::digest::Sha256;
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::base::text::hex;
use crate::base::work;
use crate::disk::fixture;
use crate::disk::host_file::HostFile;
use crate::disk::kernel::stage::StagedKernel;
use crate::engine::handle::{Engine, EngineSite};
use crate::model::caller::{CallerSpec, EngineImage, FromCaller};
use crate::model::disk::{Disk, DiskSource};
use crate::model::file_name::FileWord;
use crate::model::image::ImageInfo;
use crate::model::request::{Origin, SentFiles, StartRequest};
use crate::model::spec::{Arch, VmSpec};
use crate::store::optional;
use crate::store::paths::{MemberPaths, Paths};
use crate::store::whole::{HalfMade, half_made_dir, make_private_dir, write_json};

/// A smaller file is hashed each time.
const NOTED_FROM_BYTES: u64 = 16 << 20;

impl Engine {
    pub(crate) async fn send_files(&self, mut request: StartRequest) -> Result<StartRequest> {
        let EngineSite::Remote(link) = &self.site else { return Ok(request) };
        let (name, label) = (request.name.clone(), request.label.clone());
        let sent = Box::pin(self.send_all(link, &mut request)).await;
        let sent = sent.map_err(|e| e.vm(label.unwrap_or(name).as_str()))?;
        unpoisoned(&self.claim).take();
        Ok(StartRequest { sent: Some(sent), ..request })
    }

    async fn send_all(
        &self,
        link: &Arc<HostLink>,
        request: &mut StartRequest,
    ) -> Result<SentFiles> {
        let (spec, mut sent) = (&mut request.spec, SentFiles::default());
        spec.check()?;
        if !spec.mounts.is_empty() {
            self.only_here("have a live mount")?;
        }
        if request.host_routable {
            self.only_here("route to a machine")?;
        }
        for port in &request.named.host_ports {
            ports::lend(link, *port).await?;
        }
        sent.ports = unpoisoned(&link.ports).lent.clone().into_iter().collect();
        if matches!(request.origin, Origin::Snapshot(..)) {
            return Ok(sent);
        }
        let has_files =
            |spec: &VmSpec| !spec.fixtures.is_empty() || spec.kernel.files().next().is_some();
        let named = {
            let mut named = unpoisoned(&link.named);
            if has_files(&request.named) {
                named.insert(request.name.clone(), request.named.clone());
            } else if !request.given.is_empty() {
                named.remove(&request.name);
            }
            named.get(&request.name).cloned()
        };
        if let Some(named) = named {
            let (packed, staged) = pack(named.clone()).await?;
            if let Some(warning) = &staged.warning {
                self.listeners.of(0).note(warning.clone());
            }
            let mut drives = Vec::new();
            for place in 0..named.fixtures.len() {
                let file = File::open(MemberPaths::at(packed.path().to_owned()).fixture(place))?;
                let id = blob::identify(&file).await?;
                blob::send(link, file, &id, &self.listeners).await?;
                drives.push(id.digest);
            }
            if staged.early.is_some() {
                let path = packed.path().join("early.json");
                write_json(&path, &staged.early)?;
                sent.early = self.upload(&path).await?;
            }
            let kernel = staged.applied_to(&named).kernel;
            for (path, file) in named.kernel.files().zip(kernel.files()) {
                sent.files.extend(self.upload(file).await?.map(|blob| (path.to_owned(), blob)));
            }
            sent.drives.push((named.fixtures.clone(), drives));
        }
        spec.disks.clear();
        for disk in &request.named.disks {
            let (disk, files) = self.upload_disk(disk, spec.arch).await?;
            spec.disks.push(disk);
            sent.files.extend(files.into_iter().flat_map(|it| it.files));
        }
        let image = request.named.part(|named| named.image.as_str());
        if !image.is_empty() {
            spec.image = self.send_image(image, spec.arch).await?.for_request();
        }
        Ok(sent)
    }

    pub(crate) async fn send_disk(
        &self,
        disk: FromCaller<&Disk>,
        arch: Arch,
    ) -> Result<(Disk, Option<SentFiles>)> {
        self.upload_disk(&disk, arch).await
    }

    pub(crate) async fn send_file(&self, path: FromCaller<&Path>) -> Result<Option<FileWord>> {
        self.upload(&path).await
    }

    /// The reference by which the engine knows the image. Names and URLs are the engine's own.
    pub(crate) async fn send_image(
        &self,
        reference: FromCaller<&str>,
        arch: Arch,
    ) -> Result<EngineImage> {
        self.upload_image(&reference, arch).await.map(EngineImage::new)
    }

    /// Refuses a remote host's image whose reference would be read as a local path, unless it is the `asked` one. Programs pass
    /// that reference on to `VmBuilder::image`.
    pub(crate) fn checked_image(&self, image: ImageInfo, asked: &str) -> Result<ImageInfo> {
        let is_remote = matches!(self.site, EngineSite::Remote(_));
        if is_remote && image.reference != asked && is_path(&image.reference) {
            return Err(garbled(format!(
                "the host calls an image {}, which is a path",
                image.reference
            )));
        }
        Ok(image)
    }

    async fn upload_disk(&self, disk: &Disk, arch: Arch) -> Result<(Disk, Option<SentFiles>)> {
        let (mut disk, mut sent) = (disk.clone(), SentFiles::default());
        if matches!(self.site, EngineSite::Local(_)) {
            return Ok((disk, None));
        }
        match &mut disk.source {
            DiskSource::File(path) => {
                HostFile::open_disk(path)?.check_unused()?;
                sent.files.extend(self.upload(path).await?.map(|blob| (path.clone(), blob)));
            }
            DiskSource::Image(image) => *image = self.upload_image(image, arch).await?,
            DiskSource::Blank { .. } | DiskSource::Invalid(_) => {}
        }
        Ok((disk, Some(sent)))
    }

    async fn upload(&self, path: &Path) -> Result<Option<FileWord>> {
        let EngineSite::Remote(link) = &self.site else { return Ok(None) };
        let (file, id) = identified(path).await?;
        let sent = blob::send(link, file, &id, &self.listeners).await;
        sent.map(|()| Some(id.digest))
            .map_err(|e| e.within(format!("cannot send {} to {link}", path.display())))
    }

    async fn upload_image(&self, reference: &str, arch: Arch) -> Result<String> {
        if !is_path(reference) || matches!(self.site, EngineSite::Local(_)) {
            return Ok(reference.to_owned());
        }
        let path = Path::new(reference.trim());
        let mut digest = identified(path).await?.1.digest;
        if self.sent_image(digest.clone(), arch).await?.is_none() {
            digest = self.upload(path).await?.unwrap_or(digest);
            let imported = self.sent_image(digest.clone(), arch).await;
            let imported =
                imported.map_err(|e| e.within(format!("cannot use the image {reference}")))?;
            imported.ok_or_else(|| garbled("the host has lost a blob"))?;
        }
        // The host answers with a name too, but the digest already determines it.
        Ok(blob::image_alias(&digest))
    }
}

fn is_path(reference: &str) -> bool {
    !reference.contains("://") && (reference.contains('/') || Path::new(reference.trim()).is_file())
}

/// The caller's own state root, with a directory for its notes and drives.
fn own_root() -> Result<Paths> {
    let paths = Paths::from_env()?.open()?;
    paths.prepare_root()?;
    make_private_dir(&paths.blobs()).map(|()| paths)
}

/// Opens a file. The digest of a large one is noted, for the next process.
async fn identified(path: &Path) -> Result<(File, BlobId)> {
    let HostFile { file, size_bytes, stamp, .. } = HostFile::open(path)?;
    if size_bytes < NOTED_FROM_BYTES {
        return blob::identify(&file).await.map(|id| (file, id));
    }
    let (paths, key) = (own_root()?, Sha256::digest(format!("{} {stamp}", path.display())));
    let note = paths.blobs().join(hex(&key)).with_extension("json");
    if let Some(id) = optional::read_json(&note) {
        return Ok((file, id));
    }
    let id = blob::identify(&file).await?;
    write_json(&note, &id).map(|()| (file, id))
}

/// Checks the kernel and its modules, and packs the fixtures.
async fn pack(spec: Arc<CallerSpec>) -> Result<(HalfMade, StagedKernel)> {
    work::run("pack fixtures", move |cancel| {
        let paths = own_root()?;
        let dir = half_made_dir(&paths.blobs())?;
        let member = MemberPaths::at(dir.path().to_owned());
        spec.fixtures.iter().try_for_each(|it| fixture::check_host(it, paths.root()))?;
        let staged = StagedKernel::of(&paths, &spec, cancel)?;
        let spec = staged.applied_to(&spec);
        for place in 0..spec.fixtures.len() {
            fixture::pack(&spec.fixtures, place, &member.fixture(place), cancel)?;
        }
        Ok((dir, staged))
    })
    .await
}
