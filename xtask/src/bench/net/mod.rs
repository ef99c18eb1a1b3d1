//! Owns the two guests on one network that the measurements of networks share, and the programs that run in them. It
//! must not measure.

pub(super) mod faults;
pub(super) mod flow;
pub(super) mod gateway;
pub(super) mod hand;
mod peers;
pub(super) mod ready;

use fleetbox::{Cluster, NetworkKind, Vm};

use super::report;
use super::stage::{IMAGE, Stage, machine_name};
use crate::failure::{Failure, Outcome};

const MEMORY_MIB: u32 = 768;
/// The programs in the guests, which the conformance tests also use.
const PROGRAMS: [(&str, &str); 4] = [
    ("ask", include_str!("../../../../crates/fleetbox/tests/it/guest/ask.py")),
    ("echo", include_str!("../../../../crates/fleetbox/tests/it/guest/echo.py")),
    ("sink", include_str!("../../../../crates/fleetbox/tests/it/guest/sink.py")),
    ("pour", include_str!("../../../../crates/fleetbox/tests/it/guest/pour.py")),
];
/// The programs that run as services.
const SERVICES: [&str; 2] = ["echo", "sink"];

/// Two real guests in one fleetbox cluster.
pub(super) struct Pair {
    pub cluster: Cluster,
    pub a: Vm,
    pub b: Vm,
}

impl Pair {
    pub(super) fn start(stage: &Stage, kind: NetworkKind) -> Outcome<Self> {
        stage.image()?;
        report::progress("booting two guests");
        let name = machine_name(&kind.to_string());
        let cluster = Cluster::builder(&name).size(2).image(IMAGE).memory_mib(MEMORY_MIB).cpus(1);
        stage.wait(async {
            let cluster = cluster.network_kind(kind).ephemeral(true).start().await?;
            let (a, b) = (cluster.vm(&format!("{name}-1"))?, cluster.vm(&format!("{name}-2"))?);
            for vm in [&a, &b] {
                vm.ssh("systemctl is-system-running --wait || true").await?;
                vm.ssh(&prepare()).await?;
            }
            Ok(Self { cluster, a, b })
        })
    }
}

/// A shell script that creates the programs in a guest and starts the services.
fn prepare() -> String {
    let files = PROGRAMS.map(|(name, text)| format!("cat > {name}.py <<'END'\n{text}\nEND\n"));
    let services = SERVICES
        .map(|name| format!("sudo systemd-run --quiet --unit {name} python3 /tmp/{name}.py\n"));
    format!("set -e; cd /tmp\n{}{}", files.concat(), services.concat())
}

/// Parses the numbers that a program in a guest printed.
fn numbers<const N: usize>(said: &str) -> Outcome<[f64; N]> {
    let numbers: Vec<f64> = said.split_whitespace().map_while(|word| word.parse().ok()).collect();
    let not = |_| Failure::new(format!("a guest said {said:?} instead of {N} numbers"));
    numbers.try_into().map_err(not)
}
