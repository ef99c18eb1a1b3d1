//! Runs the command of `fleetbox run` with the host's files visible in the guest, for `--share` and `--host-root`.
//!
//! The command then gets the host's working directory and variables, as it would under `fleetbox runner`.

use std::ffi::OsString;
use std::path::PathBuf;

use fleetbox::__private::new_error;
use fleetbox::{ErrorKind, Vm};

use super::process::Program;
use super::ssh;
use crate::args::process::Process;
use crate::share::launch::Launch;
use crate::share::variables::Variables;
use crate::share::{Share, SharePlan, Sharing};
use crate::{Outcome, exit_code, report};

pub(super) async fn run(
    vm: &Vm,
    plan: &SharePlan,
    options: &Process,
    program: &Program<'_>,
) -> Outcome {
    let mut share = match Share::mount(vm, plan).await? {
        Sharing::Mounted(share) => share,
        // The fake backend of fleetbox's own tests runs commands on this host, where they see its files anyway.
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
    // `plan.scope` is the set of host paths that the guest can see. `&[]` requests no further host variables, since
    // `run --env` gives values instead. `info.host` is set for a remote VM, which gets only a few variables.
    let mut variables = Variables::choose(&plan.scope, &[], info.host.is_some());
    variables.report_withheld();
    for (name, value) in &options.env {
        variables.set(name, value);
    }
    let dir = match &options.workdir {
        Some(dir) => Some(PathBuf::from(dir)),
        None => std::env::current_dir().ok().filter(|dir| plan.scope.is_visible(dir)),
    };
    let words = program.words().into_iter().map(OsString::from).collect();
    let script = Launch { dir, variables, words }.write(vm).await?;

    // The command starts as root, to enter the guest's mount namespace for the shared files, and then switches to the
    // requested user. The script sets the variables and the directory.
    let words = script.words_as(options.user.as_ref().unwrap_or(&info.user));
    // From here on, a login shell looks like any other program, so ask for its terminal explicitly.
    let is_interactive_shell =
        matches!(program, Program::LoginShell) && crate::terminal::is_interactive();
    let as_root = Process {
        env: Vec::new(),
        workdir: None,
        user: Some("root".to_owned()),
        tty: options.tty || is_interactive_shell,
        ..options.clone()
    };
    let code = ssh::run_in_vm(vm, &as_root, &Program::Words(&words)).await?;

    // The guest reads the files on demand from a server in this process. If that has ended early, the command may have
    // missed files, and must not count as a success. If the command has failed, its own code says more.
    let Err(error) = share.check_intact().await else { return Ok(code) };
    report::error(&error);
    Ok(if code == 0 { exit_code::NO_RESULT } else { code })
}
