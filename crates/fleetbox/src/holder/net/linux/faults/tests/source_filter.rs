//! Tests that guests cannot spoof MAC or IP addresses, with and without a relay or the kernel's source filter, and that
//! the gateway identifies members by their ports.

use std::net::{Ipv6Addr, SocketAddr};

use tokio::sync::mpsc::Receiver;

use super::packets::{arp, ethernet, tcp, udp};
use super::*;
use crate::holder::net::gateway::{GatewayRequest, GatewayRequestKind};
use crate::holder::net::switch::Switch;
use crate::model::address::{GATEWAY, GATEWAY_MAC, HOST_MAC};

const STRANGER: [u8; 6] = [0x52, 0x54, 0, 0, 0, 0x77];
const ALL: [u8; 6] = [0xff; 6];

impl Lab {
    fn send_raw(&self, from: u32, frame: &[u8]) {
        assert_eq!(rustix::io::write(self.tap(from), frame), Ok(frame.len()));
    }

    /// The next frame at that guest for which `take` returns a value.
    fn receive_raw<T>(
        &self,
        at: u32,
        within: Duration,
        take: impl Fn(&[u8]) -> Option<T>,
    ) -> Option<T> {
        let until = Instant::now() + within;
        let mut bytes = vec![0; 70_000];
        loop {
            match rustix::io::read(self.tap(at), &mut bytes) {
                Ok(length) if length > VNET_HEADER_BYTES => {
                    let taken = take(&bytes[VNET_HEADER_BYTES..length]);
                    if taken.is_some() {
                        return taken;
                    }
                }
                Ok(_) => {}
                Err(Errno::AGAIN) => {
                    let left = until.checked_duration_since(Instant::now())?;
                    let mut fds = [PollFd::new(self.tap(at), PollFlags::IN)];
                    poll(&mut fds, Some(&Timespec::try_from(left).unwrap())).unwrap();
                }
                Err(e) => panic!("{e}"),
            }
        }
    }

    /// Whether guest 2 gets the frame that guest 1 sends.
    fn arrives(&self, frame: &[u8]) -> bool {
        self.send_raw(1, frame);
        // Frames stay in order, so if this sentinel arrives first, the frame was dropped.
        self.send(1, mac(2), 99, 60);
        let body = &frame[VNET_HEADER_BYTES + 6..];
        let last = [0x88, 0xb5, 0, 0, 0, 99];
        let seen = |frame: &[u8]| {
            let same = frame.len() >= body.len() + 6 && frame[6..6 + body.len()] == *body;
            let ended = frame[12..18] == last;
            (same || ended).then_some(same)
        };
        let arrived = self.receive_raw(2, Duration::from_secs(5), seen);
        let arrived = arrived.expect("the frame behind it");
        if arrived {
            let ended = |frame: &[u8]| (frame[12..18] == last).then_some(());
            self.receive_raw(2, Duration::from_secs(5), ended).expect("the frame behind it");
        }
        arrived
    }
}

/// The frames that guest 1 may always send to guest 2, and those that it may send only if its port is open.
fn frames() -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let own = sender(1);
    let other = sender(3);
    let nobody = Ipv4Addr::UNSPECIFIED;
    let datagram = |from| udp((from, 68), (sender(2).address, 67), b"hello");
    let ip = [8, 0];
    let six = |from: Ipv6Addr| {
        let to = address::in_ipv6(sender(2).address).octets();
        [&[0x60, 0, 0, 0, 0, 0, 59, 1][..], &from.octets(), &to].concat()
    };
    let local = six("fe80::77".parse().unwrap());
    let vlan = |packet: Vec<u8>| [&[0, 7, 8, 0][..], &packet].concat();
    let good = vec![
        ethernet(mac(2), own.mac, ip, &datagram(own.address)),
        ethernet(mac(2), own.mac, ip, &datagram(nobody)),
        ethernet(ALL, own.mac, [8, 6], &arp(1, own.mac, own.address, sender(2).address)),
        ethernet(ALL, own.mac, [8, 6], &arp(1, own.mac, nobody, sender(2).address)),
        ethernet(mac(2), own.mac, [0x86, 0xdd], &local),
        ethernet(mac(2), own.mac, [0x86, 0xdd], &six(address::in_ipv6(own.address))),
        ethernet(mac(2), own.mac, [0x81, 0], &vlan(datagram(own.address))),
    ];
    let twice = [&[0, 7, 0x81, 0][..], &vlan(datagram(own.address))].concat();
    let bad = vec![
        ethernet(mac(2), STRANGER, ip, &datagram(own.address)),
        ethernet(mac(2), other.mac, ip, &datagram(own.address)),
        ethernet(mac(2), own.mac, ip, &datagram(other.address)),
        ethernet(mac(2), own.mac, ip, &datagram(Ipv4Addr::new(10, 213, 77, 200))),
        ethernet(mac(2), own.mac, ip, &datagram(Ipv4Addr::new(9, 9, 9, 9))),
        ethernet(mac(2), own.mac, ip, &datagram(GATEWAY)),
        ethernet(ALL, own.mac, [8, 6], &arp(2, own.mac, other.address, sender(2).address)),
        ethernet(ALL, own.mac, [8, 6], &arp(2, own.mac, GATEWAY, sender(2).address)),
        ethernet(ALL, own.mac, [8, 6], &arp(2, STRANGER, own.address, sender(2).address)),
        ethernet(mac(2), STRANGER, [0x86, 0xdd], &local),
        ethernet(mac(2), own.mac, [0x86, 0xdd], &six(address::in_ipv6(other.address))),
        ethernet(mac(2), own.mac, [0x86, 0xdd], &six("2001:db8::1".parse().unwrap())),
        ethernet(mac(2), own.mac, [0x81, 0], &vlan(datagram(other.address))),
        ethernet(mac(2), own.mac, [0x81, 0], &twice),
        ethernet(mac(2), own.mac, [0x88, 0xa8], &twice),
    ];
    (good, bad)
}

#[test]
fn a_guest_sends_as_itself_alone() {
    in_network(async |network, _gateway| {
        let mut lab = Lab::new(network, &[]).await;
        let late = Impairment { latency: Duration::from_millis(1), ..Impairment::default() };
        // Frames pass directly over the bridge, then through relays at both ends.
        for links in [
            BTreeMap::new(),
            BTreeMap::from([(1, vec![stage(1, late)]), (2, vec![stage(2, late)])]),
        ] {
            lab.apply(NetworkFaultConfig { links, ..NetworkFaultConfig::default() }).await;
            let (good, bad) = frames();
            for frame in good {
                assert!(lab.arrives(&frame), "{frame:02x?}");
            }
            for frame in bad {
                assert!(!lab.arrives(&frame), "{frame:02x?}");
            }
            for host in [GATEWAY_MAC, HOST_MAC] {
                let host = ethernet(mac(2), host, [0x88, 0xb6], b"as the host");
                assert!(!lab.arrives(&host));
            }
        }
    });
}

#[test]
fn an_open_port_takes_any_sender_but_the_host() {
    in_network(async |network, _gateway| {
        let mut lab = Lab::new(network, &[1]).await;
        let late = Impairment { latency: Duration::from_millis(1), ..Impairment::default() };
        for links in [BTreeMap::new(), BTreeMap::from([(1, vec![stage(1, late)])])] {
            lab.apply(NetworkFaultConfig { links, ..NetworkFaultConfig::default() }).await;
            let (good, bad) = frames();
            for frame in good.iter().chain(&bad) {
                assert!(lab.arrives(frame), "{frame:02x?}");
            }
            let host = ethernet(mac(2), GATEWAY_MAC, [0x88, 0xb6], b"as the host");
            assert!(!lab.arrives(&host));
        }
    });
}

#[test]
fn a_relay_checks_senders_where_the_kernel_cannot() {
    in_network(async |mut network, _gateway| {
        network.without_filter().await;
        let mut lab = Lab::new(network, &[]).await;
        lab.faults.kernel_cuts = Some(false);
        assert_eq!(lab.faults.relays.len(), 3);
        let (good, bad) = frames();
        for frame in good {
            assert!(lab.arrives(&frame), "{frame:02x?}");
        }
        for frame in bad {
            assert!(!lab.arrives(&frame), "{frame:02x?}");
        }
        // Cuts by MAC hold, as no member can send with the MAC of another.
        lab.apply(NetworkFaultConfig {
            cuts: BTreeSet::from([(1, 2)]),
            ..NetworkFaultConfig::default()
        })
        .await;
        assert!(lab.loses(1, 2));
        assert!(lab.passes(2, 1));
        assert!(lab.passes(3, 2));
        lab.send_raw(1, &ethernet(mac(2), STRANGER, [0x88, 0xb5], &[0, 0, 0, 7]));
        assert!(lab.receive(2, LOSS_TIMEOUT).is_none());
    });
}

#[test]
fn nothing_comes_by_a_port_before_its_member_does_nor_after() {
    in_network(async |network, _gateway| {
        let lab = Lab::new(network.clone(), &[]).await;
        assert!(lab.passes(1, 2));
        let SourceAddresses { mac, address } = sender(1);
        let port = Port { tap: 1, mac, address, open: false };
        network.change_port(PortChange::Remove, port).await.unwrap();
        assert!(lab.loses(1, 2));
        network.change_port(PortChange::Add, port).await.unwrap();
        assert!(lab.passes(1, 2));
    });
}

#[test]
fn cuts_and_isolation_hold_against_a_guest_that_changes_its_addresses() {
    in_network(async |network, _gateway| {
        // A new namespace routes packets if the host does.
        if let Err(e) = network.route_packets().await {
            crate::base::skip::skipped(&format!("only for a host that routes packets ({e})"));
        }
        let mut lab = Lab::new(network, &[1]).await;
        // Put guest 2 in the namespace's ARP cache, so that a routed packet would be delivered without an ARP reply.
        let known = arp(1, mac(2), sender(2).address, address::HOST);
        lab.send_raw(2, &ethernet(ALL, mac(2), [8, 6], &known));
        let late = Impairment { latency: Duration::from_millis(1), ..Impairment::default() };
        let everywhere = || BTreeMap::from([(1, vec![stage(1, late)]), (2, vec![stage(2, late)])]);
        for links in [BTreeMap::new(), everywhere()] {
            for (cuts, isolated) in [
                (BTreeSet::from([(1, 2)]), BTreeSet::new()),
                (BTreeSet::new(), BTreeSet::from([1])),
            ] {
                lab.apply(NetworkFaultConfig {
                    cuts,
                    isolated,
                    links: links.clone(),
                    ..NetworkFaultConfig::default()
                })
                .await;
                for from in [mac(1), mac(3), STRANGER, HOST_MAC] {
                    for to in [mac(2), ALL] {
                        lab.send_raw(1, &ethernet(to, from, [0x88, 0xb5], &[0, 0, 0, 7]));
                    }
                    // Neither the host nor the gateway can be used as a router to bypass the cut.
                    for address in [sender(1).address, sender(3).address, GATEWAY] {
                        let around = udp((address, 9), (sender(2).address, 9), b"around");
                        for host in [GATEWAY_MAC, HOST_MAC] {
                            lab.send_raw(1, &ethernet(host, from, [8, 0], &around));
                        }
                    }
                }
                let any = |frame: &[u8]| {
                    let ours = frame[12..18] == [0x88, 0xb5, 0, 0, 0, 7];
                    (ours || frame.windows(6).any(|part| part == b"around")).then_some(())
                };
                assert!(lab.receive_raw(2, LOSS_TIMEOUT, any).is_none());
            }
            lab.apply(NetworkFaultConfig { links, ..NetworkFaultConfig::default() }).await;
            assert!(lab.passes(1, 2));
        }
    });
}

#[test]
fn a_request_for_the_host_carries_nothing_to_others() {
    in_network(async |network, _gateway| {
        let mut lab = Lab::new(network, &[]).await;
        // A relay isolates if the kernel cannot.
        lab.faults.kernel_cuts = Some(false);
        lab.apply(NetworkFaultConfig {
            isolated: BTreeSet::from([1]),
            ..NetworkFaultConfig::default()
        })
        .await;
        let SourceAddresses { mac: own, address } = sender(1);
        for (host, to) in [(address::HOST, ALL), (GATEWAY, ALL), (GATEWAY, mac(2))] {
            let request = [arp(1, own, address, host), b"smuggled".to_vec()].concat();
            lab.send_raw(1, &ethernet(to, own, [8, 6], &request));
        }
        let smuggled =
            |frame: &[u8]| frame.windows(8).any(|part| part == b"smuggled").then_some(());
        assert!(lab.receive_raw(2, LOSS_TIMEOUT, smuggled).is_none());
        let answer = |frame: &[u8]| {
            (frame[12..14] == [8, 6] && frame[28..32] == address::HOST.octets()).then_some(())
        };
        assert!(lab.receive_raw(1, ARRIVAL_TIMEOUT, answer).is_some());
    });
}

/// A running gateway whose requests the test can observe.
struct GatewayProbe {
    _switch: Switch,
    requests: Receiver<GatewayRequest>,
}

impl GatewayProbe {
    async fn new(gateway: OwnedFd) -> Self {
        let (switch, requests) = Switch::start(Some(gateway)).unwrap();
        for number in 1..=3 {
            let SourceAddresses { mac, address } = sender(number);
            let port = Port { tap: number, mac, address, open: false };
            switch.change_port(PortChange::Add, port).await.unwrap();
        }
        Self { _switch: switch, requests }
    }

    /// Sends `frame` from guest 1, and returns the gateway request that it must cause.
    async fn request_for(&mut self, lab: &Lab, frame: &[u8]) -> GatewayRequest {
        lab.send_raw(1, frame);
        let received = tokio::time::timeout(ARRIVAL_TIMEOUT, self.requests.recv()).await;
        received.ok().flatten().expect("a question")
    }

    /// Sends `frame` from guest 1, and returns true if it causes no gateway request.
    async fn ignores(&mut self, lab: &Lab, frame: &[u8]) -> bool {
        lab.send_raw(1, frame);
        tokio::time::timeout(LOSS_TIMEOUT, self.requests.recv()).await.is_err()
    }
}

#[test]
fn the_gateway_knows_a_member_by_its_port_whatever_it_says_it_is() {
    in_network(async |network, gateway| {
        const SYN: u8 = 2;
        let mut lab = Lab::new(network, &[1]).await;
        let mut probe = GatewayProbe::new(gateway).await;
        let late = Impairment { latency: Duration::from_millis(1), ..Impairment::default() };
        let mut port = 4000;
        for links in [BTreeMap::new(), BTreeMap::from([(1, vec![stage(1, late)])])] {
            lab.apply(NetworkFaultConfig { links, ..NetworkFaultConfig::default() }).await;
            let others = [sender(3).address, Ipv4Addr::new(10, 213, 77, 200), GATEWAY];
            for address in [sender(1).address].iter().chain(&others) {
                port += 1;
                let query = udp((*address, port), (GATEWAY, 53), b"?");
                let query = ethernet(GATEWAY_MAC, STRANGER, [8, 0], &query);
                let ask = probe.request_for(&lab, &query).await;
                assert!(matches!(ask.kind, GatewayRequestKind::Dns(_)));
                assert_eq!(ask.member, sender(1).address, "{address}");
                let world = (Ipv4Addr::new(9, 9, 9, 9), 443);
                let opens = tcp((*address, port), world, [7, 0], SYN);
                let opens = ethernet(GATEWAY_MAC, mac(1), [8, 0], &opens);
                let ask = probe.request_for(&lab, &opens).await;
                assert_eq!(ask.member, sender(1).address, "{address}");
                assert_eq!(ask.reply_to.flow.other, SocketAddr::from(world));
            }
        }
    });
}

#[test]
fn no_frame_reaches_the_gateway_past_the_rules_of_the_bridge() {
    in_network(async |network, gateway| {
        let mut lab = Lab::new(network, &[]).await;
        let mut probe = GatewayProbe::new(gateway).await;
        let query = |source, port| udp((source, port), (GATEWAY, 53), b"?");
        let to = |mac, packet: &[u8]| ethernet(mac, sender(1).mac, [8, 0], packet);
        let own = probe.request_for(&lab, &to(GATEWAY_MAC, &query(sender(1).address, 4001))).await;
        assert_eq!(own.member, sender(1).address);
        // Frames for a reserved multicast address are passed to the port itself (IEEE 802.1D).
        let reserved = [0x01, 0x80, 0xc2, 0, 0, 0x0e];
        let foreign = query(sender(3).address, 4002);
        for mac in [reserved, GATEWAY_MAC, ALL] {
            assert!(probe.ignores(&lab, &to(mac, &foreign)).await, "{mac:02x?}");
        }
        // Only the source filter may write a destination address that encodes a member.
        let third = to(address::door(sender(3).address), &query(sender(1).address, 4003));
        assert!(probe.ignores(&lab, &third).await);
        // With a relay there is a second bridge, which has the MAC of one of its ports.
        let late = Impairment { latency: Duration::from_millis(1), ..Impairment::default() };
        lab.apply(link(1, late)).await;
        let mut macs = vec![reserved];
        for name in ["fbtap1", "fbmid1", "fbin1", "fbout1"] {
            macs.push(lab.faults.network.mac_of(name).await.unwrap());
        }
        for mac in macs {
            assert!(probe.ignores(&lab, &to(mac, &foreign)).await, "{mac:02x?}");
        }
    });
}
