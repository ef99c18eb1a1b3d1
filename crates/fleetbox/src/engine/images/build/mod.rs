//! Owns building a Debian image from the host's own packages: the steps and the record. The programs of those packages
//! must run only inside mmdebstrap.

mod apt;
mod child;
mod disk;
mod root;

use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::alias::{check_custom_name, debian_suite};
use super::cache::{self, CacheSlot, DiskOrigin, ImageRecord};
use super::import::{check_not_derived, remove_older_versions};
use super::scratch;
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink, Stage};
use crate::base::text::hex;
use crate::base::work::{self, Cancel};
use crate::disk::image::CachedImage;
use crate::disk::space;
use crate::engine::images::cache::next_version;
use crate::model::image::BuildOptions;
use crate::model::spec::Arch;
use crate::store::paths::Paths;

/// The space that a build needs for its files besides the image, in bytes. More packages need more.
const WORK_BYTES: u64 = 1536 << 20;

pub(crate) async fn build_at(
    paths: &Paths,
    alias: &str,
    arch: Arch,
    options: BuildOptions,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let alias = super::catalog::canonical(alias);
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
    let held = CacheSlot::new(paths, &name, "build", arch);
    let held = held.lock_for_writing(&format!("is building {name}"), progress).await?;
    let snapshot = next_version(paths, &name, arch);
    let slot = CacheSlot::new(paths, &name, &snapshot, arch);
    let record = ImageRecord::new(DiskOrigin::Built, &name, &snapshot, arch);
    let recipe = DebianBuild { suite, arch, options };
    let (thread_slot, sink) = (slot.clone(), progress.clone());
    let image = work::run("build an image", move |cancel| {
        let _held = held;
        recipe.run(&thread_slot, record, &sink, cancel)
    })
    .await?;
    remove_older_versions(paths, &name, arch, &slot)?;
    Ok(image)
}

struct DebianBuild {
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
        let began = Instant::now();
        let tools = root::ImageBuildTools::find(self.arch, cancel)?;
        let parent = scratch::parent_dir();
        let dir = File::open(&parent).map_err(|e| Error::io("open", &parent, e))?;
        space::check_room(dir, &parent, "build an image", WORK_BYTES)?;
        let say = |text: String| {
            log::info!("{text}");
            progress.send(Progress::Note(text));
        };
        progress.begin(Stage::Image);
        say(format!(
            "building {} from this host's Debian packages: this takes a minute or more and temporarily needs {} \
             MiB in {}",
            record.reference,
            WORK_BYTES >> 20,
            parent.display()
        ));
        let mut tar = slot.temporary_file()?;
        root::install_packages(&tools, self, tar.as_file(), &say, cancel)?;
        tar.rewind().map_err(|e| Error::io("read", tar.path(), e))?;

        progress.begin(Stage::Prepare);
        say(format!("writing the disk image for {}", record.reference));
        let disk = slot.temporary_file()?;
        let extra = !self.options.packages.is_empty();
        let layout = disk::partition(disk.as_file(), disk.path(), extra)?;
        root::write_file_system(&tools, tar.as_file(), disk.as_file(), &layout, cancel)?;
        let digest = self.digest(&layout, &record.snapshot);
        let image = slot.commit(disk.as_file(), disk.path(), ImageRecord { digest, ..record })?;
        say(format!(
            "{} uses {} MiB of disk space and was built in {} s",
            image.reference,
            cache::disk_bytes(&image.path) >> 20,
            began.elapsed().as_secs()
        ));
        Ok(image)
    }

    /// The identity of the image's content. Each build has a partition with a random UUID, so the UUID identifies it.
    fn digest(&self, layout: &disk::RootPartition, snapshot: &str) -> String {
        let mut hash = Sha256::new();
        for part in [self.suite, self.arch.as_str(), &layout.partition_uuid, snapshot] {
            hash.update(part);
            hash.update([0]);
        }
        hex(&hash.finalize())
    }
}

/// A temporary file for a tool that reads it by name. It is removed when dropped.
fn temporary_file(
    dir: &Path,
    extension: &str,
    content: &str,
) -> Result<(tempfile::NamedTempFile, PathBuf)> {
    let io = |e| Error::io("write a file in", dir, e);
    let mut file = tempfile::Builder::new();
    let mut file = file.prefix("fleetbox-").suffix(extension).tempfile_in(dir).map_err(io)?;
    file.write_all(content.as_bytes()).map_err(io)?;
    let path = file.path().to_owned();
    Ok((file, path))
}

impl BuildOptions {
    fn check(&self) -> Result<()> {
        match &self.name {
            Some(name) => check_custom_name(name)?,
            None if !self.packages.is_empty() => {
                return Err(Error::new(
                    ErrorKind::InvalidSpec,
                    "an image with extra packages needs its own name",
                )
                .hint("name it with `--as NAME` or BuildOptions::name"));
            }
            None => {}
        }
        let good = |name: &str| {
            name.starts_with(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit())
                && name
                    .chars()
                    .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "+-.".contains(c))
        };
        if let Some(bad) = self.packages.iter().find(|name| !good(name)) {
            return Err(Error::new(
                ErrorKind::InvalidSpec,
                format!("\"{}\" is not a valid package name", bad.escape_debug()),
            )
            .hint("use the names that you would pass to `apt-get install`"));
        }
        let is_url = |url: &String| {
            ["http://", "https://", "file:/"].iter().any(|scheme| url.starts_with(scheme))
                && !url.contains(|c: char| c.is_whitespace() || c.is_control())
        };
        match self.mirror.as_ref().filter(|url| !is_url(url)) {
            Some(bad) => Err(Error::new(
                ErrorKind::InvalidSpec,
                format!("\"{}\" is not a valid Debian mirror URL", bad.escape_debug()),
            )
            .hint("use a URL such as http://deb.debian.org/debian")),
            None => Ok(()),
        }
    }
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
            build_at(&paths, "ubuntu-24.04", Arch::X86_64, options, &sink).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnknownImage);
    }
}
