//! Tests waiting for conditions: on the fake backend those that the host checks alone, and all of them in a real guest.

use std::time::{Duration, Instant};

use fleetbox::wait::{
    all, any, boot_finished, command, console, file, http, journal, port, socket, unit,
};
use fleetbox::{Error, ErrorKind, Result, Vm};

#[cfg(feature = "unstable-fake")]
use crate::unique;

#[cfg(feature = "unstable-fake")]
const SOON: Duration = Duration::from_secs(5);

fn late(error: &Error) -> String {
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error:?}");
    assert!(error.hint_text().is_some());
    error.report()
}

#[cfg(feature = "unstable-fake")]
#[tokio::test]
async fn a_wait_says_what_it_saw_last() -> Result<()> {
    use std::io::Write;
    let fake = Vm::builder(unique("waits")).backend(fleetbox::Backend::Fake).ephemeral(true);
    let vm = fake.start().await?;
    let refused = vm.wait(port(9)).within(SOON).await.unwrap_err();
    assert!(late(&refused).contains("the wait for port 9 took longer than 5s"), "{refused:?}");
    assert!(late(&refused).contains("last seen: "), "{refused:?}");
    let failed = vm.wait(command("echo almost; exit 3").succeeds()).within(SOON).await;
    let failed = late(&failed.unwrap_err());
    assert!(failed.contains("exit code 3") && failed.contains("almost"), "{failed}");
    let missing = vm.wait(file("/no/such/file")).within(SOON).await.unwrap_err();
    assert!(late(&missing).contains("the path does not exist"), "{missing:?}");
    let none = vm.wait(any([file("/no/such"), port(9)])).within(SOON).await;
    let none = late(&none.unwrap_err());
    assert!(none.contains("file /no/such or port 9"), "{none}");
    assert!(none.contains("port 9: "), "{none}");

    let path = vm.console_path();
    let written = std::thread::spawn(move || {
        let mut console = std::fs::File::options().append(true).open(path).unwrap();
        write!(console, "web login").unwrap();
        write!(console, ": ").unwrap();
    });
    vm.wait(console("^web login: $")?).await?;
    written.join().unwrap();
    let touch = "(timeout 0.3 tail -f /dev/null; touch ~/there) >/dev/null 2>&1 &";
    vm.ssh(touch).await?;
    vm.wait(all([command("test -e ~/there").succeeds(), file("/dev/null")])).await?;
    vm.ssh("echo 'web[1]: ready' >> ~/journal").await?;
    vm.wait(journal("ready$")?).await?;
    // This line turns up before the cursor, like one in a file that journalctl has missed.
    vm.ssh("(timeout 1 tail -f /dev/null; echo 'web[1]: missed' > ~/journal) >/dev/null 2>&1 &")
        .await?;
    vm.wait(journal("missed$")?).await?;
    vm.destroy().await?;
    let gone = vm.wait(port(22)).await.unwrap_err();
    assert_ne!(gone.kind(), ErrorKind::TimedOut, "{gone:?}");
    Ok(())
}

#[fleetbox::test]
async fn every_condition_comes_true_in_a_real_guest(vm: Vm) -> Result<()> {
    vm.wait(boot_finished()).await?;
    let server = "mkdir -p /tmp/www && echo ok > /tmp/www/health && \
        sudo systemd-run -q --unit web --no-block -p WorkingDirectory=/tmp/www python3 -m http.server 8080";
    vm.ssh(server).await?;
    vm.wait(unit("web").active()).await?;
    vm.wait(all([port(8080), http(8080, "/health").into(), http(8080, "/no").status(404).into()]))
        .await?;
    let listen = "systemd-socket-activate -l /run/web.socket cat";
    vm.ssh(&format!("sudo systemd-run -q --unit listen {listen}")).await?;
    vm.wait(socket("/run/web.socket")).await?;
    vm.ssh("(sleep 1; touch /tmp/there) >/dev/null 2>&1 &").await?;
    vm.wait(file("/tmp/there")).await?;
    vm.ssh("(sleep 1; logger -t web 'ready to go') >/dev/null 2>&1 &").await?;
    vm.wait(journal("web.*ready to go")?).await?;
    vm.ssh("(sleep 1; echo from the guest | sudo tee /dev/console) >/dev/null 2>&1 &").await?;
    vm.wait(console("^from the guest")?).await?;
    vm.ssh("sudo systemctl stop web").await?;
    vm.wait(all([unit("web").stopped(), unit("wbe").inactive()])).await?;
    let misspelled = vm.wait(unit("wbe").stopped()).await.unwrap_err();
    assert!(misspelled.report().contains("never existed"), "{misspelled:?}");
    vm.wait(any([port(8080), command("true").succeeds()])).await?;

    // sudo logs these commands, and a condition's shell is a process too. None of that may satisfy a wait.
    vm.ssh("sudo true WIDGET").await?;
    vm.command("true").arg("WIDGET").sudo().run().await?;
    vm.wait(journal("sudo.*true WIDGET")?).await?;
    let own = [
        journal("WIDGET|sleep .*pause")?,
        command("grep -qs 'widget[d]' /proc/[0-9]*/cmdline && : widgetd").succeeds(),
        file("/run/widgetd.pid"),
        unit("absent").active(),
    ];
    let absent = vm.wait(any(own)).within(Duration::from_secs(30)).await;
    let absent = late(&absent.unwrap_err());
    assert!(absent.contains("LoadState=not-found"), "{absent}");
    Ok(())
}

#[fleetbox::test(allow_health = "broken")]
async fn a_unit_that_failed_ends_the_wait_at_once(vm: Vm) -> Result<()> {
    vm.ssh("sudo systemd-run -q --unit broken sh -c 'echo no such luck; exit 7'").await?;
    let began = Instant::now();
    let error = vm.wait(unit("broken").active()).within(Duration::from_mins(5)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WaitFailed, "{error:?}");
    assert!(began.elapsed() < Duration::from_mins(2));
    let report = error.report();
    for expected in ["unit broken active", "no such luck", "journalctl -u broken"] {
        assert!(report.contains(expected), "no {expected} in {report}");
    }
    Ok(())
}
