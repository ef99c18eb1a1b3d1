//! Tests a `GuestDisk` with real NBD clients, `qemu-io` and a guest's kernel, and verifies its overlay with `qemu-img`.

use tempfile::TempDir;
use tokio::process::Command;

use super::*;
use crate::base::splitmix;
use crate::engine::prepare::disk::create_overlay;
use crate::holder::backend::block::open;
use crate::model::machine::{Accel, Backend};

const IMAGE_BYTES: usize = 3 << 20;

/// A plan with an empty overlay on an image that is full of ones. `None` without QEMU's tools.
fn plan() -> Option<(TempDir, BootPlan)> {
    if crate::sys::which::which("qemu-io").is_none() {
        crate::base::skip::missing("qemu-io");
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    let [image, disk, scratch] = ["image", "disk", "scratch"].map(|name| dir.path().join(name));
    std::fs::write(&image, vec![1; IMAGE_BYTES]).unwrap();
    create_overlay(&disk, &image, 4 << 30).unwrap();
    let sample = BootPlan::sample(Backend::Qemu, Accel::Tcg);
    Some((dir, BootPlan { disk, image, scratch, ..sample }))
}

/// Whether `qemu-io` carries out all commands.
async fn does(format: &str, disk: impl AsRef<Path>, commands: &[&str]) -> bool {
    let mut io = Command::new("qemu-io");
    io.args(["-f", format]).args(commands.iter().flat_map(|command| ["-c", command]));
    io.arg(disk.as_ref()).output().await.unwrap().status.success()
}

async fn client_does(disk: &GuestDisk, commands: &[&str]) -> bool {
    does("raw", format!("nbd+unix:///?socket={}", disk.socket().display()), commands).await
}

async fn assert_is_sound(overlay: &Path) {
    let check = Command::new("qemu-img").arg("check").arg(overlay).output().await.unwrap();
    assert!(check.status.success(), "{check:?}");
}

#[tokio::test]
async fn qemu_and_the_server_take_turns_on_one_overlay() {
    let Some((dir, plan)) = plan() else { return };
    let first = ["write -P 2 0 1k", "write -P 9 64k 64k", "write -z 64k 128k"];
    assert!(does("qcow2", &plan.disk, &first).await);
    let disk = GuestDisk::serve(&plan).await.unwrap();
    let writes =
        ["write -P 3 512 512", "write -P 4 127k 2k", "write -P 5 1000k 1M", "write -P 6 3G 4k"];
    assert!(client_does(&disk, &writes).await);
    let reads = [
        "read -P 2 0 512",
        "read -P 3 512 512",
        "read -P 1 1k 63k",
        "read -P 0 64k 63k",
        "read -P 4 127k 2k",
        "read -P 0 129k 63k",
        "read -P 1 192k 808k",
        "read -P 5 1000k 1M",
        "read -P 0 3M 1M",
        "read -P 6 3G 4k",
    ];
    assert!(client_does(&disk, &reads).await);
    assert!(!client_does(&disk, &["read -P 7 0 512"]).await, "qemu-io compares");
    let copy = dir.path().join("copy");
    std::fs::write(&copy, "").unwrap();
    disk.copy_to(&copy).unwrap();
    disk.close().unwrap();
    for overlay in [&plan.disk, &copy] {
        assert_is_sound(overlay).await;
        assert!(does("qcow2", overlay, &["write -P 8 2G 1M"]).await);
        assert!(does("qcow2", overlay, &reads).await);
    }
    assert!(std::fs::read(&plan.image).unwrap() == vec![1; IMAGE_BYTES]);
}

#[tokio::test]
async fn random_writes_read_back_also_beyond_the_first_block_of_counts() {
    let Some((_dir, plan)) = plan() else { return };
    let file = std::fs::File::options().write(true).open(&plan.disk).unwrap();
    // One block counts the clusters of the file's first 2 GiB.
    file.set_len((2 << 30) - (1 << 20)).unwrap();
    let mut disk = open(&plan, None).await.unwrap();
    let mut expected = [vec![1; IMAGE_BYTES], vec![0; IMAGE_BYTES]].concat();
    for turn in 0..=u8::MAX {
        let [at, length] = [1, 2].map(|seed| splitmix::after(seed, turn.into()));
        let at = at % (5 << 20);
        let length = length as usize % 100_000;
        expected[at as usize..][..length].fill(turn);
        disk.write(at, &vec![turn; length]).unwrap();
        if turn % 32 == 31 {
            let mut seen = vec![0; expected.len()];
            disk.read(0, &mut seen).unwrap();
            assert!(seen == expected, "turn {turn}");
            disk.flush().unwrap();
        }
        if turn % 64 == 63 {
            drop(disk);
            disk = open(&plan, None).await.unwrap();
        }
    }
    assert_is_sound(&plan.disk).await;
}

#[tokio::test]
async fn a_write_needs_no_flush_to_outlast_the_server() {
    let Some((dir, plan)) = plan() else { return };
    let disk = GuestDisk::serve(&plan).await.unwrap();
    let mut guest = &*disk.shared;
    guest.write(1 << 20, &[3; 512]).unwrap();
    // This is what a killed holder leaves, and what the search for a kernel reads.
    let left = dir.path().join("left");
    std::fs::copy(&plan.disk, &left).unwrap();
    assert!(does("qcow2", &left, &["read -P 3 1M 512"]).await);
    assert_is_sound(&left).await;
    assert!(guest.read(u64::MAX, &mut [0; 2]).is_err());
    disk.close().unwrap();
    assert!(guest.write(0, &[2; 512]).is_err(), "a monitor that outlives the cut saves nothing");
}

#[tokio::test]
async fn a_client_that_asks_learns_the_block_sizes() {
    let Some((_dir, plan)) = plan() else { return };
    let disk = GuestDisk::serve(&plan).await.unwrap();
    let mut io = Command::new("qemu-io");
    io.args(["--trace", "nbd_opt_info_block_size", "-f", "raw", "-c", "length"]);
    let said = io.arg(format!("nbd+unix:///?socket={}", disk.socket().display())).output();
    let said = String::from_utf8(said.await.unwrap().stderr).unwrap();
    assert!(said.contains("0x1, 0x1000, 0x2000000"), "{said}");
}

#[tokio::test]
async fn requests_fail_as_asked() {
    let Some((_dir, plan)) = plan() else { return };
    let disk = GuestDisk::serve(&plan).await.unwrap();
    // A client that stays keeps no other out.
    let _idle = UnixStream::connect(disk.socket()).unwrap();
    for (read_errors, write_errors) in [(true, false), (false, true), (false, false)] {
        disk.impair(DiskImpairment { read_errors, write_errors, ..DiskImpairment::default() });
        assert_eq!(client_does(&disk, &["read 0 4k"]).await, !read_errors);
        assert_eq!(client_does(&disk, &["write 0 4k"]).await, !write_errors);
    }
    disk.impair(DiskImpairment { fail_write: Some(2), ..DiskImpairment::default() });
    for passes in [true, false, true] {
        assert_eq!(client_does(&disk, &["write 0 4k"]).await, passes);
    }
}

#[test]
fn the_stricter_limit_decides_the_time() {
    let good = DiskImpairment::default();
    let slow = DiskImpairment { iops: Some(100), kib_per_s: Some(1024), ..good };
    assert_eq!(service_time(&good, 1 << 20), Duration::ZERO);
    assert_eq!(service_time(&slow, 512), Duration::from_millis(10));
    assert_eq!(service_time(&slow, 32 << 20), Duration::from_secs(32));
}

#[tokio::test]
async fn an_overlay_that_shares_clusters_is_refused() {
    let Some((_dir, plan)) = plan() else { return };
    let made = Command::new("qemu-img").args(["snapshot", "-c", "a"]).arg(&plan.disk).status();
    assert!(made.await.unwrap().success());
    let refused = GuestDisk::serve(&plan).await.err().unwrap();
    assert!(refused.to_string().contains("another program"), "{refused}");
}

/// Few hosts have the kernel's client, so a guest's kernel is the client.
#[tokio::test]
async fn the_kernels_client_keeps_a_file_system_on_the_disk() -> crate::Result<()> {
    let Some((dir, plan)) = plan() else { return Ok(()) };
    let images = crate::images::list().await?;
    let mut here =
        images.iter().filter(|image| image.path.is_some() && image.arch == crate::Arch::host());
    if !here.any(|image| image.reference == crate::DEFAULT_IMAGE) {
        crate::base::skip::unless_required(Backend::Qemu, "the image is not here");
        return Ok(());
    }
    let disk = GuestDisk::serve(&plan).await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let socket = disk.socket().to_owned();
    tokio::spawn(async move {
        let mut guest = listener.accept().await?.0;
        guest.set_nodelay(true)?;
        let mut server = tokio::net::UnixStream::connect(socket).await?;
        tokio::io::copy_bidirectional(&mut guest, &mut server).await
    });
    let vm = crate::Vm::builder(format!("nbd-p{port}x")).memory_mib(1024).host_port(port);
    let vm = vm.ephemeral(true).warm(true).start().await?;
    let cluster = crate::Cluster::find(vm.name())?;
    let _open = cluster.egress(crate::Egress::only(["host.fleetbox.internal"])).await?;
    let client = ["-c", include_str!("kernel_client.py"), &port.to_string()];
    vm.command("python3").args(client).sudo().timeout(Duration::from_mins(5)).run().await?;
    disk.close().unwrap();
    vm.destroy().await?;

    assert_is_sound(&plan.disk).await;
    let read = "PATH=$PATH:/usr/sbin; qemu-img convert disk raw && e2fsck -fn raw >&2 && debugfs -R 'cat numbers' raw";
    let read = Command::new("sh").args(["-c", read]).current_dir(&dir).output().await.unwrap();
    assert!(read.status.success(), "{}", String::from_utf8_lossy(&read.stderr));
    let numbers = String::from_utf8(read.stdout).unwrap();
    assert!(numbers.lines().eq((1..=500_000).map(|number: u32| number.to_string())));
    Ok(())
}
