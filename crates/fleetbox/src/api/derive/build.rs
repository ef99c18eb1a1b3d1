//! Owns building a derived image: the VM that runs its steps, and when the engine takes a layer. It must not know how
//! anything is done in the guest.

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
use crate::model::file_name::FileWord;
use crate::model::image::{ImageInfo, PREFIX};
use crate::model::request::LayerPlan;
use crate::model::spec::DEFAULT_DISK_GIB;
use crate::sys::random;

/// How long a guest may take to shut down if its layer cannot be taken while it runs.
const STOP_GRACE: Duration = Duration::from_mins(2);

pub(super) async fn build(image: ImageRecipe) -> Result<ImageInfo> {
    let hosts = image.hosts.clone().map_or_else(HostPool::from_env, Ok)?;
    let hosts = hosts.telling(image.progress.clone());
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
    let keys: Vec<_> = plan.steps.iter().map(|step| FileWord(step.key.clone())).collect();
    let claimed = engine.claim_layers(keys.clone()).await?;
    let last = claimed.value.filter(|(at, _)| *at < keys.len());
    let first = last.as_ref().map_or(0, |(at, _)| at + 1);
    (0..first).for_each(|at| plan.report_step(at, true));
    if first < keys.len() {
        plan.build_layers(plan.start_vm(last).await?, first).await?;
    }
    drop(claimed.lease);
    let finished = engine.finish_image(keys[keys.len() - 1].clone(), plan.image.name.clone());
    let info = finished.await?.ok_or_else(|| plan.changed_error("a layer"))?;
    engine.checked_image(info, plan.image.name.as_deref().unwrap_or_default())
}

/// The steps to build, and the image below them.
struct BuildPlan<'a> {
    engine: &'a Engine,
    image: ImageRecipe,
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
    /// The key of the step before, or that of the image below the first one.
    parent: String,
    key: String,
}

/// A VM that runs the steps, and the facts that all its layers share.
struct BuildVm {
    vm: Vm,
    /// The state of /boot before the first step.
    boot_checksum: String,
    /// The digest of the image that the VM was made from.
    image_digest: String,
}

impl<'a> BuildPlan<'a> {
    async fn new(engine: &'a Engine, image: ImageRecipe) -> Result<Self> {
        let named = FromCaller::argument(image.spec.image.as_str());
        let base_reference = engine.send_image(named, image.spec.arch).await?;
        let base = engine.base_image(base_reference.for_request(), image.spec.arch, image.backend);
        let base = base.await.map_err(|e| image.locate_error(0, e))?;
        let disk_gib = disk_gib(&image, &base.value)?;
        let (root, described) =
            (key::root_key(&base.value.digest, image.spec.arch, disk_gib), image.clone());
        let steps = work::run("read the files to copy into the image", move |cancel| {
            let mut parent = root;
            let keyed = described.steps.iter().cloned().zip(1..).map(|(step, number)| {
                cancel.check()?;
                let key =
                    key::step_key(&parent, &step).map_err(|e| described.locate_error(number, e))?;
                Ok(KeyedStep { step, parent: std::mem::replace(&mut parent, key.clone()), key })
            });
            keyed.collect()
        })
        .await?;
        let (label, progress) = (image.label(), image.progress.clone());
        Ok(Self { engine, image, label, base, base_reference, disk_gib, steps, progress })
    }

    fn report_step(&self, at: usize, cached: bool) {
        self.progress.send(Progress::Step {
            number: at + 1,
            total: self.steps.len(),
            text: self.steps[at].step.to_string(),
            cached,
        });
    }

    /// Makes the layers of the step `first` and of all steps after it.
    async fn build_layers(&self, mut builder: BuildVm, first: usize) -> Result<()> {
        for at in first..self.steps.len() {
            self.report_step(at, false);
            if let Err(e) = self.run_step(&builder.vm, at).await {
                builder.vm.destroy().await?;
                return Err(self.step_error(at, e));
            }
            self.save_layer(&mut builder, at).await.map_err(|e| self.step_error(at, e))?;
        }
        builder.vm.destroy().await
    }

    /// Starts the VM on the last layer that exists, given by its index and its digest.
    async fn start_vm(&self, last: Option<(usize, String)>) -> Result<BuildVm> {
        let (reference, digest) = match &last {
            None => (self.base_reference.clone(), self.base.value.digest.clone()),
            Some((at, digest)) => {
                (EngineImage::new(format!("{PREFIX}{}", self.steps[*at].key)), digest.clone())
            }
        };
        let name = format!("build-{}x", random::hex::<4>()?);
        // A golden snapshot of the base image is useful to other starts; a golden snapshot of an intermediate layer
        // hardly ever is.
        let vm =
            self.vm_builder(&name).engine_image(reference).warm(last.is_none()).start().await?;
        if vm.record().image_digest != digest {
            return Err(self.changed_error("the base image"));
        }
        guest::wait_for_boot(&vm).await?;
        Ok(BuildVm { boot_checksum: guest::boot_checksum(&vm).await?, image_digest: digest, vm })
    }

    fn vm_builder(&self, name: &str) -> VmBuilder {
        let spec = &self.image.spec;
        let outer = self.progress.clone();
        let mut builder = Vm::builder(name)
            .on(self.engine)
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

    async fn run_step(&self, vm: &Vm, at: usize) -> Result<()> {
        match &self.steps[at].step {
            DeriveStep::Run { line, env, exports } => {
                guest::tolerate_dead_sources(vm, true).await?;
                guest::run(vm, &format!("{exports}{line}"), env, &self.progress).await?;
                guest::tolerate_dead_sources(vm, false).await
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
        let now = work::run("read the files to copy into the image", move |_| {
            key::step_key(&parent, &step)
        });
        if now.await? == self.steps[at].key {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, "the files to copy changed while they were being read")
            .hint("build again when nothing is writing to them"))
    }

    /// Saves the layer of the step that just ran.
    async fn save_layer(&self, builder: &mut BuildVm, at: usize) -> Result<()> {
        let (vm, KeyedStep { step, parent, key }) = (&builder.vm, &self.steps[at]);
        let is_same = guest::boot_checksum(vm).await? == builder.boot_checksum;
        let layer = LayerPlan {
            key: FileWord(key.clone()),
            parent: (at > 0).then(|| FileWord(parent.clone())),
            from: self.base_reference.for_request(),
            step: step.to_string(),
            label: self.label.clone(),
            kernel_of: is_same.then(|| FileWord(builder.image_digest.clone())),
        };
        guest::remove_identity(vm).await?;
        if !vm.backend().capabilities().holds_back_writes {
            self.engine.take_layer(vm.id(), layer).await?;
            return guest::restore_identity(vm).await;
        }
        // This disk cannot be copied while its VM runs.
        let _holder = self.engine.client(&vm.record().cluster).hold(None).await?;
        vm.stop_within(STOP_GRACE).await?;
        self.engine.take_layer(vm.id(), layer).await?;
        if at + 1 < self.steps.len() {
            let image = EngineImage::new(vm.record().spec.image.clone());
            builder.vm = self.vm_builder(vm.name()).engine_image(image).start().await?;
            guest::wait_for_boot(&builder.vm).await?;
        }
        Ok(())
    }

    fn changed_error(&self, what: &str) -> Error {
        Error::new(
            ErrorKind::Conflict,
            format!("{what} of the image {} changed during the build", self.label),
        )
        .hint("build it again")
    }

    /// The error, with the step at which it happened.
    fn step_error(&self, at: usize, error: Error) -> Error {
        let (number, total, step) = (at + 1, self.steps.len(), &self.steps[at].step);
        let what =
            format!("step {number} of {total} of the image {}, `{step}`, failed", self.label);
        self.image.locate_error(number, error.within(what))
    }
}

/// The disk size of the building VM. A derived base image sets its own size, because its file systems fill the disk;
/// otherwise the size is a VM's default, or larger if the image needs it.
fn disk_gib(image: &ImageRecipe, base: &BaseImage) -> Result<u32> {
    let needed_gib = u32::try_from(base.size_bytes.div_ceil(1 << 30)).unwrap_or(u32::MAX);
    let usual_gib = if base.is_derived { needed_gib } else { DEFAULT_DISK_GIB.max(needed_gib) };
    let disk_gib = image.disk_gib.unwrap_or(usual_gib);
    if disk_gib >= needed_gib {
        return Ok(disk_gib);
    }
    let from = &image.spec.image;
    let what =
        format!("a disk of {disk_gib} GiB is too small for {from}, which needs {needed_gib} GiB");
    Err(Error::new(ErrorKind::InvalidSpec, what).hint(format!("use {needed_gib} GiB or more")))
}
