//! Tests the write cache, the NBD protocol and durable disks. If `qemu-img` is installed, it verifies the overlays.

use std::io::{Read, Write};
use std::thread;

use super::cache::Cache;
use super::device::BlockDevice;
use super::protocol::{self, ClientEnd};
use super::*;
use crate::base::splitmix;
use crate::disk::write_log::{self, WriteLog};
use crate::engine::prepare::disk::create_overlay;
use crate::model::crash::{CrashState, END_MARK};
use crate::model::machine::{Accel, Backend};

const SIZE: u64 = 1 << 20;

fn file(dir: &Path) -> File {
    let path = dir.join("disk");
    nofollow::open_file(&path, OFlags::RDWR | OFlags::CREATE).unwrap()
}

fn open_cache(dir: &Path) -> Cache {
    Cache::new(file(dir), SIZE, tempfile::tempfile().unwrap())
}

fn read(cache: &Cache, offset: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![9; length];
    cache.read(offset, &mut bytes).unwrap();
    bytes
}

#[test]
fn what_is_not_flushed_is_seen_but_not_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    file(dir.path()).write_all(&[1; 5000]).unwrap();
    let mut cache = open_cache(dir.path());
    cache.write(4000, &[2; 200]).unwrap();
    let expected = [vec![1], vec![2; 200], vec![1; 800], vec![0; 2]].concat();
    assert_eq!(read(&cache, 3999, 1003), expected);
    drop(cache);
    let mut cache = open_cache(dir.path());
    assert_eq!(read(&cache, 0, 6000), [vec![1; 5000], vec![0; 1000]].concat());
    cache.write(4000, &[2; 200]).unwrap();
    cache.flush().unwrap();
    assert_eq!(cache.memory_bytes(), 0);
    drop(cache);
    let cache = open_cache(dir.path());
    assert_eq!(read(&cache, 4000, 200), [2; 200]);
    assert_eq!(read(&cache, 0, 4000), [1; 4000]);
}

#[test]
fn nothing_is_outside_its_size() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = open_cache(dir.path());
    cache.write(SIZE - 1, &[1]).unwrap();
    for (offset, length) in [(SIZE, 1), (SIZE - 1, 2), (u64::MAX, 2)] {
        assert!(cache.write(offset, &vec![1; length]).is_err());
        assert!(cache.read(offset, &mut vec![1; length]).is_err());
    }
}

/// A cache over a real overlay, which unlike a plain file can discard.
async fn overlay_cache(plan: &BootPlan) -> Cache {
    let chain = open(plan, None).await.unwrap();
    let size_bytes = chain.length_bytes();
    Cache::new(chain, size_bytes, tempfile::tempfile().unwrap())
}

#[tokio::test]
async fn writes_beyond_the_memory_limit_are_lost_or_torn_like_any_other() {
    let mebibyte = vec![7; 1 << 20];
    for seed in [None, Some(1)] {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan_of_size(dir.path(), 1 << 30);
        let mut cache = overlay_cache(&plan).await;
        // Only an overwrite shows an early write: an overlay forgets new clusters that were never flushed.
        cache.write(0, &vec![2; 8 << 20]).unwrap();
        cache.flush().unwrap();
        for number in 0..80 {
            cache.write(number << 20, &mebibyte).unwrap();
            assert!(cache.memory_bytes() <= 64 << 20);
        }
        assert!(read(&cache, 1, 1 << 20) == mebibyte);
        cache.lose_power(seed).unwrap();
        let cache = overlay_cache(&plan).await;
        for block in 0..80 * 256 {
            let is_kept = seed.is_some_and(|seed| splitmix::after(seed, block) & 1 == 1);
            assert_eq!(read(&cache, block << 12, 1) == [7], is_kept, "block {block}");
        }
    }
}

/// The requests are unaligned. They cross a border between the spill file's regions, and reach a short last block.
#[tokio::test]
async fn after_any_number_of_discards_a_power_cut_keeps_only_flushed_and_forced_writes() {
    const START: u64 = (64 << 20) - SIZE / 2;
    const LENGTH: usize = SIZE as usize + 512;
    let dir = tempfile::tempdir().unwrap();
    let plan = plan_of_size(dir.path(), START + LENGTH as u64);
    let mut durable = vec![0; LENGTH];
    for round in 0..8 {
        let mut cache = overlay_cache(&plan).await;
        assert!(read(&cache, START, LENGTH) == durable, "before round {round}");
        let mut visible = durable.clone();
        if round % 3 == 1 {
            cache.discard(0..START + SIZE).unwrap();
            visible[..SIZE as usize].fill(0);
        }
        for step in 0..1500 {
            let draw = |salt: u64| splitmix::after(round * 3 + salt, step) as usize;
            let start = draw(0) % LENGTH;
            let end = LENGTH.min(start + draw(1) % 10_000);
            let offset = START + start as u64;
            let mut data = vec![step as u8; end - start];
            match draw(2) % 1000 {
                0..500 => {
                    cache.discard(offset..START + end as u64).unwrap();
                    data.fill(0);
                }
                500 if round > 0 => {
                    cache.write_through(offset, &data).unwrap();
                    durable[start..end].copy_from_slice(&data);
                }
                _ => cache.write(offset, &data).unwrap(),
            }
            visible[start..end].copy_from_slice(&data);
            if step % 50 == 0 {
                assert!(
                    read(&cache, START + 1, LENGTH - 1) == visible[1..],
                    "round {round}, step {step}"
                );
            }
            if step == 800 && round % 2 == 1 {
                cache.flush().unwrap();
                durable.clone_from(&visible);
            }
        }
        cache.lose_power(None).unwrap();
    }
}

#[test]
fn a_forced_write_does_not_flush_other_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = open_cache(dir.path());
    cache.write(0, b"lost").unwrap();
    cache.write_through(4, b"kept").unwrap();
    cache.lose_power(None).unwrap();
    assert_eq!(read(&open_cache(dir.path()), 0, 8), b"\0\0\0\0kept");
}

/// A guest may write on while the host's disk is full: the cache must stay bounded.
#[test]
fn a_cache_that_cannot_spill_takes_no_more() {
    let dir = tempfile::tempdir().unwrap();
    drop(file(dir.path()));
    // Every write to this file fails.
    let scratch = File::open(dir.path().join("disk")).unwrap();
    let mut cache = Cache::new(file(dir.path()), 1 << 30, scratch);
    let many = vec![7; 32 << 20];
    let failed = (0..10).filter(|n| cache.write(n * (32 << 20), &many).is_err()).count();
    assert_eq!(failed, 8);
    assert!(cache.memory_bytes() <= 96 << 20, "{}", cache.memory_bytes());
}

/// Runs a client against the server. Returns how the client left, as the server sees it.
fn converse(dir: &Path, client: impl FnOnce(&UnixStream)) -> ClientEnd {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let mut cache = open_cache(dir);
    thread::scope(|scope| {
        let served = scope.spawn(|| protocol::serve(&ours, &mut cache, SIZE).unwrap());
        client(&theirs);
        drop(theirs);
        served.join().unwrap()
    })
}

fn begin(mut socket: &UnixStream) {
    let mut greeting = [0; 18];
    socket.read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting[..16], b"NBDMAGICIHAVEOPT");
    socket.write_all(&3u32.to_be_bytes()).unwrap();
    // An option that the server does not know, then GO, without a name and without requests for information.
    for (option, data) in [(8u32, &[][..]), (7, &[0, 0, 0, 0, 0, 0][..])] {
        socket.write_all(b"IHAVEOPT").unwrap();
        socket.write_all(&option.to_be_bytes()).unwrap();
        socket.write_all(&u32::try_from(data.len()).unwrap().to_be_bytes()).unwrap();
        socket.write_all(data).unwrap();
    }
    let mut replies = [0; 20 + 20 + 12 + 20];
    socket.read_exact(&mut replies).unwrap();
    assert_eq!(replies[12..16], [0x80, 0, 0, 1], "refused");
    assert_eq!(replies[42..50], SIZE.to_be_bytes());
}

fn ask(mut socket: &UnixStream, command: u16, flags: u16, offset: u64, length: u32, data: &[u8]) {
    let mut request = 0x2560_9513u32.to_be_bytes().to_vec();
    request.extend(flags.to_be_bytes());
    request.extend(command.to_be_bytes());
    request.extend(77u64.to_be_bytes());
    request.extend(offset.to_be_bytes());
    request.extend(length.to_be_bytes());
    request.extend(data);
    socket.write_all(&request).unwrap();
}

fn answer(mut socket: &UnixStream) -> u32 {
    let mut reply = [0; 16];
    socket.read_exact(&mut reply).unwrap();
    assert_eq!(reply[..4], 0x6744_6698u32.to_be_bytes());
    assert_eq!(reply[8..], 77u64.to_be_bytes());
    u32::from_be_bytes(reply[4..8].try_into().unwrap())
}

#[test]
fn a_client_that_is_gone_loses_what_it_did_not_flush() {
    let dir = tempfile::tempdir().unwrap();
    let end = converse(dir.path(), |socket| {
        begin(socket);
        ask(socket, 1, 0, 0, 3, b"old");
        ask(socket, 3, 0, 0, 0, b"");
        ask(socket, 1, 1, 100, 6, b"forced");
        ask(socket, 1, 0, 0, 3, b"new");
        assert_eq!([0; 4].map(|_: i32| answer(socket)), [0; 4]);
        ask(socket, 0, 0, 0, 3, b"");
        assert_eq!(answer(socket), 0);
        let mut seen = [0; 3];
        let mut socket = socket;
        socket.read_exact(&mut seen).unwrap();
        assert_eq!(&seen, b"new");
    });
    assert_eq!(end, ClientEnd::Lost);
    let cache = open_cache(dir.path());
    assert_eq!((read(&cache, 0, 3), read(&cache, 100, 6)), (b"old".to_vec(), b"forced".to_vec()));
}

#[test]
fn a_request_that_cannot_be_is_refused_and_the_next_is_answered() {
    let dir = tempfile::tempdir().unwrap();
    let end = converse(dir.path(), |socket| {
        begin(socket);
        ask(socket, 1, 0, SIZE, 3, b"far");
        assert_eq!(answer(socket), 22);
        ask(socket, 4, 0, 0, 4096, b"");
        assert_eq!(answer(socket), 22);
        ask(socket, 3, 0, 0, 0, b"");
        assert_eq!(answer(socket), 0);
        ask(socket, 2, 0, 0, 0, b"");
    });
    assert_eq!(end, ClientEnd::Disconnected);
}

#[test]
fn a_client_may_begin_in_the_older_way() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, reply_bytes) in [(1u32, 134), (3, 10)] {
        converse(dir.path(), |mut socket| {
            socket.read_exact(&mut [0; 18]).unwrap();
            socket.write_all(&flags.to_be_bytes()).unwrap();
            socket.write_all(b"IHAVEOPT\0\0\0\x01\0\0\0\0").unwrap();
            let mut reply = vec![0; reply_bytes];
            socket.read_exact(&mut reply).unwrap();
            assert_eq!(reply[..8], SIZE.to_be_bytes());
            ask(socket, 3, 0, 0, 0, b"");
            assert_eq!(answer(socket), 0);
        });
    }
}

/// A disk whose image has ones in its first half.
fn plan(dir: &Path) -> BootPlan {
    plan_of_size(dir, SIZE)
}

fn plan_of_size(dir: &Path, size_bytes: u64) -> BootPlan {
    let [image, disk] = ["image", "overlay"].map(|name| dir.join(name));
    std::fs::write(&image, vec![1; SIZE as usize / 2]).unwrap();
    create_overlay(&disk, &image, size_bytes).unwrap();
    BootPlan { disk, image, ephemeral: true, ..BootPlan::sample(Backend::Qemu, Accel::Tcg) }
}

fn content(disk: &DurableDisk) -> Vec<u8> {
    let mut bytes = vec![9; SIZE as usize];
    BlockDevice::read(&disk, 0, &mut bytes).unwrap();
    bytes
}

/// Sends a drawn write, discard or flush, and does the same to the model.
fn drawn_request(socket: &UnixStream, model: &mut [u8], number: u8) {
    let [kind, at, length] = [1, 2, 3].map(|seed| splitmix::after(seed, number.into()));
    let at = at % 1600 * 512;
    let length = (1 + length % 400) as usize * 512;
    let (command, data) = match kind % 6 {
        0 => (3, vec![]),
        1 => (4, vec![]),
        2 => (6, vec![]),
        _ => (1, vec![number; length]),
    };
    ask(socket, command, (kind % 24 == 3).into(), at, length as u32, &data);
    assert_eq!(answer(socket), 0);
    if command != 3 {
        model[at as usize..][..length].fill(data.first().copied().unwrap_or(0));
    }
}

#[tokio::test]
async fn each_point_of_a_recording_shows_what_the_disk_had_then() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = plan(dirs[0].path());
    let log = dirs[0].path().join("log");
    let (disk, socket) = DurableDisk::serve(&first, None).await.unwrap();
    let file = File::create(&log).unwrap();
    let ended = disk.clone().record(file.try_clone().unwrap(), 1 << 30).await.unwrap();
    begin(&socket);
    let mut models = vec![content(&disk)];
    for number in 0..80 {
        let mut model = models[usize::from(number)].clone();
        drawn_request(&socket, &mut model, number);
        assert!(content(&disk) == model, "request {number}");
        models.push(model);
    }
    disk.clone().mark(END_MARK.to_owned()).await.unwrap();
    write_log::finish(&file, ended.await.unwrap().unwrap()).unwrap();

    let (fork, to_fork) = DurableDisk::serve(&plan(dirs[1].path()), None).await.unwrap();
    begin(&to_fork);
    for (point, model) in models.iter().enumerate() {
        fork.clone().show(log.clone(), CrashState::whole(point, false)).await.unwrap();
        let mut model = model.clone();
        drawn_request(&to_fork, &mut model, 100 + point as u8);
        assert!(content(&fork) == model, "point {point}");
    }

    if crate::sys::which::which("qemu-img").is_none() {
        return crate::base::skip::missing("qemu-img");
    }
    BlockDevice::flush(&mut &*disk).unwrap();
    std::fs::write(&log, &models[80]).unwrap();
    let mut judge = std::process::Command::new("sh");
    judge.args(["-c", "qemu-img check -U overlay && qemu-img compare -U -F raw overlay log"]);
    let judged = judge.current_dir(&dirs[0]).output().unwrap();
    assert!(judged.status.success(), "{judged:?}");
}

#[tokio::test]
async fn a_power_cut_in_a_slow_flush_keeps_only_what_its_seed_chooses() {
    let mut kept = Vec::new();
    for seed in [None, Some(1), Some(1), Some(2)] {
        let dir = tempfile::tempdir().unwrap();
        let plan = plan(dir.path());
        let (disk, socket) = DurableDisk::serve(&plan, None).await.unwrap();
        begin(&socket);
        ask(&socket, 1, 0, 0, 64 << 12, &vec![7; 64 << 12]);
        assert_eq!(answer(&socket), 0);
        disk.delay_flushes(Some(Duration::from_hours(1)));
        ask(&socket, 3, 0, 0, 0, b"");
        if let Some(seed) = seed {
            disk.keep_at_power_cut(seed);
        }
        drop(socket);
        disk.switch_off();
        // The second server waits for the end of the first.
        let (disk, _socket) = DurableDisk::serve(&plan, None).await.unwrap();
        let bytes = content(&disk);
        kept.push((0..64).filter(|block| bytes[block << 12] == 7).collect::<Vec<_>>());
    }
    assert!(kept[0].is_empty() && kept[1] == kept[2] && kept[2] != kept[3], "{kept:?}");
    assert!((16..48).contains(&kept[1].len()));
}

#[tokio::test]
async fn a_recording_ends_at_its_limit_and_the_disk_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, _socket) = DurableDisk::serve(&plan(dir.path()), None).await.unwrap();
    let ended = disk.clone().record(file(dir.path()), SIZE).await.unwrap();
    assert!(disk.clone().record(file(dir.path()), SIZE).await.is_err());
    for _ in 0..9 {
        BlockDevice::write(&mut &*disk, 0, &vec![2; 1 << 18]).unwrap();
    }
    assert_eq!(
        ended.await.unwrap().unwrap_err().message(),
        "the recording exceeded its limit of 1 MiB"
    );
    assert!(file(dir.path()).metadata().unwrap().len() <= SIZE);
    assert!(WriteLog::open(&dir.path().join("disk")).is_err());
}

#[tokio::test]
async fn a_torn_cut_that_cannot_write_its_blocks_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let plan = plan(dir.path());
    let (disk, socket) = DurableDisk::serve(&plan, None).await.unwrap();
    BlockDevice::write(&mut &*disk, 0, &vec![7; 64 << 12]).unwrap();
    assert_eq!(dir.path().read_dir().unwrap().count(), 2, "the spill file has a name");
    // Without its tables, the overlay accepts no write.
    File::create(&plan.disk).unwrap();
    disk.keep_at_power_cut(1);
    drop(socket);
    assert!(disk.closed().await.unwrap_err().message().contains("the last blocks"));
}
