//! Extracts a kernel, its configuration and its modules from a Debian package.
//!
//! A package (deb(5)) is an `ar` archive that contains two tar archives, which may be compressed. `control.tar` holds
//! the *control file*, with the package's name, version and dependencies. `data.tar` holds the files to install. The
//! package is untrusted, so its sizes are bounded and its paths cannot leave the target directory.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::base::error::{Error, Result};
use crate::base::work::Cancel;
use crate::disk::content::Content;
use crate::disk::host_file::HostFile;
use crate::disk::space;
use crate::store::whole::make_private_dir;
use crate::sys::nofollow;

// The kernel file and the module directory that `unpack` writes.
pub(super) const KERNEL: &str = "vmlinuz";
pub(super) const MODULES: &str = "modules";
/// The name of the kernel configuration within a module directory.
pub(super) const CONFIG: &str = "config";

pub(super) const FILES_MAX: usize = 50_000;
/// The limit on the decompressed `data.tar`.
const BYTES_MAX: u64 = 32 << 30;
/// The limit on the decompressed `control.tar`, which also lists every file of the package.
const CONTROL_ARCHIVE_BYTES_MAX: u64 = 64 << 20;
const CONTROL_BYTES_MAX: u64 = 1 << 20;

/// The fields of a control file (deb-control(5)) that fleetbox uses.
#[derive(Default)]
pub(super) struct ControlFile {
    pub name: String,
    pub version: String,
    pub architecture: String,
    /// Where a dependency has alternatives, only the first is kept.
    pub depends: Vec<Dependency>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Dependency {
    pub name: String,
    /// Only set if one exact version is required.
    pub version: Option<String>,
}

impl Dependency {
    /// Parses one item of `Depends`, such as `linux-base (= 6.19-1) | other`.
    fn parse(text: &str) -> Self {
        let first_alternative = text.split('|').next().unwrap_or_default();
        let version = first_alternative.split_once("(=").map(|(_, version)| first_word(version));
        Self { name: first_word(first_alternative), version }
    }
}

/// Formats the dependency as an argument for `apt-get`.
impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.version {
            Some(version) => write!(f, "{}={version}", self.name),
            None => f.write_str(&self.name),
        }
    }
}

impl ControlFile {
    pub(super) fn from_package(package: &Path) -> Result<Self> {
        let file = HostFile::open(package)?.file;
        Self::read(file).map_err(|e| unreadable(package, e))
    }

    fn read(package: File) -> io::Result<Self> {
        let archive = open_ar_member(package, "control.tar")?.take(CONTROL_ARCHIVE_BYTES_MAX);
        for entry in tar::Archive::new(archive).entries()? {
            let entry = entry?;
            if matches!(&*entry.path_bytes(), b"control" | b"./control") {
                let mut text = Vec::new();
                entry.take(CONTROL_BYTES_MAX).read_to_end(&mut text)?;
                return Ok(Self::parse(&String::from_utf8_lossy(&text)));
            }
        }
        Err(io::Error::other("it has no control file"))
    }

    /// Parses lines of the form `Field: value`. Missing fields stay empty.
    pub(super) fn parse(text: &str) -> Self {
        // An indented line continues the field above it.
        let unfolded = text.replace("\n ", " ").replace("\n\t", " ");

        let mut control = Self::default();
        for (field, value) in unfolded.lines().filter_map(|line| line.split_once(':')) {
            match field.to_ascii_lowercase().as_str() {
                "package" => control.name = first_word(value),
                "version" => control.version = first_word(value),
                "architecture" => control.architecture = first_word(value),
                "depends" => control.depends = value.split(',').map(Dependency::parse).collect(),
                _ => {}
            }
        }
        control
    }
}

/// Returns the package name or version at the start of `text`. Hints put it into a shell command for the user to run,
/// so it ends at the first character that no name or version may contain.
fn first_word(text: &str) -> String {
    const CHARS_MAX: usize = 200;
    let is_allowed = |c: &char| c.is_ascii_alphanumeric() || "+-.:~".contains(*c);
    text.trim_start().chars().take_while(is_allowed).take(CHARS_MAX).collect()
}

fn unreadable(package: &Path, source: io::Error) -> Error {
    let message = format!("cannot unpack the package {}", package.display());
    Error::refused(message, "the file may be incomplete; download or copy it again").source(source)
}

/// A file in a package that is worth extracting.
enum PackagedFile {
    Kernel,
    Config,
    /// A file below `lib/modules/RELEASE`, with its path from there.
    InModuleDir(String),
}

impl PackagedFile {
    fn from_components(components: &[&str]) -> Option<Self> {
        // Newer packages install below /usr, and put the kernel into its module directory instead of /boot.
        match components.strip_prefix(&["usr"]).unwrap_or(components) {
            ["boot", name] | ["lib", "modules", _, name] if name.starts_with("vmlinu") => {
                Some(Self::Kernel)
            }
            ["boot", name] if name.starts_with("config-") => Some(Self::Config),
            ["lib", "modules", _, rest @ ..] if !rest.is_empty() => {
                Some(Self::InModuleDir(rest.join("/")))
            }
            _ => None,
        }
    }

    fn target_in(&self, dir: &Path) -> PathBuf {
        match self {
            Self::Kernel => dir.join(KERNEL),
            Self::Config => dir.join(MODULES).join(CONFIG),
            Self::InModuleDir(path) => dir.join(MODULES).join(path),
        }
    }
}

/// Extracts [`KERNEL`] and the directory [`MODULES`] into `dir`. Returns the relative paths of the files that came from
/// the package's module directory.
pub(super) fn unpack(package: &Path, dir: &Path, cancel: &Cancel) -> Result<Vec<String>> {
    let read_failed = |e| unreadable(package, e);
    let data = open_ar_member(HostFile::open(package)?.file, "data.tar").map_err(read_failed)?;
    let mut archive = tar::Archive::new(data.take(BYTES_MAX));

    let mut module_files = Vec::new();
    for entry in archive.entries().map_err(read_failed)? {
        cancel.check()?;
        let mut entry = entry.map_err(read_failed)?;
        // No links are created, so `..` is the only way for a path to escape from `dir`.
        if !entry.header().entry_type().is_file() {
            continue;
        }
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let components: Vec<&str> =
            path.split('/').filter(|component| !["", "."].contains(component)).collect();
        if components.contains(&"..") || module_files.len() == FILES_MAX {
            let problem = "it contains too many files, or a path with \"..\"";
            return Err(read_failed(io::Error::other(problem)));
        }

        let Some(packaged) = PackagedFile::from_components(&components) else { continue };
        let target = packaged.target_in(dir);
        if let PackagedFile::InModuleDir(relative_path) = packaged {
            module_files.push(relative_path);
        }

        make_private_dir(target.parent().unwrap_or(dir))?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
        let mut file =
            nofollow::open_file(&target, flags).map_err(|e| Error::io("write", &target, e))?;
        space::check_room(&file, &target, "unpack a package", entry.size())?;
        io::copy(&mut entry, &mut file).map_err(read_failed)?;
    }
    Ok(module_files)
}

/// Finds the member of an `ar` archive whose name starts with `name`, and returns its decompressed content.
///
/// The archive starts with a magic string. Each member then has a text header with its name and size, followed by its
/// data, which is padded to an even length.
fn open_ar_member(mut file: File, name: &str) -> io::Result<Box<dyn Read>> {
    const MAGIC_BYTES: usize = 8;
    const HEADER_BYTES: usize = 60;
    const SIZE_FIELD: std::ops::Range<usize> = 48..58;

    file.read_exact(&mut [0; MAGIC_BYTES])?;
    loop {
        let mut header = [0; HEADER_BYTES];
        file.read_exact(&mut header)?;
        let size_text = String::from_utf8_lossy(&header[SIZE_FIELD]);
        let size_bytes: u64 = size_text.trim().parse().map_err(io::Error::other)?;

        if header.starts_with(name.as_bytes()) {
            let mut member = BufReader::new(file.take(size_bytes));
            return match Content::of(member.fill_buf()?) {
                Content::Packed(packing) => packing.unpacked(member),
                _ => Ok(Box::new(member)),
            };
        }
        io::copy(&mut (&file).take(size_bytes.next_multiple_of(2)), &mut io::sink())?;
    }
}
