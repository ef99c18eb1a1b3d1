//! The local engine's operations for VMs and their disks.

use std::collections::BTreeSet;
use std::time::Duration;

use super::LocalEngine;
use crate::base::error::Result;
use crate::base::work;
use crate::disk::kernel::stage;
use crate::engine::answer::{Launched, Leased};
use crate::engine::launch::sources::Sources;
use crate::engine::launch::{cluster, destroy, start};
use crate::engine::lookup::ListedVm;
use crate::engine::{disks, lookup};
use crate::model::disk::Disk;
use crate::model::given_code::GivenCode;
use crate::model::record::{VmId, VmRecord};
use crate::model::request::{ClusterPlan, SentFiles, StartRequest};
use crate::model::spec::Name;
use crate::store::optional;

impl LocalEngine {
    /// Lists all VMs with their status.
    pub(in crate::engine) async fn list(&self) -> Result<Vec<ListedVm>> {
        lookup::list(&self.paths.open()?).await
    }

    /// The VM with this name, in any cluster.
    pub(in crate::engine) async fn find(&self, name: Name) -> Result<VmRecord> {
        lookup::find(&self.paths.open()?, &name)
    }

    /// The current record of a VM, or `None` if it was removed.
    pub(in crate::engine) async fn record(&self, vm: VmId) -> Result<Option<VmRecord>> {
        VmRecord::read(&self.paths.member(&vm))
    }

    /// The kernel and module builds that the caller gave the VM at its last start, and which of them were rebuilt
    /// since. If `loaded` is set, only the modules with those names and the ones that the caller added are returned.
    pub(in crate::engine) async fn given_code(
        &self,
        vm: VmId,
        loaded: Option<BTreeSet<String>>,
    ) -> Result<Option<GivenCode>> {
        // The health check compares the result with what the guest runs. Detecting rebuilds reads the caller's original
        // files, so this runs on a worker thread.
        let paths = self.paths.clone();
        work::run("compare kernel builds", move |cancel| {
            let member = paths.member(&vm);
            let Some(record) = VmRecord::read(&member)? else { return Ok(None) };
            let Some(mut code) = GivenCode::read(&member)? else { return Ok(None) };
            if let Some(loaded) = loaded {
                code.modules.retain(|it| it.is_added || loaded.contains(&it.build.name));
            }
            // The originals of uploaded files are on another host, so a rebuild cannot be seen from here.
            if !code.was_uploaded {
                stage::note_rebuilds(&paths, &mut code, record.spec.arch, cancel);
            }
            Ok(Some(code))
        })
        .await
    }

    /// The VM with this name, or else the members of the cluster with this name.
    pub(in crate::engine) async fn resolve(&self, name: Name) -> Result<Vec<VmRecord>> {
        lookup::resolve(&self.paths.open()?, &name)
    }

    /// The members of a cluster, ordered by address.
    pub(in crate::engine) async fn members(&self, cluster: Name) -> Result<Vec<VmRecord>> {
        lookup::members(&self.paths.open()?, &cluster)
    }

    /// The cluster that these VMs are in, or would be created in.
    pub(in crate::engine) async fn cluster_of(&self, names: Vec<Name>) -> Result<Name> {
        lookup::cluster_of(&self.paths.open()?, &names)
    }

    /// Creates and boots a VM, or joins one that is running. The result keeps it running until the caller has taken it
    /// over.
    pub(in crate::engine) async fn start(&self, request: StartRequest) -> Result<Leased<Launched>> {
        // The lease is empty, because `launched` itself contains the connection that keeps the VM running.
        let launched = start::start(&self.paths.open()?, request, self.progress()).await?;
        Ok(Leased::new(launched, ()))
    }

    /// Like `start`, for all members of a cluster.
    pub(in crate::engine) async fn start_cluster(
        &self,
        plan: ClusterPlan,
    ) -> Result<Leased<Vec<Launched>>> {
        let launched = cluster::start(&self.paths.open()?, plan, &self.listeners).await?;
        Ok(Leased::new(launched, ()))
    }

    /// Does the work that all starts with this request share, such as fetching the image. Returns the cache key of
    /// their golden snapshot, the saved first boot that they restore.
    pub(in crate::engine) async fn make_ready(&self, request: StartRequest) -> Result<String> {
        start::make_ready(&self.paths.open()?, request, self.progress()).await
    }

    /// Shuts a VM down, and cuts its power after the grace time.
    pub(in crate::engine) async fn stop(&self, vm: VmId, grace: Duration) -> Result<()> {
        destroy::stop(&self.paths, &vm, grace).await
    }

    /// Ends a VM and deletes its disks.
    pub(in crate::engine) async fn destroy(&self, vm: VmId) -> Result<()> {
        let cluster = self.paths.open()?.cluster(&vm.cluster);
        destroy::destroy(&cluster, &self.client(&vm.cluster), &vm.name).await
    }

    /// Keeps the disk of a VM whose start failed. Stopping the VM would otherwise delete it.
    pub(in crate::engine) async fn keep_disk(&self, vm: VmId) -> Result<()> {
        // The cleanup deletes a stopped VM that still has this marker file.
        optional::remove_file(&self.paths.member(&vm).unfinished())
    }

    /// Adds an extra disk. `sent` contains the uploads of a remote caller.
    pub(in crate::engine) async fn attach_disk(
        &self,
        vm: VmId,
        disk: Disk,
        sent: Option<SentFiles>,
    ) -> Result<()> {
        let sources = Sources { paths: &self.paths.open()?, sent: sent.as_ref(), staged: None };
        disks::attach(sources, &vm, &disk).await
    }

    /// Unplugs an extra disk.
    pub(in crate::engine) async fn detach_disk(&self, vm: VmId, name: Name) -> Result<()> {
        disks::detach(&self.paths.open()?, &vm, &name).await
    }

    /// Enlarges the root disk.
    pub(in crate::engine) async fn grow_disk(&self, vm: VmId, disk_gib: u32) -> Result<()> {
        disks::grow(&self.paths.open()?, &vm, disk_gib).await
    }
}
