//! The local engine's operations for images.
//!
//! A *derived image* is built from a *recipe*, a list of steps that run in a VM. Each step's changes are stored as a
//! *layer*, under a key. A *blob* is a file that a remote caller has uploaded. A *lease* keeps locks until the caller
//! drops it.

use std::path::PathBuf;

use super::LocalEngine;
use crate::base::error::Result;
use crate::engine::answer::{BaseImage, Leased};
use crate::engine::remote::blob;
use crate::engine::{derived, images};
use crate::model::file_name::SafeFileName;
use crate::model::image::{BuildOptions, ImageInfo, PREFIX};
use crate::model::machine::Backend;
use crate::model::record::VmId;
use crate::model::request::LayerPlan;
use crate::model::spec::Arch;

impl LocalEngine {
    /// Lists cached and published images.
    pub(in crate::engine) async fn images(&self) -> Result<Vec<ImageInfo>> {
        Ok(images::list_images(&self.paths.open()?))
    }

    /// Fails if this host neither has the image nor knows where to download it.
    pub(in crate::engine) async fn check_image(&self, reference: String, arch: Arch) -> Result<()> {
        let paths = self.paths.open()?;
        if reference.starts_with(PREFIX) {
            // This is `derived:KEY`, a derived image without a name. `check` accepts any key, so look for its layer
            // here.
            images::layer::resolve(&paths, &reference, arch)?;
        }
        images::check(&paths, &reference, arch)
    }

    /// Downloads an image unless it is cached.
    pub(in crate::engine) async fn pull(
        &self,
        reference: String,
        arch: Arch,
        refresh: bool,
    ) -> Result<ImageInfo> {
        images::pull(&self.paths.open()?, &reference, arch, refresh, &self.progress()).await
    }

    /// Imports the disk at `path`, or the blob that a remote caller has `sent` in its place.
    /// With `with_backing`, the backing files of a qcow2 disk are read too.
    pub(in crate::engine) async fn import(
        &self,
        path: PathBuf,
        sent: Option<SafeFileName>,
        alias: String,
        arch: Arch,
        with_backing: bool,
    ) -> Result<ImageInfo> {
        let paths = self.paths.open()?;
        let blob = sent.map(|digest| paths.blobs().join(digest.0));
        let file = blob.as_ref().unwrap_or(&path);
        let image =
            images::import_image(&paths, file, &alias, arch, with_backing, &self.progress())
                .await?;
        if let Some(blob) = &blob {
            // The import is a copy, so the upload is no longer needed.
            blob::expire_soon(blob);
        }
        Ok(images::info(&paths, &image))
    }

    /// Imports an uploaded image once. Returns its name, or `None` if it must be uploaded first.
    pub(in crate::engine) async fn sent_image(
        &self,
        sent: SafeFileName,
        arch: Arch,
    ) -> Result<Option<String>> {
        blob::image(&self.paths.open()?, &sent, arch, &self.progress()).await
    }

    /// Builds an image from Debian packages.
    pub(in crate::engine) async fn build_image(
        &self,
        alias: String,
        arch: Arch,
        options: BuildOptions,
    ) -> Result<ImageInfo> {
        let paths = self.paths.open()?;
        let image = images::build_image(&paths, &alias, arch, options, &self.progress()).await?;
        Ok(images::info(&paths, &image))
    }

    /// Deletes an image, and returns the number of bytes freed.
    pub(in crate::engine) async fn remove_image(
        &self,
        reference: String,
        force: bool,
    ) -> Result<u64> {
        images::remove_image(&self.paths.open()?, &reference, force).await
    }

    /// Fails if a derived image cannot have this name.
    pub(in crate::engine) async fn check_image_name(&self, name: String) -> Result<()> {
        images::check_derived_name(&self.paths.open()?, &name)
    }

    /// Resolves the base image of a recipe. The lease prevents its removal.
    pub(in crate::engine) async fn base_image(
        &self,
        reference: String,
        arch: Arch,
        backend: Option<Backend>,
    ) -> Result<Leased<BaseImage>> {
        derived::base(&self.paths.open()?, (&reference, arch), backend, &self.progress()).await
    }

    /// Locks the layers of a recipe. Returns the index and digest of the last one that exists.
    pub(in crate::engine) async fn claim_layers(
        &self,
        keys: Vec<SafeFileName>,
    ) -> Result<Leased<Option<(usize, String)>>> {
        derived::claim(&self.paths.open()?, &keys, &self.progress()).await
    }

    /// Stores the changes on a VM's disk as a layer.
    pub(in crate::engine) async fn take_layer(&self, vm: VmId, plan: LayerPlan) -> Result<()> {
        derived::take(&self.paths.open()?, &vm, plan, &self.progress()).await
    }

    /// Names the top layer of a derived image. Returns `None` if the layer is gone.
    pub(in crate::engine) async fn finish_image(
        &self,
        key: SafeFileName,
        name: Option<String>,
    ) -> Result<Option<ImageInfo>> {
        derived::finish(&self.paths.open()?, &key.0, name).await
    }
}
