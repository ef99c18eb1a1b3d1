//! Owns bringing a kernel into one form, however the caller has it: one file, and a directory of installed modules. What
//! is made for that is cached until its source changes.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::modules::{self, EarlyModules};
use super::{depmod, given, package};
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text::hex;
use crate::base::work::Cancel;
use crate::disk::host_file::HostFile;
use crate::model::kernel::{MODULES, is_package};
use crate::model::spec::{Arch, VmSpec};
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::{half_made_dir, make_private_dir};
use crate::sys::{nofollow, user};

/// How long a directory stays after its last use, and after its source has changed.
const KEPT_FOR: Duration = Duration::from_hours(7 * 24);
const OUTDATED_KEPT_FOR: Duration = Duration::from_mins(30);

#[derive(Clone, Default)]
pub(crate) struct StagedKernel {
    pub file: Option<PathBuf>,
    modules: Option<PathBuf>,
    /// `None` if the caller gives no modules, or an initrd.
    pub early: Option<EarlyModules>,
}

impl StagedKernel {
    /// Refuses a package without a kernel, modules of another release, and a kernel that lacks a driver.
    pub(crate) fn of(paths: &Paths, spec: &VmSpec, cancel: &Cancel) -> Result<Self> {
        let Some(source) = &spec.kernel.file else { return Ok(Self::default()) };
        make_private_dir(&paths.modules())?;
        // Under sudo this gives the new directory to the invoking user.
        drop(paths.open()?);
        let stage = || {
            let file = kernel_in(paths, source, spec.arch, cancel)?;
            let Some(given) = spec.modules() else {
                return Ok(Self { file: Some(file), ..Self::default() });
            };
            let release = given::release_of(&file)?;
            let dir = installed(paths, given, &release, cancel)?;
            given::check_modules(given, &dir, &release)?;
            let read = |path: &str| given::read_listed(&dir.join(path));
            let early =
                spec.kernel.initrd.is_none().then(|| modules::early(spec, read)).transpose()?;
            Ok(Self { file: Some(file), modules: Some(dir), early })
        };
        user::as_invoking(stage)?
    }

    /// What a caller on another host has staged.
    pub(crate) fn sent(early: Option<EarlyModules>) -> Self {
        Self { early, ..Self::default() }
    }

    /// The spec with the staged paths.
    pub(crate) fn applied_to(&self, spec: &VmSpec) -> VmSpec {
        let mut spec = spec.clone();
        spec.kernel.file = self.file.clone().or(spec.kernel.file);
        if let Some((fixture, dir)) =
            spec.fixtures.iter_mut().find(|it| it.guest == MODULES).zip(self.modules.clone())
        {
            fixture.host = dir;
        }
        spec
    }
}

fn kernel_in(paths: &Paths, source: &Path, arch: Arch, cancel: &Cancel) -> Result<PathBuf> {
    let (file, hint) = if source.is_dir() {
        let built = match arch {
            Arch::X86_64 => "arch/x86/boot/bzImage",
            Arch::Aarch64 => "arch/arm64/boot/Image",
        };
        (source.join(built), format!("give the directory in which `make` has built {built}"))
    } else if is_package(source) {
        (
            unpacked(paths, source, cancel)?.join(package::KERNEL),
            "give a package linux-image-RELEASE; one without a release only depends on that"
                .to_owned(),
        )
    } else {
        return Ok(source.to_owned());
    };
    if file.exists() {
        Ok(file)
    } else {
        Err(Error::new(
            ErrorKind::InvalidPath,
            format!("there is no kernel in {}", source.display()),
        )
        .hint(hint))
    }
}

fn unpacked(paths: &Paths, source: &Path, cancel: &Cancel) -> Result<PathBuf> {
    cached(paths, source, &HostFile::open(source)?.stamp, |dir| {
        make_private_dir(&dir.join(package::MODULES))?;
        depmod::write(&dir.join(package::MODULES), &package::unpack(source, dir, cancel)?, cancel)
    })
}

/// The modules of a package, a build tree or any directory, as `make modules_install` would leave them.
fn installed(paths: &Paths, source: &Path, release: &str, cancel: &Cancel) -> Result<PathBuf> {
    if source.is_file() {
        return Ok(unpacked(paths, source, cancel)?.join(package::MODULES));
    }
    let inner =
        ["lib/modules", "usr/lib/modules", ""].map(|prefix| source.join(prefix).join(release));
    let source = inner.iter().find(|dir| dir.is_dir()).map_or(source, PathBuf::as_path);
    if source.join("modules.dep").exists() {
        return Ok(source.to_owned());
    }
    let mut files = Vec::new();
    if source.join(".config").exists() {
        // The tree may have modules of an earlier configuration, too. Since Linux 6.2 the list has the names of objects.
        let order = given::read_listed(&source.join("modules.order"))
            .map_err(|e| e.hint("run `make modules`"))?;
        files.extend(
            String::from_utf8_lossy(&order)
                .lines()
                .filter(|line| !line.starts_with('/') && !line.contains(".."))
                .map(|line| Path::new(line).with_extension("ko").display().to_string()),
        );
    } else {
        list(source, "", &mut files, &mut (0..10 * package::FILES_MAX))?;
        if files.is_empty() {
            return Err(Error::new(
                ErrorKind::InvalidPath,
                format!("there are no modules in {}", source.display()),
            )
            .hint("give a directory with .ko files, a build tree or a package"));
        }
    }
    files.extend(
        ["modules.builtin", "modules.builtin.modinfo"]
            .into_iter()
            .filter(|name| HostFile::open(&source.join(name)).is_ok())
            .map(str::to_owned),
    );
    files.sort();
    files.dedup();
    let stamps = files
        .iter()
        .map(|file| Ok(format!("{file} {}\n", HostFile::open(&source.join(file))?.stamp)));
    cached(paths, source, &stamps.collect::<Result<String>>()?, |dir| {
        for (from, to) in files.iter().map(|file| (source.join(file), dir.join(file))) {
            make_private_dir(to.parent().unwrap_or(dir))?;
            nofollow::hard_link(&from, &to)
                .or_else(|_| HostFile::open(&from)?.copy(&to, cancel))?;
        }
        depmod::write(dir, &files, cancel)
    })
}

/// Adds the modules below a directory. It follows no link, such as `build`.
fn list(
    top: &Path,
    below: &str,
    files: &mut Vec<String>,
    budget: &mut std::ops::Range<usize>,
) -> Result<()> {
    let dir = top.join(below);
    for entry in dir.read_dir().map_err(|e| Error::io("list", &dir, e))?.flatten() {
        budget.next().ok_or_else(|| {
            Error::refused(
                format!("{} has too many files", top.display()),
                "give the directory of the modules",
            )
        })?;
        let path = format!("{below}{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            list(top, &(path + "/"), files, budget)?;
        } else if modules::name(&path).is_some() {
            files.push(path);
        }
    }
    Ok(())
}

fn cached(
    paths: &Paths,
    source: &Path,
    stamp: &str,
    fill: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let [family, version] = [source.as_os_str().as_encoded_bytes(), stamp.as_bytes()]
        .map(|text| hex(&Sha256::digest(text)[..12]));
    let dir = paths.modules().join(format!("{family}-{version}"));
    if !dir.exists() {
        remove_unused(paths, Some(&family))?;
        let new = half_made_dir(&paths.modules())?;
        fill(new.path())?;
        // Another process may have been faster.
        if nofollow::rename(new.path(), &dir).is_ok() {
            new.keep();
        }
    }
    let used = File::open(&dir)
        .and_then(|dir| dir.set_times(std::fs::FileTimes::new().set_accessed(SystemTime::now())));
    used.map_err(|e| Error::io("make", &dir, e)).map(|()| dir)
}

/// The source of the family `outdated` has changed.
pub(crate) fn remove_unused(paths: &Paths, outdated: Option<&str>) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for name in optional::subdirectories(&paths.modules())? {
        let kept = if outdated.is_some_and(|family| name.starts_with(family)) {
            OUTDATED_KEPT_FOR
        } else {
            KEPT_FOR
        };
        let dir = paths.modules().join(name);
        if dir
            .metadata()
            .and_then(|it| it.accessed())
            .is_ok_and(|used| used.elapsed().is_ok_and(|age| age > kept))
        {
            optional::remove_whole_dir(&dir)?;
            removed.push(dir);
        }
    }
    Ok(removed)
}
