//! Owns taking the kernel, its configuration and its modules out of a Debian package (deb(5)). It must not
//! trust the package's paths or sizes.

use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use rustix::fs::OFlags;

use crate::base::error::{Error, Result};
use crate::base::work::Cancel;
use crate::disk::content::Content;
use crate::disk::host_file::HostFile;
use crate::disk::space;
use crate::store::whole::make_private_dir;
use crate::sys::nofollow;

pub(super) const KERNEL: &str = "vmlinuz";
pub(super) const MODULES: &str = "modules";
/// The name of the kernel configuration in a directory of modules.
pub(super) const CONFIG: &str = "config";
pub(super) const FILES_MAX: usize = 50_000;
const BYTES_MAX: u64 = 32 << 30;
/// The most bytes that are read of the control archive, which lists every file, and of the control file in it.
const CONTROL_ARCHIVE_BYTES_MAX: u64 = 64 << 20;
const CONTROL_BYTES_MAX: u64 = 1 << 20;

/// Fields of a package's control file (deb-control(5)).
#[derive(Default)]
pub(super) struct ControlFile {
    pub name: String,
    pub version: String,
    pub architecture: String,
    /// Of several alternatives, only the first.
    pub depends: Vec<Dependency>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Dependency {
    pub name: String,
    /// The version, if exactly one is required.
    pub version: Option<String>,
}

/// The form that apt takes.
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

    pub(super) fn parse(text: &str) -> Self {
        let dependency = |text: &str| {
            let first = text.split('|').next().unwrap_or_default();
            let version = first.split_once("(=").map(|(_, version)| first_word(version));
            Dependency { name: first_word(first), version }
        };
        let mut control = Self::default();
        // An indented line continues the field above it.
        let unfolded = text.replace("\n ", " ").replace("\n\t", " ");
        for (field, value) in unfolded.lines().filter_map(|line| line.split_once(':')) {
            match field.to_ascii_lowercase().as_str() {
                "package" => control.name = first_word(value),
                "version" => control.version = first_word(value),
                "architecture" => control.architecture = first_word(value),
                "depends" => control.depends = value.split(',').map(dependency).collect(),
                _ => {}
            }
        }
        control
    }
}

/// A name or a version. Hints put it into a command, so it ends at any character that neither may contain.
fn first_word(text: &str) -> String {
    const CHARS_MAX: usize = 200;
    let is_allowed = |c: &char| c.is_ascii_alphanumeric() || "+-.:~".contains(*c);
    text.trim_start().chars().take_while(is_allowed).take(CHARS_MAX).collect()
}

fn unreadable(package: &Path, source: io::Error) -> Error {
    let message = format!("cannot unpack the package {}", package.display());
    Error::refused(message, "the file may be incomplete; download or copy it again").source(source)
}

/// Writes [`KERNEL`] and the directory [`MODULES`] into `dir`. Returns the files in the latter.
pub(super) fn unpack(package: &Path, dir: &Path, cancel: &Cancel) -> Result<Vec<String>> {
    let unreadable = |e| unreadable(package, e);
    let data = open_ar_member(HostFile::open(package)?.file, "data.tar").map_err(unreadable)?;
    let mut archive = tar::Archive::new(data.take(BYTES_MAX));
    let mut files = Vec::new();
    for entry in archive.entries().map_err(unreadable)? {
        cancel.check()?;
        let mut entry = entry.map_err(unreadable)?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let parts: Vec<_> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
        let target = match parts.strip_prefix(&["usr"]).unwrap_or(&parts) {
            _ if !entry.header().entry_type().is_file() => continue,
            _ if parts.contains(&"..") || files.len() == FILES_MAX => {
                return Err(unreadable(io::Error::other(
                    "it contains too many files, or a path with \"..\"",
                )));
            }
            ["boot", name] | ["lib", "modules", _, name] if name.starts_with("vmlinu") => {
                dir.join(KERNEL)
            }
            ["boot", name] if name.starts_with("config-") => dir.join(MODULES).join(CONFIG),
            ["lib", "modules", _, rest @ ..] if !rest.is_empty() => {
                files.push(rest.join("/"));
                dir.join(MODULES).join(rest.join("/"))
            }
            _ => continue,
        };
        make_private_dir(target.parent().unwrap_or(dir))?;
        let made = nofollow::open_file(&target, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC);
        let mut file = made.map_err(|e| Error::io("write", &target, e))?;
        space::check_room(&file, &target, "unpack a package", entry.size())?;
        io::copy(&mut entry, &mut file).map_err(unreadable)?;
    }
    Ok(files)
}

/// The unpacked member of that name. A member of ar has a header of 60 bytes, and is padded to an even length.
fn open_ar_member(mut file: File, name: &str) -> io::Result<Box<dyn Read>> {
    file.read_exact(&mut [0; 8])?;
    loop {
        let mut head = [0; 60];
        file.read_exact(&mut head)?;
        let length: u64 =
            String::from_utf8_lossy(&head[48..58]).trim().parse().map_err(io::Error::other)?;
        if head.starts_with(name.as_bytes()) {
            let mut member = BufReader::new(file.take(length));
            return match Content::of(io::BufRead::fill_buf(&mut member)?) {
                Content::Packed(packing) => packing.unpacked(member),
                _ => Ok(Box::new(member)),
            };
        }
        io::copy(&mut (&file).take(length.next_multiple_of(2)), &mut io::sink())?;
    }
}
