//! What `test` and `fault test` share: the options that describe their VMs and their setup.

use fleetbox::__private::{FailureText, new_error};
use fleetbox::testing::{Setup, Test};
use fleetbox::{Cluster, ErrorKind, Result};
use tokio::sync::oneshot;

use crate::args::test::{SetupOptions, VmLabels, VmSource};
use crate::harness::scope::{CommandScope, ScopeOptions};
use crate::{Outcome, report};

/// Unoptimized builds keep large futures on the stack. This is what a main thread gets.
const STACK_BYTES: usize = 8 << 20;

/// A test drives its own runtime, so it needs its own thread.
pub(super) async fn on_own_thread(test: impl FnOnce() -> Outcome + Send + 'static) -> Outcome {
    let (sender, outcome) = oneshot::channel();
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || drop(sender.send(test())))?;
    outcome.await.unwrap_or_else(|_| {
        Err(new_error(ErrorKind::Internal, "the test panicked".to_owned(), None))
    })
}

pub(super) struct TestVms<'a> {
    pub labels: Option<VmLabels>,
    pub default_labels: &'a [&'a str],
    pub source: VmSource,
    pub setup: &'a SetupOptions,
}

impl TestVms<'_> {
    pub(super) fn add_to(self, mut test: Test, options: &ScopeOptions) -> Test {
        let VmSource { machine, compose, durable, cold, from } = self.source;
        test = test.strict_if(options.is_strict);
        if let Some(labels) = &self.labels {
            test = test.vms(labels.0.len()).names(&labels.0);
        } else if let Some(path) = &compose {
            test = test.compose(path);
        } else if from.is_none() {
            test = test.names(self.default_labels.iter().copied());
        }
        if let Some(line) = &self.setup.setup {
            test = test.setup(setup(self.setup, line, options));
        }
        from.iter().fold(test, Test::from).vm(move |vm| {
            let vm = machine.of(vm).warm(!cold);
            if durable { vm.durable(true) } else { vm }
        })
    }
}

fn setup(args: &SetupOptions, line: &str, options: &ScopeOptions) -> Setup {
    let name = args.setup_name.clone().unwrap_or_else(|| format!("`{line}`"));
    let command = SetupCommand {
        name: name.clone(),
        line: line.to_owned(),
        variables: args.setup_value.clone(),
        options: options.clone(),
    };
    let mut setup = Setup::new(&name, line, move |cluster| command.clone().run(cluster))
        .inputs(&args.setup_input)
        .exclude(&args.setup_exclude)
        .env(&args.setup_env)
        .rerun(args.rerun_setup)
        .timeout(args.setup_timeout);
    setup = args.setup_value.iter().fold(setup, Setup::value);
    setup = options.groups.iter().fold(setup, Setup::value);
    for (name, digest) in args.setup_parts.iter().flatten() {
        setup = setup.part(name, digest);
    }
    if options.is_strict { setup.strict() } else { setup }
}

#[derive(Clone)]
struct SetupCommand {
    name: String,
    line: String,
    variables: Vec<(String, String)>,
    options: ScopeOptions,
}

impl SetupCommand {
    async fn run(self, cluster: Cluster) -> Result<(), FailureText> {
        let is_strict = self.options.is_strict;
        let scope = CommandScope::open(&cluster, self.options).await?;
        let code = scope.run(scope.setup_shell(&self.line).await?.envs(self.variables)).await?;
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
