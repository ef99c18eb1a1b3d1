//! Tests that converting a qcow2 image gives the same disk as qemu-img, and that damaged or hostile images are refused.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::*;
use crate::base::work::Cancel;

/// A fixed sequence of bytes (xorshift), so a failure can be repeated.
struct Noise(u64);

impl Noise {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
}

fn qemu_img(args: &[&str]) -> bool {
    Command::new("qemu-img")
        .args(args)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|s| s.success())
}

fn converted(source: &Path, dir: &Path) -> Result<PathBuf> {
    let raw = dir.join("out.raw");
    let file = File::create(&raw).unwrap();
    convert(source, &file, |_, _| {}, &Cancel::default())?;
    Ok(raw)
}

/// Makes a disk of text, noise, zeros, and an end that does not fill a cluster.
fn sample_disk(dir: &Path) -> PathBuf {
    let path = dir.join("disk.raw");
    let file = File::create(&path).unwrap();
    file.set_len(9 * 1024 * 1024 + 512).unwrap();
    let mut noise = Noise(7);
    let random: Vec<u8> = (0..700_000).map(|_| noise.next() as u8).collect();
    let text = "the quick brown fox jumps over the lazy dog\n".repeat(30_000);
    file.write_all_at(text.as_bytes(), 100_000).unwrap();
    file.write_all_at(&random, 3 << 20).unwrap();
    file.write_all_at(b"the end", 9 * 1024 * 1024 + 505).unwrap();
    path
}

#[test]
fn every_kind_qemu_img_writes_reads_back_bit_for_bit() {
    let dir = tempfile::tempdir().unwrap();
    let raw = sample_disk(dir.path());
    let raw_text = raw.to_str().unwrap();
    let image = dir.path().join("image.qcow2");
    let mut tried = 0;
    for options in [
        "compat=0.10",
        "compat=1.1",
        "compat=1.1,cluster_size=512",
        "compat=1.1,cluster_size=2M",
        "compat=1.1,extended_l2=on",
        "compat=1.1,compression_type=zstd",
        "compat=1.1,compression_type=zstd,cluster_size=4k",
    ] {
        for compress in [&[][..], &["-c"][..]] {
            let mut args = vec!["convert", "-f", "raw", "-O", "qcow2", "-o", options];
            args.extend(compress);
            args.extend([raw_text, image.to_str().unwrap()]);
            if !qemu_img(&args) {
                continue;
            }
            tried += 1;
            let out = converted(&image, dir.path()).unwrap();
            assert!(std::fs::read(&out).unwrap() == std::fs::read(&raw).unwrap(), "{options}");
        }
    }
    if tried == 0 {
        crate::base::skip::missing("qemu-img");
    }
}

/// The seeds must pass the reader's checks: without them, fuzzing would reach little of its code.
#[cfg(feature = "unstable-fuzz")]
#[test]
fn fuzzing_begins_with_images_that_are_read() {
    let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/qcow2");
    let read = |seed| convert_bytes(&std::fs::read(seeds.join(seed)).unwrap()).unwrap();
    let disk = read("plain");
    assert!(disk.starts_with(b"oneone"));
    assert!(["version2", "compressed", "zstd"].iter().all(|seed| read(seed) == disk));
}

#[test]
fn a_disk_that_needs_another_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let base = dir.path().join("base.qcow2");
    let top = dir.path().join("top.qcow2");
    let base_text = base.to_str().unwrap();
    let top_text = top.to_str().unwrap();
    if !qemu_img(&["create", "-f", "qcow2", base_text, "4M"]) {
        crate::base::skip::missing("qemu-img");
        return;
    }
    assert!(qemu_img(&["create", "-f", "qcow2", "-b", base_text, "-F", "qcow2", top_text]));
    let error = converted(&top, dir.path()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ImageUnreadable);
    assert!(error.report().contains("backing file"), "{error:?}");
    // qemu-img would read that file, which may be any file of the host.
    assert!(!error.hint_text().unwrap().contains("qemu-img"), "{error:?}");
}

#[test]
fn a_chain_in_one_directory_is_read_on_demand() {
    let dir = tempfile::tempdir().unwrap();
    let raw = sample_disk(dir.path());
    let at = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    if !qemu_img(&["convert", "-f", "raw", "-O", "qcow2", raw.to_str().unwrap(), &at("base")]) {
        crate::base::skip::missing("qemu-img");
        return;
    }
    let extended = "extended_l2=on,cluster_size=128k";
    assert!(qemu_img(&["create", "-f", "qcow2", "-b", "base", "-F", "qcow2", &at("middle")]));
    let top = ["create", "-f", "qcow2", "-b", "middle", "-F", "qcow2", "-o", extended, &at("top")];
    assert!(qemu_img(&top));
    let written = Command::new("qemu-io")
        .args(["-f", "qcow2", "-c", "write -P 5 200k 8k", "-c", "write -z 3M 4k", &at("top")])
        .output();
    assert!(written.unwrap().status.success());
    assert!(qemu_img(&["convert", "-O", "raw", &at("top"), &at("expected")]));
    let read = |name: &str| -> Result<Vec<u8>> {
        let file = File::create(at("out")).unwrap();
        convert_chain(Path::new(&at(name)), &file, &Cancel::default())?;
        Ok(std::fs::read(at("out")).unwrap())
    };
    assert!(read("top").unwrap() == std::fs::read(at("expected")).unwrap());

    std::fs::create_dir(at("below")).unwrap();
    let outside = ["create", "-f", "qcow2", "-b", "../base", "-F", "qcow2", &at("below/top")];
    assert!(qemu_img(&outside));
    assert!(read("below/top").unwrap_err().report().contains("in another directory"));
    std::os::unix::fs::symlink(at("base"), at("below/link")).unwrap();
    assert!(qemu_img(&["rebase", "-u", "-b", "link", "-F", "qcow2", &at("below/top")]));
    assert!(read("below/top").is_err(), "a link leads out of the directory");
    assert!(qemu_img(&["rebase", "-u", "-b", "top", "-F", "qcow2", &at("below/top")]));
    assert!(read("below/top").unwrap_err().report().contains("backing files is too long"));
}

/// An image of half a tebibyte: the entries of its 2 MiB table all name one compressed cluster of 2 MiB.
fn bomb(compression: u8, file_bytes: usize) -> Vec<u8> {
    const CLUSTER: usize = 2 << 20;
    let mut image = vec![0; 3 * CLUSTER + file_bytes];
    image[..4].copy_from_slice(&MAGIC);
    put(&mut image, 4, &3u32.to_be_bytes());
    put(&mut image, 20, &21u32.to_be_bytes());
    put(&mut image, 24, &(512u64 << 30).to_be_bytes());
    put(&mut image, 36, &1u32.to_be_bytes());
    put(&mut image, 40, &(CLUSTER as u64).to_be_bytes());
    put(&mut image, 72, &(u64::from(compression) << 3).to_be_bytes());
    put(&mut image, 100, &112u32.to_be_bytes());
    image[104] = compression;
    put(&mut image, CLUSTER, &(2 * CLUSTER as u64).to_be_bytes());
    for entry in 0..CLUSTER / 8 {
        let at = (1u64 << 62) | (3 * CLUSTER as u64);
        put(&mut image, 2 * CLUSTER + entry * 8, &at.to_be_bytes());
    }
    image
}

#[test]
fn a_small_file_that_unpacks_to_a_full_disk_is_refused_before_anything_is_written() {
    for (compression, words) in [(0, "more data than the file contains"), (1, "the maximum is 128")]
    {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image.qcow2");
        std::fs::write(&path, bomb(compression, 4 << 20)).unwrap();
        let error = converted(&path, dir.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ImageUnreadable);
        assert!(error.report().contains(words), "{error:?}");
        assert_eq!(dir.path().join("out.raw").metadata().unwrap().len(), 0);
    }
}

/// The zeros of an overlay take no room in the overlay, nor in the file that they are written to.
#[test]
fn an_overlay_of_zeros_writes_next_to_nothing() {
    use std::os::unix::fs::MetadataExt;
    let mut image = handmade();
    put(&mut image, 8, &512u64.to_be_bytes());
    put(&mut image, 16, &4u32.to_be_bytes());
    put(&mut image, 512, b"base");
    put(&mut image, 24, &(512u64 << 20).to_be_bytes());
    for entry in 0..8192 {
        put(&mut image, (2 << 16) + entry * 8, &1u64.to_be_bytes());
    }
    let dir = tempfile::tempdir().unwrap();
    let base = dir.path().join("base");
    let overlay = dir.path().join("overlay");
    std::fs::write(&base, vec![9; 100_000]).unwrap();
    std::fs::write(&overlay, image).unwrap();
    let raw = tempfile::tempfile_in(dir.path()).unwrap();
    convert_chain(&overlay, &raw, &Cancel::default()).unwrap();
    assert_eq!(raw.metadata().unwrap().len(), 512 << 20);
    assert!(raw.metadata().unwrap().blocks() < 4096);
    let mut bytes = vec![1; 200_000];
    raw.read_exact_at(&mut bytes, 0).unwrap();
    assert!(bytes.iter().all(|byte| *byte == 0));
}

/// A valid version 3 image with clusters of 64 KiB, one table of each level and one plain data cluster.
fn handmade() -> Vec<u8> {
    let mut image = vec![0; 4 << 16];
    image[..4].copy_from_slice(&MAGIC);
    put(&mut image, 4, &3u32.to_be_bytes());
    put(&mut image, 20, &16u32.to_be_bytes());
    put(&mut image, 24, &(1u64 << 20).to_be_bytes());
    put(&mut image, 36, &1u32.to_be_bytes());
    put(&mut image, 40, &(1u64 << 16).to_be_bytes());
    put(&mut image, 100, &104u32.to_be_bytes());
    put(&mut image, 1 << 16, &((2u64 << 16) | 1 << 63).to_be_bytes());
    put(&mut image, (2 << 16) + 8, &((3u64 << 16) | 1 << 63).to_be_bytes());
    image[3 << 16..].fill(0xa5);
    image
}

fn put(image: &mut [u8], at: usize, bytes: &[u8]) {
    image[at..at + bytes.len()].copy_from_slice(bytes);
}

fn convert_bytes(image: &[u8]) -> Result<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.qcow2");
    std::fs::write(&path, image).unwrap();
    let raw = converted(&path, dir.path())?;
    // A damaged size may give a huge sparse file, so only its beginning is read.
    let mut bytes = vec![0; 1 << 20];
    let read = File::open(raw).unwrap().read_at(&mut bytes, 0).unwrap();
    bytes.truncate(read);
    Ok(bytes)
}

#[test]
fn a_handmade_image_reads_as_written() {
    let raw = convert_bytes(&handmade()).unwrap();
    assert_eq!(raw.len(), 1 << 20);
    for (i, byte) in raw.iter().enumerate() {
        assert_eq!(*byte == 0xa5, i >> 16 == 1, "at {i}");
    }
}

#[test]
fn hostile_headers_and_tables_are_refused_with_a_reason() {
    type Damage = fn(&mut Vec<u8>);
    let cases: &[(&str, Damage)] = &[
        ("not start with", |i| i[0] = 0),
        ("version 4", |i| put(i, 4, &4u32.to_be_bytes())),
        ("cluster size of 2^8", |i| put(i, 20, &8u32.to_be_bytes())),
        ("cluster size of 2^22", |i| put(i, 20, &22u32.to_be_bytes())),
        ("cluster size of 2^4294967295", |i| put(i, 20, &u32::MAX.to_be_bytes())),
        ("encrypted", |i| put(i, 32, &1u32.to_be_bytes())),
        ("backing file", |i| put(i, 8, &512u64.to_be_bytes())),
        ("a disk size of", |i| put(i, 24, &u64::MAX.to_be_bytes())),
        ("a disk size of", |i| put(i, 24, &0u64.to_be_bytes())),
        ("the maximum is 2048", |i| {
            put(i, 20, &21u32.to_be_bytes());
            put(i, 24, &(3u64 << 40).to_be_bytes());
            put(i, 36, &u32::MAX.to_be_bytes());
            put(i, 40, &0u64.to_be_bytes());
        }),
        ("L1 table", |i| put(i, 24, &(1u64 << 40).to_be_bytes())),
        ("not aligned to a cluster", |i| put(i, 40, &((1u64 << 16) + 8).to_be_bytes())),
        ("L1 table", |i| {
            put(i, 20, &9u32.to_be_bytes());
            put(i, 24, &(64u64 << 40).to_be_bytes());
            put(i, 36, &u32::MAX.to_be_bytes());
        }),
        ("beyond its end", |i| put(i, 40, &(u64::MAX << 16).to_be_bytes())),
        ("beyond its end", |i| put(i, 1 << 16, &(1u64 << 50).to_be_bytes())),
        ("beyond its end", |i| put(i, (2 << 16) + 8, &(1u64 << 50).to_be_bytes())),
        ("beyond its end", |i| put(i, (2 << 16) + 8, &(1u64 << 62 | 1 << 40).to_be_bytes())),
        ("decompress", |i| put(i, (2 << 16) + 8, &(1u64 << 62 | 3 << 16).to_be_bytes())),
        ("cluster offset", |i| put(i, (2 << 16) + 8, &(1u64 << 10).to_be_bytes())),
        ("marked as corrupt", |i| put(i, 72, &2u64.to_be_bytes())),
        ("external data file", |i| put(i, 72, &4u64.to_be_bytes())),
        ("too small for subclusters", |i| {
            put(i, 20, &13u32.to_be_bytes());
            put(i, 72, &16u64.to_be_bytes());
        }),
        ("contradictory flags", |i| {
            put(i, 72, &16u64.to_be_bytes());
            put(i, (2 << 16) + 8, &u64::MAX.to_be_bytes());
        }),
        ("unknown feature", |i| put(i, 72, &(1u64 << 40).to_be_bytes())),
        ("compression type", |i| {
            put(i, 72, &8u64.to_be_bytes());
            put(i, 100, &112u32.to_be_bytes());
            i[104] = 9;
        }),
        ("truncated", |i| i.truncate(80)),
        ("truncated", |i| i.truncate(20)),
        ("beyond its end", |i| i.truncate(2 << 16)),
        ("two different regions", |i| {
            put(i, 24, &(1u64 << 30).to_be_bytes());
            put(i, 36, &2u32.to_be_bytes());
            let first: [u8; 8] = i[1 << 16..(1 << 16) + 8].try_into().unwrap();
            put(i, (1 << 16) + 8, &first);
        }),
        ("more data than the file contains", |i| {
            for entry in 0..16 {
                put(i, (2 << 16) + entry * 8, &(3u64 << 16).to_be_bytes());
            }
        }),
    ];
    for (reason, damage) in cases {
        let mut image = handmade();
        damage(&mut image);
        let error = convert_bytes(&image).expect_err(reason);
        assert_eq!(error.kind(), ErrorKind::ImageUnreadable, "{reason}: {error}");
        assert!(error.report().contains(reason), "{reason}: {error:?}");
        assert!(error.hint_text().is_some());
    }
}

#[test]
fn flipped_bits_never_panic() {
    let dir = tempfile::tempdir().unwrap();
    let mut images = vec![handmade()];
    let raw = sample_disk(dir.path());
    let path = dir.path().join("c.qcow2");
    for kind in ["zlib", "zstd"] {
        let options = format!("compression_type={kind},cluster_size=4k");
        let raw = raw.to_str().unwrap();
        let out = path.to_str().unwrap();
        if qemu_img(&["convert", "-c", "-f", "raw", "-O", "qcow2", "-o", &options, raw, out]) {
            images.push(std::fs::read(&path).unwrap());
        }
    }
    let mut noise = Noise(0x5eed);
    for round in 0..300 {
        let mut image = images[round % images.len()].clone();
        for _ in 0..=noise.next() % 4 {
            // Most changes hit the header and the tables at the front, where they do the most harm.
            let span =
                if noise.next().is_multiple_of(3) { image.len() } else { 512.min(image.len()) };
            let at = (noise.next() % span as u64) as usize;
            image[at] ^= 1 << (noise.next() % 8);
        }
        if noise.next().is_multiple_of(8) {
            let keep = noise.next() % image.len() as u64;
            image.truncate(keep as usize);
        }
        // The image may be read or refused, but there must be no panic, hang or crash.
        if let Err(error) = convert_bytes(&image) {
            assert!(!error.message().is_empty());
        }
    }
}

#[test]
fn a_raised_flag_ends_the_work() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.qcow2");
    std::fs::write(&path, handmade()).unwrap();
    let out = File::create(dir.path().join("out")).unwrap();
    let cancel = Cancel::default();
    cancel.raise();
    let error = convert(&path, &out, |_, _| {}, &cancel).unwrap_err();
    assert!(error.message().contains("cancelled"));
}
