//! Owns building a derived image: which of its layers exist, the VM that makes the others, and saving each layer.
//! It must not know how anything is done in the guest.

use std::path::Path;
use std::time::SystemTime;

use sha2::{Digest, Sha256};

use super::{DeriveStep, Image, guest, key};
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::base::text::hex;
use crate::base::{timeouts, work};
use crate::control::client::Client;
use crate::control::message::MemberAction;
use crate::disk::image::CachedImage;
use crate::disk::kernel;
use crate::engine::choose::select::{self, WantedBackend};
use crate::engine::images;
use crate::engine::images::layer::{self, Layer};
use crate::engine::prepare::{disk, layers};
use crate::engine::snapshot;
use crate::model::image::ImageInfo;
use crate::model::spec::DEFAULT_DISK_GIB;
use crate::store::lock::{self, Lock};
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::sys::random;

pub(super) async fn build(image: Image) -> Result<ImageInfo> {
    let paths = Paths::from_env()?;
    image.check(&paths)?;
    make_private_dir(paths.root())?;
    let plan = BuildPlan::of(&paths, image).await?;
    let (at, locks) = plan.claim().await?;
    (0..at).for_each(|at| plan.tell(at, true));
    if at < plan.steps.len() {
        plan.make(at).await?;
    }
    drop(locks);
    let removed = || {
        let message = format!("the layers of the image {} were removed meanwhile", plan.label);
        Error::new(ErrorKind::Conflict, message).hint("build it again")
    };
    let last = plan.steps.last().ok_or_else(removed)?;
    // The lock keeps others from removing the layer until it has its name and the cache is within its budget.
    let _kept = lock::lock(&layer::lock_path(&paths, &last.key), || ()).await?;
    let layer = Layer::find(&paths, &last.key).ok_or_else(removed)?;
    layer::touch_key(&paths, &layer.key)?;
    if let Some(name) = &plan.image.name {
        layer::set_name(&paths, name, &layer)?;
    }
    snapshot::keep_within_budget(&paths, &layer::dir(&paths, &layer.key))?;
    plan.progress.send(Progress::Ready);
    let reference = plan.image.name.clone().unwrap_or_else(|| layer.reference());
    Ok(layer.describe(&paths, &reference))
}

/// The steps to build, and the image below them.
struct BuildPlan<'a> {
    paths: &'a Paths,
    image: Image,
    label: String,
    /// The image that the first step runs on.
    base: CachedImage,
    disk_gib: u32,
    steps: Vec<KeyedStep>,
    progress: ProgressSink,
}

struct KeyedStep {
    step: DeriveStep,
    /// The key of the step before, or that of the image below the first one.
    parent: String,
    key: String,
}

/// A VM that runs the steps, and the facts that all its layers share.
struct Builder {
    vm: Vm,
    /// The state of /boot before the first step.
    boot: String,
    /// The digest of the image that the VM was made from.
    started_on: String,
}

impl<'a> BuildPlan<'a> {
    async fn of(paths: &'a Paths, image: Image) -> Result<Self> {
        let base = base(paths, &image).await.map_err(|e| image.at_step(0, e))?;
        let disk_gib = disk_gib(&image, &base)?;
        let (root, described) = (key::root(&base.digest, image.spec.arch, disk_gib), image.clone());
        let steps = work::run("read what an image copies", move |cancel| {
            let mut parent = root;
            let keyed = described.steps.iter().cloned().zip(1..).map(|(step, number)| {
                cancel.check()?;
                let key = key::of_step(&parent, &step).map_err(|e| described.at_step(number, e))?;
                Ok(KeyedStep { step, parent: std::mem::replace(&mut parent, key.clone()), key })
            });
            keyed.collect()
        })
        .await?;
        let (label, progress) = (image.label(), image.progress.clone());
        Ok(Self { paths, image, label, base, disk_gib, steps, progress })
    }

    /// The index of the step after the last one whose layer exists.
    fn first_missing(&self) -> usize {
        let is_there = |step: &KeyedStep| Layer::find(self.paths, &step.key).is_some();
        self.steps.iter().rposition(is_there).map_or(0, |at| at + 1)
    }

    /// Locks all layers that are missing. Every process that makes the same layers locks them in the same order.
    /// Returns the index of the first missing one.
    async fn claim(&self) -> Result<(usize, Vec<Lock>)> {
        let mut told = false;
        loop {
            let first = self.first_missing();
            let mut locks = Vec::new();
            for step in &self.steps[first..] {
                // A layer whose record cannot be read is not replaced.
                Layer::read(&layer::dir(self.paths, &step.key))?;
                let waiting = || {
                    if !std::mem::replace(&mut told, true) {
                        self.progress.note("waiting for another process that builds the same");
                    }
                };
                locks.push(lock::lock(&layer::lock_path(self.paths, &step.key), waiting).await?);
            }
            if self.first_missing() == first {
                return Ok((first, locks));
            }
        }
    }

    fn tell(&self, at: usize, cached: bool) {
        self.progress.send(Progress::Step {
            number: at + 1,
            total: self.steps.len(),
            text: self.steps[at].step.to_string(),
            cached,
        });
    }

    /// Makes the layers of the step `first` and of all steps after it.
    async fn make(&self, first: usize) -> Result<()> {
        layer::remove_half_made(self.paths)?;
        let mut builder = self.start(first).await?;
        let mut parent = first.checked_sub(1).map(|at| self.steps[at].key.clone());
        for at in first..self.steps.len() {
            self.tell(at, false);
            if let Err(e) = self.run(&builder.vm, at).await {
                builder.vm.destroy().await?;
                return Err(self.failed(at, e));
            }
            let taken = self.take(&mut builder, at, parent).await;
            parent = Some(taken.map_err(|e| self.failed(at, e))?.key);
        }
        builder.vm.destroy().await
    }

    async fn start(&self, first: usize) -> Result<Builder> {
        let (reference, digest) = match first.checked_sub(1) {
            None => (self.image.spec.image.clone(), self.base.digest.clone()),
            Some(at) => {
                let key = &self.steps[at].key;
                let layer = Layer::find(self.paths, key).ok_or_else(|| self.changed("a layer"))?;
                (format!("{}{key}", layer::PREFIX), layer.digest)
            }
        };
        let name = format!("build-{}x", random::hex::<4>()?);
        // A golden machine of the base image is useful to other starts; a golden machine of an intermediate layer
        // hardly ever is.
        let vm = self.builder(&name).image(reference).warm(first == 0).start().await?;
        if vm.record().image_digest != digest {
            return Err(self.changed("the base image"));
        }
        guest::settle(&vm).await?;
        Ok(Builder { boot: guest::boot_files(&vm).await?, started_on: digest, vm })
    }

    fn builder(&self, name: &str) -> VmBuilder {
        let spec = &self.image.spec;
        let outer = self.progress.clone();
        let mut builder = Vm::builder(name)
            .arch(spec.arch)
            .cpus(spec.cpus)
            .memory_mib(spec.memory_mib)
            .disk_gib(self.disk_gib)
            .ephemeral(true)
            .on_progress(move |event| {
                // The VM is ready, but the build goes on.
                if !matches!(event, Progress::Ready) {
                    outer.send(event);
                }
            });
        if let Some(backend) = self.image.backend {
            builder = builder.backend(backend);
        }
        self.image.egress.clone().into_iter().fold(builder, VmBuilder::egress)
    }

    async fn run(&self, vm: &Vm, at: usize) -> Result<()> {
        match &self.steps[at].step {
            DeriveStep::Run { line, env, exports } => {
                guest::run(vm, &format!("{exports}{line}"), env, &self.progress).await
            }
            DeriveStep::Copy { host, guest } => {
                guest::copy(vm, host, guest).await?;
                self.check_unchanged(at).await
            }
        }
    }

    /// Checks that the copied files are those that the key was computed from.
    async fn check_unchanged(&self, at: usize) -> Result<()> {
        let (step, parent) = (self.steps[at].step.clone(), self.steps[at].parent.clone());
        let now = work::run("read what an image copies", move |_| key::of_step(&parent, &step));
        if now.await? == self.steps[at].key {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, "the files to copy changed while they were read")
            .hint("build it again while nothing writes to them"))
    }

    /// Saves the layer of the step that just ran.
    async fn take(
        &self,
        builder: &mut Builder,
        at: usize,
        parent: Option<String>,
    ) -> Result<Layer> {
        let key = &self.steps[at].key;
        let vm = &builder.vm;
        let is_same = guest::boot_files(vm).await? == builder.boot;
        guest::forget(vm).await?;
        let dir = layer::half_made(self.paths, key)?;
        let top = layers::new_name()?;
        let member = vm.cluster_paths().member(&vm.record().name);
        let below: Vec<_> = vm.record().layers.iter().map(|layer| member.layer(layer)).collect();
        layer::link(&below, &dir)?;
        if vm.backend().capabilities().holds_back_writes {
            let is_last = at + 1 == self.steps.len();
            if let Some(again) = self.copy_stopped(vm, &dir.join(&top), is_last).await? {
                builder.vm = again;
            }
        } else {
            copy_running(vm, &dir.join(&top)).await?;
            guest::remember(vm).await?;
        }
        let record = builder.vm.record();
        let chain = std::iter::once(top.clone()).chain(record.layers.clone()).collect();
        let layer = Layer {
            format: layer::FORMAT.newest,
            digest: hex(&Sha256::digest(format!("{key} {top}"))),
            key: key.clone(),
            parent,
            from: self.image.spec.image.clone(),
            step: self.steps[at].step.to_string(),
            arch: self.image.spec.arch,
            disk_gib: record.spec.disk_gib,
            image_path: record.image_path.clone(),
            image_stamp: record.image_stamp.clone(),
            layers: layers::shorten(self.paths.root(), &record.image_path, &dir, chain).await?,
            created_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        };
        layer.write(self.paths)?;
        self.take_kernel(&layer, &dir, is_same.then_some(builder.started_on.as_str())).await?;
        layer.commit(self.paths)?;
        Ok(layer)
    }

    /// Gives the layer the kernel of the image with the digest `of`, or extracts the layer's own kernel.
    async fn take_kernel(&self, layer: &Layer, dir: &Path, of: Option<&str>) -> Result<()> {
        if let Some(of) = of {
            kernel::share(self.paths, of, &layer.digest)?;
        }
        let image = layer.image_in(dir, &self.label);
        kernel::extract(self.paths, &image, &self.progress).await.map(drop)
    }

    /// Stops a machine whose disk cannot be copied while the machine runs, and copies the disk. Returns the machine,
    /// started again, unless the step was the last.
    async fn copy_stopped(&self, vm: &Vm, target: &Path, is_last: bool) -> Result<Option<Vm>> {
        let _holder = Client::new(vm.cluster_paths().socket()).hold(None).await?;
        vm.stop_within(timeouts::DERIVE_STOP_GRACE).await?;
        let from = vm.cluster_paths().member(&vm.record().name).disk();
        let to = target.to_owned();
        work::run("copy a disk", move |_| crate::disk::sparse::copy(&from, &to)).await?;
        if is_last {
            return Ok(None);
        }
        let again = self.builder(vm.name()).image(vm.record().spec.image.clone()).start().await?;
        guest::settle(&again).await?;
        Ok(Some(again))
    }

    fn changed(&self, what: &str) -> Error {
        Error::new(
            ErrorKind::Conflict,
            format!("{what} of the image {} changed while the image was built", self.label),
        )
        .hint("build it again")
    }

    /// The error, with the step at which it happened.
    fn failed(&self, at: usize, error: Error) -> Error {
        let (number, total, step) = (at + 1, self.steps.len(), &self.steps[at].step);
        let what =
            format!("step {number} of {total} of the image {}, `{step}`, failed", self.label);
        self.image.at_step(number, error.within(what))
    }
}

/// Copies the disk of a machine that keeps running.
async fn copy_running(vm: &Vm, target: &Path) -> Result<()> {
    let record = vm.record();
    disk::create_for(record, target)?;
    let copy = MemberAction::CopyDisk { target: target.to_owned() };
    Client::new(vm.cluster_paths().socket()).act(&record.name, copy).await
}

/// The image that the steps start from.
async fn base(paths: &Paths, image: &Image) -> Result<CachedImage> {
    let backend =
        select::named(WantedBackend { recorded: None, asked: image.backend, network: None })?;
    images::resolve_for(backend, paths, &image.spec.image, image.spec.arch, &image.progress).await
}

/// The disk size of the building VM. A derived base image sets its own size, because its file systems fill the disk;
/// otherwise the size is a VM's default, or larger if the image needs it.
fn disk_gib(image: &Image, base: &CachedImage) -> Result<u32> {
    let needed_gib = u32::try_from(base.size_bytes.div_ceil(1 << 30)).unwrap_or(u32::MAX);
    let usual_gib =
        if base.layers.is_empty() { DEFAULT_DISK_GIB.max(needed_gib) } else { needed_gib };
    let disk_gib = image.disk_gib.unwrap_or(usual_gib);
    if disk_gib >= needed_gib {
        return Ok(disk_gib);
    }
    let from = &image.spec.image;
    let what =
        format!("a disk of {disk_gib} GiB is too small for {from}, which needs {needed_gib}");
    Err(Error::new(ErrorKind::InvalidSpec, what).hint(format!("give it {needed_gib} GiB or more")))
}
