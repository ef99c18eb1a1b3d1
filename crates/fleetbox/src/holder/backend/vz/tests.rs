//! Tests the `vz` backend without Apple's framework: the configuration for each option, the order of calls, and the
//! connection to the VMM.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::sync::Mutex;

use serde_json::{Value, json};

use super::driver::{Framework, VzHardware};
use super::*;
use crate::holder::backend::vmm::VmEvent;
use crate::model::machine::{Accel, Backend};
use crate::model::nic::PlacedNic;
use crate::model::plan::{Boot, FirmwareFiles};
use crate::model::vz::{VzCall, VzConfiguration, VzReport};

fn plan() -> BootPlan {
    BootPlan::sample(Backend::Vz, Accel::Hvf)
}

fn configured(plan: &BootPlan) -> VzConfiguration {
    configuration::from_plan(plan, Path::new("/Users/A B/nbd"))
}

#[test]
fn a_plain_machine_is_this_call() {
    let expected = json!({
        "call": "create",
        "cpus": 2,
        "memory_bytes": 1 << 30,
        "nested": false,
        "identifier": [],
        "loader": { "linux": { "kernel": "/k", "initrd": "/i", "cmdline": "root=/dev/vda1 console=ttyS0" } },
        "disk_url": "nbd+unix:///disk?socket=/Users/A%20B/nbd",
        "drives": [{ "image": "/seed.img", "serial": "seed" }],
        "cards": [{ "mac": "52:54:00:00:00:01", "port_fd": 11, "mtu": 1500 }],
        "console_fd": 10,
    });
    let call = VzCall::Create(Box::new(configured(&plan())));
    assert_eq!(json!(call), expected);
    assert_eq!(serde_json::from_value::<VzCall>(expected).unwrap(), call);
}

#[test]
fn each_option_changes_its_own_part() {
    let entry = |mac: &str, fd: Value, mtu: u32| json!({ "mac": mac, "port_fd": fd, "mtu": mtu });
    let main = |mtu| entry("52:54:00:00:00:01", json!(11), mtu);
    let nic = PlacedNic {
        network: "back".into(),
        number: 1,
        mac: "b".into(),
        address: None,
        mtu: Some(576),
    };
    let efi =
        FirmwareFiles { code: "".into(), variables: Some("/v".into()), format: String::new() };
    let fixture = json!({ "image": "/f,f/fixture-0.img", "serial": "fleetbox-0" });
    let options = [
        (BootPlan { cpus: 5, ..plan() }, "cpus", json!(5)),
        (BootPlan { memory_mib: 512, ..plan() }, "memory_bytes", json!(512 << 20)),
        (BootPlan { nested_virt: true, ..plan() }, "nested", json!(true)),
        (
            BootPlan { boot: Boot::Firmware(efi), ..plan() },
            "loader",
            json!({ "efi": { "variables": "/v" } }),
        ),
        (
            plan().with_fixture(),
            "drives",
            json!([{ "image": "/seed.img", "serial": "seed" }, fixture]),
        ),
        (BootPlan { mtu: Some(9000), ..plan() }, "cards", json!([main(9000)])),
        (
            BootPlan { nics: vec![nic], ..plan() },
            "cards",
            json!([main(1500), entry("b", json!(12), 1500)]),
        ),
        (
            BootPlan { host_mac: Some("h".into()), ..plan() },
            "cards",
            json!([main(1500), entry("h", Value::Null, 1500)]),
        ),
    ];
    for (changed, part, value) in options {
        let mut expected = json!(configured(&plan()));
        expected[part] = value;
        assert_eq!(json!(configured(&changed)), expected);
    }
    // The holder's disk and network take care of these.
    let others = BootPlan {
        durable: true,
        ephemeral: true,
        disk_bytes: 1 << 40,
        layers: vec!["/layer".into()],
        host_ports: vec![80],
        allow_foreign_senders: true,
        egress: crate::model::egress::Egress::Deny,
        ..plan()
    };
    assert_eq!(configured(&others), configured(&plan()));
}

/// A framework that records its calls, and fails those of one name.
#[derive(Default)]
struct Recorded {
    calls: Mutex<Vec<String>>,
    fails: &'static str,
}

impl Recorded {
    fn taken(&self) -> String {
        std::mem::take(&mut *self.calls.lock().unwrap()).join(", ")
    }
}

impl Framework for &Recorded {
    async fn call(&self, call: VzCall) -> io::Result<Vec<u8>> {
        tokio::task::yield_now().await;
        let (told, identifier) = match call {
            VzCall::Create(made) => {
                (format!("create {:?} {}", made.identifier, made.nics[0].mac), made.identifier)
            }
            VzCall::Balloon { left_bytes } => (format!("leave {}", left_bytes >> 20), Vec::new()),
            call => (json!(call)["call"].as_str().unwrap().to_owned(), Vec::new()),
        };
        self.calls.lock().unwrap().push(told.clone());
        if told == self.fails {
            return Err(io::Error::other("refused"));
        }
        Ok(if identifier.is_empty() { vec![7] } else { identifier })
    }
}

fn driver(framework: &Recorded) -> VzDriver<&Recorded> {
    VzDriver::new(framework, configured(&BootPlan { mac: "own".into(), ..plan() }))
}

#[tokio::test]
async fn only_calls_that_the_state_allows_are_made() {
    let framework = Recorded::default();
    let driver = driver(&framework);
    driver.boot().await.unwrap();
    driver.set_paused(false).await.unwrap();
    driver.set_balloon(24).await.unwrap();
    assert_eq!(framework.taken(), "create [] own, start, leave 1000");
    driver.set_paused(true).await.unwrap();
    driver.set_paused(true).await.unwrap();
    driver.power_button().await.unwrap();
    assert_eq!(framework.taken(), "pause");
    tokio::try_join!(biased; driver.reset(), driver.power_button()).unwrap();
    assert_eq!(framework.taken(), "stop, create [7] own, start, request_stop");
}

#[tokio::test]
async fn a_fork_has_the_saved_hardware_until_it_boots() {
    let framework = Recorded::default();
    let file = Path::new("/state");
    let driver = driver(&framework);
    driver.restore(VzHardware::default(), file).await.unwrap_err();
    let saved = VzHardware { identifier: vec![3], macs: vec!["golden".into()] };
    driver.restore(saved.clone(), file).await.unwrap();
    assert_eq!(driver.save(file).await.unwrap(), saved);
    assert_eq!(framework.taken(), "create [3] golden, restore, resume, pause, save");
    driver.reset().await.unwrap();
    assert_eq!(driver.save(file).await.unwrap().macs, ["own"]);
}

#[tokio::test]
async fn a_machine_runs_on_after_a_save_that_failed() {
    for (fails, calls) in [("pause", "pause"), ("save", "pause, save, resume")] {
        let framework = Recorded { fails, ..Recorded::default() };
        let driver = driver(&framework);
        driver.save(Path::new("/state")).await.unwrap_err();
        driver.set_paused(false).await.unwrap();
        assert_eq!(framework.taken(), calls);
    }
}

#[tokio::test]
async fn a_machine_that_its_guest_has_stopped_is_reset_all_the_same() {
    let framework = Recorded { fails: "stop", ..Recorded::default() };
    driver(&framework).reset().await.unwrap();
    assert_eq!(framework.taken(), "stop, create [] own, start");
}

/// The error of a first call to a VMM that says `first`, and `then` after the call. Also whether its guest shut down.
async fn refusal(first: &'static str, then: &'static str) -> (io::Error, bool) {
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let (events, mut heard) = tokio::sync::mpsc::unbounded_channel();
    std::thread::spawn(move || {
        writeln!(theirs, "{first}")?;
        BufReader::new(&theirs).read_line(&mut String::new())?;
        writeln!(theirs, "{then}")
    });
    let error = VzConnection::open(ours, events).unwrap().call(VzCall::Start).await.unwrap_err();
    (error, heard.recv().await == Some(VmEvent::GuestShutdown))
}

#[tokio::test]
async fn what_goes_wrong_with_a_vmm_is_named() {
    const HELLO: &str = r#"{"report":"hello","wire":1,"version":"0.1.0"}"#;
    for (first, then, told) in [
        (r#"{"report":"hello","wire":99,"version":"7.0"}"#, "", "the VMM is from fleetbox 7.0"),
        ("usage: sh", "", "did not identify itself"),
        (HELLO, r#"{"report":"failed","why":"no entitlement"}"#, "no entitlement"),
        (HELLO, r#"{"report":"crashed","why":"internal error"}"#, "internal error"),
        (HELLO, r#"{"report":"unable","why":"Intel"}"#, "Intel"),
        (HELLO, r#"{"report":"guest_stopped"}"#, "has exited"),
        (HELLO, HELLO, "twice"),
    ] {
        let (error, shut_down) = refusal(first, then).await;
        assert!(error.to_string().contains(told), "{error}");
        assert_eq!(error.kind() == io::ErrorKind::Unsupported, then.contains("unable"));
        assert_eq!(shut_down, then.contains("guest_stopped"));
    }
}

#[test]
fn this_executable_becomes_a_vmm_and_ends_with_its_holder() {
    let own = std::env::current_exe().unwrap();
    let log = tempfile::tempfile().unwrap();

    let (mut child, control) = reexec::spawn(&own, Role::Vmm, "monitor", log.into()).unwrap();
    writeln!(&control, "{}", json!(VzCall::Start)).unwrap();
    let reports = BufReader::new(control).lines().take(2);
    let reports: Vec<_> =
        reports.map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
    assert!(
        matches!(reports[..], [VzReport::Hello { .. }, VzReport::Failed { .. }]),
        "{reports:?}"
    );
    assert!(child.wait().unwrap().success());
}
