//! Tests the ext4 reader on file systems made by mke2fs and debugfs, including deliberately corrupted ones.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::super::disk::{ImageDisk, ReadBudget};
use super::*;

impl ImageDisk for Vec<u8> {
    fn length_bytes(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_exact_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        let end = at.saturating_add(bytes.len());
        let content = self.get(at..end).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(content);
        Ok(())
    }
}

/// A directory for the files of one file system, and for its image.
struct Lab {
    dir: tempfile::TempDir,
}

impl Lab {
    /// `None` if e2fsprogs is not installed.
    fn new() -> Option<Self> {
        let lab = Self { dir: tempfile::tempdir().unwrap() };
        std::fs::create_dir(lab.root()).unwrap();
        for name in ["mke2fs", "debugfs", "e2fsck"] {
            if tool(name).arg("-V").stderr(Stdio::null()).status().is_err() {
                crate::base::skip::missing(name);
                return None;
            }
        }
        Some(lab)
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    fn put(&self, path: &str, content: &[u8]) {
        let path = self.root().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    fn make(&self, options: &[&str]) {
        // The file is made new each time, because mke2fs leaves what an earlier file system had.
        let image = std::fs::File::create(self.image()).unwrap();
        image.set_len(48 << 20).unwrap();
        let mut mke2fs = tool("mke2fs");
        mke2fs.args(["-q", "-F"]).args(options).arg("-d").args([self.root(), self.image()]);
        assert!(mke2fs.stdout(Stdio::null()).status().unwrap().success(), "{options:?}");
    }

    /// The output of debugfs for requests that change the image.
    fn debugfs(&self, requests: &[String]) -> String {
        let script = self.dir.path().join("requests");
        std::fs::write(&script, requests.join("\n")).unwrap();
        let said =
            tool("debugfs").arg("-w").arg("-f").args([script, self.image()]).output().unwrap();
        assert!(said.status.success(), "{said:?}");
        String::from_utf8(said.stdout).unwrap()
    }

    /// The numbers of a file's blocks.
    fn blocks(&self, path: &str) -> Vec<u64> {
        let said = self.debugfs(&[format!("blocks {path}")]);
        said.split_whitespace().filter_map(|word| word.parse().ok()).collect()
    }

    /// Sets the 60 bytes in which an inode tells where its blocks are.
    fn set_map(&self, path: &str, map: &[u32]) {
        let said = self.debugfs(&[format!("imap {path}")]);
        let (_, place) = said.split_once("located at block ").unwrap();
        let (block, offset) = place.trim().split_once(", offset 0x").unwrap();
        let block: u64 = block.parse().unwrap();
        let at = block * 1024 + u64::from_str_radix(offset.trim(), 16).unwrap() + 0x28;
        let image = std::fs::File::options().write(true).open(self.image()).unwrap();
        let mut bytes: Vec<u8> = map.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.resize(60, 0);
        image.write_all_at(&bytes, at).unwrap();
    }

    fn with<T>(&self, act: impl FnOnce(&Ext4<'_>) -> T) -> T {
        on(&std::fs::File::open(self.image()).unwrap(), |ext4| act(&ext4.unwrap()))
    }

    fn read(&self, path: &str) -> Vec<u8> {
        self.with(|ext4| content(ext4, path).unwrap().unwrap())
    }
}

/// A program for administrators, which may not be on an ordinary user's PATH.
fn tool(name: &str) -> Command {
    let path = Path::new("/usr/sbin").join(name);
    Command::new(if path.exists() { path } else { name.into() })
}

fn on<T>(disk: &dyn ImageDisk, act: impl FnOnce(Result<Ext4<'_>, DiskReadError>) -> T) -> T {
    let budget = ReadBudget::new();
    let length_bytes = disk.length_bytes().unwrap();
    act(Ext4::open(DiskRange { disk, offset_bytes: 0, length_bytes, budget: &budget }))
}

fn content(ext4: &Ext4<'_>, path: &str) -> Result<Option<Vec<u8>>, DiskReadError> {
    let Some(found) = ext4.resolve_path(path.as_bytes(), true)? else { return Ok(None) };
    let mut content = vec![0; usize::try_from(found.inode.length_bytes).unwrap()];
    assert_eq!(ext4.read_at(&found.inode, 0, &mut content)?, content.len());
    Ok(Some(content))
}

fn names(ext4: &Ext4<'_>, path: &str) -> Result<Vec<String>, DiskReadError> {
    let dir = ext4.resolve_path(path.as_bytes(), true)?.unwrap();
    let mut names = Vec::new();
    ext4.for_each_entry(&dir.inode, |name, _| {
        names.push(String::from_utf8_lossy(name).into_owned());
        true
    })?;
    names.retain(|name| name != "." && name != "..");
    names.sort();
    Ok(names)
}

/// Bytes that differ enough to show a wrong block.
fn noise(length: usize) -> Vec<u8> {
    (0..length.div_ceil(4) as u32)
        .flat_map(|n| (n.wrapping_mul(0x9e37_79b1)).to_le_bytes())
        .collect()
}

#[test]
fn every_kind_that_mke2fs_makes_reads_as_what_it_was_made_of() {
    let Some(lab) = Lab::new() else { return };
    lab.put("empty", b"");
    lab.put("small", b"text\n");
    // These files need blocks beyond the single and beyond the double lists of the map.
    lab.put("large", &noise(3 << 20));
    let sparse = std::fs::File::create(lab.root().join("sparse")).unwrap();
    sparse.set_len(80 << 20).unwrap();
    sparse.write_all_at(b"middle", 9 << 20).unwrap();
    sparse.write_all_at(b"end", (80 << 20) - 3).unwrap();
    for n in 0..900 {
        lab.put(&format!("many/a-file-with-quite-a-long-name-{n}"), b"");
    }
    let long = format!("{}small", "many/../".repeat(30));
    symlink("../small", lab.root().join("many/short")).unwrap();
    symlink(long, lab.root().join("long")).unwrap();
    symlink("/many", lab.root().join("dir")).unwrap();
    let files = ["empty", "small", "large", "sparse"]
        .map(|path| (path, std::fs::read(lab.root().join(path)).unwrap()));
    for options in [
        &["-t", "ext4"][..],
        &["-t", "ext4", "-b", "1024"],
        &["-t", "ext4", "-b", "4096", "-I", "128", "-O", "^metadata_csum,^64bit"],
        &["-t", "ext4", "-b", "2048", "-O", "bigalloc,mmp"],
        &["-t", "ext3", "-b", "1024"],
        &["-t", "ext2", "-b", "4096", "-I", "1024"],
        &["-t", "ext4", "-b", "65536", "-N", "2000"],
    ] {
        lab.make(options);
        for has_trees in [false, true] {
            if has_trees {
                // This makes hash trees of the directories.
                let said = tool("e2fsck").args(["-fyD"]).arg(lab.image()).output().unwrap();
                assert!(said.status.code().is_some_and(|code| code <= 1), "{said:?}");
            }
            lab.with(|ext4| {
                for (path, of_host) in &files {
                    let content = content(ext4, path).unwrap().unwrap();
                    assert!(content == *of_host, "{path} of {options:?}");
                }
                for path in ["many/short", "long", "/dir/./short", "dir/../small", "../small"] {
                    assert_eq!(content(ext4, path).unwrap().unwrap(), b"text\n", "{path}");
                    assert_eq!(
                        ext4.resolve_path(path.as_bytes(), true).unwrap().unwrap().path,
                        b"/small"
                    );
                }
                let long = ext4.resolve_path(b"long", false).unwrap().unwrap();
                assert_eq!((long.inode.kind, &long.path[..]), (InodeKind::Symlink, &b"/long"[..]));
                for path in ["none", "small/below", "many/none"] {
                    assert!(content(ext4, path).unwrap().is_none(), "{path}");
                }
                assert_eq!(names(ext4, "/many").unwrap().len(), 901, "{options:?}");
            });
        }
    }
}

#[test]
fn what_the_journal_has_is_read_in_its_place() {
    let Some(lab) = Lab::new() else { return };
    let file = noise(5 * 1024);
    for (open, block) in [("jo", "1024"), ("jo -c -v 2", "1024"), ("jo -c -v 3", "4096")] {
        lab.put("file", &file.repeat(4));
        lab.make(&["-t", "ext4", "-b", block]);
        let size: usize = block.parse().unwrap();
        let blocks = lab.blocks("/file");
        // One block begins like the journal's own blocks. Others come twice or not at all.
        let mut escaped = vec![1; size];
        escaped[..4].copy_from_slice(&0xc03b_3998_u32.to_be_bytes());
        for (name, content) in [("a", vec![7; size]), ("b", vec![8; size]), ("e", escaped.clone())]
        {
            std::fs::write(lab.dir.path().join(name), content).unwrap();
        }
        let write = |place: usize, name: &str| {
            format!("jw -b {} {}", blocks[place], lab.dir.path().join(name).display())
        };
        lab.debugfs(&[
            open.to_owned(),
            write(0, "a"),
            write(1, "e"),
            write(2, "a"),
            write(3, "a"),
            write(0, "b"),
            format!("jw -r {}", blocks[2]),
            // This transaction has no commit, so it does not count.
            format!("jw -c -b {} {}", blocks[3], lab.dir.path().join("b").display()),
            "jc".to_owned(),
        ]);
        let mut asked = file.repeat(4);
        asked[..size].fill(8);
        asked[size..2 * size].copy_from_slice(&escaped);
        asked[3 * size..4 * size].fill(7);
        let ours = lab.read("/file");
        assert!(ours == asked, "{open}");
        let said = tool("e2fsck").args(["-fy", "-E", "journal_only"]).arg(lab.image()).output();
        assert!(said.unwrap().status.code().is_some_and(|code| code <= 1));
        assert!(lab.read("/file") == asked, "e2fsck reads {open} otherwise");
    }
}

/// Changes the image with debugfs, sets a map of blocks if one is given, and then reads the whole image.
fn outcome_of(
    lab: &Lab,
    requests: &[&str],
    map: Option<(&str, &[u32])>,
) -> Result<(), DiskReadError> {
    lab.make(&["-t", "ext4", "-b", "1024", "-O", "^metadata_csum,^dir_index"]);
    let requests: Vec<String> = requests.iter().map(|request| (*request).to_owned()).collect();
    lab.debugfs(&requests);
    if let Some((path, map)) = map {
        lab.set_map(path, map);
    }
    on(&std::fs::File::open(lab.image()).unwrap(), |ext4| {
        let ext4 = ext4?;
        for path in ["/file", "/link"] {
            content(&ext4, path)?;
        }
        names(&ext4, "/dir").map(drop)
    })
}

#[test]
fn what_leads_astray_is_a_fault_within_the_limits() {
    let Some(lab) = Lab::new() else { return };
    lab.put("file", &noise(64 << 10));
    lab.put("dir/inner", b"x");
    symlink("file", lab.root().join("link")).unwrap();
    assert!(outcome_of(&lab, &[], None).is_ok());
    let begun = std::time::Instant::now();
    for (request, words) in [
        ("ssv inode_size 96", "size"),
        ("ssv log_block_size 31", "size"),
        ("ssv blocks_count 4294967295", "more blocks"),
        ("ssv blocks_per_group 1", "groups"),
        ("ssv inodes_per_group 4096000", "groups"),
        ("ssv inodes_count 4294967295", "groups"),
        ("ssv feature_incompat 0x80000042", "feature"),
        // The link is longer than a path, and has no blocks.
        ("sif /link size 3000000000", "maximum path length"),
        // The directory is a hole of 4 GiB.
        ("sif /dir size 0xffffffff", "steps"),
        ("sif /file flags 0x10080000", "inline data"),
        ("sif /file flags 0x80800", "encrypted"),
    ] {
        let fault = outcome_of(&lab, &[request], None).expect_err(request);
        assert!(fault.to_string().contains(words), "{request}: {fault}");
    }
    let by_map: [(&[&str], &str, &[u32], &str); 6] = [
        (&["sif /dir flags 0", "sif /dir size 0xffffffff"], "/dir", &[], "steps"),
        (&["sif /file flags 0"], "/file", &[u32::MAX], "beyond its end"),
        (
            &["sif /file flags 0"],
            "/file",
            &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9_999_999],
            "beyond",
        ),
        (&[], "/file", &[0xffff_f30a, 4], "truncated"),
        (&[], "/file", &[0x0001_f30a, 0x0009_0004, 0, 0, 40], "extent tree"),
        (
            &["rm /link", "symlink /link link"],
            "/link",
            &[u32::from_le_bytes(*b"link")],
            "too many symbolic links",
        ),
    ];
    for (requests, path, map, words) in by_map {
        let fault = outcome_of(&lab, requests, Some((path, map))).expect_err(words);
        assert!(fault.to_string().contains(words), "{requests:?}, {map:x?}: {fault}");
    }
    assert!(begun.elapsed() < Duration::from_mins(3), "{:?}", begun.elapsed());
}

/// All nodes of a level lead to the same node, so there are far too many ways to the leaves.
#[test]
fn a_tree_that_meets_itself_ends() {
    let Some(lab) = Lab::new() else { return };
    lab.put("file", &noise(64 << 10));
    lab.make(&["-t", "ext4", "-b", "1024"]);
    let blocks = lab.blocks("/file");
    let image = std::fs::File::options().write(true).open(lab.image()).unwrap();
    let node = |depth: u16, child: u64| {
        let mut node = vec![0; 1024];
        node[..2].copy_from_slice(&0xf30a_u16.to_le_bytes());
        node[2] = 84;
        node[4] = 84;
        node[6..8].copy_from_slice(&depth.to_le_bytes());
        for entry in 0..84 {
            let at = 12 + entry * 12;
            node[at..at + 4].copy_from_slice(&(entry as u32).to_le_bytes());
            node[at + 4..at + 8].copy_from_slice(&(child as u32).to_le_bytes());
        }
        node
    };
    // The last node leads to itself.
    for (place, depth) in [(0, 4), (1, 3), (2, 2), (3, 2)] {
        let next = blocks[(place + 1).min(3)];
        image.write_all_at(&node(depth, next), blocks[place] * 1024).unwrap();
    }
    lab.set_map("/file", &[0x0001_f30a, 0x0005_0004, 0, 0, blocks[0] as u32]);
    let fault = lab.with(|ext4| content(ext4, "/file")).unwrap_err();
    assert!(fault.to_string().contains("extent tree"), "{fault}");
}

#[test]
fn no_bit_of_a_small_one_makes_it_panic() {
    let Some(lab) = Lab::new() else { return };
    lab.put("file", &noise(20 << 10));
    lab.put("dir/inner", b"x");
    symlink("dir/inner", lab.root().join("link")).unwrap();
    lab.make(&["-t", "ext4", "-b", "1024"]);
    let mut disk = std::fs::read(lab.image()).unwrap();
    // The bytes that are not zero, and the places where a flipped bit has an effect.
    let places: BTreeMap<usize, u8> =
        disk.iter().copied().enumerate().filter(|(at, byte)| *byte != 0 && *at < 4 << 20).collect();
    for (round, (at, byte)) in places.into_iter().enumerate().filter(|(n, _)| n % 23 == 0) {
        disk[at] = byte ^ 1 << (round / 23 % 8);
        on(&disk, |ext4| {
            let Ok(ext4) = ext4 else { return };
            for path in ["/file", "/link", "/dir"] {
                let Ok(Some(found)) = ext4.resolve_path(path.as_bytes(), true) else { continue };
                // The file may be read or refused.
                drop(ext4.read_at(&found.inode, 0, &mut [0; 4096]));
                drop(names(&ext4, path));
            }
        });
        disk[at] = byte;
    }
}

/// A disk whose reads fail once `is_broken` is set.
struct FailingDisk {
    content: Vec<u8>,
    is_broken: std::cell::Cell<bool>,
}

impl ImageDisk for FailingDisk {
    fn length_bytes(&self) -> io::Result<u64> {
        self.content.length_bytes()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if self.is_broken.get() {
            return Err(io::Error::other("the host's disk failed"));
        }
        self.content.read_exact_at(bytes, offset)
    }
}

#[test]
fn a_read_error_of_the_host_is_not_blamed_on_the_image() {
    let Some(lab) = Lab::new() else { return };
    lab.put("vmlinuz", b"kernel");
    lab.make(&["-t", "ext4"]);
    let disk =
        FailingDisk { content: std::fs::read(lab.image()).unwrap(), is_broken: false.into() };
    let budget = ReadBudget::new();
    let length_bytes = disk.length_bytes().unwrap();
    let range = DiskRange { disk: &disk, offset_bytes: 0, length_bytes, budget: &budget };
    let volume = super::super::filesystem::ImageVolume::open(range, "the image").unwrap();
    assert_eq!(volume.read("/vmlinuz", 100).unwrap(), b"kernel");

    disk.is_broken.set(true);
    let error = volume.read("/vmlinuz", 100).unwrap_err();
    assert_eq!(error.kind(), crate::ErrorKind::Io, "{}", error.report());
}
