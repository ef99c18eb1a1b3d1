//! Scenarios for copies to and from the guest.

use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;

use fleetbox::{ErrorKind, Result, Vm};

use super::shapes::lean_or_any_system;
use crate::shared::Scenarios;

/// Bytes that a text conversion or a lost block would change.
fn bytes(count: u32) -> Vec<u8> {
    (0..count).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect()
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o7777
}

#[fleetbox::test(with = lean_or_any_system)]
async fn on_one_fork(vm: &Vm) -> Result<()> {
    Scenarios::on(vm)
        .then(a_file_comes_back_exact)
        .then(a_directory_keeps_names_modes_and_links)
        .then(what_a_guest_sends_stays_in_its_place)
        .then(holes_and_links_with_several_names_survive)
        .then(what_cannot_be_copied_is_named_and_the_rest_arrives)
        .then(bad_paths_are_refused_before_any_work)
        .then(an_exact_copy_creates_parents_and_replaces_stale_files)
        .run()
        .await
}

async fn a_file_comes_back_exact(vm: &Vm) -> Result<()> {
    let home = vm.ssh("pwd").await?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("file");
    let back = dir.path().join("back");
    let content = bytes(1 << 18);
    std::fs::write(&file, &content)?;
    vm.copy_to(&file, &format!("{home}/renamed")).await?;
    assert_eq!(vm.ssh("wc -c < renamed").await?.trim(), content.len().to_string());
    vm.copy_from(&format!("{home}/renamed"), &back).await?;
    assert!(std::fs::read(&back)? == content, "the copy differs from the file");
    // This copy replaces an existing file.
    std::fs::write(&file, "short")?;
    vm.copy_to(&file, &format!("{home}/renamed")).await?;
    assert_eq!(vm.ssh("cat renamed").await?, "short");
    Ok(())
}

async fn a_directory_keeps_names_modes_and_links(vm: &Vm) -> Result<()> {
    let home = vm.ssh("pwd").await?;
    let dir = tempfile::tempdir()?;
    let tree = dir.path().join("tree");
    std::fs::create_dir_all(tree.join("inner/empty"))?;
    std::fs::write(tree.join("inner/a b"), "spaces")?;
    std::fs::write(tree.join("run"), "#!/bin/sh\necho ran\n")?;
    std::fs::set_permissions(tree.join("run"), PermissionsExt::from_mode(0o750))?;
    std::fs::set_permissions(tree.join("inner/a b"), PermissionsExt::from_mode(0o604))?;
    std::os::unix::fs::symlink("inner/a b", tree.join("link"))?;
    // The destination is an existing directory, so the copy is made inside it under the source's name.
    vm.copy_to(&tree, &home).await?;
    assert_eq!(vm.ssh("tree/run && cat tree/link").await?, "ran\nspaces");

    let back = dir.path().join("back");
    vm.copy_from(&format!("{home}/tree"), &back).await?;
    assert_eq!(std::fs::read(back.join("inner/a b"))?, b"spaces");
    assert_eq!(mode(&back.join("run")), 0o750);
    assert_eq!(mode(&back.join("inner/a b")), 0o604);
    assert_eq!(std::fs::read_link(back.join("link"))?, Path::new("inner/a b"));
    assert!(back.join("inner/empty").is_dir());
    Ok(())
}

/// The first copy brings a link that leads out of the destination. Later copies must not write through it.
async fn what_a_guest_sends_stays_in_its_place(vm: &Vm) -> Result<()> {
    let home = vm.ssh("pwd").await?;
    let dir = tempfile::tempdir()?;
    let back = dir.path().join("back");
    let outside = dir.path().join("outside");
    std::fs::create_dir(&outside)?;
    std::fs::create_dir(&back)?;
    let plant = format!(
        "mkdir -p planted && ln -s {} planted/l && ln -s . planted/here",
        outside.display()
    );
    vm.ssh(&plant).await?;
    let report = vm.copy_from(&format!("{home}/planted"), &back).await?;
    assert_eq!((report.left_out_count, report.left_out[0].path.as_str()), (1, "l"));
    assert_eq!(std::fs::read_link(back.join("planted/here"))?, Path::new("."));
    vm.ssh("rm planted/l && mkdir planted/l && echo evil > planted/l/evil").await?;
    vm.copy_from(&format!("{home}/planted/l"), back.join("planted")).await?;
    vm.copy_from(&format!("{home}/planted"), &back).await?;
    assert_eq!(std::fs::read(back.join("planted/l/evil"))?, b"evil\n");
    assert_eq!(std::fs::read_dir(&outside)?.count(), 0);

    let limits = fleetbox::CopyLimits::default().bytes(3);
    let much = vm.copy_from_within(&format!("{home}/planted"), &back, limits).await;
    assert_eq!(much.unwrap_err().kind(), ErrorKind::Copy);
    let soon = fleetbox::CopyLimits::default().time(std::time::Duration::from_millis(1));
    let late = vm.copy_from_within(&format!("{home}/planted"), &back, soon).await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::TimedOut);
    Ok(())
}

async fn holes_and_links_with_several_names_survive(vm: &Vm) -> Result<()> {
    let home = vm.ssh("pwd").await?;
    let dir = tempfile::tempdir()?;
    let tree = dir.path().join("holed");
    let back = dir.path().join("back");
    std::fs::create_dir(&tree)?;
    let file = std::fs::File::create(tree.join("file"))?;
    file.write_at(b"end", 9 << 30)?;
    std::os::unix::fs::symlink("file", tree.join("link"))?;
    std::fs::hard_link(tree.join("link"), tree.join("link again"))?;
    vm.copy_to(&tree, &home).await?;
    let blocks = vm.ssh("cd holed && ln link third && stat -c '%s %b' file").await?;
    let (bytes, blocks) = blocks.split_once(' ').unwrap();
    assert_eq!(bytes, ((9_u64 << 30) + 3).to_string());
    assert!(blocks.parse::<u64>().unwrap() < 1000, "{blocks} blocks");
    vm.copy_from(&format!("{home}/holed"), &back).await?;
    let copy = std::fs::File::open(back.join("third"))?;
    let mut end = [0; 3];
    copy.read_exact_at(&mut end, 9 << 30)?;
    assert_eq!((&end, copy.metadata()?.blocks() < 1000), (b"end", true));
    Ok(())
}

async fn what_cannot_be_copied_is_named_and_the_rest_arrives(vm: &Vm) -> Result<()> {
    let home = vm.ssh("pwd").await?;
    let dir = tempfile::tempdir()?;
    vm.ssh("mkdir odd && mkfifo odd/a-pipe && echo x >odd/z").await?;
    let error = vm.copy_from(&format!("{home}/odd"), dir.path()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Copy);
    assert!(error.report().contains("a-pipe"), "{}", error.report());
    assert_eq!(std::fs::read(dir.path().join("odd/z"))?, b"x\n");
    Ok(())
}

async fn bad_paths_are_refused_before_any_work(vm: &Vm) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let error = vm.copy_to(dir.path(), "relative").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidPath);
    let error = vm.copy_to(dir.path().join("none"), "/tmp").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidPath);
    let error = vm.copy_from("/no/such/file", dir.path().join("x")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Copy);
    assert!(!dir.path().join("x").exists());
    Ok(())
}

async fn an_exact_copy_creates_parents_and_replaces_stale_files(vm: &Vm) -> Result<()> {
    let home = vm.ssh("echo kept >file; mkdir dir; ln -s dir link; pwd").await?;
    let dir = tempfile::tempdir()?;
    let app = dir.path().join("app");
    let program = app.join("run");
    let back = dir.path().join("new/back");
    std::fs::create_dir(&app)?;
    for version in ["old", "new"] {
        std::fs::write(&program, format!("#!/bin/sh\necho 1; echo {version} >&2; echo 3"))?;
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755))?;
        vm.copy_to_exact(&app, &format!("{home}/srv/app")).await?;
        vm.copy_from_exact(&format!("{home}/srv/app"), &back).await?;
    }
    assert_eq!(vm.ssh_combined("srv/app/run; ls srv/app").await?, "1\nnew\n3\nrun");
    assert_eq!(std::fs::read(back.join("run"))?, std::fs::read(&program)?);

    for (source, guest, cause) in [
        (&app, format!("{home}/file"), "not a directory"),
        (&program, format!("{home}/dir"), "is a directory"),
        (&app, format!("{home}/link/"), "symbolic link"),
        (&program, "/.".to_owned(), "root directory"),
    ] {
        let error = vm.copy_to_exact(source, &guest).await.unwrap_err().report();
        assert!(error.contains(cause), "{error}");
    }
    assert_eq!(vm.ssh("cat file; ls dir").await?, "kept");
    std::os::unix::fs::symlink(&app, dir.path().join("link"))?;
    for host in [dir.path().join("link/"), "/".into(), program] {
        assert_eq!(
            vm.copy_from_exact(&format!("{home}/dir"), host).await.unwrap_err().kind(),
            ErrorKind::InvalidPath
        );
    }
    Ok(())
}
