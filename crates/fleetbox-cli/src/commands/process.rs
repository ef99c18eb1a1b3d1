//! Builds a guest command with the user, working directory and variables that `run`, `exec` and similar commands were
//! given. After a failure, it also finds out whether those options kept the program from starting at all.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use fleetbox::__private::{AGENT_HINT, SHARE_STREAMS, guest_script, new_error, via_of};
use fleetbox::{Command, Error, ErrorKind, Via, Vm, harmless};

use crate::args::process::Process;
use crate::exit_code;

/// Starts the login shell of the user that the command runs as.
const LOGIN_SHELL: &str = "exec \"${SHELL:-/bin/sh}\" -l";
/// A script for `sh -c` that passes its first argument, a command line, to the shell of the user that it runs as.
const RUN_SHELL_LINE: &str = "exec \"${SHELL:-/bin/sh}\" -c \"$1\"";

const PROBE_TIMEOUT: Duration = Duration::from_mins(1);

/// The command to run.
pub(super) enum Program<'a> {
    LoginShell,
    /// A command line for the user's shell.
    Line(&'a OsStr),
    /// A program and its arguments, which no shell interprets.
    Words(&'a [OsString]),
    /// A program and its arguments, to run in the VM's container.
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
    // In a container, `--user` names one of the container's users, so podman must switch to it instead of sudo.
    if let Program::InContainer(_) = program {
        let mut command = as_login_user(vm, options, program);
        if let Some(user) = &options.user {
            fleetbox::__private::as_container_user(&mut command, user);
        }
        return Ok(command);
    }
    if let Some(user) = &options.user
        && *user != vm.info().await?.user
    {
        return Ok(as_other_user(vm, options, user, program));
    }
    Ok(as_login_user(vm, options, program))
}

/// Returns an error if the program never started, because sudo refused, or because its user, directory or container
/// does not exist. `code` is the exit code that the command returned.
///
/// sudo, `cd` and podman report these problems with exit codes that any program may use too. A test that expects its
/// program to fail would then pass for the wrong reason. To tell the cases apart, this runs `true` with the same
/// options.
pub(super) async fn check_started(
    vm: &Vm,
    options: &Process,
    program: &Program<'_>,
    code: u8,
) -> Result<(), Error> {
    // podman fails with 125 to 127 or 255, and sudo and `cd` with 1. Any other code is the program's own.
    let probe_words = [OsString::from("true")];
    let probe = match program {
        Program::InContainer(_) if matches!(code, 125..=127 | 255) => {
            Program::InContainer(&probe_words)
        }
        Program::InContainer(_) => return Ok(()),
        _ if code == 1 => Program::Words(&probe_words),
        _ => return Ok(()),
    };

    // "Command not found" may mean that the VM has no container. Asking for its logs gives a clear error for that.
    if code == exit_code::PROGRAM_NOT_FOUND
        && let Err(error) = vm.container().logs().await
        && error.kind() == ErrorKind::NotFound
    {
        return Err(error);
    }
    // Only these two options can keep a program from starting.
    if options.user.is_none() && options.workdir.is_none() {
        return Ok(());
    }

    // The options are to blame if `true` fails with them in the same way as the program did...
    let run_probe = async |options: &Process| {
        build_command(vm, options, &probe).await?.timeout(PROBE_TIMEOUT).run().await
    };
    let Err(failure) = run_probe(options).await else { return Ok(()) };
    let Some(output) = failure.output() else { return Ok(()) };
    if output.status.code() != Some(i32::from(code)) {
        return Ok(());
    }

    // ...and succeeds without them. A container may have no `true` at all.
    if run_probe(&Process::default()).await.is_err() {
        return Ok(());
    }

    let message =
        format!("cannot start the command: {:.500}", harmless(output.stderr.trim_ascii()));
    // If sudo does not even work for root, the cause is the guest's state rather than a wrong request. That gets
    // another kind of error, because a test may expect it.
    let as_root = Process { user: Some("root".to_owned()), ..Process::default() };
    let uses_sudo = options.user.is_some() && via_of(vm) == Via::Ssh;
    if uses_sudo && run_probe(&as_root).await.is_err() {
        return Err(new_error(ErrorKind::CommandFailed, message, Some(AGENT_HINT)));
    }
    let hint = "check that its user and working directory exist in the guest";
    Err(new_error(ErrorKind::InvalidSpec, message, Some(hint)))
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

/// Builds a command that runs the program as a user other than the login user.
///
/// sudo clears the environment and does not change the directory, so it starts a shell whose script does both. The
/// script contains only the names of the variables. The directory, the values and the program are its arguments, in
/// that order, so they need no quoting.
fn as_other_user(vm: &Vm, options: &Process, user: &str, program: &Program<'_>) -> Command {
    // sudo logs the script. This comment marks the log entry as fleetbox's own, so that `wait --journal` ignores it.
    let mut script = "# FLEETBOX_COMMAND=\n".to_owned();
    if options.workdir.is_some() {
        script.push_str("cd -- \"$1\" || exit 1; shift; ");
    } else {
        // The user may have no home directory, and may not be able to read the login user's.
        script.push_str("cd 2>/dev/null || cd /; ");
    }
    let names = options.env.iter().map(|(name, _)| name);
    script.extend(names.map(|name| format!("{name}=$1; export {name}; shift; ")));
    script.push_str("exec \"$@\"");

    let mut command = shell_as(vm, user);
    command.args(["-c", &script, "sh"]);
    if let Some(dir) = &options.workdir {
        command.arg(dir);
    }
    command.args(options.env.iter().map(|(_, value)| value));
    command.args(program.words());

    // Error messages should name the user's program, not this wrapper.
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
    // The guest agent, which runs commands without SSH, is root and can switch users without sudo.
    if via_of(vm) == Via::Agent {
        let mut command = vm.command("sh");
        command.user(sudo_user(user));
        return command;
    }
    let mut command = if matches!(user, "root" | "0") {
        vm.command("sudo")
    } else {
        // The command's pipes belong to the login user, so another user could not open /dev/stdout. This script opens
        // them to everyone before it runs sudo.
        let mut wrapper = guest_script(vm, SHARE_STREAMS);
        wrapper.arg("sudo");
        wrapper
    };
    command.args(["-n", "-H"]).arg(format!("--user={}", sudo_user(user))).args(["--", "sh"]);
    command
}

/// Writes a user as sudo and the agent expect it: a numeric user ID gets a `#` in front.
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
