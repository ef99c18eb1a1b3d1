//! Owns taking the kernel and its modules out of a Debian package (deb(5)). It must not trust the package's paths or sizes.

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
pub(super) const FILES_MAX: usize = 50_000;
const BYTES_MAX: u64 = 32 << 30;

/// Writes [`KERNEL`] and the directory [`MODULES`] into `dir`. Returns the files in the latter.
pub(super) fn unpack(package: &Path, dir: &Path, cancel: &Cancel) -> Result<Vec<String>> {
    let unreadable = |e| {
        Error::refused(
            format!("cannot unpack the package {}", package.display()),
            "get the whole file again",
        )
        .source(e)
    };
    let mut archive =
        tar::Archive::new(data(HostFile::open(package)?.file).map_err(unreadable)?.take(BYTES_MAX));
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
                    "it has too many files, or a path with \"..\"",
                )));
            }
            ["boot", name] | ["lib", "modules", _, name] if name.starts_with("vmlinu") => {
                dir.join(KERNEL)
            }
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

/// The unpacked member `data.tar`. A member of ar has a header of 60 bytes, and is padded to an even length.
fn data(mut file: File) -> io::Result<Box<dyn Read>> {
    file.read_exact(&mut [0; 8])?;
    loop {
        let mut head = [0; 60];
        file.read_exact(&mut head)?;
        let length: u64 =
            String::from_utf8_lossy(&head[48..58]).trim().parse().map_err(io::Error::other)?;
        if head.starts_with(b"data.tar") {
            let mut member = BufReader::new(file.take(length));
            return match Content::of(io::BufRead::fill_buf(&mut member)?) {
                Content::Packed(packing) => packing.unpacked(member),
                _ => Ok(Box::new(member)),
            };
        }
        io::copy(&mut (&file).take(length.next_multiple_of(2)), &mut io::sink())?;
    }
}
