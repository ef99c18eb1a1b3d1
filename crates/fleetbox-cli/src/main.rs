//! Owns the entry point of the `fleetbox` command: it parses the arguments, runs one command and turns the outcome
//! into an exit code. It must not do a command's work itself.
//!
//! `args/examples.rs` and `docs/src/cli.md` list the exit codes.
#![expect(clippy::print_stderr, reason = "a command line prints")]

mod args;
mod commands;
mod complete;
mod error_file;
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
use std::process::ExitCode;

use clap::error::ErrorKind as Usage;
use clap::{CommandFactory, Parser};
use fleetbox::{Blame, Error, ErrorKind};
use tokio::runtime::{Builder, Runtime};

use crate::args::{Args, Command};
use crate::interrupt::interrupted;

/// The outcome of a command: the process's exit code, or an error to report.
type Outcome = Result<u8, Error>;

fn main() -> ExitCode {
    // Without a row in the error file, the exit code of a panic would pass for a guest's.
    let code = std::panic::catch_unwind(run).unwrap_or_else(|_| {
        report::failed_with_kind(
            ErrorKind::Internal.as_str(),
            "fleetbox panicked; please report this bug",
        );
        70
    });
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
    let error_path = match &parsed {
        Ok(args) => args.error_file.as_deref(),
        Err(_) => error_file::path_in_arguments(&words),
    };
    if let Some(path) = error_path
        && let Err(e) = error_file::open(path)
    {
        report::failed_with_cause(&format!("cannot create {}", path.display()), &e);
        return 2;
    }
    let args = match parsed {
        Ok(args) => args,
        Err(error) => return report_parse_error(&error, &words),
    };
    if let Some(host) = args.host.as_ref().filter(|host| commands::remote_host() != **host) {
        // The library, and the programs that commands start, read the variable.
        let mut again =
            tokio::process::Command::new(std::env::current_exe().unwrap_or_default()).into_std();
        report::failed_with_cause(
            "cannot use --host",
            std::os::unix::process::CommandExt::exec(
                again.args(&words[1..]).env(fleetbox::__private::HOST, host),
            ),
        );
        return 70;
    }
    init_logging(args.verbose);
    fleetbox::__private::on_host_notice(report::warning);
    let runtime = match build_runtime(&args.command) {
        Ok(runtime) => runtime,
        Err(e) => {
            report::failed_with_cause("cannot start the async runtime", &e);
            return 70;
        }
    };
    let passes_exit_code_on = args.command.passes_exit_code_on();
    let needs_existing_vm = args.command.needs_existing_vm();
    let takes_signals = passes_exit_code_on || args.command.handles_interrupt();
    let work = async {
        if takes_signals {
            // The command handles signals itself: it passes them on to the guest's command, or ends.
            return commands::run(args.command).await;
        }
        tokio::select! {
            // Polled first, so that signals are handled before the command creates anything.
            biased;
            () = interrupted() => Ok(130),
            outcome = commands::run(args.command) => outcome,
        }
    };
    let outcome = runtime
        .block_on(interrupt::with_watchdog(Box::pin(work), !commands::remote_host().is_empty()));
    let code = match outcome {
        Ok(code) => code,
        Err(error) => {
            if needs_existing_vm {
                report::error_with_up_hint(&error);
            } else {
                report::error(&error);
            }
            if passes_exit_code_on { 255 } else { code_of(&error) }
        }
    };
    let limit = if passes_exit_code_on { waits::CLEANUP_OF_GUEST_COMMAND } else { waits::CLEANUP };
    runtime.shutdown_timeout(limit);
    code
}

/// Scripts call `ls` often, and it is over so soon that starting and ending worker threads would slow it down.
fn build_runtime(command: &Command) -> std::io::Result<Runtime> {
    if matches!(command, Command::Ls(_)) {
        Builder::new_current_thread().enable_all().build()
    } else {
        Builder::new_multi_thread().worker_threads(2).enable_all().build()
    }
}

/// Prints help or the version if the user asked for it, otherwise what is wrong with the command line.
fn report_parse_error(error: &clap::Error, words: &[OsString]) -> u8 {
    let asked = matches!(error.kind(), Usage::DisplayHelp | Usage::DisplayVersion);
    if asked || error.kind() == Usage::DisplayHelpOnMissingArgumentOrSubcommand {
        let help = args::help(error, words);
        let code = commands::finish_output(help.as_ref().unwrap_or(error).print());
        return if asked { code } else { 2 };
    }
    report::usage_error(&args::usage::explain(error, words));
    2
}

fn code_of(error: &Error) -> u8 {
    code_of_kind(error.kind())
}

fn code_of_kind(kind: ErrorKind) -> u8 {
    match (kind, kind.blame()) {
        (ErrorKind::NotFound | ErrorKind::NotRunning | ErrorKind::Conflict, _) => 1,
        (_, Blame::Request) => 2,
        (_, Blame::Host) => 3,
        (_, Blame::Guest) => 4,
        (_, Blame::Internal) => 70,
        _ => 1,
    }
}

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
            let (level, target) = (record.level(), record.target());
            writeln!(out, "{time} {level:>5} {target}: {}", record.args())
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
            assert_eq!(code_of_kind(kind), code, "{kind:?}");
            let row = page.lines().find(|line| line.starts_with(&format!("| {code} | "))).unwrap();
            let names = [format!("`ErrorKind::{kind:?}`"), format!("`Blame::{:?}`", kind.blame())];
            assert!(names.iter().any(|name| row.contains(name)), "{kind:?}: {row}");
        }
    }
}
