//! Tests resolving, importing, listing and removing images, through the functions that the engine calls.

use std::path::Path;
use std::time::{Duration, Instant};

use super::*;
use crate::disk::content::disk_of;
use crate::model::machine::Backend;
use crate::model::record::VmRecord;
use crate::model::spec::{Name, VmSpec};
use crate::store::paths::MemberPaths;

fn home() -> (tempfile::TempDir, Paths) {
    let dir = tempfile::tempdir().unwrap();
    let paths = Paths::at(&dir.path().join("home")).unwrap();
    (dir, paths)
}

async fn get(paths: &Paths, reference: &str) -> Result<CachedImage> {
    let settings = Settings { offline: true, ..Settings::default() };
    let sink = ProgressSink::default();
    resolve::resolve_with(paths, &settings, reference, Arch::host(), &sink).await
}

async fn add(paths: &Paths, file: &Path, alias: &str) -> Result<CachedImage> {
    let sink = ProgressSink::default();
    import_image(paths, file, alias, Arch::host(), false, &sink).await
}

fn use_by_vm(paths: &Paths, vm: &str, image: &Path) {
    let member = paths.clusters().join(vm).join(vm);
    std::fs::create_dir_all(&member).unwrap();
    let described = VmRecord::described(&VmSpec::default(), Backend::Qemu).unwrap();
    let record =
        VmRecord { name: Name::new(vm).unwrap(), image_path: image.to_owned(), ..described };
    record.write(&MemberPaths::at(member)).unwrap();
}

#[tokio::test]
async fn a_raw_file_is_used_in_place_and_changes_its_identity_with_its_content() {
    let (dir, paths) = home();
    let file = dir.path().join("disk.raw");
    std::fs::write(&file, disk_of(1, 1024)).unwrap();
    let first = get(&paths, file.to_str().unwrap()).await.unwrap();
    assert_eq!(first.path, file.canonicalize().unwrap());
    assert_eq!(first.size_bytes, 1024);
    let same = get(&paths, file.to_str().unwrap()).await.unwrap();
    assert_eq!(first.digest, same.digest);
    std::fs::write(&file, disk_of(2, 2048)).unwrap();
    let changed = get(&paths, file.to_str().unwrap()).await.unwrap();
    assert_ne!(first.digest, changed.digest);
    assert!(!paths.images().exists(), "nothing is copied");
    std::fs::write(&file, disk_of(2, 700)).unwrap();
    let error = get(&paths, file.to_str().unwrap()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ImageUnreadable);
}

#[tokio::test]
async fn an_imported_image_wins_over_the_published_one_and_can_be_removed() {
    let (dir, paths) = home();
    let file = dir.path().join("disk.raw");
    std::fs::write(&file, disk_of(1, 4096)).unwrap();
    let error = get(&paths, "debian-12").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Offline);
    let image = add(&paths, &file, "bookworm").await.unwrap();
    assert_eq!(image.reference, "debian-12");
    assert_eq!(get(&paths, "debian-12").await.unwrap().path, image.path);
    let listed = list_images(&paths);
    let states: Vec<ImageState> =
        listed.iter().filter(|i| i.reference == "debian-12").map(|i| i.state).collect();
    assert_eq!(states, [ImageState::Imported], "the published one cannot be used");

    use_by_vm(&paths, "web", &image.path);
    let error = remove_image(&paths, "debian-12", false).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.message().contains("web"), "{error}");
    assert!(image.path.exists());
    remove_image(&paths, "debian-12", true).await.unwrap();
    assert!(!image.path.exists());
    let error = remove_image(&paths, "debian-12", true).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn a_list_shows_no_credentials_and_its_names_can_be_removed() {
    let (_dir, paths) = home();
    let slot = CacheSlot::new(&paths, "url-1", "", Arch::X86_64);
    std::fs::create_dir_all(paths.images()).unwrap();
    let record = ImageRecord {
        digest: "ab".repeat(32),
        ..ImageRecord::new(DiskOrigin::Fetched, "https://me:word@h/x.img", "", Arch::X86_64)
    };
    let disk = slot.temporary_file().unwrap();
    slot.commit(disk.as_file(), disk.path(), record).unwrap();
    let shown = "https://***@h/x.img";
    assert!(list_images(&paths).iter().any(|image| image.reference == shown));
    remove_image(&paths, shown, false).await.unwrap();
    assert!(!slot.raw_path().exists());
}

#[tokio::test]
async fn a_changed_qcow2_is_unpacked_again_and_the_old_disk_stays_while_a_vm_needs_it() {
    let (dir, paths) = home();
    let file = dir.path().join("disk.qcow2");
    let make = |size: &str| {
        std::process::Command::new("qemu-img")
            .args(["create", "-q", "-f", "qcow2"])
            .arg(&file)
            .arg(size)
            .status()
            .is_ok_and(|status| status.success())
    };
    if !make("3M") {
        crate::base::skip::missing("qemu-img");
        return;
    }
    let reference = file.to_str().unwrap().to_owned();
    let first = get(&paths, &reference).await.unwrap();
    assert_eq!(first.size_bytes, 3 << 20);
    assert_eq!(get(&paths, &reference).await.unwrap().path, first.path);
    use_by_vm(&paths, "web", &first.path);
    assert!(make("5M"));
    let second = get(&paths, &reference).await.unwrap();
    assert_eq!(second.size_bytes, 5 << 20);
    assert!(first.path.exists());
    assert!(make("6M"));
    get(&paths, &reference).await.unwrap();
    assert!(!second.path.exists() && first.path.exists());
}

#[tokio::test]
async fn a_warm_resolve_takes_no_time() {
    let (dir, paths) = home();
    let file = dir.path().join("disk.raw");
    std::fs::write(&file, disk_of(0, 512)).unwrap();
    std::fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(1 << 30).unwrap();
    add(&paths, &file, "golden").await.unwrap();
    let mut times: Vec<Duration> = Vec::new();
    for _ in 0..20 {
        let start = Instant::now();
        get(&paths, "golden").await.unwrap();
        times.push(start.elapsed());
    }
    let best = times.into_iter().min().unwrap();
    // Only the best time counts, because other tests share the processors.
    assert!(best < Duration::from_millis(2), "{best:?}");
}

#[tokio::test]
async fn aliases_that_look_like_paths_are_refused() {
    let (dir, paths) = home();
    let file = dir.path().join("disk.raw");
    std::fs::write(&file, disk_of(1, 4096)).unwrap();
    for bad in ["", "../x", "a/b", "A", ".hidden", "a b", "-x"] {
        let error = add(&paths, &file, bad).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{bad:?}");
    }
    let error = get(&paths, "debian-1").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::UnknownImage);
}

/// The state directory of the VM's record is spelled through a link, as with `/home` on another disk.
#[tokio::test]
async fn an_image_is_in_use_however_its_path_is_spelled() {
    let (dir, paths) = home();
    let file = dir.path().join("disk.raw");
    std::fs::write(&file, disk_of(1, 4096)).unwrap();
    let image = add(&paths, &file, "mine").await.unwrap();
    let link = dir.path().join("link");
    std::os::unix::fs::symlink(paths.root(), &link).unwrap();
    use_by_vm(&paths, "web", &link.join(image.path.strip_prefix(paths.root()).unwrap()));
    let error = remove_image(&paths, "mine", false).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(image.path.exists());
}
