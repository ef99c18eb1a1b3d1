//! Tests network faults between two real guests: the effect that the guests see, and that the host still reaches both.
//! A fault's precision depends on the host's load, so only its rough size is checked.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use fleetbox::{Cluster, Direction, Egress, Result, Stdio, Vm};
use tokio::io::AsyncReadExt;

use super::has_guest;
use super::shapes::lean;
use crate::shared::Scenarios;
use crate::{require, unique};

pub(super) const HOST: &str = "host.fleetbox.internal";
/// The number of packets that a guest sends to measure loss. The bounds of the test are five standard deviations away.
const PACKETS: u32 = 1500;

/// Sends numbered datagrams to the echo server of another guest. Prints the number of answers and the median round trip
/// in milliseconds.
const ASK: &str = include_str!("../guest/ask.py");

const ECHO: &str = include_str!("../guest/echo.py");

/// Accepts TCP connections, and writes the bytes and seconds of each to a file.
const SINK: &str = include_str!("../guest/sink.py");

const POUR: &str = include_str!("../guest/pour.py");

/// Starts a Python program that outlives its login.
async fn start_daemon(vm: &Vm, program: &str) -> Result<()> {
    let detach = r#"setsid -f python3 -c "$0" </dev/null >/dev/null 2>&1"#;
    vm.command("sh").args(["-c", detach, program]).run().await.map(drop)
}

/// Starts a program in the guest that listens at the port, unless an earlier scenario has.
async fn serve(vm: &Vm, program: &str, port: u16) -> Result<()> {
    let listens = format!("ss -Htuln sport = :{port} | grep .");
    if vm.shell(&listens).output().await?.status.success() {
        return Ok(());
    }
    start_daemon(vm, program).await?;
    vm.wait(fleetbox::wait::command(listens).succeeds()).await
}

/// The two members, of which the second has an echo server that the first reaches.
async fn pair(nodes: &Cluster) -> Result<(&Vm, &Vm)> {
    let a = &nodes[0];
    let b = &nodes[1];
    serve(b, ECHO, 9007).await?;
    assert!(reaches(a, b).await?, "datagrams are lost without a fault");
    Ok((a, b))
}

/// Starts a service on the host's loopback that greets its clients. Returns its port, which is free for datagrams.
pub(super) fn host_service() -> u16 {
    let (listener, port) = loop {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        if std::net::UdpSocket::bind(address).is_ok() {
            break (listener, address.port());
        }
    };
    std::thread::spawn(move || {
        let mut open = Vec::new();
        for mut guest in listener.incoming().flatten() {
            drop(std::io::Write::write_all(&mut guest, b"the host"));
            open.push(guest);
        }
    });
    port
}

/// Sends `count` datagrams to the other guest's echo server. Returns the number of answers and the median round trip in
/// milliseconds.
async fn ask(from: &Vm, to: &Vm, count: u32, rate: u32) -> Result<(u32, f64)> {
    let arguments = [to.address().to_string(), count.to_string(), rate.to_string()];
    let said = from.command("python3").args(["-c", ASK]).args(arguments).run().await?.stdout_text();
    let mut words = said.split_whitespace();
    let mut next = || words.next().and_then(|word| word.parse::<f64>().ok()).unwrap_or(-1.0);
    let came = next();
    let trip_ms = next();
    #[expect(clippy::cast_sign_loss, reason = "a count")]
    Ok((came as u32, trip_ms))
}

async fn reaches(from: &Vm, to: &Vm) -> Result<bool> {
    Ok(ask(from, to, 5, 20).await?.0 == 5)
}

/// Waits until the guests reach each other again. After a fault a guest may have to ask for the other's MAC address
/// again, and it waits a second between two such questions.
async fn is_whole_again(from: &Vm, to: &Vm) -> Result<()> {
    let began = Instant::now();
    while !reaches(from, to).await? {
        assert!(
            began.elapsed() < Duration::from_mins(2),
            "the guests do not reach each other again"
        );
    }
    Ok(())
}

#[fleetbox::test(with = lean, vms = 2)]
async fn blocked_on_one_pair(nodes: &Cluster) -> Result<()> {
    Scenarios::on_cluster(nodes)
        .then(a_capture_has_each_frame)
        .then(frames_under_other_addresses_are_dropped)
        .then(a_cut_has_a_direction_and_isolation_spares_the_host)
        // Its connection stays busy, so it comes last.
        .then(a_partition_stalls_an_open_connection)
        .run()
        .await
}

async fn a_cut_has_a_direction_and_isolation_spares_the_host(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let (a, b) = pair(cluster).await?;
    // The cut would also lose the answer if the second guest asked for the MAC address again. The address is pinned for each
    // datagram, because the networkd of a new fork drops such entries when it reloads.
    let pin = "echo ip neighbour replace $1 dev $3 lladdr $5 nud permanent";
    let pin = b.ssh(&format!("set -- $(ip neighbour show {}); {pin}", a.address())).await?;
    let fault = cluster.cut(a.name(), b.name()).await?;
    assert_eq!(ask(a, b, 5, 20).await?.0, 0);
    // Frames in the opposite direction still arrive.
    let heard = "python3 - <<'END'\nimport socket\ns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n\
                 s.bind(('', 9009)); s.settimeout(100); print(s.recv(9).decode())\nEND";
    let hears = tokio::spawn({
        let a = a.clone();
        async move { a.ssh(heard).await }
    });
    let say = format!(
        "for n in $(seq 600); do {pin}; echo -n word > /dev/udp/{}/9009; sleep 0.2; done",
        a.address()
    );
    let mut says = b.shell(format!("sudo bash -c '{say}'"));
    let heard = tokio::select! {
        heard = hears => heard,
        said = says.run() => panic!("no datagram arrived: {said:?}"),
    };
    assert_eq!(heard.expect("the task ended")?, "word");
    fault.heal().await?;
    is_whole_again(a, b).await?;

    let alone = cluster.isolate(b.name()).await?;
    assert_eq!(ask(a, b, 5, 20).await?.0, 0);
    assert_eq!(b.ssh("hostname").await?, b.label(), "the host does not reach an isolated guest");
    alone.heal().await?;
    is_whole_again(a, b).await
}

/// An open connection stops at once, and continues after the fault.
async fn a_partition_stalls_an_open_connection(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let a = &cluster[0];
    let b = &cluster[1];
    let count = "wc -c < /tmp/flow";
    let receive = "import socket\nf = open('/tmp/flow', 'wb', 0)\nl = socket.create_server(('', 9010)); c, _ = l.accept()\nwhile True: f.write(c.recv(100))";
    serve(b, receive, 9010).await?;
    let flow = format!(
        "import socket, time\nfor n in range(300):\n try: s = socket.create_connection(('{}', 9010)); break\n except OSError: time.sleep(0.1)\nwhile True: s.send(b'x'); time.sleep(0.05)",
        b.address()
    );
    start_daemon(a, &flow).await?;
    let grows = async || -> Result<bool> {
        let before = b.ssh(count).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(before != b.ssh(count).await?)
    };
    let grows_again = async |what: &str| -> Result<()> {
        let began = Instant::now();
        while !grows().await? {
            assert!(began.elapsed() < Duration::from_mins(1), "the connection {what}");
        }
        Ok(())
    };
    grows_again("never carried anything").await?;
    let split = cluster.partition([[a.name()], [b.name()]]).await?;
    assert!(!grows().await?, "an open connection was not cut");
    split.heal().await?;
    grows_again("did not go on").await?;
    Ok(())
}

#[fleetbox::test(with = lean, vms = 2)]
async fn degraded_on_one_pair(nodes: &Cluster) -> Result<()> {
    Scenarios::on_cluster(nodes)
        .then(latency_is_as_asked)
        .then(loss_is_as_asked)
        .then(bandwidth_is_as_asked)
        .then(corruption_an_mtu_and_a_half_open_link_lose_their_frames)
        .then(idle_connections_of_one_guest_hinder_no_other)
        .run()
        .await
}

async fn loss_is_as_asked(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let (a, b) = pair(cluster).await?;
    // A slow guest itself loses packets that come faster than its round trips.
    let (_, trip_ms) = ask(a, b, 40, 20).await?;
    #[expect(clippy::cast_sign_loss, reason = "the rate is from 20 to 500")]
    let rate = (2000.0 / trip_ms).clamp(20.0, 500.0) as u32;
    // The fault applies to frames in both directions, so a share of 0.9 × 0.9 of the answers is left.
    let fault = cluster.link(b.name()).loss(0.1).seed(1).apply().await?;
    let (came, _) = ask(a, b, PACKETS, rate).await?;
    let one_way = 1.0 - (f64::from(came) / f64::from(PACKETS)).sqrt();
    eprintln!("loss asked 10 %, measured {:.2} % each way", 100.0 * one_way);
    assert!((0.07..=0.2).contains(&one_way), "{one_way}");
    assert_eq!(b.ssh("hostname").await?, b.label());
    fault.heal().await
}

async fn latency_is_as_asked(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let (a, b) = pair(cluster).await?;
    let late = Duration::from_millis(50);
    let mut plain_ms = f64::INFINITY;
    let mut delayed_ms = f64::INFINITY;
    // A busy host only adds time, so the fastest round of each kind is the most accurate.
    for _ in 0..4 {
        plain_ms = plain_ms.min(ask(a, b, 100, 20).await?.1);
        let fault = cluster.link_between(a.name(), b.name()).latency(late).apply().await?;
        let (came, trip_ms) = ask(a, b, 100, 20).await?;
        fault.heal().await?;
        assert_eq!(came, 100);
        delayed_ms = delayed_ms.min(trip_ms);
        if (45.0..=150.0).contains(&((delayed_ms - plain_ms) / 2.0)) {
            return Ok(());
        }
    }
    panic!(
        "with 50 ms each way, a round trip takes {delayed_ms:.2} ms instead of {plain_ms:.2} ms"
    );
}

async fn bandwidth_is_as_asked(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let a = &cluster[0];
    let b = &cluster[1];
    serve(b, SINK, 9008).await?;
    let free_kbit = poured_kbit_per_s(a, b).await?;
    let asked_kbit = (free_kbit / 2).min(10_000);
    let fault = cluster.link(a.name()).bandwidth_kbit_per_s(asked_kbit).apply().await?;
    let measured_kbit = poured_kbit_per_s(a, b).await?;
    eprintln!(
        "bandwidth asked {asked_kbit} kbit/s of {free_kbit}, measured {measured_kbit} over TCP"
    );
    assert!((asked_kbit * 3 / 10..=asked_kbit * 11 / 10).contains(&measured_kbit));
    fault.heal().await
}

/// The rate of a TCP connection of ten seconds, counted in frames.
async fn poured_kbit_per_s(a: &Vm, b: &Vm) -> Result<u64> {
    b.ssh("sudo rm -f /tmp/sink").await?;
    a.command("python3").args(["-c", POUR, &b.address().to_string(), "10"]).run().await?;
    let said = b.ssh("while ! test -s /tmp/sink; do sleep 0.2; done; cat /tmp/sink").await?;
    let (bytes, seconds) = said.split_once(' ').expect("two numbers");
    let bits = bytes.parse::<f64>().expect("bytes") * 8.0;
    // 1448 of the 1514 bytes of a frame are payload.
    let kbit = bits / seconds.parse::<f64>().expect("seconds") * 1514.0 / 1448.0 / 1000.0;
    #[expect(clippy::cast_sign_loss, reason = "a rate")]
    Ok(kbit as u64)
}

async fn a_capture_has_each_frame(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let (a, b) = pair(cluster).await?;
    let dir = tempfile::tempdir().expect("a directory");
    let all = dir.path().join("all.pcap");
    let one = dir.path().join("one.pcap");
    let captures = (cluster.capture(&all).await?, a.capture(&one).await?);
    assert!(reaches(a, b).await?);
    captures.0.stop().await?;
    captures.1.stop().await?;
    for path in [all, one] {
        let bytes = std::fs::read(&path).expect("the capture");
        // Behind the Ethernet and IP headers: the destination port of the questions, 9007.
        let port = 9007u16.to_be_bytes();
        let (IpAddr::V4(from), IpAddr::V4(to)) = (a.address(), b.address()) else { panic!() };
        let flow = [from.octets(), to.octets()].concat();
        let asked = bytes.windows(12).filter(|w| w[..8] == flow && w[10..] == port).count();
        assert_eq!(asked, 5, "{}", path.display());
    }
    Ok(())
}

/// Wrong bits are noticed and the frames lost; large packets are lost alone; a half-open link carries one direction.
async fn corruption_an_mtu_and_a_half_open_link_lose_their_frames(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let (a, b) = pair(cluster).await?;
    let wrong = cluster.link_between(a.name(), b.name()).corrupt(1.0).apply().await?;
    assert!(!reaches(a, b).await?);
    wrong.heal().await?;
    // A wrong bit in an ARP message may have misled them for some seconds.
    is_whole_again(a, b).await?;
    let ping = |bytes: u32| format!("ping -c 3 -i 0.3 -W 5 -M do -s {bytes} {}", b.address());
    let small = cluster.link(a.name()).mtu(1000).apply().await?;
    a.ssh(&ping(900)).await?;
    assert!(a.ssh(&ping(1100)).await.is_err());
    small.heal().await?;
    a.ssh(&ping(1100)).await?;
    let half = cluster.link(a.name()).loss(1.0).only(Direction::In).apply().await?;
    let heard = "sudo timeout 60 python3 -c \"import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); \
                 s.bind(('', 9009)); print('ready', flush=True); print(s.recv(9).decode())\"";
    let mut listener = b.shell(heard).stdout(Stdio::Piped).spawn().await?;
    let mut said = listener.stdout.take().expect("a pipe");
    said.read_exact(&mut [0; 6]).await.expect("the listener's first word");
    a.ssh(&format!("for n in 1 2 3; do echo arrived >/dev/udp/{}/9009; done", b.address())).await?;
    let mut words = String::new();
    said.read_to_string(&mut words).await.expect("the listener's second word");
    assert_eq!(words.trim(), "arrived");
    assert!(!reaches(a, b).await?);
    half.heal().await?;
    is_whole_again(a, b).await
}

/// Datagrams of the host reach both addresses of a guest, those of a guest reach the host's port that was asked for, and
/// the gateway answers echo requests.
#[tokio::test]
async fn datagrams_and_echo_requests_pass_the_gateway() -> Result<()> {
    let port = &host_service();
    let started = lean(Vm::builder(unique("udp"))).ephemeral(true).host_port(*port).start().await;
    let Some(a) = require::started(started)? else { return Ok(()) };
    needs!(has_guest(&a).await?, "guest");
    serve(&a, ECHO, 9007).await?;
    for socket in [a.connect_udp(9007).await?, a.connect_udp6(9007).await?] {
        socket.send(b"there").await.expect("a datagram is sent");
        let mut back = [0; 9];
        let length = tokio::time::timeout(Duration::from_mins(1), socket.recv(&mut back)).await;
        assert_eq!(&back[..length.expect("an answer in time").expect("an answer")], b"there");
    }
    let socket = tokio::net::UdpSocket::bind(("127.0.0.1", *port)).await.expect("the port");
    let echo = tokio::spawn(async move {
        let mut bytes = [0; 4096];
        while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
            drop(socket.send_to(&bytes[..length], from).await);
        }
    });
    // The second datagram is larger than a frame.
    let program = format!(
        "import socket\ns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\ns.settimeout(20)\n\
         s.connect(('host.fleetbox.internal', {port}))\nfor size in 5, 3000:\n s.send(b'x' * size)\n print(len(s.recv(9999)))"
    );
    let said = a.command("python3").args(["-c", &program]).run().await?.stdout_text();
    assert_eq!(said, "5\n3000");
    echo.abort();
    // Until now the policy was that of FLEETBOX_EGRESS=deny, which only leaves the port open.
    let _open = Cluster::find(a.name())?.egress(Egress::only([HOST])).await?;
    for gateway in ["host.fleetbox.internal", "-6 host.ip6.fleetbox.internal"] {
        a.ssh(&format!("ping -c 1 -W 10 {gateway}")).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_guest_reaches_the_ports_of_the_host_that_were_asked_for_while_its_policy_allows()
-> Result<()> {
    let port = host_service();
    let other = host_service();
    let started = lean(Vm::builder(unique("ports"))).ephemeral(true).host_port(port).start().await;
    let Some(a) = require::started(started)? else { return Ok(()) };
    needs!(has_guest(&a).await?, "guest");
    let cluster = Cluster::find(a.name())?;
    let _open = cluster.egress(Egress::only([HOST])).await?;
    assert_eq!(connecting(&a, HOST, other).await?, "ConnectionRefusedError");
    let get = format!(
        "python3 -c \"import socket; s = socket.create_connection(('host.fleetbox.internal', {port}), 20); print(s.recv(99).decode())\""
    );
    assert_eq!(a.ssh(&get).await?, "the host");
    // A new policy resets open connections.
    let wait = format!(
        "python3 -c \"import socket; s = socket.create_connection(('host.fleetbox.internal', {port}), 60); print(s.recv(8).decode(), flush=True); print(s.recv(8))\""
    );
    let mut open = a.shell(wait).stdout(Stdio::Piped).stderr(Stdio::Piped).spawn().await?;
    let mut first = [0; 8];
    let mut said = open.stdout.take().expect("a pipe");
    said.read_exact(&mut first).await.expect("the host's answer");
    let offline = cluster.egress(Egress::Deny).await?;
    let mut complaint = String::new();
    let mut stderr = open.stderr.take().expect("a pipe");
    stderr.read_to_string(&mut complaint).await.expect("its last words");
    assert!(complaint.contains("ConnectionResetError"), "{complaint}");
    let refused = a.ssh(&get).await.unwrap_err();
    assert!(refused.report().contains("ConnectionRefusedError"), "{}", refused.report());
    let named = cluster.egress(Egress::only([format!("host.fleetbox.internal:{port}")])).await?;
    assert_eq!(a.ssh(&get).await?, "the host");
    named.heal().await?;
    offline.heal().await?;
    assert_eq!(a.ssh(&get).await?, "the host");
    Ok(())
}

/// The first line that a connection from the guest gets, or the name of its error.
pub(super) async fn connecting(from: &Vm, host: &str, port: u16) -> Result<String> {
    let program = format!(
        "import socket\ntry:\n s = socket.create_connection(('{host}', {port}), 20)\n print(s.recv(99).decode())\nexcept OSError as e:\n print(type(e).__name__)"
    );
    Ok(from.command("python3").args(["-c", &program]).run().await?.stdout_text())
}

/// Frames of a guest under another MAC or IPv4 address are dropped. Under its own addresses it reaches the other again.
async fn frames_under_other_addresses_are_dropped(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let (a, b) = pair(cluster).await?;
    let to = b.address();
    a.shell("cat > ask.py").stdin_bytes(ASK).run().await?;
    let another = format!(
        "dev=$(ip -o -4 route show default | cut -d' ' -f5); own=$(cat /sys/class/net/$dev/address); \
         ip link set dev $dev address 52:54:00:12:34:56; python3 ask.py {to} 5 20; ip link set dev $dev address $own"
    );
    let said = a.command("sudo").args(["sh", "-c", &another]).run().await?.stdout_text();
    assert_eq!(said.split_whitespace().next(), Some("0"), "by another MAC: {said}");
    is_whole_again(a, b).await?;
    let another = format!(
        "dev=$(ip -o -4 route show default | cut -d' ' -f5); ip addr add 10.213.77.200/24 dev $dev; \
         python3 -c \"import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.bind(('10.213.77.200', 0)); s.settimeout(3); s.sendto(b'x' * 8, ('{to}', 9007)); print(s.recv(99))\" 2>&1 | tail -n 1; \
         ip addr del 10.213.77.200/24 dev $dev"
    );
    let said = a.command("sudo").args(["sh", "-c", &another]).run().await?.stdout_text();
    assert!(
        said.contains("timed out") || said.contains("TimeoutError"),
        "by another address: {said}"
    );
    is_whole_again(a, b).await
}

/// A guest that opens many idle connections does not keep the holder from serving others.
async fn idle_connections_of_one_guest_hinder_no_other(cluster: &Cluster) -> Result<()> {
    needs!(has_guest(&cluster[0]).await?, "guest");
    let a = &cluster[0];
    let b = &cluster[1];
    let program = "import resource, socket, sys, time\nresource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))\nidle = []\nfor number in range(3000):\n    s = socket.socket()\n    s.setblocking(False)\n    s.connect_ex((sys.argv[1], 53))\n    idle.append(s)\nprint('there', flush=True)\ntime.sleep(600)";
    let server = a.ssh("ip -4 route show default | cut -d' ' -f3").await?;
    let mut command = a.command("sudo");
    let mut open =
        command.args(["python3", "-c", program, &server]).stdout(Stdio::Piped).spawn().await?;
    let mut there = [0; 5];
    open.stdout
        .take()
        .expect("a pipe")
        .read_exact(&mut there)
        .await
        .expect("the program's first output");
    let began = Instant::now();
    cluster.faults().await?;
    b.ssh("getent hosts host.fleetbox.internal").await?;
    assert!(began.elapsed() < Duration::from_secs(25), "{:?}", began.elapsed());
    open.kill().await?;
    Ok(())
}
