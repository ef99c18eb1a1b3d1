//! Owns building a guest's command from the options of `run` and `exec`, and telling whether those options kept it from starting.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use fleetbox::__private::{AGENT_HINT, SHARE_STREAMS, guest_script, new_error, via_of};
use fleetbox::{Command, Error, ErrorKind, Via, Vm, harmless};

use crate::args::process::Process;

/// Starts the login shell of the user that the command runs as.
const LOGIN_SHELL: &str = "exec \"${SHELL:-/bin/sh}\" -l";
/// Passes the first argument of `sh`, a shell command line, to the shell of the user that the command runs as.
const RUN_SHELL_LINE: &str = "exec \"${SHELL:-/bin/sh}\" -c \"$1\"";

const PROBE_TIMEOUT: Duration = Duration::from_mins(1);

/// The command to run.
pub(super) enum Program<'a> {
    LoginShell,
    Line(&'a OsStr),
    /// A program and its arguments, which no shell interprets.
    Words(&'a [OsString]),
    /// The same in the VM's container.
    InContainer(&'a [OsString]),
}

impl Program<'_> {
    /// The program as a list of words that needs no shell to interpret it.
    pub(super) fn words(&self) -> Vec<&OsStr> {
        match self {
            Program::LoginShell => vec!["sh".as_ref(), "-c".as_ref(), LOGIN_SHELL.as_ref()],
            Program::Line(line) => {
                vec!["sh".as_ref(), "-c".as_ref(), RUN_SHELL_LINE.as_ref(), "sh".as_ref(), line]
            }
            Program::Words(words) | Program::InContainer(words) => {
                words.iter().map(OsString::as_os_str).collect()
            }
        }
    }
}

/// Builds the command with its environment, directory and user.
pub(super) async fn build_command(
    vm: &Vm,
    options: &Process,
    program: &Program<'_>,
) -> Result<Command, Error> {
    if let Program::InContainer(_) = program {
        let mut command = as_login_user(vm, options, program);
        if let Some(user) = &options.user {
            fleetbox::__private::as_container_user(&mut command, user);
        }
        return Ok(command);
    }
    let user = match &options.user {
        Some(user) if *user != vm.info().await?.user => user,
        _ => return Ok(as_login_user(vm, options, program)),
    };
    Ok(as_other_user(vm, options, user, program))
}

/// Fails if the exit code is not the program's own, because sudo refuses or its user, directory or container does not exist.
///
/// sudo, `cd` and podman report that with codes that any program may use. So this tries `true` with the same options.
pub(super) async fn check_started(
    vm: &Vm,
    options: &Process,
    program: &Program<'_>,
    code: u8,
) -> Result<(), Error> {
    let words = [OsString::from("true")];
    let probe = match program {
        Program::InContainer(_) if matches!(code, 125..=127 | 255) => Program::InContainer(&words),
        Program::InContainer(_) => return Ok(()),
        _ if code == 1 => Program::Words(&words),
        _ => return Ok(()),
    };
    if code == 127
        && let Err(error) = vm.container().logs().await
        && error.kind() == ErrorKind::NotFound
    {
        return Err(error);
    }
    if options.user.is_none() && options.workdir.is_none() {
        return Ok(());
    }
    let try_with = async |options: &Process| {
        build_command(vm, options, &probe).await?.timeout(PROBE_TIMEOUT).run().await
    };
    let Err(failure) = try_with(options).await else { return Ok(()) };
    // A container may have no `true` at all.
    if let Some(output) =
        failure.output().filter(|output| output.status.code() == Some(code.into()))
        && try_with(&Process::default()).await.is_ok()
    {
        let message =
            format!("cannot start the command: {:.500}", harmless(output.stderr.trim_ascii()));
        let as_root = Process { user: Some("root".to_owned()), ..Process::default() };
        let uses_sudo = options.user.is_some() && via_of(vm) == Via::Ssh;
        // That is the guest's state rather than a wrong request, so a test may expect it.
        if uses_sudo && try_with(&as_root).await.is_err() {
            return Err(new_error(ErrorKind::CommandFailed, message, Some(AGENT_HINT)));
        }
        let hint = "check that its user and working directory exist in the guest";
        return Err(new_error(ErrorKind::InvalidSpec, message, Some(hint)));
    }
    Ok(())
}

fn as_login_user(vm: &Vm, options: &Process, program: &Program<'_>) -> Command {
    let mut command = match program {
        Program::LoginShell => vm.shell(LOGIN_SHELL),
        Program::Line(line) => vm.shell(line),
        Program::Words(words) => {
            let mut command = vm.command(words.first().map_or(OsStr::new(""), OsString::as_os_str));
            command.args(words.iter().skip(1));
            command
        }
        Program::InContainer(words) => {
            let mut command = vm.container().command(&words[0]);
            command.args(&words[1..]);
            command
        }
    };
    command.envs(options.env.iter().map(|(name, value)| (name, value)));
    if let Some(dir) = &options.workdir {
        command.current_dir(dir);
    }
    command
}

/// sudo clears the environment and does not change the directory, so a shell that sudo starts sets both. The shell's
/// script contains only the names of variables; everything else is passed as arguments and needs no quoting.
fn as_other_user(vm: &Vm, options: &Process, user: &str, program: &Program<'_>) -> Command {
    let mut script = match options.workdir {
        Some(_) => "cd -- \"$1\" || exit 1; shift; ".to_owned(),
        // A user may have no home, and not be able to read the login's.
        None => "cd 2>/dev/null || cd /; ".to_owned(),
    };
    let exports = options.env.iter();
    script.extend(exports.map(|(name, _)| format!("{name}=$1; export {name}; shift; ")));
    script.push_str("exec \"$@\"");
    // This comment tells `wait --journal` that what sudo logs here is fleetbox's own.
    script.insert_str(0, "# FLEETBOX_COMMAND=\n");
    let mut command = shell_as(vm, user);
    command.args(["-c", &script, "sh"]);
    command.args(&options.workdir).args(options.env.iter().map(|(_, value)| value));
    command.args(program.words());
    let shown = match program {
        Program::LoginShell => "$SHELL".into(),
        Program::Line(line) => line.into(),
        Program::Words(words) | Program::InContainer(words) => words.join(OsStr::new(" ")),
    };
    fleetbox::__private::show_as(&mut command, shown.display().to_string());
    command
}

/// A command that starts `sh` as that user. The caller adds the arguments.
fn shell_as(vm: &Vm, user: &str) -> Command {
    if via_of(vm) == Via::Agent {
        let mut command = vm.command("sh");
        command.user(sudo_user(user));
        return command;
    }
    let is_root = matches!(user, "root" | "0");
    let mut command = if is_root { vm.command("sudo") } else { guest_script(vm, SHARE_STREAMS) };
    if !is_root {
        command.arg("sudo");
    }
    command.args(["-n", "-H"]).arg(format!("--user={}", sudo_user(user))).args(["--", "sh"]);
    command
}

/// The user as sudo expects it: a uid has a `#` before it.
fn sudo_user(user: &str) -> String {
    let is_uid = !user.is_empty() && user.bytes().all(|b| b.is_ascii_digit());
    if is_uid { format!("#{user}") } else { user.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_uids() {
        assert_eq!(sudo_user("1000"), "#1000");
        assert_eq!(sudo_user("www-data"), "www-data");
    }
}
