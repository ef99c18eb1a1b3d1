//! `fleetbox completion` and `fleetbox man` generate shell completions and man pages from the definitions in `args`.
//! Both are for the user's shell on the host, and involve no shell in a VM.

use std::io::Write;
use std::path::Path;

use clap::CommandFactory;

use super::finish_output;
use crate::args::{Args, CompletionShell};
use crate::{Outcome, exit_code, report};

/// Prints a script that makes the shell call this program for each completion. Unlike a static script, that can
/// complete the names of existing VMs.
pub(super) fn completion(shell: CompletionShell) -> Outcome {
    let name = match shell {
        CompletionShell::Bash => "bash",
        CompletionShell::Elvish => "elvish",
        CompletionShell::Fish => "fish",
        CompletionShell::Powershell => "powershell",
        CompletionShell::Zsh => "zsh",
    };
    let shells = clap_complete::env::Shells::builtins();
    let Some(completer) = shells.completer(name) else {
        report::failed(&format!("completion is not available for {name}"));
        return Ok(exit_code::INTERNAL);
    };

    // The script sets the variable `COMPLETE` when it calls us, which `main` checks before anything else.
    // The three names are an identifier for use in the script, the command to complete, and the program to call.
    let mut script = Vec::new();
    let generated =
        completer.write_registration("COMPLETE", "fleetbox", "fleetbox", "fleetbox", &mut script);
    let written = generated.and_then(|()| std::io::stdout().write_all(&script));
    Ok(finish_output(written))
}

pub(super) fn man(directory: &Path) -> Outcome {
    let written = std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Args::command(), directory));
    match written {
        Ok(()) => Ok(0),
        Err(e) => {
            report::failed_with_cause(
                &format!("cannot write man pages to {}", directory.display()),
                &e,
            );
            Ok(exit_code::FAILED)
        }
    }
}
