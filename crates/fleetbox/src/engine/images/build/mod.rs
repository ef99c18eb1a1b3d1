//! Builds a Debian cloud image from packages, as an alternative to downloading one (`fleetbox image build`).
//!
//! `DebianBuild::run` performs these steps on a blocking thread:
//!
//! 1. `root` finds the tools, and a way to get the root privileges that they need.
//! 2. `root` runs mmdebstrap, which installs the packages from the sources that `apt` selects, and outputs a tar file.
//! 3. `disk` writes a partition table.
//! 4. `root` runs `finish.sh`, which turns the tar file into an ext4 file system in that partition.
//!
//! `child` runs each tool, and kills it if the build is cancelled. Programs from the installed packages must only ever
//! run inside mmdebstrap.

mod apt;
mod child;
mod disk;
mod root;

use std::fs::File;
use std::io::Seek;
use std::time::Instant;

use super::alias::{check_custom_name, debian_suite};
use super::cache::{self, CacheSlot, DiskOrigin, ImageRecord};
use super::import::{check_not_derived, remove_older_versions};
use super::{catalog, scratch};
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink, Stage};
use crate::base::text::hex;
use crate::base::work::{self, Cancel};
use crate::disk::image::CachedImage;
use crate::disk::space;
use crate::model::image::BuildOptions;
use crate::model::spec::Arch;
use crate::store::paths::Paths;

/// The temporary space that a build needs in addition to the image. Extra packages need more.
const WORK_BYTES: u64 = 1536 << 20;

/// Builds the Debian release behind `alias`, and caches it as the newest version of that alias or of `options.name`.
pub(crate) async fn build_image(
    paths: &Paths,
    alias: &str,
    arch: Arch,
    options: BuildOptions,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let alias = catalog::canonical(alias);
    let Some(suite) = debian_suite(alias) else {
        return Err(Error::new(
            ErrorKind::UnknownImage,
            format!("there is no recipe for the image \"{}\"", alias.escape_debug()),
        )
        .hint("only debian-12 and debian-13 can be built; fetch or import other images"));
    };
    options.check()?;
    let name = options.name.as_deref().unwrap_or(alias).to_owned();
    check_not_derived(paths, &name)?;

    // A cache *slot* is the set of files for one version of an image. The version "build" never holds a disk. Imports
    // and builds lock it to take turns, so that two of them cannot choose the same version for one name.
    let name_slot = CacheSlot::new(paths, &name, "build", arch);
    let name_lock = name_slot.lock_for_writing(&format!("is building {name}"), progress).await?;
    let version = cache::next_version(paths, &name, arch);
    let slot = CacheSlot::new(paths, &name, &version, arch);
    let record = ImageRecord::new(DiskOrigin::Built, &name, &version, arch);

    let build = DebianBuild { suite, arch, options };
    let thread_slot = slot.clone();
    let thread_progress = progress.clone();
    let image = work::run("build an image", move |cancel| {
        // The thread owns the lock, because it may still be writing after this future is dropped.
        let _name_lock = name_lock;
        build.run(&thread_slot, record, &thread_progress, cancel)
    })
    .await?;

    remove_older_versions(paths, &name, arch, &slot)?;
    Ok(image)
}

/// The parameters of one build.
struct DebianBuild {
    /// Debian's name for the release, such as `bookworm`.
    suite: &'static str,
    arch: Arch,
    options: BuildOptions,
}

impl DebianBuild {
    fn run(
        &self,
        slot: &CacheSlot,
        record: ImageRecord,
        progress: &ProgressSink,
        cancel: &Cancel,
    ) -> Result<CachedImage> {
        let started = Instant::now();
        let tools = root::ImageBuildTools::find(self.arch, cancel)?;
        let temp_dir = scratch::parent_dir();
        let temp_dir_file = File::open(&temp_dir).map_err(|e| Error::io("open", &temp_dir, e))?;
        space::check_room(temp_dir_file, &temp_dir, "build an image", WORK_BYTES)?;

        // Unlike `ProgressSink::note`, this does not log its text as a warning.
        let report = |text: String| {
            log::info!("{text}");
            progress.send(Progress::Note(text));
        };
        progress.begin(Stage::Image);
        report(format!(
            "building {} from this host's Debian packages: this takes a minute or more and temporarily needs {} \
             MiB in {}",
            record.reference,
            WORK_BYTES >> 20,
            temp_dir.display()
        ));
        // Both temporary files are in the cache, whose cleanup removes them if this process is killed. The disk can
        // then be committed by a rename.
        let mut tar = slot.temporary_file()?;
        root::install_packages(&tools, self, tar.as_file(), &report, cancel)?;
        tar.rewind().map_err(|e| Error::io("read", tar.path(), e))?;

        progress.begin(Stage::Prepare);
        report(format!("writing the disk image for {}", record.reference));
        let disk = slot.temporary_file()?;
        let has_extra_packages = !self.options.packages.is_empty();
        let partition = disk::partition(disk.as_file(), disk.path(), has_extra_packages)?;
        root::write_file_system(&tools, tar.as_file(), disk.as_file(), &partition, cancel)?;

        // For an image, `snapshot` is its version string.
        let digest = self.digest(&partition, &record.snapshot);
        let image = slot.commit(disk.as_file(), disk.path(), ImageRecord { digest, ..record })?;
        report(format!(
            "{} uses {} MiB of disk space and was built in {} s",
            image.reference,
            cache::disk_bytes(&image.path) >> 20,
            started.elapsed().as_secs()
        ));
        Ok(image)
    }

    /// Identifies the image's content without reading it. This works because each build has a random partition UUID.
    fn digest(&self, partition: &disk::RootPartition, version: &str) -> String {
        let mut hash = Sha256::new();
        for field in [self.suite, self.arch.as_str(), &partition.partition_uuid, version] {
            hash.update(field);
            hash.update([0]);
        }
        hex(&hash.finalize())
    }
}

impl BuildOptions {
    /// Validates the options. Package names and the mirror are passed to mmdebstrap and apt, so they must not be able
    /// to smuggle in further arguments.
    fn check(&self) -> Result<()> {
        // An image under a catalog alias replaces the published one, so it must be the plain release.
        if let Some(name) = &self.name {
            check_custom_name(name)?;
        } else if !self.packages.is_empty() {
            return Err(Error::new(
                ErrorKind::InvalidSpec,
                "an image with extra packages needs its own name",
            )
            .hint("name it with `--as NAME` or BuildOptions::name"));
        }

        if let Some(package) = self.packages.iter().find(|package| !is_package_name(package)) {
            return Err(Error::new(
                ErrorKind::InvalidSpec,
                format!("\"{}\" is not a valid package name", package.escape_debug()),
            )
            .hint("use the names that you would pass to `apt-get install`"));
        }

        if let Some(mirror) = &self.mirror
            && !is_mirror_url(mirror)
        {
            return Err(Error::new(
                ErrorKind::InvalidSpec,
                format!("\"{}\" is not a valid Debian mirror URL", mirror.escape_debug()),
            )
            .hint("use a URL such as http://deb.debian.org/debian"));
        }
        Ok(())
    }
}

fn is_package_name(name: &str) -> bool {
    let is_letter_or_digit = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.starts_with(is_letter_or_digit)
        && name.chars().all(|c| is_letter_or_digit(c) || "+-.".contains(c))
}

fn is_mirror_url(url: &str) -> bool {
    ["http://", "https://", "file:/"].iter().any(|scheme| url.starts_with(scheme))
        && !url.contains(|c: char| c.is_whitespace() || c.is_control())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_that_could_smuggle_arguments_are_refused() {
        let named = || BuildOptions::default().name("mine");
        named().package("g++-12").mirror("http://x/debian").check().unwrap();
        for bad in ["", "-y", "a b", "a;b", "A", "../x", "a,b", "?essential", "a/sid", "a=1", "a*"]
        {
            let error = named().package(bad).check().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidSpec);
        }
        for bad in ["x", "--help", "http://x y", "http://x\ny"] {
            assert!(BuildOptions::default().mirror(bad).check().is_err());
        }
    }

    #[test]
    fn what_goes_by_a_published_name_is_the_plain_release() {
        let error = BuildOptions::default().package("nginx").check().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSpec);
        for bad in ["debian-12", "bookworm", "ubuntu-24.04", "", "-x", "../x", "A", "a/b"] {
            let error = BuildOptions::default().name(bad).package("nginx").check().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidName, "{bad}");
        }
    }

    #[tokio::test]
    async fn an_alias_without_recipe_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::at(dir.path()).unwrap();
        let options = BuildOptions::default();
        let sink = ProgressSink::default();
        let error =
            build_image(&paths, "ubuntu-24.04", Arch::X86_64, options, &sink).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnknownImage);
    }
}
