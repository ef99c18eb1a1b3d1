//! Scenarios for the destinations that the gateway blocks. Each runs in its own network namespace, which contains only
//! mocks that count what arrives. So a broken guard fails a test without reaching anything real.

use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use fleetbox::{Cluster, Egress, Result, Vm};

use super::has_guest;
use super::net_faults::connecting;
use super::shapes::stock;
use crate::{recipes, require, unique};

/// The address of a public server, and of the host's name server.
const OUTSIDE: &str = "198.51.100.1";
/// Where clouds serve their secrets, and an address of the links between a host and its clusters.
const FORBIDDEN: [&str; 2] = ["169.254.169.254", "198.19.0.10"];
/// This is set in the namespace.
const INSIDE: &str = "CONFORMANCE_GUARDED";

/// Runs the test of this name again in a new namespace. Returns whether this process is the one in there.
fn is_in_own_network(test: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        let interfaces = std::fs::read_to_string("/proc/self/net/dev").unwrap();
        let routes = std::fs::read_to_string("/proc/self/net/route").unwrap();
        assert_eq!(routes.lines().skip(1).count(), 0, "a way out: {routes}{interfaces}");
        return true;
    }
    let mut resolver = tempfile::NamedTempFile::new().unwrap();
    writeln!(resolver, "nameserver {OUTSIDE}").unwrap();
    let world = format!(
        "ip link set lo up; mount --bind \"$0\" /etc/resolv.conf
         for address in {OUTSIDE} {}; do ip address add $address dev lo; done; exec \"$@\"",
        FORBIDDEN.join(" ")
    );
    #[expect(clippy::disallowed_methods, reason = "a test starts a process to test")]
    let in_world = || {
        let mut command = std::process::Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-ec", &world]).arg(resolver.path());
        command
    };
    if !in_world().arg("true").output().is_ok_and(|output| output.status.success()) {
        require::skipped("only root makes a network namespace here");
        return false;
    }
    let mut again = in_world();
    again.arg(std::env::current_exe().unwrap()).args(["--exact", "--nocapture"]);
    // The default policy would hide a policy that is lost.
    again
        .arg(format!("conformance::guards::{test}"))
        .env(INSIDE, "1")
        .env_remove("FLEETBOX_EGRESS");
    for proxy in ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"] {
        again.env_remove(proxy);
    }
    let output = again.output().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && said.contains(" 1 passed"), "{said}");
    if let Some((_, why)) = said.split_once(" skipped: ") {
        require::skipped(why.lines().next().unwrap_or_default());
    }
    false
}

/// The number of connections or queries that a mock has had.
#[derive(Clone, Default)]
struct Calls(Arc<AtomicUsize>);

impl Calls {
    /// Starts a server at port 80 that greets.
    fn at(address: &str) -> Self {
        let listener = TcpListener::bind((address, 80)).unwrap();
        let calls = Self::default();
        let count = calls.0.clone();
        std::thread::spawn(move || {
            for mut guest in listener.incoming().flatten() {
                count.fetch_add(1, Ordering::SeqCst);
                drop(guest.write_all(b"reached"));
            }
        });
        calls
    }

    /// Starts the host's name server, which knows no name, and counts the queries for `owner.example.org`.
    fn of_name_server() -> Self {
        let socket = UdpSocket::bind((OUTSIDE, 53)).unwrap();
        let calls = Self::default();
        let count = calls.0.clone();
        std::thread::spawn(move || {
            let mut query = [0; 1500];
            while let Ok((length, from)) = socket.recv_from(&mut query) {
                let is_counted = query[..length].windows(6).any(|label| label == b"\x05owner");
                count.fetch_add(is_counted.into(), Ordering::SeqCst);
                // The flags of an answer with NXDOMAIN (RFC 1035).
                query[2..4].copy_from_slice(&[0x81, 0x83]);
                drop(socket.send_to(&query[..length], from));
            }
        });
        calls
    }

    fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

#[tokio::test]
async fn a_policy_opens_only_what_it_names_and_never_a_forbidden_address() -> Result<()> {
    const LOOK_UP: &str = "getent hosts owner.example.org || true";
    if !is_in_own_network("a_policy_opens_only_what_it_names_and_never_a_forbidden_address") {
        return Ok(());
    }
    let outside = Calls::at(OUTSIDE);
    let queries = Calls::of_name_server();
    let started = stock(Vm::builder(unique("guarded"))).egress(Egress::Deny).start().await;
    let Some(vm) = require::started(started)? else { return Ok(()) };
    needs!(has_guest(&vm).await?, "guest");
    let cluster = Cluster::find(vm.name())?;

    let _other = cluster.egress(Egress::only([format!("{OUTSIDE}:443")])).await?;
    assert_eq!(connecting(&vm, OUTSIDE, 80).await?, "ConnectionRefusedError");
    vm.ssh(LOOK_UP).await?;
    assert_eq!((outside.count(), queries.count()), (0, 0));

    let _all = cluster.egress(Egress::Allow).await?;
    assert_eq!(connecting(&vm, OUTSIDE, 80).await?, "reached");
    vm.ssh(&LOOK_UP.replace("org", "com")).await?;
    assert!(outside.count() == 1 && queries.count() > 0, "the mocks do not count");
    for address in FORBIDDEN {
        let calls = Calls::at(address);
        assert_eq!(connecting(&vm, address, 80).await?, "ConnectionRefusedError", "{address}");
        assert_eq!(calls.count(), 0, "{address}");
    }
    vm.destroy().await
}

#[tokio::test]
async fn an_untrusted_sample_does_not_reach_its_owner() -> Result<()> {
    if !is_in_own_network("an_untrusted_sample_does_not_reach_its_owner") {
        return Ok(());
    }
    needs!(std::env::var("FLEETBOX_BACKEND").as_deref() != Ok("fake"), "guest");
    let owner = Calls::at(OUTSIDE);
    let queries = Calls::of_name_server();
    let sample = tempfile::tempdir()?;
    let sample = sample.path().join("sample");
    let calls = format!("getent hosts owner.example.org; cat </dev/tcp/{OUTSIDE}/80");
    std::fs::write(&sample, format!("#!/bin/bash\n{calls}; printf 'ran\\033[2J'\n"))?;
    std::fs::set_permissions(&sample, PermissionsExt::from_mode(0o755))?;
    let Some(said) = require::started(recipes::untrusted::output_of(&sample).await)? else {
        return Ok(());
    };
    assert!(said.starts_with("ran") && !said.contains('\x1b'), "{said:?}");
    assert_eq!((owner.count(), queries.count()), (0, 0));
    Ok(())
}
