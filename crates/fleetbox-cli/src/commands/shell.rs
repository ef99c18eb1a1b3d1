//! Owns `completion` and `man`, whose output is generated from the grammar.

use std::path::Path;

use super::{Args, CommandFactory, CompletionShell, Outcome, finish_output, report};

/// Prints the code that makes the shell ask this command for completions. This way they include the names of VMs.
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
        return Ok(70);
    };
    let mut code = Vec::new();
    let registered =
        completer.write_registration("COMPLETE", "fleetbox", "fleetbox", "fleetbox", &mut code);
    Ok(finish_output(
        registered.and_then(|()| std::io::Write::write_all(&mut std::io::stdout(), &code)),
    ))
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
            Ok(1)
        }
    }
}
