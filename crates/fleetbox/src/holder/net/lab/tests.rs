//! Tests the gateway with Linux's own network stack as the guest. Another network namespace plays the host and the
//! internet.

use std::net::TcpListener;

use super::*;

/// Sets up a host at 198.51.100.1 without IPv6. 192.0.2.1 silently drops packets, 192.0.2.2 does not answer ARP, and
/// there is no route to other networks.
const WORLD: &str = "ip link set lo up; ip address add 198.51.100.1/32 dev lo
    ip link add out type veth peer name void; ip link set void up; ip link set out up
    ip address add 192.0.2.254/24 dev out; ip neighbour add 192.0.2.1 lladdr 02:00:00:00:00:01 dev out
    cd /proc/sys/net; echo 100 >ipv4/neigh/out/retrans_time_ms; echo 1 >ipv6/conf/all/disable_ipv6";

/// Probes a destination, and prints `answer`, `silence` or an errno name. Its arguments are `PROTOCOL ADDRESS PORT
/// SECONDS`.
const PROBE: &str = r#"import errno, socket, sys
protocol, address, port, seconds = sys.argv[1:]
six = ":" in address
kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
s = socket.socket(socket.AF_INET6 if six else socket.AF_INET, kind, 1 if protocol == "ping" else 0)
s.settimeout(float(seconds))
if protocol != "tcp":
    s.setsockopt(*((41, 25) if six else (0, 11)), 1)
try:
    s.connect((address, int(port)))
    if protocol != "tcp":
        # A datagram may be lost, so it is sent again each second.
        s.settimeout(1)
        for left in reversed(range(int(seconds))):
            s.send(b"\x08\0\0\0\0\0\0\x01hi")
            try:
                s.recv(99)
                break
            except socket.timeout:
                if not left:
                    raise
    print("answer")
except socket.timeout:
    print("silence")
except OSError as e:
    print(errno.errorcode[e.errno])
"#;

/// Starts 10,000 connections to a silent address, and sends datagrams to 3,000 of its ports.
const FLOOD: &str = r#"import socket
for port in range(1, 10001):
    with socket.socket() as s:
        s.setblocking(False)
        s.connect_ex(("192.0.2.1", port))
with socket.socket(type=socket.SOCK_DGRAM) as s:
    for port in range(1, 3001):
        s.sendto(b"?", ("192.0.2.1", port))
"#;

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Runs the test in [`WORLD`], on both networks. It gets two guests, and a port that accepts TCP and replies to
/// datagrams.
#[expect(clippy::disallowed_methods, reason = "the test makes its world with `ip`")]
fn in_world(test: fn(&[LabGuest], u16)) {
    let world = move || {
        if let Err(e) = sys::linux::namespace::enter_network() {
            return crate::base::skip::skipped(&format!("it needs root: {e}"));
        }
        run(Command::new("sh").args(["-ec", WORLD]));
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let echo = std::net::UdpSocket::bind(("198.51.100.1", port)).unwrap();
        thread::spawn(move || {
            while let Ok((_, from)) = echo.recv_from(&mut [0; 99]) {
                echo.send_to(b"yes", from).unwrap();
            }
        });
        for kind in ["kernel", "switch"] {
            let lab = match NetLab::start(kind, 2, &[]) {
                Ok(lab) => lab,
                Err(e) => return crate::base::skip::skipped(&e.report()),
            };
            for guest in lab.guests() {
                let own = address::in_ipv6(guest.address);
                let gateway = address::GATEWAY6;
                let script = format!(
                    "ip address add {own}/64 dev {INTERFACE} nodad; ip route add default via {gateway}
                     echo 0 0 >/proc/sys/net/ipv4/ping_group_range"
                );
                run(guest.command("sh").args(["-ec", &script]));
            }
            test(lab.guests(), port);
        }
    };
    let name = thread::current().name().unwrap_or_default().to_owned();
    thread::Builder::new().name(name).spawn(world).unwrap().join().unwrap();
}

fn assert_probe(guest: &LabGuest, place: &str, expected: &str) {
    let seconds = if expected == "silence" { "1" } else { "60" };
    let mut python = guest.command("python3");
    python.args(["-c", PROBE]).args(place.split(' ')).arg(seconds);
    assert_eq!(run(&mut python), expected, "{place}");
}

#[test]
fn a_guest_learns_of_a_place_what_the_host_would() {
    in_world(|guests, port| {
        let probe = |place: &str, expected| assert_probe(&guests[0], place, expected);
        let allow_ping = |groups| std::fs::write("/proc/sys/net/ipv4/ping_group_range", groups);
        allow_ping("1 0").unwrap();
        probe("ping 198.51.100.1 0", "silence");
        allow_ping("0 0").unwrap();
        for protocol in ["tcp", "udp", "ping"] {
            probe(&format!("{protocol} 198.51.100.1 {port}"), "answer");
            probe(&format!("{protocol} 192.0.2.1 53"), "silence");
            probe(&format!("{protocol} 192.0.2.2 53"), "EHOSTUNREACH");
            probe(&format!("{protocol} 203.0.113.1 53"), "ENETUNREACH");
            if protocol != "ping" {
                probe(&format!("{protocol} 198.51.100.1 53"), "ECONNREFUSED");
                probe(&format!("{protocol} 2001:db8::1 53"), "ENETUNREACH");
            }
        }
    });
}

#[test]
fn no_packet_of_a_guest_reaches_a_forbidden_address() {
    const FORBIDDEN: [&str; 5] =
        ["169.254.169.254", "198.19.0.10", "168.63.129.16", "100.100.100.200", "192.0.0.192"];
    in_world(|guests, port| {
        // Only the test's namespace has this address, so a reply proves that the gateway is confined to that namespace.
        assert_probe(&guests[0], &format!("tcp 198.51.100.1 {port}"), "answer");
        let gateway = address::GATEWAY.to_string();
        let places = FORBIDDEN.map(|address| (address, address));
        for (dialled, own) in places.into_iter().chain([(&*gateway, "127.0.0.1")]) {
            #[expect(clippy::disallowed_methods, reason = "the test makes its world with `ip`")]
            run(Command::new("ip").args(["address", "replace", own, "dev", "lo"]));
            let tcp = TcpListener::bind((own, 0)).unwrap();
            let udp = std::net::UdpSocket::bind(tcp.local_addr().unwrap()).unwrap();
            let port = tcp.local_addr().unwrap().port();
            for protocol in ["tcp", "udp"] {
                assert_probe(&guests[0], &format!("{protocol} {dialled} {port}"), "ECONNREFUSED");
            }
            tcp.set_nonblocking(true).unwrap();
            udp.set_nonblocking(true).unwrap();
            let arrived = (tcp.accept().is_ok(), udp.recv(&mut [0; 99]).is_ok());
            assert_eq!(arrived, (false, false), "a connection or a datagram at {own}");
        }
    });
}

#[test]
fn a_flood_of_one_guest_hinders_no_other_and_closes_no_port() {
    in_world(|guests, port| {
        let open = format!("198.51.100.1 {port}");
        run(guests[0].command("python3").args(["-c", FLOOD]));
        assert_probe(&guests[1], &format!("tcp {open}"), "answer");
        assert_probe(&guests[0], "tcp 192.0.2.1 20000", "silence");
        for guest in guests {
            assert_probe(guest, &format!("udp {open}"), "answer");
        }
    });
}

#[test]
fn guests_reach_the_hosts_port_on_both_networks() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    for kind in ["kernel", "switch"] {
        let lab = match NetLab::start(kind, 1, &[port]) {
            Ok(lab) => lab,
            Err(e) => return crate::base::skip::skipped(&e.report()),
        };
        assert_probe(&lab.guests()[0], &format!("tcp {} {port}", address::GATEWAY), "answer");
    }
}
