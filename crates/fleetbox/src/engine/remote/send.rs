//! Owns which of a caller's files an engine gets. A local one takes the paths. A remote one gets blobs, and only of paths
//! that this process has named: one in a record may come from that host.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use super::blob::{self, BlobId};
use super::link::HostLink;
use super::ports;
use crate::base::digest::Sha256;
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::base::text::hex;
use crate::base::work;
use crate::disk::fixture;
use crate::disk::host_file::HostFile;
use crate::disk::kernel::stage::StagedKernel;
use crate::engine::handle::{Engine, EngineSite};
use crate::model::disk::{Disk, DiskSource};
use crate::model::file_name::FileWord;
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
        for port in &request.named_ports {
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
            if has_files(spec) {
                named.insert(request.name.clone(), spec.clone());
            } else if !request.given.is_empty() {
                named.remove(&request.name);
            }
            named.get(&request.name).cloned()
        };
        if let Some(named) = named {
            let (packed, staged) = pack(named.clone()).await?;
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
                sent.early = self.send_file(&path).await?;
            }
            let kernel = staged.applied_to(&named).kernel;
            for (path, file) in named.kernel.files().zip(kernel.files()) {
                sent.files.extend(self.send_file(file).await?.map(|blob| (path.to_owned(), blob)));
            }
            sent.drives.push((named.fixtures, drives));
        }
        for disk in &mut spec.disks {
            let files;
            (*disk, files) = self.send_disk(disk, spec.arch).await?;
            sent.files.extend(files.into_iter().flat_map(|it| it.files));
        }
        spec.image = self.send_image(&spec.image, spec.arch).await?;
        Ok(sent)
    }

    pub(crate) async fn send_disk(
        &self,
        disk: &Disk,
        arch: Arch,
    ) -> Result<(Disk, Option<SentFiles>)> {
        let (mut disk, mut sent) = (disk.clone(), SentFiles::default());
        if matches!(self.site, EngineSite::Local(_)) {
            return Ok((disk, None));
        }
        match &mut disk.source {
            DiskSource::File(path) => {
                HostFile::open_disk(path)?.check_unused()?;
                sent.files.extend(self.send_file(path).await?.map(|blob| (path.clone(), blob)));
            }
            DiskSource::Image(image) => *image = self.send_image(image, arch).await?,
            DiskSource::Blank { .. } | DiskSource::Invalid(_) => {}
        }
        Ok((disk, Some(sent)))
    }

    pub(crate) async fn send_file(&self, path: &Path) -> Result<Option<FileWord>> {
        let EngineSite::Remote(link) = &self.site else { return Ok(None) };
        let (file, id) = identified(path).await?;
        let sent = blob::send(link, file, &id, &self.listeners).await;
        sent.map(|()| Some(id.digest))
            .map_err(|e| e.within(format!("cannot send {} to {link}", path.display())))
    }

    /// The reference by which the engine knows the image. Names and URLs are the engine's own.
    pub(crate) async fn send_image(&self, reference: &str, arch: Arch) -> Result<String> {
        let path = Path::new(reference.trim());
        let is_path = !reference.contains("://") && (reference.contains('/') || path.is_file());
        if !is_path || matches!(self.site, EngineSite::Local(_)) {
            return Ok(reference.to_owned());
        }
        let digest = identified(path).await?.1.digest;
        if let Some(name) = self.sent_image(digest.clone(), arch).await? {
            return Ok(name);
        }
        let name = self.sent_image(self.send_file(path).await?.unwrap_or(digest), arch).await;
        let name = name.map_err(|e| e.within(format!("cannot use the image {reference}")))?;
        name.ok_or_else(|| super::stream::garbled("the host has lost a blob"))
    }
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
async fn pack(spec: VmSpec) -> Result<(HalfMade, StagedKernel)> {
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
