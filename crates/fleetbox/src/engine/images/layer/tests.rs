//! Tests the layer cache: when a layer counts as usable, how it is named, and what is removed along with it.

use super::*;
use crate::engine::images::{list_images, remove_image};
use crate::model::machine::Backend;
use crate::model::record::VmRecord;
use crate::model::spec::VmSpec;
use crate::store::lock;
use crate::store::paths::MemberPaths;
use crate::store::whole::GONE;

const ARCH: Arch = Arch::X86_64;

struct Home {
    _dir: tempfile::TempDir,
    paths: Paths,
    base: PathBuf,
}

fn home() -> Home {
    let dir = tempfile::tempdir().unwrap();
    let paths = Paths::at(&dir.path().join("home")).unwrap();
    let base = dir.path().join("base.raw");
    std::fs::write(&base, crate::disk::content::disk_of(1, 4096)).unwrap();
    Home { _dir: dir, paths, base }
}

fn key(digit: char) -> String {
    digit.to_string().repeat(64)
}

impl Home {
    /// Makes a layer with a file of its own, and with the files of its parent.
    fn layer(&self, digit: char, parent: Option<&Layer>) -> Layer {
        let key = key(digit);
        let _held = lock::try_lock(&lock_path(&self.paths, &key)).unwrap().unwrap();
        let dir = half_made(&self.paths, &key).unwrap();
        let own = format!("layer-{digit}.qcow2");
        std::fs::write(dir.join(&own), [2; 8192]).unwrap();
        let below = parent.map_or_default(|parent| parent.image(&self.paths, "").layers);
        link(&below, &dir).unwrap();
        let names = parent.map_or_default(|parent| parent.layers.clone());
        let layer = Layer {
            format: FORMAT.newest,
            digest: format!("{}{}", &key[..32], "f".repeat(32)),
            key,
            parent: parent.map(|parent| parent.key.clone()),
            from: "debian-12".into(),
            step: "run true".into(),
            arch: ARCH,
            disk_gib: 20,
            image_path: self.base.clone(),
            image_stamp: ImageStamp::of(&self.base).unwrap(),
            layers: std::iter::once(own).chain(names).collect(),
            file_sizes: moved::file_sizes(&dir).unwrap(),
            created_at: String::new(),
        };
        layer.write(&self.paths).unwrap();
        layer.commit(&self.paths).unwrap();
        layer
    }

    fn derived(&self) -> Vec<String> {
        let derived =
            list_images(&self.paths).into_iter().filter(|i| i.state == ImageState::Derived);
        derived.map(|image| image.reference).collect()
    }
}

/// A sample of format 1.
const SAMPLE: &str = r#"{"format": 1, "key": "abc", "digest": "def", "parent": null, "from": "debian-12",
    "step": "run true", "arch": "x86_64", "disk_gib": 20, "image_path": "/i.raw",
    "image_stamp": {"size_bytes": 5, "modified_ns": 7}, "layers": ["layer-1.qcow2"],
    "created_at": "2026-11-24T20:00:00Z"}"#;

#[test]
fn a_record_is_read_as_its_sample_is() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("layer.json"), SAMPLE).unwrap();
    let layer = Layer::read(dir.path()).unwrap().unwrap();
    assert_eq!((layer.from.as_str(), layer.layers.len()), ("debian-12", 1));
    assert_eq!(layer.reference(), "derived:abc");
    std::fs::write(dir.path().join("layer.json"), SAMPLE.replace(": 1,", ": 3,")).unwrap();
    assert!(Layer::read(dir.path()).unwrap_err().message().contains("newer release"));
}

#[test]
fn only_a_whole_layer_on_an_unchanged_image_is_there() {
    let home = home();
    let low = home.layer('a', None);
    let paths = &home.paths;
    let top = home.layer('b', Some(&low));
    assert_eq!(Layer::find(paths, &top.key), Some(top.clone()));
    assert_eq!(Layer::find(paths, &key('c')), None);
    let record = dir(paths, &top.key).join("layer.json");
    let json = std::fs::read(&record).unwrap();
    for length in 0..json.len() - 1 {
        std::fs::write(&record, &json[..length]).unwrap();
        assert_eq!(Layer::find(paths, &top.key), None, "cut at {length}");
    }
    std::fs::write(&record, &json).unwrap();
    std::fs::remove_file(dir(paths, &top.key).join("layer-a.qcow2")).unwrap();
    assert_eq!(Layer::find(paths, &top.key), None, "a lower file is gone");
    assert!(Layer::find(paths, &low.key).is_some());
    std::fs::write(&home.base, [3; 8192]).unwrap();
    assert_eq!(Layer::find(paths, &low.key), None, "the image was changed");
    let error = resolve(paths, &low.reference(), ARCH).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ImageUnreadable);
    assert!(error.report().contains("base.raw") && error.report().contains("build it again"));
}

#[test]
fn a_name_or_the_beginning_of_a_key_is_a_reference() {
    let home = home();
    let paths = &home.paths;
    let low = home.layer('a', None);
    let top = home.layer('b', Some(&low));
    set_name(paths, "web", &top).unwrap();
    let image = resolve(paths, "web", ARCH).unwrap().unwrap();
    assert_eq!((image.path.clone(), image.digest.as_str()), (home.base.clone(), &*top.digest));
    assert_eq!(image.layer_names(), ["layer-b.qcow2", "layer-a.qcow2"]);
    assert!(image.layers.iter().all(|layer| layer.is_file()));
    assert_eq!(image.size_bytes, 20 << 30);
    assert!(resolve(paths, "web", Arch::Aarch64).unwrap().is_none());
    assert!(resolve(paths, "debian-12", ARCH).unwrap().is_none());
    assert!(resolve(paths, &low.reference(), ARCH).unwrap().is_some());
    assert!(resolve(paths, &format!("{PREFIX}{}", low.key), ARCH).unwrap().is_some());
    for bad in ["derived:", "derived:aaa", "derived:cccccccc", "derived:../../../x"] {
        let error = resolve(paths, bad, ARCH).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnknownImage, "{bad}");
    }
    set_name(paths, "web", &low).unwrap();
    assert_eq!(resolve(paths, "web", ARCH).unwrap().unwrap().digest, low.digest, "the newer");
}

#[tokio::test]
async fn removal_takes_what_only_that_image_needs_and_leaves_what_lies_on_it_whole() {
    let home = home();
    let paths = &home.paths;
    let low = home.layer('a', None);
    let one = home.layer('b', Some(&low));
    let two = home.layer('c', Some(&low));
    set_name(paths, "one", &one).unwrap();
    assert_eq!(home.derived(), [two.reference(), "one".to_owned()]);
    let vm = home.base.with_file_name("vm");
    std::fs::create_dir(&vm).unwrap();
    link(&one.image(paths, "one").layers, &vm).unwrap();

    let kernels = [&one, &two].map(|layer| paths.kernels().join(&layer.digest));
    for kernel in &kernels {
        std::fs::create_dir_all(kernel).unwrap();
    }
    let member = paths.clusters().join("vm/vm");
    std::fs::create_dir_all(&member).unwrap();
    let record = VmRecord::described(&VmSpec::default(), Backend::Qemu).unwrap();
    let record = VmRecord { image_digest: one.digest.clone(), ..record };
    record.write(&MemberPaths::at(member)).unwrap();
    let freed_bytes = remove_image(paths, "one", false).await.unwrap();
    assert!(freed_bytes < 8192, "a VM has its file: {freed_bytes}");
    assert!(Layer::find(paths, &one.key).is_none() && Layer::find(paths, &low.key).is_some());
    assert!(!lock_path(paths, &one.key).exists());
    for name in &one.layers {
        assert!(vm.join(name).is_file(), "{name}");
    }
    let freed_bytes = remove_image(paths, &two.reference(), false).await.unwrap();
    assert!(freed_bytes >= 8192, "{freed_bytes}");
    assert!(Layer::find(paths, &low.key).is_none(), "nobody needs it any more");
    assert_eq!(kernels.map(|kernel| kernel.exists()), [true, false], "a VM boots the first");
    let error = remove_image(paths, "one", false).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn an_image_is_in_use_by_those_derived_from_it_and_takes_them_along_by_force() {
    let home = home();
    let paths = &home.paths;
    let sink = crate::base::progress::ProgressSink::default();
    let image = crate::engine::images::import::import_image(
        paths, &home.base, "golden", ARCH, false, &sink,
    )
    .await
    .unwrap();
    let on_image = Home { base: image.path.clone(), paths: paths.clone(), ..self::home() };
    let layer = on_image.layer('a', None);
    set_name(paths, "web", &layer).unwrap();
    let error = remove_image(paths, "golden", false).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.message().contains("is in use by the image web"), "{error}");
    remove_image(paths, "golden", true).await.unwrap();
    assert!(on_image.derived().is_empty() && !image.path.exists());
}

#[tokio::test]
async fn a_name_stands_for_one_kind_of_image() {
    let home = home();
    let paths = &home.paths;
    set_name(paths, "web", &home.layer('a', None)).unwrap();
    let sink = crate::base::progress::ProgressSink::default();
    let import = |alias| {
        crate::engine::images::import::import_image(paths, &home.base, alias, ARCH, false, &sink)
    };
    assert_eq!(import("web").await.unwrap_err().kind(), ErrorKind::Conflict);
    import("golden").await.unwrap();
    let check = |name| crate::engine::images::check_derived_name(paths, name).map_err(|e| e.kind());
    assert_eq!(check("golden"), Err(ErrorKind::Conflict));
    assert_eq!(check("debian-12"), Err(ErrorKind::InvalidName));
    assert_eq!(check("../x"), Err(ErrorKind::InvalidName));
    assert_eq!(check("web"), Ok(()));
}

#[test]
fn what_killed_processes_left_goes_and_what_is_worked_on_stays() {
    let home = home();
    let paths = &home.paths;
    let whole = home.layer('a', None);
    half_made(paths, &key('b')).unwrap();
    drop(lock::try_lock(&lock_path(paths, &key('b'))).unwrap());
    half_made(paths, &key('c')).unwrap();
    std::fs::create_dir(paths.layers().join(format!("{GONE}{}", key('d')))).unwrap();
    let _made = lock::try_lock(&lock_path(paths, &key('c'))).unwrap().unwrap();
    assert_eq!(remove_half_made(paths).unwrap().len(), 2);
    assert!(paths.layers().join(format!("{STAGING_PREFIX}{}", key('c'))).exists());
    let locks = ['a', 'b', 'c'].map(|digit| lock_path(paths, &key(digit)).exists());
    assert_eq!(locks, [true, false, true], "of a layer, of none, and held");
    assert!(Layer::find(paths, &whole.key).is_some());
    let kept: Vec<bool> =
        eviction_candidates(paths).into_iter().map(|layer| layer.is_evictable).collect();
    assert_eq!(kept, [true]);
    set_name(paths, "web", &whole).unwrap();
    assert!(!eviction_candidates(paths)[0].is_evictable, "it has a name");
    evict(paths, &dir(paths, &whole.key)).unwrap();
    assert!(Layer::find(paths, &whole.key).is_none());
}
