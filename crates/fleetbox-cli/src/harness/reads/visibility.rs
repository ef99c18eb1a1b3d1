//! Decides whether a setup's shell command is *visible*: whether fleetbox learns of every file that it reads. A *setup*
//! prepares a test's VMs, and its result is cached until something that it reads changes. If its command is not
//! visible, it depends on its whole project.
//!
//! This works from a list of what is known to be safe, and anything else is not visible. A command is visible if it
//! consists of:
//!
//! - programs that read no files, and `fleetbox` calls that report their own reads;
//! - reads of an existing file that is named by a literal word, because `mentions` is certain to find only those;
//! - shell scripts that are visible themselves.
//!
//! Any other program may be Python, in which fleetbox installs a *tracker* that reports its reads. That is only known
//! once it has run, so such a program is returned as a [`PythonCandidate`].

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use fleetbox::__private::{SetupEnvironment, ShellWord, SimpleCommand, parse_shell};

use super::mentions::{DEPTH_MAX, SCRIPT_BYTES_MAX, read_script};

/// Commands whose result does not depend on the content of any file.
const WITHOUT_READS: &str = ": basename break continue dirname echo exit false for mkdir mktemp printf pwd read return rm seq \
    shift sleep touch tr true unset wait";
/// `fleetbox` commands that report the host files they read, if any.
const SELF_REPORTING: &str =
    "container cp disk exec health inspect logs port reboot restart ssh wait";
/// The operators of `test` that do not look at a file.
const TEXT_OPERATORS: &str = "-n -z -eq -ne -lt -le -gt -ge";
/// The shell options that do not change which code it runs, apart from `c`, which passes the code as an argument.
const KNOWN_SHELL_OPTIONS: &str = "ceux";
/// The prefixes of variables that change which program a word starts, or whether that program reports its reads.
const SENSITIVE_VARIABLES: [&str; 7] =
    ["PATH", "ENV", "BASH", "LD_", "DYLD_", "PYTHON", "FLEETBOX_"];
const EXECUTABLE_BITS: u32 = 0o111;

/// A program whose reads are only visible if it turns out to be Python, and its tracker reports that it has started.
pub(super) struct PythonCandidate {
    /// The program as the command names it, for messages.
    pub name: String,
    /// What its tracker would report: the real path of its script, or an option such as `-c`.
    pub script: PathBuf,
}

#[derive(Default)]
pub(super) struct CommandVisibility {
    /// The first reason to assume that the command reads more than fleetbox sees.
    pub unseen_reason: Option<String>,
    pub python_candidates: Vec<PythonCandidate>,
    /// The files that the command writes with a redirection or with `tee`.
    pub written: Vec<PathBuf>,
}

/// Reviews a command that is going to run in `directory`.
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

/// Whether the word is in a list of words that are separated by spaces.
fn is_listed(word: &str, list: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

fn is_assignment(word: &ShellWord) -> bool {
    let after_name = word.text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    after_name.starts_with('=')
}

/// Whether an assignment can neither hide a read, nor change what a later command does.
fn is_harmless_assignment(word: &ShellWord) -> bool {
    // A wildcard in a value lists a directory wherever the variable is used without quotes, as in `f='*'; echo $f`.
    let has_wildcard = word.text.contains(['*', '?', '[']);
    let is_sensitive = SENSITIVE_VARIABLES.iter().any(|prefix| word.text.starts_with(prefix));
    !has_wildcard && !is_sensitive
}

/// Goes through a command, and through the scripts that it runs, in the order of their text.
struct ScriptReview<'a> {
    /// The working directory. `None` after a `cd`, from when on no relative path can be resolved.
    directory: Option<&'a Path>,
    environment: &'a SetupEnvironment,
    /// The scripts that have been reviewed, which also ends any recursion among them.
    scripts: BTreeSet<PathBuf>,
    /// Whether any code so far contains a loop.
    has_loop: bool,
    found: CommandVisibility,
}

impl ScriptReview<'_> {
    /// Reviews shell code. `depth` counts the scripts and `sh -c` commands around it.
    fn review_text(&mut self, text: &str, depth: usize) {
        let script = parse_shell(text);
        self.has_loop |= script.has_loop;
        // Syntax such as a wildcard reads files whatever the program is, even in `echo *`.
        if let Some(syntax) = script.unknown_syntax {
            self.found.unseen_reason.get_or_insert(format!("its shell code uses {syntax}"));
        }
        for command in &script.commands {
            self.note_outputs(&command.outputs);
            if let Some(part) = self.unseen_part(command, depth) {
                self.found.unseen_reason.get_or_insert(unseen_program_reason(&part));
            }
        }
    }

    fn note_outputs(&mut self, words: &[ShellWord]) {
        for word in words {
            if let Some(path) = self.literal_path(word) {
                self.found.written.push(path);
            }
        }
    }

    /// Returns `None` if the command is visible. Otherwise returns the part to blame, for a message.
    fn unseen_part(&mut self, command: &SimpleCommand, depth: usize) -> Option<String> {
        if let Some(input) = command.inputs.iter().find(|word| !self.is_known_file(word)) {
            return Some(format!("<{}", input.text));
        }

        let assignment_count = command.words.iter().take_while(|word| is_assignment(word)).count();
        let (assignments, words) = command.words.split_at(assignment_count);
        if let Some(word) = assignments.iter().find(|word| !is_harmless_assignment(word)) {
            // The message only shows `NAME=`, because the value may be a secret.
            return word.text.split_inclusive('=').next().map(str::to_owned);
        }

        let (program, arguments) = words.split_first()?;
        // A *computed* word is one that the shell expands, such as `$TOOL`, so it could start any program.
        let is_visible =
            !program.is_computed && depth < DEPTH_MAX && self.is_visible(program, arguments, depth);
        if is_visible { None } else { Some(program.text.clone()) }
    }

    /// Whether a call of this program is visible. A script or Python candidate counts as visible here, because any
    /// problem with it is recorded separately.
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
            // Without an option or assignment, `set` and `export` print the whole environment.
            "set" => first.starts_with(['-', '+']),
            "export" => {
                let is_harmless =
                    |word: &ShellWord| is_assignment(word) && is_harmless_assignment(word);
                !first.is_empty() && arguments.iter().all(is_harmless)
            }
            // An operator such as `-f` looks at a file, so only comparisons of text and numbers are visible.
            "test" | "[" => arguments
                .iter()
                .all(|word| !word.text.starts_with('-') || is_listed(&word.text, TEXT_OPERATORS)),
            "cd" => {
                self.directory = None;
                // In a loop, `cd` also affects the commands before it, which have already been accepted.
                !self.has_loop
            }
            // Without a slash, the shell would search PATH for the script.
            "." | "source" => first.contains('/') && self.review_script(&arguments[0], true, depth),
            "sh" | "/bin/sh" | "bash" | "/bin/bash" | "dash" => self.review_shell(arguments, depth),
            name => {
                if name.contains('/') && self.review_script(program, false, depth) {
                    return true;
                }
                let Some(script) = self.python_script(program, arguments) else { return false };
                let candidate = PythonCandidate { name: name.to_owned(), script };
                self.found.python_candidates.push(candidate);
                true
            }
        }
    }

    /// Reviews the code that `sh -c CODE` or `sh SCRIPT` runs. Returns `false` if that code cannot be determined.
    fn review_shell(&mut self, arguments: &[ShellWord], depth: usize) -> bool {
        let option_count = arguments.iter().take_while(|word| word.text.starts_with('-')).count();
        let (options, operands) = arguments.split_at(option_count);
        let letters: String = options.iter().map(|option| &option.text[1..]).collect();

        // Without an operand, the shell reads its code from standard input.
        let Some(operand) = operands.first() else { return false };
        let are_options_known = letters.chars().all(|letter| KNOWN_SHELL_OPTIONS.contains(letter));
        if operand.is_computed || !are_options_known {
            return false;
        }

        if letters.contains('c') {
            self.review_text(&operand.text, depth + 1);
            return true;
        }
        self.review_script(operand, true, depth)
    }

    /// Reviews the shell script that the word names. Returns `false` if it names none, or the script cannot be
    /// reviewed. `is_for_shell` says that a shell is asked to run the file, so that it needs no `#!` line.
    fn review_script(&mut self, word: &ShellWord, is_for_shell: bool, depth: usize) -> bool {
        let Some(path) = self.literal_path(word) else { return false };
        // `read_script` would only return the beginning of a longer file.
        if !path.metadata().is_ok_and(|file| file.is_file() && file.len() <= SCRIPT_BYTES_MAX) {
            return false;
        }
        let Some(script) = read_script(&path, is_for_shell) else { return false };

        let is_first_review = self.scripts.insert(path);
        if !is_first_review {
            // The earlier review only holds in the same directory. After a `cd`, the script would read other files.
            return self.directory.is_some();
        }
        self.review_text(&script, depth + 1);
        true
    }

    /// Predicts what the tracker will report as its script, if this program turns out to be Python. Returns `None` if
    /// that cannot be determined.
    fn python_script(&self, program: &ShellWord, arguments: &[ShellWord]) -> Option<PathBuf> {
        let name = program.text.rsplit('/').next()?;
        let without_version = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');

        let path = if without_version == "python" {
            // `-B` and `-u` are harmless. Any other option, such as `-E`, which would keep the tracker from loading, is
            // taken for the script's name, and no such file exists.
            let script = arguments.iter().find(|word| !is_listed(&word.text, "-B -u"))?;
            if is_listed(&script.text, "- -c -m") {
                return Some(script.text.clone().into());
            }
            self.literal_path(script)?
        } else if program.text.contains('/') {
            self.literal_path(program)?
        } else {
            // A program such as `ansible-playbook` is itself a Python script.
            self.find_in_search_path(name)?
        };
        path.canonicalize().ok()
    }

    fn find_in_search_path(&self, name: &str) -> Option<PathBuf> {
        let search_path = self.environment.get("PATH")?;
        let mut candidates =
            std::env::split_paths(&search_path).map(|directory| directory.join(name));
        candidates.find(|path| {
            path.metadata().is_ok_and(|file| file.permissions().mode() & EXECUTABLE_BITS != 0)
        })
    }

    /// The path that a word names. Returns `None` if the shell expands the word, or if the word is relative and the
    /// working directory is no longer known.
    fn literal_path(&self, word: &ShellWord) -> Option<PathBuf> {
        if word.is_computed {
            return None;
        }
        let base = if word.text.starts_with('/') { Path::new("/") } else { self.directory? };
        Some(base.join(&word.text))
    }

    /// Whether reading this word's file is visible: `mentions` finds it, or it is `/dev/null`.
    fn is_known_file(&self, word: &ShellWord) -> bool {
        word.text == "/dev/null" || self.literal_path(word).is_some_and(|path| path.is_file())
    }
}

/// The reason that users are given if this program makes their setup depend on the whole project.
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
