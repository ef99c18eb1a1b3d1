//! Owns measuring the gateway without machines: network namespaces in their place connect to this host through
//! fleetbox's networks, and through the programs that other tools use.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::Command;
use std::thread;

use fleetbox::bench::NetLab;
use serde_json::Value;

use super::super::report::{Bound, Row};
use super::super::sample::{in_turns, printed_number, side_by_side};
use super::super::stage::{self, Stage};
use super::peers::{Place, Running, eventually, shell};
use crate::failure::{Failure, Outcome};
use crate::process;

/// iperf3's default port.
const PORT: u16 = 5201;
const ECHO_PORT: u16 = 5300;
const SECONDS: &str = "2";

/// Runs iperf3 with a new server, because a server refuses clients for a moment after a test. `server` makes the commands
/// of the server's namespace. Returns that figure of the receiver.
fn iperf(
    server: impl Fn(&str) -> Command,
    mut client: Command,
    words: &[&str],
    figure: &str,
) -> Outcome<f64> {
    let _server = Running::start(server("iperf3").args(["--server", "--one-off"]))?;
    let listens = format!("ss -Hltn sport = {PORT} | grep .");
    eventually("iperf3 does not listen", || shell(server("sh"), &listens).ok())?;
    let said = process::run(client.args(["--time", SECONDS, "--json", "--client"]).args(words))?;
    let said: Value =
        serde_json::from_slice(&said.stdout).map_err(Failure::by("cannot read iperf3's answer"))?;
    let figure = said["end"]["sum_received"][figure].as_f64();
    figure.ok_or_else(|| Failure::new(format!("iperf3 said {said}")))
}

/// How many seconds all processors of the host have worked (`proc_stat(5)`: user, nice, system, irq and softirq).
fn busy_s() -> Outcome<f64> {
    let stat =
        std::fs::read_to_string("/proc/stat").map_err(Failure::by("cannot read /proc/stat"))?;
    let ticks = stat.split_whitespace().skip(1).take(7).flat_map(str::parse::<f64>).enumerate();
    Ok(ticks.filter(|(at, _)| !matches!(at, 3 | 4)).map(|(_, ticks)| ticks / 100.0).sum())
}

impl Place {
    /// That figure of one TCP connection with this host.
    fn flow(&self, options: &[&str], figure: &str) -> Outcome<f64> {
        let words = [&[self.host.as_str()], options].concat();
        iperf(|program| process::command(program), self.command("iperf3"), &words, figure)
    }

    /// The processor time for a gigabyte from the guest, in seconds.
    fn cost(&self) -> Outcome<f64> {
        let before_s = busy_s()?;
        let bytes = self.flow(&[], "bytes")?;
        Ok((busy_s()? - before_s) / (bytes / 1e9))
    }

    /// The median round trip of one byte over an open connection, in microseconds.
    fn round_trip(&self) -> Outcome<f64> {
        let program = format!(
            "import socket, time\ns = socket.create_connection(({:?}, {}))\n\
             s.setsockopt(6, 1, 1)\ntook = []\n\
             for _ in range(2000):\n    began = time.perf_counter()\n    s.send(b'x')\n    s.recv(1)\n\
             \x20   took.append(time.perf_counter() - began)\n    time.sleep(0.001)\n\
             print(sorted(took)[1000] * 1e6)",
            self.host, ECHO_PORT
        );
        let said = process::run(self.command("python3").args(["-c", &program]))?.stdout;
        let said = String::from_utf8_lossy(&said).trim().parse();
        said.map_err(Failure::by("cannot read the guest's answer"))
    }
}

/// Sends back what comes in at [`ECHO_PORT`], until this process ends.
fn serve_echoes() -> Outcome<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT))
        .map_err(Failure::by("cannot listen for echoes"))?;
    // All connections come at once, and the default queue has room for 128.
    rustix::net::listen(&listener, i32::MAX).map_err(Failure::by("cannot listen for echoes"))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || drop(echo(stream)));
        }
    });
    Ok(())
}

fn echo(mut stream: TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            length => stream.write_all(&buffer[..length])?,
        }
    }
}

/// A measurement, with its unit and its bounds in comparison with slirp4netns and with passt.
#[derive(Clone, Copy)]
struct Measurement {
    name: &'static str,
    unit: &'static str,
    bounds: [Bound; 2],
    note: &'static str,
    measure: fn(&Place) -> Outcome<f64>,
}

const OUT: Measurement = Measurement {
    name: "out",
    unit: "Mbit/s",
    bounds: [Bound::ShareOf(1.5), Bound::ShareOf(1.0)],
    note: "one TCP connection from a guest to this host",
    measure: |place| Ok(place.flow(&[], "bits_per_second")? / 1e6),
};
const IN: Measurement = Measurement {
    name: "in",
    note: "one TCP connection from this host to a guest",
    measure: |place| Ok(place.flow(&["--reverse"], "bits_per_second")? / 1e6),
    ..OUT
};
const COST: Measurement = Measurement {
    name: "cost",
    unit: "s/GB",
    bounds: [Bound::Stated; 2],
    note: "processor time of the whole host, both ends included, for data from a guest",
    measure: Place::cost,
};
const TRIP: Measurement = Measurement {
    name: "trip",
    unit: "µs",
    bounds: [Bound::Stated, Bound::TimesAsLong(1.5)],
    note: "one byte there and back, a millisecond apart",
    measure: Place::round_trip,
};

/// The throughput of guests with the largest MTU that the peers take, and the CPU time and latency with the usual one.
pub(in crate::bench) fn gateway(stage: &Stage) -> Outcome<Vec<Row>> {
    let stated = |of| Measurement { bounds: [Bound::Stated; 2], ..of };
    serve_echoes()?;
    let throughput = compare(stage, 65_520, &[OUT, IN].map(stated))?;
    Ok([throughput, compare(stage, 1500, &[COST, TRIP])?].concat())
}

/// One sample of the switch in this build, in Mbit/s.
pub(in crate::bench) fn switch_out() -> Outcome<f64> {
    (OUT.measure)(&Place::ours("switch", 1500, &[PORT])?)
}

pub(in crate::bench) fn switch_in() -> Outcome<f64> {
    (IN.measure)(&Place::ours("switch", 1500, &[PORT])?)
}

/// Compares the switch in a debug build, which is what `cargo test` runs, with a release build.
pub(in crate::bench) fn debug(stage: &Stage) -> Outcome<Vec<Row>> {
    let debug = stage.debug_build()?.join("xtask");
    let release = stage::build(&stage.root, stage::Profile::Release)?.join("xtask");
    let mut rows = Vec::new();
    for Measurement { name, unit, note, .. } in [OUT, IN] {
        let probe = format!("--probe=switch-{name}");
        let sample = |xtask| printed_number(process::command(xtask).args(["bench", &probe]));
        let (ours, peer) = side_by_side(stage.runs(), |_| sample(&debug), |_| sample(&release))?;
        let name = format!("net-debug-{name}");
        let note = format!("{note}, through the switch at MTU 1500; peer: a release build");
        rows.push(Row::new(
            &name,
            (ours, Some(peer)),
            unit,
            Bound::ShareOf(0.5),
            stage.runs(),
            note,
        ));
    }
    Ok(rows)
}

/// Compares both of fleetbox's networks with the peers.
fn compare(stage: &Stage, mtu: u32, measurements: &[Measurement]) -> Outcome<Vec<Row>> {
    let ours = |kind| Place::ours(kind, mtu, &[PORT, ECHO_PORT]);
    let (slirp, passt) = (Place::slirp(mtu)?, Place::passt(mtu)?);
    let places =
        [ours("kernel")?, ours("switch")?, slirp, passt, Place::qemu(mtu)?, Place::veth(mtu)?];
    let mut rows = Vec::new();
    for Measurement { name, unit, bounds, note, measure } in measurements {
        stage.check_interrupted()?;
        let sides = places.each_ref().map(|place| {
            move |_| measure(place).map_err(|e| Failure::new(format!("{}: {e}", place.name)))
        });
        let [kernel, switch, slirp, passt, qemu, veth] =
            in_turns(stage.runs(), sides.each_ref().map(|side| side as _))?;
        let mut note = format!("{note}; QEMU's `user` {qemu:.1}, a bare veth {veth:.1} {unit}");
        for (kind, ours) in [("kernel", kernel), ("switch", switch)] {
            for (peer, theirs, bound) in
                [("slirp4netns", slirp, bounds[0]), ("passt", passt, bounds[1])]
            {
                let (name, note) =
                    (format!("net-{name}-{mtu}-{kind}-{peer}"), std::mem::take(&mut note));
                rows.push(Row::new(&name, (ours, Some(theirs)), unit, bound, stage.runs(), note));
            }
        }
    }
    Ok(rows)
}

/// How many small frames a second go from member to member.
pub(in crate::bench) fn frames(stage: &Stage) -> Outcome<Vec<Row>> {
    let (switch, kernel) = (NetLab::start("switch", 2, &[])?, NetLab::start("kernel", 2, &[])?);
    let measure = |lab: &NetLab| {
        let (from, to) = (&lab.guests()[0], &lab.guests()[1]);
        let words = [&to.address().to_string(), "--udp", "--bitrate=0", "--length=64"];
        let server = |program: &str| to.command(program);
        Ok(iperf(server, from.command("iperf3"), &words, "bits_per_second")? / (64.0 * 8.0))
    };
    let runs = stage.runs();
    let (ours, peer) = side_by_side(runs, |_| measure(&switch), |_| measure(&kernel))?;
    let note = "datagrams of 64 bytes that arrive; peer: the kernel's network";
    Ok(vec![Row::new("net-frames-switch", (ours, Some(peer)), "1/s", Bound::Stated, runs, note)])
}
