//! Turns the options that `test` and `fault test` share into the library's [`Test`]: its VMs, and its setup.
//!
//! A *setup* is a host command that prepares the VMs. It runs once, and its result is cached as a snapshot until one of
//! its inputs changes.

use fleetbox::__private::{FailureText, SetupEnvironment, TestSources, new_error};
use fleetbox::testing::{Setup, Test};
use fleetbox::{Cluster, ErrorKind, Result};
use tokio::sync::oneshot;

use crate::args::test::{SetupOptions, VmLabels, VmSource};
use crate::harness::scope::{CommandScope, ScopeOptions};
use crate::{Outcome, report};

/// The pytest plugin sets this to a JSON object of the variables that a test has changed. They apply to the test's
/// setup, but not to fleetbox itself.
const PATCHED_VARIABLES: &str = "PYTEST_FLEETBOX_PATCHED";
/// The stack size of a main thread. The default for other threads is too small, because unoptimized builds keep large
/// futures on the stack.
const STACK_BYTES: usize = 8 << 20;

/// Runs a test on a new thread. A test blocks on an async runtime of its own, which is not possible inside ours.
pub(super) async fn on_own_thread(test: impl FnOnce() -> Outcome + Send + 'static) -> Outcome {
    let (sender, outcome) = oneshot::channel();
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || drop(sender.send(test())))?;
    outcome.await.unwrap_or_else(|_| {
        Err(new_error(ErrorKind::Internal, "the test panicked".to_owned(), None))
    })
}

/// The options that describe a test's VMs.
pub(super) struct TestVms<'a> {
    pub labels: Option<VmLabels>,
    pub default_labels: &'a [&'a str],
    pub source: VmSource,
    pub setup: &'a SetupOptions,
}

impl TestVms<'_> {
    pub(super) fn add_to(self, mut test: Test, options: &ScopeOptions) -> Test {
        let VmSource { machine, compose, services, durable, cold, from } = self.source;
        // `strict_if` sets strict mode. A doubtful pass, such as that of a command that never contacted its VMs, then
        // counts as a failure.
        test = test.strict_if(options.is_strict).services(services);
        // A Compose file and a snapshot bring their own labels, so the default ones only apply without either.
        if let Some(labels) = &self.labels {
            test = test.vms(labels.0.len()).names(&labels.0);
        } else if let Some(path) = &compose {
            test = test.compose(path);
        } else if from.is_none() {
            test = test.names(self.default_labels.iter().copied());
        }
        if let Some(line) = &self.setup.setup {
            test = test.setup(build_setup(self.setup, line, options));
        }
        if let Some(snapshot) = &from {
            test = test.from(snapshot);
        }
        test.vm(move |vm| {
            // A warm start restores a cached snapshot of the VM's first boot, whereas a cold start boots it.
            let vm = machine.apply_to(vm).warm(!cold);
            // A durable disk loses exactly its unflushed writes in a power cut.
            // The builder takes any call as an explicit request, so `durable(false)` would not mean "no preference".
            if durable { vm.durable(true) } else { vm }
        })
    }
}

fn build_setup(args: &SetupOptions, line: &str, options: &ScopeOptions) -> Setup {
    let name = args.setup_name.clone().unwrap_or_else(|| format!("`{line}`"));
    // pytest's test modules do not count as inputs of the setup. Only its plugin can say which files those are.
    let test_sources = match args.setup_test_files.as_slice() {
        [] => TestSources::Unknown,
        patterns => TestSources::Pytest(patterns.to_vec()),
    };

    // The setup sees this process's environment, with pytest's changes and the `--setup-value` pairs on top. A
    // `SetupEnvironment` contains only those changes, and a value of `None` unsets a variable.
    let patched = std::env::var(PATCHED_VARIABLES).unwrap_or_default();
    let mut environment = SetupEnvironment(serde_json::from_str(&patched).unwrap_or_default());
    let values = args.setup_value.iter().map(|(name, value)| (name.clone(), Some(value.clone())));
    environment.0.extend(values.clone());

    // A setup can also be a Python function. Only then does the pytest plugin pass *parts*, which are digests of the
    // function's code and values. The function runs inside pytest, which already has the changed variables. The command
    // is just a bridge: it sends its own environment to pytest over a socket, and waits there for an exit code.
    //
    // pytest started before the VMs, so only the bridge has the variables that name them and locate this test's socket.
    // The plugin therefore runs the function's `fleetbox` commands with the environment that the bridge sent. A test's
    // mocked `HOME` or `PATH` must not reach those commands, so `for_command`, which the bridge gets, leaves pytest's
    // changes out. It keeps the `--setup-value` pairs, which are no mocks: the plugin uses them to identify the
    // function's file and arguments. The library always gets the full `environment`, because it must know the values
    // that the setup sees.
    let is_function = !args.setup_parts.is_empty();
    let for_command =
        if is_function { SetupEnvironment(values.collect()) } else { environment.clone() };
    let command = SetupCommand {
        name: name.clone(),
        line: line.to_owned(),
        is_function,
        options: ScopeOptions { environment: for_command, ..options.clone() },
    };
    let mut setup = Setup::new(&name, line, move |cluster| command.clone().run(cluster))
        // The setup runs outside this process, so the library must be told its test files and its environment.
        .external(test_sources, environment)
        // The user can state that the setup reads only the inputs that are declared below or that fleetbox detects,
        // such as files copied to a guest. No other change then makes the setup run again.
        .inputs_complete(args.setup_inputs_complete)
        .inputs(&args.setup_input)
        .exclude(&args.setup_exclude)
        .env(&args.setup_env)
        .rerun(args.rerun_setup)
        .timeout(args.setup_timeout);
    // Each combination of values gets a snapshot of its own, and these are kept side by side. The Ansible groups count
    // as values too, because the setup sees them in its inventory.
    for pair in &args.setup_value {
        setup = setup.value(pair);
    }
    for group in &options.groups {
        setup = setup.value(group);
    }
    // Unlike a new value, a changed part makes the old snapshot obsolete: the setup runs again, and replaces it.
    for (name, digest) in args.setup_parts.iter().flatten() {
        setup = setup.part(name, digest);
    }
    if options.is_strict { setup.strict() } else { setup }
}

#[derive(Clone)]
struct SetupCommand {
    name: String,
    line: String,
    is_function: bool,
    options: ScopeOptions,
}

impl SetupCommand {
    async fn run(self, cluster: Cluster) -> Result<(), FailureText> {
        let is_strict = self.options.is_strict;
        // The scope gives a host command access to the VMs: variables that describe them, an SSH configuration, and a
        // socket for the `fleetbox` commands that it runs.
        let scope = CommandScope::open(&cluster, self.options).await?;

        // The files and variables that a shell command mentions become inputs of the setup.
        if !self.is_function {
            scope.record_command(&self.line)?;
        }
        let code = scope.run_setup(&self.line).await?;

        // A success is in doubt if, for example, the command never contacted the VMs. `conclude` closes the scope, and
        // turns a nonzero exit code into an error. The errors say "it", because the library puts the setup's name
        // before them.
        let doubt = scope.doubt();
        scope.conclude("it", code).await?;
        match doubt {
            Some(doubt) if is_strict => return Err(FailureText(format!("it {doubt}"))),
            Some(doubt) => report::warning(&format!("the setup {} {doubt}", self.name)),
            None => {}
        }
        Ok(())
    }
}
