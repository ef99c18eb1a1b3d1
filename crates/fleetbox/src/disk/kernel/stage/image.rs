//! Fits the caller's modules to those that the image has for the same kernel release.
//!
//! Without a kernel of the caller's, they need common indexes. And a full boot loads modules from the image long before
//! cloud-init mounts the caller's, so the initramfs has to put them in place.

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

/// The directory of the added modules. The image may have an `updates` of its own. `guest/boot/kernel_files.sh` knows by
/// this name that the other modules are in the image.
const ADDED_DIR: &str = "fleetbox";
const INDEX_BYTES_MAX: u64 = 16 << 20;

/// The image's `/lib/modules/RELEASE`.
struct ImageModules<'a> {
    root: ImageVolume<'a>,
    dir: String,
    image: &'a CachedImage,
    paths: &'a Paths,
    cancel: &'a Cancel,
}

impl StagedKernel {
    /// Completes the staging on the host that has the image. `is_cold` says that no golden snapshot will boot from it.
    pub(crate) fn fit_to_image(
        mut self,
        paths: &Paths,
        spec: &VmSpec,
        image: &CachedImage,
        is_cold: bool,
        cancel: &Cancel,
    ) -> Result<Self> {
        let (Some(code), Some(source)) = (&self.code, spec.modules()) else { return Ok(self) };
        // A lean init mounts the modules before it loads any, but a golden snapshot boots without them.
        let mounts_first = spec.kernel.lean && is_cold;
        let needs_overrides = !mounts_first && spec.kernel.initrd.is_none();
        let release = match &code.kernel {
            Some(_) if !needs_overrides => return Ok(self),
            Some(kernel) => kernel.release.clone(),
            None => given::release_of(&extracted(paths, &image.digest))?,
        };
        let disk = DiskChain::open(paths.root(), &image.path, &image.layers)?;
        let budget = ReadBudget::new();
        let stock = find::open_root(&disk, &budget).and_then(|(root, _)| {
            let dir = root.resolve(&format!("/lib/modules/{release}"))?;
            let is_indexed = root.is_file(&format!("{dir}/modules.dep"));
            is_indexed.then_some(ImageModules { root, dir, image, paths, cancel })
        });
        let Some(stock) = stock else {
            if spec.kernel.extends_image {
                let message = format!("the image has no modules for its kernel {release}");
                return Err(Error::refused(message, "specify the kernel as well"));
            }
            return Ok(self);
        };

        make_private_dir(&paths.modules())?;
        if spec.kernel.extends_image {
            let dir = stock.build_extension(source, &self.added, &release)?;
            let read = |path: &str| {
                let is_ours = self.added.keys().any(|file| path == format!("{ADDED_DIR}/{file}"));
                if is_ours || path == "modules.dep" {
                    given::read_allowing_empty(&dir.join(path))
                } else {
                    stock.read(path)
                }
            };
            self.early = spec
                .kernel
                .initrd
                .is_none()
                .then(|| modules::select_early(spec, read))
                .transpose()?;
            self.modules = Some(dir);
        }
        let replaced = self.record_stock_copies(&stock)?;
        if needs_overrides {
            self.overrides = self.overrides_for(&stock, &replaced, spec)?;
        }
        Ok(self)
    }

    /// Returns the relative paths of the image's modules for which the caller has another build.
    fn record_stock_copies(&mut self, stock: &ImageModules<'_>) -> Result<BTreeSet<String>> {
        let infos = stock.infos()?;
        let by_name: BTreeMap<_, _> = infos.iter().map(|row| (&row.1.build.name, row)).collect();
        let mut replaced = BTreeSet::new();
        for module in self.code.iter_mut().flat_map(|code| &mut code.modules) {
            let Some(&(path, info)) = by_name.get(&module.build.name) else { continue };
            if info.build.id.is_none() || info.build.id != module.build.id {
                let place = format!("the image's {}/{path}", stock.dir);
                module.stock = Some(StockModule { place, build_id: info.build.id.clone() });
                replaced.insert(path.clone());
            }
        }
        Ok(replaced)
    }

    fn overrides_for(
        &self,
        stock: &ImageModules<'_>,
        replaced: &BTreeSet<String>,
        spec: &VmSpec,
    ) -> Result<Vec<ImageOverride>> {
        let added: BTreeMap<_, _> =
            self.added.iter().map(|(file, path)| (modules::name_from_path(file), path)).collect();
        let mut overrides = Vec::new();
        let mut bytes = 0;
        for path in replaced {
            let Some(own) = added.get(&modules::name_from_path(path)) else {
                if spec.kernel.extends_image {
                    // The caller's file has another name, so only a test that asks for that name gets it.
                    continue;
                }
                // The kernel's own modules differ from the image's, so it boots as another release would.
                return Ok(vec![ImageOverride::EmptyDirectory(stock.dir.clone())]);
            };
            let code = modules::decompress(given::read(own)?);
            bytes += code.len();
            if bytes > modules::BYTES_MAX {
                return Err(Error::refused(
                    "the modules that replace the image's are too large for an initramfs",
                    "run `strip --strip-debug` on them, or use a lean boot",
                ));
            }
            overrides.push(ImageOverride::File { path: format!("{}/{path}", stock.dir), code });
        }
        Ok(overrides)
    }
}

impl ImageModules<'_> {
    fn read(&self, path: &str) -> Result<Vec<u8>> {
        let is_index = modules::name_from_path(path).is_none();
        let bytes_max = if is_index { INDEX_BYTES_MAX } else { modules::BYTES_MAX as u64 };
        self.root.read(&format!("{}/{path}", self.dir), bytes_max)
    }

    /// Whatever installs a module also runs depmod.
    fn stamp(&self) -> String {
        format!("{} {}", self.image.digest, self.root.stamp(&format!("{}/modules.dep", self.dir)))
    }

    fn infos(&self) -> Result<ModuleInfos> {
        cached_value(self.paths, &self.image.path, "modules.json", &self.stamp(), || {
            let mut files = builds::listed_files(&self.read("modules.dep")?);
            files.truncate(package::FILES_MAX);
            // A slimmed image may list modules that it has deleted.
            files.retain(|file| self.root.is_file(&format!("{}/{file}", self.dir)));
            depmod::scan_with(&files, |path| self.read(path), self.cancel)
        })
    }

    /// A directory with the added modules, and with indexes that cover the image's modules too.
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
            let names = added.keys().filter_map(|file| modules::name_from_path(file)).collect();
            let built_in = self.read(BUILT_IN)?;
            merge::refuse_built_in(source, &names, &built_in)?;
            write_atomic(&dir.join(BUILT_IN), &built_in)?;

            make_private_dir(&dir.join(ADDED_DIR))?;
            let mut files = Vec::new();
            for (file, path) in added {
                given::check_module(source, path, release)?;
                let file = format!("{ADDED_DIR}/{file}");
                merge::link_or_copy(path, &dir.join(&file), self.cancel)?;
                files.push(file);
            }
            let mut infos = self.infos()?;
            infos.retain(|path, _| {
                modules::name_from_path(path).is_some_and(|name| !names.contains(&name))
            });
            infos.extend(depmod::scan(dir, &files, self.cancel)?);
            depmod::write(dir, &infos)
        })
    }
}
