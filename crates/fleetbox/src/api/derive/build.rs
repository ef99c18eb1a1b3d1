//! Builds a derived image: runs the recipe's steps in a temporary *build VM*, and has the engine (which manages a
//! host's images and VMs) save the disk after each step as a *layer*.
//!
//! Each layer is cached under a key that covers its step and all earlier ones. The build starts its VM from the last
//! layer that is in the cache, and runs all remaining steps in that one VM. `guest` does the work inside it.
//!
//! Every new layer is based on the disk from which that VM started, not on the previous step's layer. That costs space,
//! but the chain of backing files then grows by one for each build instead of each step, and cloud-hypervisor opens at
//! most ten files in a chain.

use std::time::Duration;

use super::{DeriveStep, ImageRecipe, guest, key};
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::base::work;
use crate::engine::answer::{BaseImage, Leased};
use crate::engine::{Engine, HostPool};
use crate::model::caller::{EngineImage, FromCaller};
use crate::model::file_name::SafeFileName;
use crate::model::image::{ImageInfo, PREFIX};
use crate::model::request::LayerPlan;
use crate::model::spec::DEFAULT_DISK_GIB;
use crate::sys::random;

/// How long the build VM may take to shut down, on a backend that cannot save a layer while the VM runs.
const STOP_GRACE: Duration = Duration::from_mins(2);
const BYTES_PER_GIB: u64 = 1 << 30;

/// Builds the image on each of the recipe's hosts, since every host has its own cache of layers.
pub(super) async fn build(image: ImageRecipe) -> Result<ImageInfo> {
    let hosts = match &image.hosts {
        Some(hosts) => hosts.clone(),
        None => HostPool::from_env()?,
    };
    let hosts = hosts.with_progress(image.progress.clone());
    let info =
        hosts.make_image(image.name.as_deref(), |engine| build_on(engine, image.clone())).await?;
    image.progress.send(Progress::Ready);
    Ok(info)
}

async fn build_on(engine: Engine, image: ImageRecipe) -> Result<ImageInfo> {
    if let Some(name) = &image.name {
        engine.check_image_name(name.clone()).await?;
    }
    image.validate()?;
    let plan = BuildPlan::new(&engine, image).await?;

    // This locks the layers that are missing. Another process that builds the same steps waits, and then finds them.
    let keys: Vec<_> = plan.steps.iter().map(|step| SafeFileName(step.key.clone())).collect();
    let claimed = engine.claim_layers(keys.clone()).await?;
    let last_cached = match claimed.value {
        // The engine may be remote, so its index is checked before it is used.
        Some((index, digest)) if index < keys.len() => Some(CachedLayer { index, digest }),
        _ => None,
    };

    let cached_count = last_cached.as_ref().map_or(0, |layer| layer.index + 1);
    for index in 0..cached_count {
        plan.report_step(index, true);
    }
    if cached_count < keys.len() {
        let build_vm = plan.start_vm(last_cached).await?;
        plan.build_layers(build_vm, cached_count).await?;
    }
    drop(claimed.lease);

    // The last layer is the image. It can be missing if it was removed from the cache in the meantime.
    let last_key = keys[keys.len() - 1].clone();
    let info = engine.finish_image(last_key, plan.image.name.clone()).await?;
    let info = info.ok_or_else(|| plan.changed_error("a layer"))?;
    engine.checked_image(info, plan.image.name.as_deref().unwrap_or_default())
}

/// A recipe whose base image has been resolved, and whose steps have their cache keys.
struct BuildPlan<'a> {
    engine: &'a Engine,
    image: ImageRecipe,
    /// The image's name in messages.
    label: String,
    /// The image that the first step runs on.
    base: Leased<BaseImage>,
    base_reference: EngineImage,
    disk_gib: u32,
    steps: Vec<KeyedStep>,
    progress: ProgressSink,
}

struct KeyedStep {
    step: DeriveStep,
    /// The previous step's key or, for the first step, the base image's key.
    parent: String,
    key: String,
}

/// A layer that is in the cache already.
struct CachedLayer {
    /// The index of its step.
    index: usize,
    /// The digest of its content. Unlike the key, this is new each time the layer is built.
    digest: String,
}

/// The VM that runs the steps, and the state in which it started.
struct BuildVm {
    vm: Vm,
    /// The checksum of /boot before the VM ran its first step.
    boot_checksum: String,
    /// The digest of the base image or layer that the VM started from.
    image_digest: String,
}

impl<'a> BuildPlan<'a> {
    async fn new(engine: &'a Engine, image: ImageRecipe) -> Result<Self> {
        let base_name = FromCaller::argument(image.spec.image.as_str());
        let base_reference = engine.send_image(base_name, image.spec.arch).await?;
        let base = engine.base_image(base_reference.for_request(), image.spec.arch, image.backend);
        let base = base.await.map_err(|e| image.locate_error(0, e))?;
        let disk_gib = disk_gib(&image, &base.value)?;

        // The key of a copy step covers the content of its files. Reading them blocks, so it gets a thread of its own.
        let root_key = key::root_key(&base.value.digest, image.spec.arch, disk_gib);
        let recipe = image.clone();
        let steps = work::run("read the files to copy into the image", move |cancel| {
            let mut steps = Vec::new();
            let mut parent = root_key;
            for (step, number) in recipe.steps.iter().zip(1..) {
                cancel.check()?;
                let key =
                    key::step_key(&parent, step).map_err(|e| recipe.locate_error(number, e))?;
                steps.push(KeyedStep { step: step.clone(), parent, key: key.clone() });
                parent = key;
            }
            Ok(steps)
        })
        .await?;

        let label = image.label();
        let progress = image.progress.clone();
        Ok(Self { engine, image, label, base, base_reference, disk_gib, steps, progress })
    }

    fn report_step(&self, index: usize, cached: bool) {
        self.progress.send(Progress::Step {
            number: index + 1,
            total: self.steps.len(),
            text: self.steps[index].step.to_string(),
            cached,
        });
    }

    /// Starts the build VM from the last cached layer or, if there is none, from the base image.
    async fn start_vm(&self, last_cached: Option<CachedLayer>) -> Result<BuildVm> {
        let reference = match &last_cached {
            Some(layer) => EngineImage::new(format!("{PREFIX}{}", self.steps[layer.index].key)),
            None => self.base_reference.clone(),
        };
        // A warm start saves the booted VM as a golden snapshot, which later starts restore instead of booting. That
        // pays off for the base image, but hardly ever for an intermediate layer.
        let is_warm = last_cached.is_none();
        let image_digest = match last_cached {
            Some(layer) => layer.digest,
            None => self.base.value.digest.clone(),
        };

        let name = format!("build-{}x", random::hex::<4>()?);
        let vm = self.vm_builder(&name).engine_image(reference).warm(is_warm).start().await?;
        // The start resolves the reference again. If it has found other content, the keys would be wrong.
        if vm.record().image_digest != image_digest {
            return Err(self.changed_error("the base image"));
        }

        guest::wait_for_boot(&vm).await?;
        let boot_checksum = guest::boot_checksum(&vm).await?;
        Ok(BuildVm { vm, boot_checksum, image_digest })
    }

    /// The options of the build VM, except for its image.
    fn vm_builder(&self, name: &str) -> VmBuilder {
        let spec = &self.image.spec;
        let progress = self.progress.clone();
        let mut builder = Vm::builder(name)
            .on(self.engine)
            .arch(spec.arch)
            .cpus(spec.cpus)
            .memory_mib(spec.memory_mib)
            .disk_gib(self.disk_gib)
            .ephemeral(true)
            .on_progress(move |event| {
                // The caller would take the VM's `Ready` for the end of the whole build.
                if !matches!(event, Progress::Ready) {
                    progress.send(event);
                }
            });
        if let Some(backend) = self.image.backend {
            builder = builder.backend(backend);
        }
        if let Some(egress) = &self.image.egress {
            builder = builder.egress(egress.clone());
        }
        builder
    }

    /// Runs the steps from `first_index` on, saves a layer after each, and destroys the VM. The VM is ephemeral, so it
    /// is also deleted if an error only drops its handle.
    async fn build_layers(&self, mut build_vm: BuildVm, first_index: usize) -> Result<()> {
        for index in first_index..self.steps.len() {
            self.report_step(index, false);
            if let Err(e) = self.run_step(&build_vm.vm, index).await {
                build_vm.vm.destroy().await?;
                return Err(self.step_error(index, e));
            }
            self.save_layer(&mut build_vm, index).await.map_err(|e| self.step_error(index, e))?;
        }
        build_vm.vm.destroy().await
    }

    async fn run_step(&self, vm: &Vm, index: usize) -> Result<()> {
        match &self.steps[index].step {
            DeriveStep::Run { line, env, exports } => {
                // The wrapper for apt only exists during the step, so it does not end up in the layer.
                guest::tolerate_dead_sources(vm, true).await?;
                guest::run(vm, &format!("{exports}{line}"), env, &self.progress).await?;
                guest::tolerate_dead_sources(vm, false).await
            }
            DeriveStep::Copy { host, guest } => {
                guest::copy(vm, host, guest).await?;
                self.check_unchanged(index).await
            }
        }
    }

    /// Fails if a copy step's files have changed since its key was computed. The layer would otherwise be cached under
    /// the key of different content.
    async fn check_unchanged(&self, index: usize) -> Result<()> {
        let step = self.steps[index].step.clone();
        let parent = self.steps[index].parent.clone();
        let current_key = work::run("read the files to copy into the image", move |_| {
            key::step_key(&parent, &step)
        });
        if current_key.await? == self.steps[index].key {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, "the files to copy changed while they were being read")
            .hint("build again when nothing is writing to them"))
    }

    /// Saves the disk as the layer of the step that has just run, and leaves the VM ready for the next step.
    async fn save_layer(&self, build_vm: &mut BuildVm, index: usize) -> Result<()> {
        let vm = &build_vm.vm;
        let KeyedStep { step, parent, key } = &self.steps[index];

        // A layer holds all changes since the VM started, so /boot is compared with that moment and not with the
        // previous step. If it is untouched, the layer can share the kernel that was extracted from the VM's image.
        let has_same_kernel = guest::boot_checksum(vm).await? == build_vm.boot_checksum;
        let layer = LayerPlan {
            key: SafeFileName(key.clone()),
            // The first step's parent key stands for the base image, which is not a layer of this build.
            parent: (index > 0).then(|| SafeFileName(parent.clone())),
            from: self.base_reference.for_request(),
            step: step.to_string(),
            label: self.label.clone(),
            kernel_of: has_same_kernel.then(|| SafeFileName(build_vm.image_digest.clone())),
        };

        // Every VM that is made from the layer must get its own machine-id and host name.
        guest::remove_identity(vm).await?;
        if !vm.backend().capabilities().holds_back_writes {
            self.engine.take_layer(vm.id(), layer).await?;
            return guest::restore_identity(vm).await;
        }

        // This backend (cloud-hypervisor) may not have written all of the guest's data to the disk's file, so the disk
        // cannot be copied while the VM runs. So the VM is stopped, and started again if there is another step. The
        // holder, the process that runs the VM, would exit once it has no running VM. The hold keeps it alive
        // meanwhile.
        let _holder = self.engine.client(&vm.record().cluster).hold(None).await?;
        vm.stop_within(STOP_GRACE).await?;
        self.engine.take_layer(vm.id(), layer).await?;
        if index + 1 < self.steps.len() {
            let image = EngineImage::new(vm.record().spec.image.clone());
            build_vm.vm = self.vm_builder(vm.name()).engine_image(image).start().await?;
            guest::wait_for_boot(&build_vm.vm).await?;
        }
        Ok(())
    }

    /// The error for a `part` of the image that was replaced or removed during the build.
    fn changed_error(&self, part: &str) -> Error {
        let message = format!("{part} of the image {} changed during the build", self.label);
        Error::new(ErrorKind::Conflict, message).hint("build it again")
    }

    /// Adds to an error which step has failed.
    fn step_error(&self, index: usize, error: Error) -> Error {
        let number = index + 1;
        let total = self.steps.len();
        let step = &self.steps[index].step;
        let context =
            format!("step {number} of {total} of the image {}, `{step}`, failed", self.label);
        self.image.locate_error(number, error.within(context))
    }
}

/// The disk size of the build VM: the recipe's if it has one, which must be large enough for the base image.
fn disk_gib(image: &ImageRecipe, base: &BaseImage) -> Result<u32> {
    let needed_gib = u32::try_from(base.size_bytes.div_ceil(BYTES_PER_GIB)).unwrap_or(u32::MAX);
    // A derived base image keeps its size, because its file systems have already grown to fill its disk.
    let default_gib = if base.is_derived { needed_gib } else { DEFAULT_DISK_GIB.max(needed_gib) };
    let disk_gib = image.disk_gib.unwrap_or(default_gib);
    if disk_gib >= needed_gib {
        return Ok(disk_gib);
    }

    let from = &image.spec.image;
    let message =
        format!("a disk of {disk_gib} GiB is too small for {from}, which needs {needed_gib} GiB");
    Err(Error::new(ErrorKind::InvalidSpec, message).hint(format!("use {needed_gib} GiB or more")))
}
