//! Reconciles the caller's modules with the *stock* modules that the image has for the same kernel release.
//!
//! This solves two problems:
//!
//! - If the caller supplies modules but no kernel, they *extend* the image's modules. modprobe then needs indexes that
//!   cover both.
//! - A full boot loads modules from the image long before cloud-init mounts the *modules drive*, which contains the
//!   caller's modules. A test could then pass with the stock build and never run the caller's. So the initramfs mounts
//!   *overrides* over the stock files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};

use super::cache::{cached_dir, cached_value};
use super::module_set::BUILT_IN;
use super::{StagedKernel, builds, merge};
use crate::base::error::{Error, Result};
use crate::base::work::Cancel;
use crate::disk::host_file::HostFile;
use crate::disk::image::CachedImage;
use crate::disk::kernel::depmod::{self, ModuleInfos};
use crate::disk::kernel::disk::ReadBudget;
use crate::disk::kernel::filesystem::ImageVolume;
use crate::disk::kernel::initramfs::ImageOverride;
use crate::disk::kernel::{extracted, find, given, modules, package};
use crate::disk::qcow2::DiskChain;
use crate::model::given_code::StockModule;
use crate::model::spec::VmSpec;
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_atomic};

/// The subdirectory for modules that extend the image's. It is not `updates`, because the image may have one of its
/// own. `guest/boot/kernel_files.sh` concludes from this name that the other modules are in the image.
const ADDED_DIR: &str = "fleetbox";
const INDEX_BYTES_MAX: u64 = 16 << 20;

/// The image's `/lib/modules/RELEASE`.
struct ImageModules<'a> {
    root: ImageVolume<'a>,
    /// The directory's path in the image, with symbolic links resolved.
    dir: String,
    image: &'a CachedImage,
    paths: &'a Paths,
    cancel: &'a Cancel,
}

impl StagedKernel {
    /// Completes the *staging*, which prepares the caller's kernel and modules, on the host that has the image.
    ///
    /// `is_cold` means that the VM boots by itself. Otherwise it is restored from a *golden snapshot*, a shared
    /// snapshot of a first boot, and the result must suit the boot that creates that snapshot.
    pub(crate) fn fit_to_image(
        mut self,
        paths: &Paths,
        spec: &VmSpec,
        image: &CachedImage,
        is_cold: bool,
        cancel: &Cancel,
    ) -> Result<Self> {
        // `code` lists the caller's builds. If the image's own kernel is booted, `code.kernel` is `None` and
        // `extends_image` is set. Without modules from the caller, there is nothing to reconcile.
        let Some(code) = &self.code else { return Ok(self) };
        let Some(source) = spec.modules() else { return Ok(self) };

        // A lean boot, which skips systemd and cloud-init, mounts the modules drive before it loads anything from the
        // image, so it needs no overrides. That does not hold for a golden snapshot, which boots without the drive.
        // Only a generated initramfs can mount overrides, so there are none if the caller supplies an initrd.
        let mounts_drive_first = spec.kernel.lean && is_cold;
        let has_initramfs = spec.kernel.initrd.is_none();
        let needs_overrides = has_initramfs && !mounts_drive_first;
        // The caller's kernel brings its own modules, so the image's only matter if they must be hidden.
        if code.kernel.is_some() && !needs_overrides {
            return Ok(self);
        }

        let release = match &code.kernel {
            Some(kernel) => kernel.release.clone(),
            None => given::release_of(&extracted(paths, &image.digest))?,
        };
        let disk = DiskChain::open(paths.root(), &image.path, &image.layers)?;
        let budget = ReadBudget::new();
        let Some((root, dir)) = find_module_dir(&disk, &budget, &release) else {
            if spec.kernel.extends_image {
                // The caller's modules are only additions, so the drivers for booting would be missing.
                let message = format!("the image has no modules for its kernel {release}");
                return Err(Error::refused(message, "specify the kernel as well"));
            }
            // The caller's kernel is of another release, so nothing can conflict.
            return Ok(self);
        };
        let stock = ImageModules { root, dir, image, paths, cancel };

        make_private_dir(&paths.modules())?;
        if spec.kernel.extends_image {
            // Only now are both groups of modules known. So fill the modules drive, and select the *early* modules,
            // which the initramfs loads before it mounts the root.
            let extension_dir = stock.build_extension(source, &self.added, &release)?;
            if has_initramfs {
                let read = |path: &str| self.read_extended(&stock, &extension_dir, path);
                let early = modules::select_early(spec, read)?;
                self.early = Some(early);
            } else {
                self.early = None;
            }
            self.modules = Some(extension_dir);
        }

        let replaced = self.record_stock_copies(&stock)?;
        if needs_overrides {
            self.overrides = self.overrides_for(&stock, &replaced, spec)?;
        }
        Ok(self)
    }

    /// Reads a file as the guest will see it: the added modules and the combined `modules.dep` come from
    /// `extension_dir`, and everything else from the image.
    fn read_extended(
        &self,
        stock: &ImageModules<'_>,
        extension_dir: &Path,
        path: &str,
    ) -> Result<Vec<u8>> {
        let is_added = self.added.keys().any(|file| path == format!("{ADDED_DIR}/{file}"));
        if is_added || path == "modules.dep" {
            given::read_allowing_empty(&extension_dir.join(path))
        } else {
            stock.read(path)
        }
    }

    /// Finds the caller's modules of which the image has a different build, and records that build for the health
    /// check. Returns the relative paths of those stock modules.
    fn record_stock_copies(&mut self, stock: &ImageModules<'_>) -> Result<BTreeSet<String>> {
        let infos = stock.infos()?;
        let mut stock_by_name = BTreeMap::new();
        for (path, info) in &infos {
            stock_by_name.insert(&info.build.name, (path, &info.build));
        }

        let mut replaced = BTreeSet::new();
        let Some(code) = &mut self.code else { return Ok(replaced) };
        for module in &mut code.modules {
            let Some(&(path, stock_build)) = stock_by_name.get(&module.build.name) else {
                continue;
            };
            // Builds without an ID cannot be compared, so they count as different.
            if stock_build.id.is_none() || stock_build.id != module.build.id {
                let place = format!("the image's {}/{path}", stock.dir);
                module.stock = Some(StockModule { place, build_id: stock_build.id.clone() });
                replaced.insert(path.clone());
            }
        }
        Ok(replaced)
    }

    /// Returns the mounts that keep the guest from loading the `replaced` stock modules.
    fn overrides_for(
        &self,
        stock: &ImageModules<'_>,
        replaced: &BTreeSet<String>,
        spec: &VmSpec,
    ) -> Result<Vec<ImageOverride>> {
        let added_by_name: BTreeMap<_, _> =
            self.added.iter().map(|(file, path)| (modules::name_from_path(file), path)).collect();
        let mut overrides = Vec::new();
        let mut total_bytes = 0;
        for stock_path in replaced {
            let Some(replacement) = added_by_name.get(&modules::name_from_path(stock_path)) else {
                if spec.kernel.extends_image {
                    // The module has the stock module's name inside, but the caller's file is named differently. Only a
                    // test that asks for that file name gets it.
                    continue;
                }
                // This module came with the caller's kernel, which is therefore another build of the image's release.
                // Hide all stock modules, so that it boots like a release that the image does not have.
                return Ok(vec![ImageOverride::EmptyDirectory(stock.dir.clone())]);
            };

            let code = modules::decompress(given::read(replacement)?);
            total_bytes += code.len();
            if total_bytes > modules::BYTES_MAX {
                return Err(Error::refused(
                    "the modules that replace the image's are too large for an initramfs",
                    "run `strip --strip-debug` on them, or use a lean boot",
                ));
            }
            let path = format!("{}/{stock_path}", stock.dir);
            overrides.push(ImageOverride::File { path, code });
        }
        Ok(overrides)
    }
}

/// Returns the image's root and the path of its modules for `release`, if it has an indexed directory of them.
fn find_module_dir<'a>(
    disk: &'a DiskChain,
    budget: &'a ReadBudget,
    release: &str,
) -> Option<(ImageVolume<'a>, String)> {
    let (root, _) = find::open_root(disk, budget)?;
    let dir = root.resolve(&format!("/lib/modules/{release}"))?;
    let is_indexed = root.is_file(&format!("{dir}/modules.dep"));
    is_indexed.then_some((root, dir))
}

impl ImageModules<'_> {
    /// Reads a module or an index by its relative path.
    fn read(&self, path: &str) -> Result<Vec<u8>> {
        let is_index = modules::name_from_path(path).is_none();
        let bytes_max = if is_index { INDEX_BYTES_MAX } else { modules::BYTES_MAX as u64 };
        self.root.read(&format!("{}/{path}", self.dir), bytes_max)
    }

    /// A text that changes whenever the image's modules do. `modules.dep` stands for all of them, because whatever
    /// installs a module also runs depmod.
    fn stamp(&self) -> String {
        format!("{} {}", self.image.digest, self.root.stamp(&format!("{}/modules.dep", self.dir)))
    }

    /// The metadata of all stock modules. It is cached, because it takes reading every one of them.
    fn infos(&self) -> Result<ModuleInfos> {
        cached_value(self.paths, &self.image.path, "modules.json", &self.stamp(), || {
            let mut files = builds::listed_files(&self.read("modules.dep")?);
            files.truncate(package::FILES_MAX);
            // A slimmed image may list modules that it has deleted.
            files.retain(|file| self.root.is_file(&format!("{}/{file}", self.dir)));
            depmod::scan_with(&files, |path| self.read(path), self.cancel)
        })
    }

    /// Returns a cached directory with the `added` modules, and with indexes that also cover the stock modules. The
    /// stock modules themselves stay in the image, and the guest combines the two directories.
    fn build_extension(
        &self,
        source: &Path,
        added: &BTreeMap<String, PathBuf>,
        release: &str,
    ) -> Result<PathBuf> {
        let mut stamp = self.stamp();
        for (file, path) in added {
            _ = writeln!(stamp, "{file} {} {}", path.display(), HostFile::open(path)?.stamp);
        }

        cached_dir(self.paths, &[source, &self.image.path], &stamp, |dir| {
            let added_names: BTreeSet<String> =
                added.keys().filter_map(|file| modules::name_from_path(file)).collect();
            let builtin_list = self.read(BUILT_IN)?;
            merge::refuse_built_in(source, &added_names, &builtin_list)?;
            write_atomic(&dir.join(BUILT_IN), &builtin_list)?;

            make_private_dir(&dir.join(ADDED_DIR))?;
            let mut added_files = Vec::new();
            for (file, path) in added {
                given::check_module(source, path, release)?;
                let relative_path = format!("{ADDED_DIR}/{file}");
                merge::link_or_copy(path, &dir.join(&relative_path), self.cancel)?;
                added_files.push(relative_path);
            }

            // In the indexes, an added module takes the place of the stock module with its name.
            let mut infos = self.infos()?;
            infos.retain(|path, _| {
                modules::name_from_path(path).is_some_and(|name| !added_names.contains(&name))
            });
            infos.extend(depmod::scan(dir, &added_files, self.cancel)?);
            depmod::write(dir, &infos)
        })
    }
}
