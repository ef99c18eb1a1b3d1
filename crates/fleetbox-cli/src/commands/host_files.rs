//! Runs the command of `fleetbox run --host-root` or `--share` among the host's files, as `fleetbox runner` would.

use std::ffi::OsString;

use fleetbox::__private::new_error;
use fleetbox::{ErrorKind, Vm};

use super::process::Program;
use super::ssh;
use super::verdict::NOT_RUN;
use crate::args::process::Process;
use crate::share::launch::Launch;
use crate::share::variables::Variables;
use crate::share::{Share, SharePlan, Sharing};
use crate::{Outcome, report};

pub(super) async fn run(
    vm: &Vm,
    plan: &SharePlan,
    options: &Process,
    program: &Program<'_>,
) -> Outcome {
    let mut share = match Share::mount(vm, plan).await? {
        Sharing::Mounted(share) => share,
        Sharing::Unnecessary => return ssh::run_in_vm(vm, options, program).await,
        Sharing::Impossible(reason) => {
            let message = format!("cannot share the host's files: {reason}");
            return Err(new_error(
                ErrorKind::Unsupported,
                message,
                Some("copy files with --fixture"),
            ));
        }
    };
    let info = vm.info().await?;
    let mut variables = Variables::choose(&plan.scope, &[], info.host.is_some());
    variables.report_withheld();
    for (name, value) in &options.env {
        variables.set(name, value);
    }
    let current = std::env::current_dir().ok().filter(|dir| plan.scope.is_visible(dir));
    let dir = options.workdir.as_ref().map(Into::into).or(current);
    let words = program.words().into_iter().map(OsString::from).collect();
    let script = Launch { dir, variables, words }.write(vm).await?;

    let words = script.words_as(options.user.as_ref().unwrap_or(&info.user));
    let as_root = Process {
        env: Vec::new(),
        workdir: None,
        user: Some("root".to_owned()),
        tty: options.tty
            || matches!(program, Program::LoginShell) && crate::terminal::is_interactive(),
        ..options.clone()
    };
    let code = ssh::run_in_vm(vm, &as_root, &Program::Words(&words)).await?;
    let Err(error) = share.check_intact().await else { return Ok(code) };
    report::error(&error);
    Ok(if code == 0 { NOT_RUN } else { code })
}
