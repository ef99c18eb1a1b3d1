//! The entry point of the `fleetbox` command. It parses the arguments, runs one command, and exits with its code.
//!
//! `args` defines the command line, and `commands` implements each command on top of the library. Results go to
//! standard output (`render`). Errors and warnings (`report`) and progress (`progress`) go to standard error.
//!
//! Two features are large enough for directories of their own: `harness` connects the host command of `fleetbox test`
//! to its VMs, and `share` serves host files to the guest of `fleetbox runner`.
#![expect(clippy::print_stderr, reason = "a command line prints")]

mod args;
mod commands;
mod complete;
mod error_file;
mod exit_code;
mod harness;
mod interrupt;
mod plan_progress;
mod progress;
mod render;
mod report;
mod share;
mod terminal;
mod waits;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use clap::error::ErrorKind as ClapErrorKind;
use clap::{CommandFactory, Parser};
use fleetbox::{Error, ErrorKind};
use tokio::runtime::{Builder, Runtime};

use crate::args::{Args, Command};
use crate::interrupt::interrupted;

/// The outcome of a command: the process's exit code, or an error to report.
type Outcome = Result<u8, Error>;

fn main() -> ExitCode {
    // A panic must be reported like any other error. Scripts tell our errors from their guest command's by the file
    // that `--error-file` names. If it stayed empty, they would take the exit code for the command's.
    let code = std::panic::catch_unwind(run).unwrap_or_else(|_| {
        let message = "fleetbox panicked; please report this bug";
        report::failed_with_kind(ErrorKind::Internal.as_str(), message);
        exit_code::INTERNAL
    });

    // If this call was made from inside `fleetbox test`, tell that test how it ended. A mistake in the call is reported
    // separately: with a misspelled VM name, `! fleetbox exec ...` would succeed without running anything.
    if let Some(message) = error_file::unnoticed_mistake(code) {
        harness::nested::record_refusal(message);
    }
    harness::nested::record_exit(code);

    if let Err(e) = error_file::write() {
        report::failed_with_cause("cannot write the error file", &e);
    }
    ExitCode::from(code)
}

fn run() -> u8 {
    // If the shell asks for completions, this prints them and exits.
    clap_complete::CompleteEnv::with_factory(Args::command).complete();
    let words = args::program_words::insert_separator(std::env::args_os().collect());
    let parsed = Args::try_parse_from(&words);

    // An invalid command line belongs in the error file too, so open that file even if parsing has failed.
    let error_path = match &parsed {
        Ok(args) => args.error_file.as_deref(),
        Err(_) => error_file::path_in_arguments(&words),
    };
    if let Some(path) = error_path
        && let Err(e) = error_file::open(path)
    {
        report::failed_with_cause(&format!("cannot create {}", path.display()), &e);
        return exit_code::INVALID_REQUEST;
    }

    let args = match parsed {
        Ok(args) => args,
        Err(error) => return report_parse_error(&error, &words),
    };
    if let Some(host) = &args.host
        && *host != commands::remote_host()
    {
        return restart_with_host(host, &words);
    }

    init_logging(args.verbose);
    fleetbox::__private::on_host_notice(report::warning);
    run_command(args.command)
}

/// Implements `--host`. The library, and the programs that commands start, read the host from `FLEETBOX_HOST`. Changing
/// a process's own environment is `unsafe`, so this process executes itself again with that variable set. It only
/// returns if that fails.
fn restart_with_host(host: &str, words: &[OsString]) -> u8 {
    let executable = std::env::current_exe().unwrap_or_default();
    let mut command = tokio::process::Command::new(executable).into_std();
    let error = command.args(&words[1..]).env(fleetbox::__private::HOST, host).exec();
    report::failed_with_cause("cannot use --host", error);
    exit_code::INTERNAL
}

/// Runs the command until it ends or is interrupted, and reports its error, if any. Returns the exit code.
fn run_command(command: Command) -> u8 {
    let runtime = match build_runtime(&command) {
        Ok(runtime) => runtime,
        Err(e) => {
            report::failed_with_cause("cannot start the async runtime", &e);
            return exit_code::INTERNAL;
        }
    };
    // Commands such as `exec` run a program for the user, and exit with that program's code.
    let passes_exit_code_on = command.passes_exit_code_on();
    let needs_existing_vm = command.needs_existing_vm();
    let handles_signals = passes_exit_code_on || command.handles_interrupt();

    let work = async {
        if handles_signals {
            // Such a command forwards signals to the user's program, or must finish its own work first.
            return commands::run(command).await;
        }

        // Any other command is cancelled by dropping it, which undoes its incomplete steps.
        tokio::select! {
            // Polled first, so that the signal handlers are installed before the command creates anything.
            biased;
            () = interrupted() => Ok(exit_code::INTERRUPTED),
            outcome = commands::run(command) => outcome,
        }
    };
    let outcome = runtime.block_on(interrupt::with_watchdog(Box::pin(work), commands::is_remote()));

    let code = match outcome {
        Ok(code) => code,
        Err(error) => {
            if needs_existing_vm {
                report::error_with_up_hint(&error);
            } else {
                report::error(&error);
            }
            // The usual codes for errors would look like exit codes of the user's program.
            if passes_exit_code_on { exit_code::NO_RESULT } else { exit_code::for_error(&error) }
        }
    };

    // Background tasks get a moment to release VMs, but less if the caller is waiting for a program's exit code.
    let limit = if passes_exit_code_on { waits::CLEANUP_OF_GUEST_COMMAND } else { waits::CLEANUP };
    runtime.shutdown_timeout(limit);
    code
}

/// `ls` gets a single-threaded runtime. Scripts call it often, and it is so short that starting and stopping worker
/// threads would slow it down.
fn build_runtime(command: &Command) -> std::io::Result<Runtime> {
    if matches!(command, Command::Ls(_)) {
        Builder::new_current_thread().enable_all().build()
    } else {
        Builder::new_multi_thread().worker_threads(2).enable_all().build()
    }
}

/// Prints the help or the version, which clap returns as errors, or explains an invalid command line. Returns the exit
/// code.
fn report_parse_error(error: &clap::Error, words: &[OsString]) -> u8 {
    let is_requested =
        matches!(error.kind(), ClapErrorKind::DisplayHelp | ClapErrorKind::DisplayVersion);
    let is_incomplete = error.kind() == ClapErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    if is_requested || is_incomplete {
        let help = args::help(error, words);
        let code = commands::finish_output(help.as_ref().unwrap_or(error).print());
        return if is_requested { code } else { exit_code::INVALID_REQUEST };
    }
    report::usage_error(&args::usage::explain(error, words));
    exit_code::INVALID_REQUEST
}

/// Sends the library's log to standard error. `verbose` is the number of `-v` flags.
fn init_logging(verbose: u8) {
    let level = match verbose {
        0 => return,
        1 => log::LevelFilter::Info,
        2 => log::LevelFilter::Debug,
        _ => log::LevelFilter::Trace,
    };
    env_logger::Builder::new()
        .filter_module("fleetbox", level)
        .format(|out, record| {
            use std::io::Write;
            let time = humantime::format_rfc3339_micros(std::time::SystemTime::now());
            writeln!(out, "{time} {:>5} {}: {}", record.level(), record.target(), record.args())
        })
        .init();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lists_of_exit_codes_are_true() {
        let page = include_str!("../../../docs/src/cli.md");
        let help = Args::command().render_long_help().to_string();
        for (text, mark) in [(page, "| "), (help.as_str(), "  ")] {
            let code = |line: &str| line.strip_prefix(mark)?.split(' ').next()?.parse::<u8>().ok();
            let codes: Vec<u8> = text.lines().filter_map(code).collect();
            assert_eq!(codes, [0, 1, 2, 3, 4, 5, 70, 130], "after {mark:?}");
        }
        for (kind, code) in [
            (ErrorKind::NotFound, 1),
            (ErrorKind::NotRunning, 1),
            (ErrorKind::Conflict, 1),
            (ErrorKind::InvalidName, 2),
            (ErrorKind::HostUnsupported, 3),
            (ErrorKind::BootFailed, 4),
            (ErrorKind::Internal, 70),
        ] {
            assert_eq!(exit_code::for_kind(kind), code, "{kind:?}");
            let row = page.lines().find(|line| line.starts_with(&format!("| {code} | "))).unwrap();
            let names = [format!("`ErrorKind::{kind:?}`"), format!("`Blame::{:?}`", kind.blame())];
            assert!(names.iter().any(|name| row.contains(name)), "{kind:?}: {row}");
        }
    }
}
