//! Decides whether all reads of a shell command are visible. Whatever this file does not recognize is not.
//!
//! It must only accept a file that `mentions` reports: an existing one, named by a literal word.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use fleetbox::__private::{SetupEnvironment, ShellWord, SimpleCommand, parse_shell};

use super::mentions::{DEPTH_MAX, SCRIPT_BYTES_MAX, read_script};

/// What these do depends on no file.
const WITHOUT_READS: &str = ": basename break continue dirname echo exit false for mkdir mktemp printf pwd read return rm seq \
    shift sleep touch tr true unset wait";
/// These `fleetbox` commands report the host files that they read, if any.
const SELF_REPORTING: &str =
    "container cp disk exec health inspect logs port reboot restart ssh wait";
/// The operators of `test` that do not look at a file.
const TEXT_OPERATORS: &str = "-n -z -eq -ne -lt -le -gt -ge";
/// Variables with these prefixes change which program a word starts, or whether it reports.
const SENSITIVE_VARIABLES: [&str; 7] =
    ["PATH", "ENV", "BASH", "LD_", "DYLD_", "PYTHON", "FLEETBOX_"];

/// A program that is only visible if it is Python, and its tracker reports back.
pub(super) struct PythonCandidate {
    pub name: String,
    /// The real path of its script, or an option such as `-c`.
    pub script: PathBuf,
}

#[derive(Default)]
pub(super) struct CommandVisibility {
    /// The first reason to assume that the command reads more than fleetbox sees.
    pub unseen_reason: Option<String>,
    pub python_candidates: Vec<PythonCandidate>,
    pub written: Vec<PathBuf>,
}

pub(super) fn check_visibility(
    command: &str,
    directory: &Path,
    environment: &SetupEnvironment,
) -> CommandVisibility {
    let mut review = ScriptReview {
        directory: Some(directory),
        environment,
        scripts: BTreeSet::new(),
        has_loop: false,
        found: CommandVisibility::default(),
    };
    review.review_text(command, 0);
    review.found
}

fn is_listed(word: &str, list: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

fn is_assignment(word: &ShellWord) -> bool {
    let after_name = word.text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    after_name.starts_with('=')
}

/// A wildcard in a variable is expanded wherever that is used without quotes.
fn is_harmless_assignment(word: &ShellWord) -> bool {
    !word.text.contains(['*', '?', '['])
        && !SENSITIVE_VARIABLES.iter().any(|it| word.text.starts_with(it))
}

struct ScriptReview<'a> {
    /// The working directory, until a command may have changed it.
    directory: Option<&'a Path>,
    environment: &'a SetupEnvironment,
    scripts: BTreeSet<PathBuf>,
    has_loop: bool,
    found: CommandVisibility,
}

impl ScriptReview<'_> {
    fn review_text(&mut self, text: &str, depth: usize) {
        let script = parse_shell(text);
        self.has_loop |= script.has_loop;
        if let Some(what) = script.unknown_syntax {
            self.found.unseen_reason.get_or_insert(format!("its shell code uses {what}"));
        }
        for command in &script.commands {
            self.note_outputs(&command.outputs);
            if let Some(word) = self.unseen_part(command, depth) {
                self.found.unseen_reason.get_or_insert(unseen_program_reason(&word));
            }
        }
    }

    fn note_outputs(&mut self, words: &[ShellWord]) {
        for word in words {
            self.found.written.extend(self.literal_path(word));
        }
    }

    /// The part of the command that may read something unseen.
    fn unseen_part(&mut self, command: &SimpleCommand, depth: usize) -> Option<String> {
        if let Some(input) = command.inputs.iter().find(|word| !self.is_known_file(word)) {
            return Some(format!("<{}", input.text));
        }
        let assignments = command.words.iter().take_while(|word| is_assignment(word)).count();
        let (assignments, words) = command.words.split_at(assignments);
        if let Some(word) = assignments.iter().find(|word| !is_harmless_assignment(word)) {
            // The value may be a secret.
            return word.text.split_inclusive('=').next().map(str::to_owned);
        }
        let (program, arguments) = words.split_first()?;
        let is_visible =
            !program.is_computed && depth < DEPTH_MAX && self.is_visible(program, arguments, depth);
        (!is_visible).then(|| program.text.clone())
    }

    fn is_visible(&mut self, program: &ShellWord, arguments: &[ShellWord], depth: usize) -> bool {
        let first = arguments.first().map_or("", |word| &word.text);
        match program.text.as_str() {
            name if is_listed(name, WITHOUT_READS) => true,
            "fleetbox" => is_listed(first, SELF_REPORTING),
            "cat" => arguments.iter().all(|word| self.is_known_file(word)),
            "tee" => {
                self.note_outputs(arguments);
                true
            }
            // Without such arguments, these print the environment.
            "set" => first.starts_with(['-', '+']),
            "export" => {
                !first.is_empty()
                    && arguments.iter().all(|it| is_assignment(it) && is_harmless_assignment(it))
            }
            "test" | "[" => arguments
                .iter()
                .all(|it| !it.text.starts_with('-') || is_listed(&it.text, TEXT_OPERATORS)),
            "cd" => {
                self.directory = None;
                // In a loop, it also affects the commands before it.
                !self.has_loop
            }
            // Without a slash, the shell searches PATH.
            "." | "source" => first.contains('/') && self.review_script(&arguments[0], true, depth),
            "sh" | "/bin/sh" | "bash" | "/bin/bash" | "dash" => self.review_shell(arguments, depth),
            name if name.contains('/') && self.review_script(program, false, depth) => true,
            name => {
                let script = self.python_script(program, arguments);
                let awaited =
                    script.map(|script| PythonCandidate { name: name.to_owned(), script });
                awaited.map(|it| self.found.python_candidates.push(it)).is_some()
            }
        }
    }

    fn review_shell(&mut self, arguments: &[ShellWord], depth: usize) -> bool {
        let is_option = |word: &&ShellWord| word.text.starts_with('-');
        let options: String =
            arguments.iter().take_while(is_option).map(|it| &it.text[1..]).collect();
        let Some(operand) = arguments.iter().find(|word| !is_option(word)) else { return false };
        if operand.is_computed || !options.chars().all(|letter| "ceux".contains(letter)) {
            return false;
        }
        if options.contains('c') {
            self.review_text(&operand.text, depth + 1);
            return true;
        }
        self.review_script(operand, true, depth)
    }

    /// Returns whether the word names a shell script.
    fn review_script(&mut self, word: &ShellWord, is_for_shell: bool, depth: usize) -> bool {
        let Some(path) = self.literal_path(word) else { return false };
        if !path.metadata().is_ok_and(|file| file.is_file() && file.len() <= SCRIPT_BYTES_MAX) {
            return false;
        }
        let Some(script) = read_script(&path, is_for_shell) else { return false };
        if !self.scripts.insert(path) {
            // In another directory, it would read other files than the first time.
            return self.directory.is_some();
        }
        self.review_text(&script, depth + 1);
        true
    }

    /// What the tracker will report as its script, if the program turns out to be Python.
    fn python_script(&self, program: &ShellWord, arguments: &[ShellWord]) -> Option<PathBuf> {
        let name = program.text.rsplit('/').next()?;
        let path = if name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.') == "python" {
            let script = arguments.iter().find(|word| !is_listed(&word.text, "-B -u"))?;
            if is_listed(&script.text, "- -c -m") {
                return Some(script.text.clone().into());
            }
            self.literal_path(script)?
        } else if program.text.contains('/') {
            self.literal_path(program)?
        } else {
            let search_path = self.environment.get("PATH")?;
            let mut candidates = std::env::split_paths(&search_path).map(|it| it.join(name));
            candidates
                .find(|it| it.metadata().is_ok_and(|file| file.permissions().mode() & 0o111 != 0))?
        };
        path.canonicalize().ok()
    }

    fn literal_path(&self, word: &ShellWord) -> Option<PathBuf> {
        let base = if word.text.starts_with('/') { Path::new("/") } else { self.directory? };
        (!word.is_computed).then(|| base.join(&word.text))
    }

    fn is_known_file(&self, word: &ShellWord) -> bool {
        word.text == "/dev/null" || self.literal_path(word).is_some_and(|path| path.is_file())
    }
}

pub(super) fn unseen_program_reason(name: &str) -> String {
    format!("fleetbox cannot see what `{name:.80}` reads")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_visible(command: &str) -> bool {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in
            [("conf", ""), ("plain.sh", "cat conf"), ("build.sh", "make"), ("loop.sh", "./loop.sh")]
        {
            std::fs::write(directory.path().join(name), text).unwrap();
        }
        let found = check_visibility(command, directory.path(), &SetupEnvironment::default());
        found.unseen_reason.is_none() && found.python_candidates.is_empty()
    }

    #[test]
    fn plain_scripts_are_visible() {
        for command in [
            "set -eu; cd \"$(dirname \"$0\")\"; fleetbox cp site vm: 2>&1 # make",
            "for vm in a b; do fleetbox ssh \"$vm\" 'make *' <conf; done",
            "if [ -n \"${MODE:-}\" ]; then ./plain.sh; else sh -ec 'cat conf'; fi",
            "fleetbox ssh vm <<'END'\nmake $(ls)\nEND\necho \"\\\"; make\" $?",
            "./loop.sh",
        ] {
            assert!(is_visible(command), "{command}");
        }
    }

    #[test]
    fn anything_else_is_not() {
        let deep = "$(".repeat(100_000);
        for command in [
            "./build.sh",
            ". ./build.sh",
            "echo \"a \\\"b\\\"\"; make",
            "echo \"$(echo \")\"; make)\"",
            "echo a#b; make",
            "echo $#; make",
            "echo `make`",
            "echo ${a:-$(make)}",
            "echo $'\\''; make",
            "echo $((N + 1))",
            "echo *",
            "f='*'; echo $f",
            "cat <<-E\nit's\n\tE\nmake",
            "cat <<E\n$(make)\nE",
            "cat $name",
            "cat missing",
            "cat <(make)",
            "echo $(<missing)",
            "cd sub; cat conf",
            "while true; do cat conf; cd sub; done",
            "cat() { true; }",
            "[ -e conf ]",
            "PATH=bin cat conf",
            "export -p",
            "echo make | sh",
            "python3 -E conf",
            "fleetbox net run c make",
            &deep,
        ] {
            assert!(!is_visible(command), "{command:.50}");
        }
    }
}
