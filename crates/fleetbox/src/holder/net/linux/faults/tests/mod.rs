//! Tests network faults and captures with real taps, a real bridge and a real clock. No VM runs: each test acts as the
//! guests by reading and writing their taps. `source_filter` tests which frames a guest may send.

mod packets;
mod source_filter;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::*;
use crate::holder::net::{CAPTURE_BYTES_MAX, CapturePoint, FrameCapture, Port};

/// The size of the `virtio_net_hdr` that the kernel puts and expects before each frame.
const VNET_HEADER_BYTES: usize = 10;
/// A filter that matches no test. It marks a run that is inside a user namespace already.
const INSIDE: &str = "(inside-a-user-namespace)";

/// How long to wait before a frame counts as lost. This is enough for it to arrive even on a busy host.
const LOSS_TIMEOUT: Duration = Duration::from_millis(400);
/// How long to wait for a frame that must arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times to send a frame that should get through.
const TRIES: u32 = 20;
/// Larger than the numbers that tests give their own frames.
const FIRST_PROBE: u32 = 1_000_000;

/// Runs `test` on a network with three guests.
fn with_lab(test: impl AsyncFnOnce(Lab)) {
    in_network(async |network, _gateway| test(Lab::new(network, &[]).await).await);
}

/// Runs `test` with a new network and its gateway tap. If this process cannot create a network namespace, the test
/// binary is run again in a user namespace.
fn in_network(test: impl AsyncFnOnce(KernelNetwork, OwnedFd)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    match KernelNetwork::start() {
        Ok((network, gateway)) => runtime.block_on(test(network, gateway)),
        // The marker argument keeps the second run from starting a third.
        Err(e) if std::env::args().all(|word| word != INSIDE) => {
            // libtest names each thread after its test.
            let thread = std::thread::current();
            let output = std::process::Command::new("unshare")
                .args(["--user", "--map-root-user", "--"])
                .arg(std::env::current_exe().unwrap())
                .args([
                    "--exact",
                    thread.name().unwrap(),
                    "--include-ignored",
                    "--nocapture",
                    INSIDE,
                ])
                .stderr(std::process::Stdio::inherit())
                .output();
            match output {
                Ok(output) => {
                    let report = String::from_utf8_lossy(&output.stdout);
                    print!("{report}");
                    // A filter that matches no test also exits with 0.
                    assert!(
                        output.status.success() && report.contains("ok. 1 passed"),
                        "it did not pass in a user namespace"
                    );
                }
                Err(_) => {
                    crate::base::skip::skipped(&format!("no network namespace ({})", e.report()));
                }
            }
        }
        Err(e) => crate::base::skip::skipped(&format!("no network namespace ({})", e.report())),
    }
}

/// Three guests on a bridge, numbered from 1.
struct Lab {
    faults: KernelFaults,
    taps: Vec<OwnedFd>,
    /// The sequence number of the next connectivity probe.
    sent: Cell<u32>,
}

struct Arrival {
    number: u32,
    at: Instant,
}

impl Lab {
    /// Creates the guests' taps. The ports listed in `open` accept any source address.
    async fn new(network: KernelNetwork, open: &[u32]) -> Self {
        let mut taps = Vec::new();
        for number in 1..=3 {
            let SourceAddresses { mac, address } = sender(number);
            let port = Port { tap: number, mac, address, open: open.contains(&number) };
            network.change_port(PortChange::Add, port).await.unwrap();
            taps.push(network.tap(number).await.unwrap());
        }
        let mut lab =
            Self { faults: KernelFaults::new(network), taps, sent: Cell::new(FIRST_PROBE) };
        lab.apply(NetworkFaultConfig::default()).await;
        lab
    }

    async fn apply(&mut self, config: NetworkFaultConfig) {
        let senders = (1..=3).map(|number| (number, sender(number))).collect();
        self.faults.apply(&NetworkFaultConfig { senders, ..config }).await.unwrap();
        // The kernel sends frames of its own when a tap comes up; a guest's frames are recognized by their type.
        for number in 1..=3 {
            self.drain(number);
        }
    }

    fn tap(&self, number: u32) -> &OwnedFd {
        &self.taps[number as usize - 1]
    }

    fn send(&self, from: u32, to: [u8; 6], number: u32, length: usize) {
        let mut frame = vec![0; VNET_HEADER_BYTES];
        frame.extend(to);
        frame.extend(mac(from));
        frame.extend([0x88, 0xb5]);
        frame.extend(number.to_be_bytes());
        frame.resize(VNET_HEADER_BYTES + length.max(60), 0);
        assert_eq!(rustix::io::write(self.tap(from), &frame), Ok(frame.len()));
    }

    /// Waits for the next test frame that is addressed to guest `at`.
    fn receive(&self, at: u32, within: Duration) -> Option<Arrival> {
        let until = Instant::now() + within;
        loop {
            let mut bytes = vec![0; 70_000];
            match rustix::io::read(self.tap(at), &mut bytes) {
                Ok(length) if length >= VNET_HEADER_BYTES + 18 => {
                    let frame = &bytes[VNET_HEADER_BYTES..];
                    // A bridge may flood frames; a guest's NIC takes only those for it.
                    let ours = frame[..6] == mac(at) || frame[..6] == [0xff; 6];
                    if ours && frame[12..14] == [0x88, 0xb5] {
                        let number = u32::from_be_bytes(frame[14..18].try_into().unwrap());
                        return Some(Arrival { number, at: Instant::now() });
                    }
                }
                Ok(_) => {}
                Err(Errno::AGAIN) => {
                    let left = until.checked_duration_since(Instant::now())?;
                    let mut fds = [PollFd::new(self.tap(at), PollFlags::IN)];
                    let left = Timespec::try_from(left).unwrap();
                    poll(&mut fds, Some(&left)).unwrap();
                }
                Err(e) => panic!("{e}"),
            }
        }
    }

    fn drain(&mut self, at: u32) {
        while self.receive(at, Duration::ZERO).is_some() {}
    }

    /// Whether frames arrive. Several are sent, because on a busy host a relay may be slow and a tap may drop some.
    fn passes(&self, from: u32, to: u32) -> bool {
        (0..TRIES).any(|_| self.arrives_once(from, to))
    }

    fn loses(&self, from: u32, to: u32) -> bool {
        !self.arrives_once(from, to)
    }

    /// Sends a frame with a unique number, and waits for exactly that frame.
    fn arrives_once(&self, from: u32, to: u32) -> bool {
        let number = self.sent.get();
        self.sent.set(number + 1);
        self.send(from, mac(to), number, 60);
        let until = Instant::now() + LOSS_TIMEOUT;
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            match self.receive(to, left) {
                Some(arrival) if arrival.number == number => return true,
                Some(_) => {}
                None => return false,
            }
        }
        false
    }
}

fn mac(number: u32) -> [u8; 6] {
    [0x52, 0x54, 0, 0, 0, number as u8]
}

fn sender(number: u32) -> SourceAddresses {
    let address = Ipv4Addr::new(10, 213, 77, 9 + number as u8);
    SourceAddresses { mac: mac(number), address }
}

fn stage(id: u64, impairment: Impairment) -> LinkStageConfig {
    LinkStageConfig { id, from: None, impairment, seed: 1 }
}

fn link(number: u32, impairment: Impairment) -> NetworkFaultConfig {
    NetworkFaultConfig {
        links: BTreeMap::from([(number, vec![stage(1, impairment)])]),
        ..NetworkFaultConfig::default()
    }
}

#[test]
fn cuts_hold_in_their_direction_at_once_and_heal() {
    with_lab(async |mut lab| {
        for kernel in [None, Some(false)] {
            lab.faults.kernel_cuts = kernel;
            assert!(lab.passes(1, 2) && lab.passes(2, 1) && lab.passes(3, 1));
            lab.apply(NetworkFaultConfig {
                cuts: BTreeSet::from([(1, 2)]),
                ..NetworkFaultConfig::default()
            })
            .await;
            // A kernel that filters senders can cut, too, and needs no relay.
            let by_kernel = kernel.is_none() && lab.faults.network.filters();
            assert_eq!(lab.faults.kernel_cuts, Some(by_kernel));
            assert_eq!(lab.faults.relays.is_empty(), by_kernel);
            assert!(lab.loses(1, 2));
            assert!(lab.passes(2, 1) && lab.passes(1, 3) && lab.passes(3, 2));
            // A broadcast reaches all guests but that one.
            lab.send(1, [0xff; 6], 9, 60);
            assert!(lab.receive(3, ARRIVAL_TIMEOUT).is_some());
            assert!(lab.receive(2, Duration::from_millis(50)).is_none());
            lab.apply(NetworkFaultConfig {
                isolated: BTreeSet::from([3]),
                ..NetworkFaultConfig::default()
            })
            .await;
            assert!(lab.passes(1, 2) && lab.passes(2, 1), "{kernel:?}");
            assert!(lab.loses(1, 3) && lab.loses(2, 3), "{kernel:?}");
            assert!(lab.loses(3, 1) && lab.loses(3, 2), "{kernel:?}");
            lab.apply(NetworkFaultConfig::default()).await;
            assert!(lab.passes(1, 2) && lab.passes(1, 3) && lab.passes(3, 2));
        }
        assert_eq!(lab.faults.kernel_cuts, Some(false));
    });
}

#[test]
fn a_partition_loses_every_frame_also_of_members_with_slow_links() {
    with_lab(async |mut lab| {
        let slow = Impairment { latency: Duration::from_millis(5), ..Impairment::default() };
        let mut config = link(1, slow);
        config.cuts = BTreeSet::from([(1, 2), (2, 1)]);
        lab.apply(config).await;
        for number in 0..1000 {
            lab.send(1, mac(2), number, 60);
            lab.send(2, mac(1), number, 60);
        }
        assert!(lab.receive(2, Duration::from_millis(100)).is_none());
        assert!(lab.receive(1, Duration::from_millis(100)).is_none());
        assert!(lab.passes(1, 3) && lab.passes(3, 1));
    });
}

#[test]
fn loss_is_as_asked() {
    with_lab(async |mut lab| {
        lab.apply(link(2, Impairment { loss: 0.1, ..Impairment::default() })).await;
        let mut arrived = 0;
        for number in 0..5000 {
            lab.send(1, mac(2), number, 60);
            // Frames are read in steps, because a tap holds 500 frames.
            if number % 100 == 99 {
                while lab.receive(2, Duration::from_millis(20)).is_some() {
                    arrived += 1;
                }
            }
        }
        while lab.receive(2, LOSS_TIMEOUT).is_some() {
            arrived += 1;
        }
        let lost = 1.0 - f64::from(arrived) / 5000.0;
        eprintln!("loss asked 10 %, measured {:.2} %", 100.0 * lost);
        assert!((0.085..=0.115).contains(&lost), "{lost}");
    });
}

#[test]
fn latency_is_as_asked_each_way() {
    with_lab(async |mut lab| {
        let late = Duration::from_millis(50);
        lab.apply(link(2, Impairment { latency: late, ..Impairment::default() })).await;
        for (from, to) in [(1, 2), (2, 1)] {
            let mut took = Vec::new();
            for number in 0..20 {
                let sent = Instant::now();
                lab.send(from, mac(to), number, 60);
                let arrival = lab.receive(to, ARRIVAL_TIMEOUT).unwrap();
                assert_eq!(arrival.number, number);
                took.push(arrival.at - sent);
            }
            took.sort();
            // The host may be busy, so only the median has an upper bound, and a loose one.
            let median = took[took.len() / 2];
            eprintln!("latency asked {late:?}, measured {median:?}");
            assert!(took[0] >= late && median < late * 2, "{took:?}");
        }
        // Links between other guests have no latency.
        let is_quick = |number| {
            let sent = Instant::now();
            lab.send(1, mac(3), number, 60);
            lab.receive(3, ARRIVAL_TIMEOUT).unwrap().at - sent < late
        };
        assert!((0..TRIES).any(is_quick));
    });
}

#[test]
fn bandwidth_is_as_asked() {
    with_lab(async |mut lab| {
        let bits_per_s = 10_000_000;
        lab.apply(link(
            2,
            Impairment { bandwidth_kbit_per_s: Some(bits_per_s / 1000), ..Impairment::default() },
        ))
        .await;
        // 1 Mbit at a time fits into the queue.
        let began = Instant::now();
        let mut sent = 0;
        let mut arrived = 0u32;
        let mut last = began;
        while began.elapsed() < Duration::from_secs(2) {
            while sent - arrived < 80 {
                lab.send(1, mac(2), sent, 1500);
                sent += 1;
            }
            let arrival = lab.receive(2, ARRIVAL_TIMEOUT).unwrap();
            arrived += 1;
            last = arrival.at;
        }
        let measured = f64::from(arrived) * 1500.0 * 8.0 / (last - began).as_secs_f64();
        eprintln!("bandwidth asked 10 Mbit/s, measured {:.2} Mbit/s", measured / 1e6);
        // The rate cannot exceed the limit, but falls short if the host is too busy to keep the queue filled.
        assert!((0.3e7..=1.1e7).contains(&measured), "{measured}");
    });
}

#[test]
fn a_pairs_link_leaves_others_alone_and_counts_broadcasts() {
    with_lab(async |mut lab| {
        let lost = Impairment { loss: 1.0, ..Impairment::default() };
        let from = |number| vec![LinkStageConfig { from: Some(mac(number)), ..stage(1, lost) }];
        let links = BTreeMap::from([(1, from(2)), (2, from(1))]);
        lab.apply(NetworkFaultConfig { links, ..NetworkFaultConfig::default() }).await;
        assert!(lab.loses(1, 2) && lab.loses(2, 1));
        assert!(lab.passes(1, 3) && lab.passes(3, 1) && lab.passes(2, 3) && lab.passes(3, 2));
        lab.send(1, [0xff; 6], 9, 60);
        assert!(lab.receive(3, ARRIVAL_TIMEOUT).is_some());
        assert!(lab.receive(2, Duration::from_millis(50)).is_none());
    });
}

#[test]
fn what_is_under_way_arrives_when_a_fault_ends() {
    with_lab(async |mut lab| {
        let late = Duration::from_hours(1);
        lab.apply(link(2, Impairment { latency: late, ..Impairment::default() })).await;
        for number in 0..10 {
            lab.send(1, mac(2), number, 60);
        }
        assert!(lab.receive(2, Duration::from_millis(50)).is_none());
        lab.faults.apply(&NetworkFaultConfig::default()).await.unwrap();
        for number in 0..10 {
            assert_eq!(lab.receive(2, ARRIVAL_TIMEOUT).unwrap().number, number);
        }
        assert!(lab.passes(1, 2) && lab.passes(2, 1));
        // A second fault uses the same interface names again.
        lab.apply(link(2, Impairment { loss: 1.0, ..Impairment::default() })).await;
        assert!(lab.loses(1, 2));
    });
}

#[test]
fn a_capture_has_every_frame_once() {
    with_lab(async |mut lab| {
        lab.apply(NetworkFaultConfig::default()).await;
        // This lets the bridge learn the port of guest 2.
        assert!(lab.passes(2, 1));
        let captures = [None, Some(2), Some(3)];
        let mut running = Vec::new();
        for tap in captures {
            let file = tempfile::NamedTempFile::new().unwrap();
            let socket = lab
                .faults
                .network
                .packets(tap.map_or(CapturePoint::Network(0), CapturePoint::Port))
                .await
                .unwrap();
            let fd = file.reopen().unwrap().into();
            let capture = FrameCapture::start(socket, "lab", fd, CAPTURE_BYTES_MAX);
            running.push((capture.unwrap(), file));
        }
        for number in 0..100 {
            lab.send(1, mac(2), number, 60 + number as usize);
        }
        let ours = |file: &tempfile::NamedTempFile| {
            let bytes = std::fs::read(file.path()).unwrap();
            let mut rest = &bytes[..];
            let mut numbers = Vec::new();
            while !rest.is_empty() {
                let word = |at: usize| u32::from_ne_bytes(rest[at..at + 4].try_into().unwrap());
                // The first two blocks describe the file.
                if word(0) == 6 && rest[40..42] == [0x88, 0xb5] {
                    numbers.push(u32::from_be_bytes(rest[42..46].try_into().unwrap()));
                }
                rest = &rest[word(4) as usize..];
            }
            numbers
        };
        let mut seen = Vec::new();
        for (capture, file) in running {
            assert_eq!(capture.stop().await.unwrap().lost, 0);
            seen.push(ours(&file));
        }
        let all: Vec<u32> = (0..100).collect();
        assert_eq!(seen[0], all, "of the bridge");
        assert_eq!(seen[1], all, "of the receiver");
        assert!(seen[2].is_empty(), "of a third: {:?}", seen[2]);
    });
}

#[test]
fn a_flood_fills_no_disk_by_a_capture() {
    with_lab(async |lab| {
        let file = tempfile::NamedTempFile::new().unwrap();
        let socket = lab.faults.network.packets(CapturePoint::Port(1)).await.unwrap();
        let capture =
            FrameCapture::start(socket, "lab", file.reopen().unwrap().into(), 2000).unwrap();
        for number in 0..100 {
            lab.send(1, mac(2), number, 60);
        }
        let captured = capture.stop().await.unwrap();
        let bytes = file.path().metadata().unwrap().len();
        assert!((1000..=2000).contains(&bytes), "{bytes}");
        assert!(captured.frames < 30 && captured.frames + captured.lost >= 100, "{captured:?}");
    });
}

/// Prints the throughput with and without a relay. Run it with `--ignored --nocapture`.
#[test]
#[ignore = "a measurement, for a quiet host"]
fn throughput() {
    with_lab(async |mut lab| {
        for relayed in [false, true] {
            let late = Impairment { latency: Duration::from_micros(1), ..Impairment::default() };
            lab.apply(if relayed { link(2, late) } else { NetworkFaultConfig::default() }).await;
            let began = Instant::now();
            let mut arrived = 0u32;
            while began.elapsed() < Duration::from_secs(3) {
                for number in 0..64 {
                    lab.send(1, mac(2), number, 1514);
                }
                while lab.receive(2, Duration::from_millis(1)).is_some() {
                    arrived += 1;
                }
            }
            let rate = f64::from(arrived) / began.elapsed().as_secs_f64();
            eprintln!("relayed {relayed}: {rate:.0} frames/s, {:.0} Mbit/s", rate * 1514.0 * 8e-6);
        }
    });
}

#[test]
fn a_large_segment_counts_as_the_frames_it_is() {
    with_lab(async |mut lab| {
        lab.apply(link(2, Impairment::default())).await;
        // 20,000 bytes of TCP in one write, as from a guest with segmentation offload.
        let payload = 20_000;
        let mut frame = packets::segment(payload);
        let header = &mut frame[..VNET_HEADER_BYTES];
        // VIRTIO_NET_HDR_F_NEEDS_CSUM and VIRTIO_NET_HDR_GSO_TCPV4; the lengths are little-endian.
        header[0] = 1;
        header[1] = 1;
        header[2..4].copy_from_slice(&54u16.to_le_bytes());
        header[4..6].copy_from_slice(&1448u16.to_le_bytes());
        header[6..8].copy_from_slice(&34u16.to_le_bytes());
        header[8..10].copy_from_slice(&16u16.to_le_bytes());
        assert_eq!(rustix::io::write(lab.tap(1), &frame), Ok(frame.len()));
        let mut lengths = Vec::new();
        let until = Instant::now() + ARRIVAL_TIMEOUT;
        while lengths.len() < payload.div_ceil(1448) && Instant::now() < until {
            let mut bytes = vec![0; 70_000];
            match rustix::io::read(lab.tap(2), &mut bytes) {
                Ok(length) if bytes[VNET_HEADER_BYTES + 12..][..2] == [8, 0] => {
                    lengths.push(length - VNET_HEADER_BYTES);
                }
                Ok(_) => {}
                Err(_) => std::thread::yield_now(),
            }
        }
        assert_eq!(lengths.len(), payload.div_ceil(1448), "{lengths:?}");
        assert!(lengths.iter().all(|length| *length <= 1514), "{lengths:?}");
        assert_eq!(lengths.iter().map(|length| length - 54).sum::<usize>(), payload);
    });
}
