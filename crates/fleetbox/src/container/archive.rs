//! Reads an image archive, as written by `docker save`, `podman save` or `skopeo copy`.
//!
//! The archive is a tar file. Its entries, called *members* here, are an image configuration and one tar file for each
//! layer. A Docker archive lists them in `manifest.json`. An OCI archive has an `index.json` instead, which leads to
//! the manifest, possibly through nested indexes.
//!
//! Only the members' offsets are recorded. Layers are streamed from there, and never unpacked on the host.
//!
//! fleetbox reads the archive itself instead of passing it to `podman load` in the guest. That command hashes and
//! copies each layer several times, which takes an emulated guest far longer than unpacking the layers with tar.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::image::ImageDescription;
use crate::base::env;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::work::Cancel;
use crate::model::spec::Arch;
use crate::sys::filter::through_program;

const ENTRIES_MAX: usize = 10_000;
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
/// How deeply indexes may nest.
const INDEX_DEPTH_MAX: usize = 4;
/// The limit for a decompressed archive or layer.
pub(super) const UNPACKED_BYTES_MAX: u64 = 64 << 30;
pub(super) const CHUNK_BYTES: usize = 256 << 10;

pub(super) struct ImageArchive {
    file: File,
    pub description: ImageDescription,
    /// Lowest first, like the description's digests.
    pub layers: Vec<ArchiveSlice>,
}

/// Where a member's content is in the archive.
#[derive(Debug, Clone, Copy)]
pub(super) struct ArchiveSlice {
    offset: u64,
    pub bytes: u64,
}

/// Reads a member without moving the file's position, so that several VMs can load from one archive.
struct SliceReader<'a> {
    file: &'a File,
    /// The part of the member that has not been read yet.
    remaining: ArchiveSlice,
    on_read: &'a dyn Fn(u64),
}

impl Read for SliceReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.remaining.bytes.min(buffer.len() as u64) as usize;
        let count = self.file.read_at(&mut buffer[..wanted], self.remaining.offset)?;
        self.remaining.offset += count as u64;
        self.remaining.bytes -= count as u64;
        (self.on_read)(count as u64);
        Ok(count)
    }
}

/// Creates an unnamed temporary file. The default directory is `/var/tmp`, because `/tmp` is often kept in memory,
/// which a large image could fill.
pub(super) fn temporary_file() -> Result<File> {
    let dir = env::path(env::TEMPORARY_DIR).unwrap_or_else(|| "/var/tmp".into());
    tempfile::tempfile_in(&dir).map_err(|e| Error::io("create a file in", &dir, e))
}

/// Returns the error for an invalid archive.
pub(super) fn damaged(reason: &str) -> Error {
    Error::new(ErrorKind::ImageUnreadable, "the image archive is damaged or incomplete")
        .because(reason)
        .hint("create it again, with `docker save -o FILE IMAGE` or `skopeo copy`")
}

impl ImageArchive {
    /// Reads the index and the image's configuration. If the archive has several platforms, it prefers `arch`.
    pub(super) fn open(file: File, arch: Arch, cancel: &Cancel) -> Result<Self> {
        let file = uncompressed(file, cancel)?;
        let members = ArchiveMembers::list(&file)?;
        let manifest = members.manifest(arch)?;
        let description = ImageDescription::from_config(&members.read_json(&manifest.config)?)?;
        let layers: Vec<_> =
            manifest.layers.iter().map(|path| members.find(path)).collect::<Result<_>>()?;
        if layers.len() != description.layer_digests.len() {
            return Err(damaged("its manifest and its configuration list different layers"));
        }
        Ok(Self { file, description, layers })
    }

    /// The layer as a plain tar stream. `on_read` gets the number of stored bytes that each read consumes.
    pub(super) fn read_layer<'a>(
        &'a self,
        index: usize,
        on_read: &'a dyn Fn(u64),
    ) -> io::Result<Box<dyn Read + 'a>> {
        let slice = self.layers[index];
        let stored = SliceReader { file: &self.file, remaining: slice, on_read };
        TarCompression::detect(&self.file, slice.offset)?.decoder(stored)
    }
}

#[derive(PartialEq)]
enum TarCompression {
    None,
    Gzip,
    Zstd,
}

impl TarCompression {
    /// Recognizes the compression of the data at `offset` by its magic number.
    fn detect(file: &File, offset: u64) -> io::Result<Self> {
        let mut magic = [0; 4];
        let count = file.read_at(&mut magic, offset)?;
        Ok(match magic[..count] {
            [0x1f, 0x8b, ..] => Self::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd] => Self::Zstd,
            _ => Self::None,
        })
    }

    fn decoder<'a>(&self, stored: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
        let stored = BufReader::with_capacity(CHUNK_BYTES, Box::new(stored) as Box<dyn Read + 'a>);
        // In an unoptimized build, the built-in decoders are very slow, so `through_program` pipes the data through the
        // host's program. If it does not do so, it hands the input back as its error, for the built-in decoder.
        match self {
            Self::None => Ok(stored.into_inner()),
            Self::Gzip => through_program("gzip -d", stored)
                .or_else(|stored| Ok(Box::new(flate2::bufread::MultiGzDecoder::new(stored)))),
            Self::Zstd => through_program("zstd -dq", stored)
                .or_else(|stored| Ok(Box::new(zstd::Decoder::with_buffer(stored)?))),
        }
    }
}

/// Returns the file itself, or a decompressed temporary copy if the whole archive is compressed, as by
/// `docker save | gzip`. Members are read by their offsets, which a compressed stream does not allow.
fn uncompressed(mut file: File, cancel: &Cancel) -> Result<File> {
    file.rewind()?;
    let compression = TarCompression::detect(&file, 0)?;
    if compression == TarCompression::None {
        return Ok(file);
    }
    // An archive that exceeds the limit is cut off there, and then rejected as truncated.
    let mut decoder = compression.decoder(file)?.take(UNPACKED_BYTES_MAX);
    let mut copy = temporary_file()?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        cancel.check()?;
        match decoder.read(&mut chunk).map_err(|e| damaged(&e.to_string()))? {
            0 => break,
            count => io::Write::write_all(&mut copy, &chunk[..count])?,
        }
    }
    copy.rewind()?;
    Ok(copy)
}

/// The paths of one image's members.
struct ImageManifest {
    config: String,
    layers: Vec<String>,
}

/// The archive's table of contents, by normalized path.
struct ArchiveMembers<'a> {
    file: &'a File,
    files: BTreeMap<PathBuf, ArchiveSlice>,
    /// Older Docker versions store a repeated layer as a link.
    links: BTreeMap<PathBuf, PathBuf>,
}

impl<'a> ArchiveMembers<'a> {
    /// Scans the tar headers, and records where each member's content is.
    fn list(file: &'a File) -> Result<Self> {
        let unreadable = |_| damaged("it is truncated, or is not a tar archive");
        let length = file.metadata()?.len();
        let mut members = Self { file, files: BTreeMap::new(), links: BTreeMap::new() };
        let mut archive = tar::Archive::new(file);
        // The tar crate would read an extended header into memory, however large it is. Raw mode prevents that, and
        // images do not need such headers, because their member names are short.
        let entries = archive.entries_with_seek().map_err(unreadable)?.raw(true);
        for (number, entry) in entries.enumerate() {
            if number == ENTRIES_MAX {
                return Err(damaged(&format!("it has more than {ENTRIES_MAX} members")));
            }
            let entry = entry.map_err(unreadable)?;
            let path = normalized(&entry.path().map_err(unreadable)?);
            let slice = ArchiveSlice { offset: entry.raw_file_position(), bytes: entry.size() };
            if slice.offset.saturating_add(slice.bytes) > length {
                return Err(damaged("it is truncated"));
            }

            if let Some(target) = entry.link_name().map_err(unreadable)? {
                // A symbolic link's target is relative to its directory, and a hard link's to the archive's root.
                let is_symlink = entry.header().entry_type().is_symlink();
                let target = match path.parent() {
                    Some(directory) if is_symlink => normalized(&directory.join(target)),
                    _ => normalized(&target),
                };
                members.links.insert(path, target);
            } else {
                members.files.insert(path, slice);
            }
        }
        Ok(members)
    }

    /// Looks up a member. It follows at most one link, so that a cycle of links cannot make it loop.
    fn find(&self, name: &str) -> Result<ArchiveSlice> {
        let path = normalized(Path::new(name));
        let resolved = self.links.get(&path).unwrap_or(&path);
        match self.files.get(resolved) {
            Some(slice) => Ok(*slice),
            None => Err(damaged(&format!("it lacks {:.200}", name.escape_debug().to_string()))),
        }
    }

    fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        let slice = self.find(name)?;
        if slice.bytes > DOCUMENT_BYTES_MAX {
            return Err(damaged("one of its JSON documents is larger than 4 MiB"));
        }
        let mut text = vec![0; slice.bytes as usize];
        self.file.read_exact_at(&mut text, slice.offset)?;
        json::from_slice(&text).map_err(|e| damaged(&format!("it contains invalid JSON: {e}")))
    }

    /// Finds the manifest of the archive's only image, in Docker's format or else in OCI format.
    fn manifest(&self, arch: Arch) -> Result<ImageManifest> {
        if self.find("manifest.json").is_ok() {
            let images: Vec<Value> = self.read_json("manifest.json")?;
            let image = only_image(&images)?;
            return Ok(ImageManifest {
                config: string_or_empty(&image["Config"]),
                layers: array_items(&image["Layers"]).map(string_or_empty).collect(),
            });
        }
        if self.find("index.json").is_err() {
            return Err(damaged("it contains neither manifest.json nor index.json"));
        }

        // An index points to manifests or to further indexes, such as one with a manifest for each platform. Follow the
        // entries for `arch` until a document has a `config`, which makes it a manifest.
        let mut document: Value = self.read_json("index.json")?;
        for _ in 0..INDEX_DEPTH_MAX {
            let entries = entries_for_platform(&document, arch);
            let path = blob_path(only_image(&entries)?);
            document = self.read_json(&path)?;
            if document.get("config").is_some() {
                return Ok(ImageManifest {
                    config: blob_path(&document["config"]),
                    layers: array_items(&document["layers"]).map(blob_path).collect(),
                });
            }
        }
        Err(damaged("its indexes are nested too deeply"))
    }
}

/// The entries of an index that can run on `arch`. If there are none, this is the first entry, so that the caller can
/// report its architecture.
fn entries_for_platform(index: &Value, arch: Arch) -> Vec<&Value> {
    let fits = |entry: &&Value| {
        let platform = &entry["platform"];
        // An entry need not name a platform. The caller later checks the one in the image's configuration.
        platform.is_null()
            || (platform["architecture"] == arch.debian() && platform["os"] == "linux")
    };
    let mut entries: Vec<_> = array_items(&index["manifests"]).filter(fits).collect();
    // An image with several tags is listed once for each.
    entries.dedup_by_key(|entry| entry["digest"].clone());
    if entries.is_empty() { array_items(&index["manifests"]).take(1).collect() } else { entries }
}

fn only_image<T>(images: &[T]) -> Result<&T> {
    if let [image] = images {
        return Ok(image);
    }
    let message = format!("the archive contains {} images", images.len());
    Err(Error::new(ErrorKind::ImageUnreadable, message).hint("save exactly one image in it"))
}

fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns the member that an OCI descriptor refers to. The digest `sha256:ab…` is stored as `blobs/sha256/ab…`.
fn blob_path(descriptor: &Value) -> String {
    format!("blobs/{}", string_or_empty(&descriptor["digest"]).replacen(':', "/", 1))
}

/// Removes `.`, `..` and a leading `/` from a member's path. The result is only a map key, and never selects a host
/// file.
fn normalized(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => {
                normal.pop();
            }
            _ => {}
        }
    }
    normal
}

#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let file = temporary_file().expect("a temporary file");
    file.write_all_at(data, 0).expect("room for the input");
    let Ok(archive) = ImageArchive::open(file, Arch::X86_64, &Cancel::default()) else { return };
    for index in 0..archive.layers.len() {
        if let Ok(layer) = archive.read_layer(index, &|_| ()) {
            drop(io::copy(&mut layer.take(1 << 20), &mut io::sink()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use serde_json::json;

    use super::*;

    fn tar_of(members: &[(&str, Vec<u8>)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, content) in members {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, name, content.as_slice()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn config(arch: &str) -> Vec<u8> {
        json!({"architecture": arch, "os": "linux", "rootfs": {"diff_ids": ["sha256:1"]}})
            .to_string()
            .into()
    }

    fn open(bytes: &[u8], arch: Arch) -> Result<ImageArchive> {
        let file = temporary_file().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        ImageArchive::open(file, arch, &Cancel::default())
    }

    fn first_layer(archive: &ImageArchive) -> String {
        io::read_to_string(archive.read_layer(0, &|_| ()).unwrap()).unwrap()
    }

    fn docker_archive(images: usize) -> Vec<u8> {
        let manifest = json!(vec![json!({"Config": "c", "Layers": ["./a/layer.tar"]}); images]);
        let layer = ("a/layer.tar", b"layer".to_vec());
        tar_of(&[("manifest.json", manifest.to_string().into()), ("c", config("amd64")), layer])
    }

    #[test]
    fn a_docker_archive_is_read_plain_or_compressed() {
        let plain = docker_archive(1);
        for bytes in [gzip(&plain), zstd::encode_all(&plain[..], 1).unwrap(), plain] {
            assert_eq!(first_layer(&open(&bytes, Arch::X86_64).unwrap()), "layer");
        }
    }

    #[test]
    fn an_oci_archive_yields_the_image_of_the_architecture() {
        let entry = |name: &str| json!({"digest": format!("d:{name}"), "platform": {"os": "linux", "architecture": name}});
        let manifest = |name: &str| json!({"config": {"digest": format!("d:{name}.json")}, "layers": [{"digest": format!("d:{name}.tar")}]});
        let bytes = tar_of(&[
            ("index.json", json!({"manifests": [{"digest": "d:all"}]}).to_string().into()),
            (
                "blobs/d/all",
                json!({"manifests": [entry("amd64"), entry("arm64")]}).to_string().into(),
            ),
            ("blobs/d/amd64", manifest("amd64").to_string().into()),
            ("blobs/d/arm64", manifest("arm64").to_string().into()),
            ("blobs/d/amd64.json", config("amd64")),
            ("blobs/d/arm64.json", config("arm64")),
            ("blobs/d/amd64.tar", gzip(b"x86")),
            ("blobs/d/arm64.tar", zstd::encode_all(&b"arm"[..], 1).unwrap()),
        ]);
        assert_eq!(first_layer(&open(&bytes, Arch::X86_64).unwrap()), "x86");
        assert_eq!(first_layer(&open(&bytes, Arch::Aarch64).unwrap()), "arm");
    }

    #[test]
    fn an_archive_that_ends_before_its_last_byte_of_data_is_refused() {
        let whole = docker_archive(1);
        let end_of_data = whole.iter().rposition(|byte| *byte != 0).unwrap();
        for length in (0..end_of_data).step_by(61).chain([end_of_data]) {
            let error = open(&whole[..length], Arch::X86_64).err().expect("an error");
            assert_eq!(error.kind(), ErrorKind::ImageUnreadable, "{length}: {}", error.report());
        }
        let compressed = gzip(&whole);
        assert!(open(&compressed[..compressed.len() - 9], Arch::X86_64).is_err());
    }

    #[test]
    fn an_archive_with_two_images_is_refused() {
        let error = open(&docker_archive(2), Arch::X86_64).err().expect("an error");
        assert_eq!(error.message(), "the archive contains 2 images");
    }
}
