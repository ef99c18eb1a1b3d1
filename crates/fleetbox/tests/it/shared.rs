//! Runs several scenarios in the VMs of one test, because a fork costs more than most scenarios do.
//!
//! A scenario may share a VM if it leaves the guest healthy and heals its faults. The first failure ends the test, so
//! that the failure page shows the guest as that scenario left it. `SCENARIO=TEXT` runs only the scenarios whose name
//! contains the text.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;
use std::time::Instant;

use fleetbox::{Cluster, Result, Vm};

thread_local! {
    /// The scenario whose code this thread is running.
    pub(crate) static CURRENT: Cell<Option<&'static str>> = const { Cell::new(None) };
}

#[must_use = "nothing is tested until `run`"]
pub(crate) struct Scenarios<'a, T> {
    subject: &'a T,
    vms: Vec<Vm>,
    list: Vec<Scenario<'a>>,
}

struct Scenario<'a> {
    name: &'static str,
    body: Pin<Box<dyn Future<Output = Result<()>> + 'a>>,
}

impl<'a> Scenarios<'a, Vm> {
    pub(crate) fn on(vm: &'a Vm) -> Self {
        Self { subject: vm, vms: vec![vm.clone()], list: Vec::new() }
    }
}

impl<'a> Scenarios<'a, Cluster> {
    pub(crate) fn on_cluster(nodes: &'a Cluster) -> Self {
        Self { subject: nodes, vms: nodes.vms(), list: Vec::new() }
    }
}

impl<'a, T> Scenarios<'a, T> {
    /// Adds an async function, under the name that it would have as a test.
    pub(crate) fn then<F: Future<Output = Result<()>> + 'a>(
        mut self,
        scenario: impl FnOnce(&'a T) -> F,
    ) -> Self {
        let path = std::any::type_name_of_val(&scenario);
        let name = path.split_once("::").map_or(path, |(_crate, name)| name);
        self.list.push(Scenario { name, body: Box::pin(scenario(self.subject)) });
        self
    }

    pub(crate) async fn run(mut self) -> Result<()> {
        let wanted = std::env::var("SCENARIO").unwrap_or_default();
        self.list.retain(|scenario| scenario.name.contains(&wanted));
        assert!(!self.list.is_empty(), "no scenario of this test contains {wanted:?}");
        let mut marks = Vec::new();
        for vm in &self.vms {
            marks.push(vm.health_mark().await?);
        }
        for scenario in self.list {
            let name = scenario.name;
            let began = Instant::now();
            // This line also names a scenario that hangs until its test is killed.
            report(&format!("scenario {name} started"));
            if let Err(why) = scenario.run().await {
                panic!("the scenario {name} failed: {why}");
            }
            for (vm, mark) in self.vms.iter().zip(&marks) {
                let findings = vm.health(mark).await;
                let is_healthy = findings.as_ref().is_ok_and(Vec::is_empty);
                assert!(
                    is_healthy,
                    "the scenario {name} left {} unhealthy: {findings:?}",
                    vm.label()
                );
            }
            report(&format!("scenario {name} ended after {:.1} s", began.elapsed().as_secs_f64()));
        }
        Ok(())
    }
}

impl Scenario<'_> {
    /// Returns the text of an error or a panic.
    async fn run(mut self) -> std::result::Result<(), String> {
        poll_fn(|context| {
            CURRENT.set(Some(self.name));
            let polled = catch_unwind(AssertUnwindSafe(|| self.body.as_mut().poll(context)));
            CURRENT.set(None);
            match polled {
                Ok(poll) => poll.map_err(|error| error.report()),
                Err(panic) => {
                    let formatted = panic.downcast_ref::<String>().map(String::as_str);
                    let text = formatted.or(panic.downcast_ref::<&str>().copied());
                    Poll::Ready(Err(text.unwrap_or("it panicked").to_owned()))
                }
            }
        })
        .await
    }
}

/// Prints a line for the summary of `./check`. The test harness captures `eprintln`, but not direct writes.
pub(crate) fn report(line: &str) {
    std::io::stderr().write_all(format!("{line}\n").as_bytes()).unwrap();
}

#[cfg(feature = "unstable-fake")]
mod tests {
    use super::*;
    use crate::testing::{failure, test};

    async fn passes(vm: &Vm) -> Result<()> {
        vm.ssh("true").await.map(drop)
    }

    async fn runs_the_script(vm: &Vm) -> Result<()> {
        assert_eq!(vm.ssh("sh script").await?, "");
        Ok(())
    }

    #[test]
    fn an_error_a_panic_and_an_unhealthy_guest_name_their_scenario() {
        // A fake guest's `journalctl` prints the file `journal`.
        for (script, cause) in [
            ("exit 7", "code 7"),
            ("echo noise", "noise"),
            ("echo kernel: kernel BUG at a.c:7! >>~/journal", "a.c:7"),
        ] {
            let body = async |vm: Vm| {
                vm.shell("cat >script").stdin_bytes(script).run().await?;
                Scenarios::on(&vm).then(passes).then(runs_the_script).then(passes).run().await
            };
            let message = failure(|| test("shared").run(body));
            assert!(message.contains("the scenario shared::tests::runs_the_script "), "{message}");
            assert!(message.contains(cause), "{message}");
        }
    }
}
