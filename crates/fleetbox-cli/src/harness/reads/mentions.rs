//! Finds the files and variables that a setup's shell command *mentions*, so that they become inputs of the setup.
//!
//! A *setup* is a command that prepares a test's VMs. Its result is cached as a snapshot until one of its *inputs*
//! changes.
//!
//! The command has not run yet, so this is a guess. Each word is tried as a path in every way that it could be meant,
//! and counts if such a file exists. Shell scripts that are found this way are searched too. A wrong guess only costs a
//! rerun of the setup, whereas a missed file could leave a stale snapshot, so the search errs on the side of too many.
//!
//! The search matters even if the whole project counts as an input, because it also finds files that git ignores or
//! that are outside the project. Whether the command may also read files that it does not mention is a separate
//! question, which `visibility.rs` answers.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use fleetbox::__private::{
    InputExtent, InputPath, SetupEnvironment, SetupRead, SimpleCommand, parse_shell,
};

pub(super) const SCRIPT_BYTES_MAX: u64 = 1 << 20;
/// How deeply scripts and quoted commands may be nested.
pub(super) const DEPTH_MAX: usize = 16;
/// Programs that do not read the files that their arguments name.
const NON_READERS: [&str; 6] = ["echo", "printf", "mkdir", "rm", "tee", "touch"];
/// `fleetbox` commands that report the host files they read. Their other arguments are meant for the guest.
const SELF_REPORTING: [&str; 5] = ["cp", "exec", "ssh", "wait", "container"];
/// Commands that scripts use on optional files. If such a file is missing, the setup depends on its absence.
const FILE_PROBES: [&str; 6] = ["test", "[", "[[", "cat", ".", "source"];
/// Commands that run a file as shell code.
const SHELLS: [&str; 6] = ["sh", "bash", "dash", "zsh", ".", "source"];

pub(super) struct Mentions {
    pub reads: Vec<SetupRead>,
    /// The directories that the command names or works in. They are not inputs themselves, but if the command turns out
    /// to read more than it mentions, the projects around them are.
    pub directories: BTreeSet<PathBuf>,
}

/// Searches a command that is going to run in `directory`.
pub(super) fn find_mentions(
    command: &str,
    directory: &Path,
    environment: &SetupEnvironment,
) -> Mentions {
    let mut search = MentionSearch {
        environment: environment.clone(),
        base_directories: [directory.to_owned()].into(),
        ..MentionSearch::default()
    };
    search.search_text(command, 0);

    let mut reads = Vec::new();
    reads.extend(search.paths.into_iter().map(SetupRead::Mentioned));
    reads.extend(search.variables.into_iter().map(SetupRead::Variable));
    if search.uses_git {
        reads.push(SetupRead::Repository);
    }
    let mut directories = search.directories;
    directories.extend(search.base_directories);
    Mentions { reads, directories }
}

#[derive(Default)]
struct MentionSearch {
    environment: SetupEnvironment,
    /// The real paths of the directories that words have named.
    directories: BTreeSet<PathBuf>,
    /// Where a relative path may start: the working directory, the targets of `cd`, and the directories of scripts. The
    /// search does not follow the control flow, so it tries all of them.
    base_directories: BTreeSet<PathBuf>,
    /// The real paths of the scripts that have been searched, so that each is searched only once.
    scripts: BTreeSet<PathBuf>,
    /// Whether a command runs git, which makes the current commit, branch and index inputs too.
    uses_git: bool,
    paths: BTreeSet<InputPath>,
    variables: BTreeSet<String>,
}

impl MentionSearch {
    /// Searches shell code. `depth` counts the scripts and quoted commands around it.
    fn search_text(&mut self, text: &str, depth: usize) {
        if depth > DEPTH_MAX {
            return;
        }
        // Any name after a dollar sign counts as a variable, even in single quotes or a comment.
        for after_dollar in text.split('$').skip(1) {
            let (name, _) = split_variable(after_dollar);
            if !name.is_empty() {
                self.variables.insert(name.to_owned());
            }
        }

        let script = parse_shell(text);
        for command in &script.commands {
            self.search_command(command, depth);
        }
        // A here-document may be the input of another shell.
        for document in &script.here_documents {
            self.search_text(document, depth + 1);
        }
    }

    fn search_command(&mut self, command: &SimpleCommand, depth: usize) {
        let words: Vec<_> = command.words.iter().map(|word| word.text.as_str()).collect();
        let first_word = words.first().copied().unwrap_or_default();
        let program = first_word.rsplit('/').next().unwrap_or_default();
        let first_argument = words.get(1).copied().unwrap_or_default();
        if matches!(program, "cd" | "pushd") {
            let targets = self.candidates(first_argument);
            self.base_directories.extend(targets.iter().flat_map(|path| path.canonicalize()));
            return;
        }

        // The shell opens the file after a `<`, whatever the program is.
        for word in &command.inputs {
            self.search_word(&word.text, false, depth);
        }

        // A name such as `echo` only means the standard program if it comes from PATH or an absolute path. `./echo` may
        // be the project's own wrapper.
        let is_usual_program = program == first_word || first_word.starts_with('/');
        let ignores_arguments = NON_READERS.contains(&program)
            || (program == "fleetbox" && SELF_REPORTING.contains(&first_argument));
        if is_usual_program && ignores_arguments {
            return;
        }

        // These look at every word, because the real program may follow a prefix such as `sudo` or `env`.
        self.uses_git |= words.contains(&"git");
        let is_shell = SHELLS.contains(&program) || words.iter().any(|word| SHELLS.contains(word));

        // The program itself may be a script, so it is searched too. But the command `.` is not the current directory.
        let searched_words = if program == "." { &words[1..] } else { &words[..] };
        for &word in searched_words {
            self.search_word(word, is_shell, depth);
            if FILE_PROBES.contains(&program) && word != program {
                self.add_missing_file(word);
            }
            // A word that looks like a command line may be the argument of `sh -c`.
            if word.contains([' ', '\t', '\n', '<', ';', '|', '&']) {
                self.search_text(word, depth + 1);
            }
        }
    }

    /// Makes the setup depend on the absence of a file that it tests for, as in `[ -f local.conf ]`.
    fn add_missing_file(&mut self, word: &str) {
        let is_operator = word.starts_with(['-', ']']);
        // The path of each input is stored with the snapshot. In `[ -n "$TOKEN" ]`, that path would contain a secret.
        let may_be_secret = word.contains('$') && !word.contains('/');
        if is_operator || may_be_secret {
            return;
        }
        for path in self.candidates(word) {
            if !path.exists() {
                self.paths.insert(InputPath { path, extent: InputExtent::Existence });
            }
        }
    }

    /// Adds each existing file that the word may name. `is_for_shell` says that the command may run it as shell code.
    fn search_word(&mut self, word: &str, is_for_shell: bool, depth: usize) {
        for path in self.candidates(word) {
            if path.exists() {
                self.search_path(path, is_for_shell, depth);
            } else if word.contains(['*', '?']) && !word.contains("**") {
                // Only simple patterns are expanded, not recursive ones (`**`). For an unquoted wildcard of either
                // kind, `visibility.rs` makes the whole project an input.
                self.search_pattern(&path, is_for_shell, depth);
            }
        }
    }

    /// The paths that a word such as `--config=$DIR/app.conf` or `@vars.yml` may stand for.
    fn candidates(&self, word: &str) -> Vec<PathBuf> {
        let expanded = |text: &str| expand(text, &self.environment);
        // The path may be the whole word, or what follows the last `=` or `@`.
        let value = word.rsplit(['=', '@']).next().unwrap_or_default();
        let mut spellings = BTreeSet::from([word.to_owned(), expanded(word), expanded(value)]);

        // For `${NAME:-default}/file`, try both `${NAME}/file` and `default/file`.
        if let Some((variable, rest)) = value.split_once(":-")
            && let Some((default, tail)) = rest.split_once('}')
        {
            spellings.insert(expanded(&format!("{variable}}}{tail}")));
            spellings.insert(expanded(&format!("{default}{tail}")));
        }

        let mut paths = Vec::new();
        for spelling in spellings.iter().filter(|spelling| !spelling.is_empty()) {
            paths.extend(self.base_directories.iter().map(|base| base.join(spelling)));
        }
        paths
    }

    /// Adds the files that match a wildcard pattern.
    fn search_pattern(&mut self, pattern: &Path, is_for_shell: bool, depth: usize) {
        // A lone `*` is more often a `case` label or part of a query, and an absolute pattern is usually for the guest.
        let is_lone_star = self.base_directories.iter().any(|base| pattern == base.join("*"));
        if is_lone_star || !is_in_project(pattern) {
            return;
        }
        let Ok(matching_paths) = glob::glob(&pattern.to_string_lossy()) else { return };
        for path in matching_paths.flatten() {
            // The directory's listing is an input too, so that a new matching file is noticed.
            let directory = path.parent().unwrap_or(&path).to_owned();
            self.paths.insert(InputPath { path: directory, extent: InputExtent::Content });
            self.search_path(path, is_for_shell, depth);
        }
    }

    /// Adds an existing file or directory. If it is a shell script, also searches its code.
    fn search_path(&mut self, path: PathBuf, is_for_shell: bool, depth: usize) {
        let Ok(real_path) = path.canonicalize() else { return };
        if real_path.is_dir() {
            self.directories.insert(real_path.clone());
            // A word such as `/tmp`, `.` or `..` rarely means that everything in that directory is read.
            let contains_working_directory =
                std::env::current_dir().is_ok_and(|working| working.starts_with(&real_path));
            if contains_working_directory || !is_in_project(&path) {
                return;
            }
        } else if !real_path.is_file() {
            return;
        } else if let Some(script) = read_script(&real_path, is_for_shell)
            && self.scripts.insert(real_path.clone())
        {
            // A script often names files relative to itself.
            self.base_directories.extend(real_path.parent().map(Path::to_owned));
            self.search_text(&script, depth + 1);
        }
        // For a directory, `Reachable` covers everything below it, even through symbolic links, whereas `Content` would
        // cover only the names in it.
        self.paths.insert(InputPath { path, extent: InputExtent::Reachable });
    }
}

/// Whether a path begins with the working directory. `..` is not resolved, so this includes any path that was written
/// as relative to it.
fn is_in_project(path: &Path) -> bool {
    std::env::current_dir().is_ok_and(|directory| path.starts_with(directory))
}

/// Returns a file's text if it is a shell script. Its `#!` line decides that. Without such a line, it is one if its
/// name ends in `.sh`, or if `is_for_shell` says that a shell is asked to run it.
pub(super) fn read_script(path: &Path, is_for_shell: bool) -> Option<String> {
    // Reading a file in /proc may block. Those files report a length of zero, so nothing is read from them.
    let length = path.metadata().ok()?.len().min(SCRIPT_BYTES_MAX);
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(length).read_to_end(&mut bytes).ok()?;

    let text = String::from_utf8_lossy(&bytes);
    let is_script = match text.lines().next()?.strip_prefix("#!") {
        Some(interpreter) => interpreter.split([' ', '/']).any(|word| SHELLS.contains(&word)),
        None => is_for_shell || path.extension().is_some_and(|extension| extension == "sh"),
    };
    let is_binary = text.contains('\0');
    (is_script && !is_binary).then(|| text.into_owned())
}

/// Splits the text after a dollar sign into the variable's name and the rest. The name is empty if none follows.
fn split_variable(text: &str) -> (&str, &str) {
    let inner = text.strip_prefix('{').unwrap_or(text);
    let end = inner.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(inner.len());
    let (name, rest) = inner.split_at(end);
    (name, rest.strip_prefix('}').unwrap_or(rest))
}

/// Guesses the path that a word expands to, by replacing `~/` and environment variables.
fn expand(word: &str, environment: &SetupEnvironment) -> String {
    let word = match word.strip_prefix("~/") {
        Some(rest) => format!("$HOME/{rest}"),
        None => word.to_owned(),
    };

    let mut pieces = word.split('$');
    let mut expanded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (name, rest) = split_variable(piece);
        // The shell sets PWD by itself, so its value in the environment says nothing.
        if let Some(value) = environment.get(name)
            && name != "PWD"
        {
            expanded.push_str(&value.to_string_lossy());
            expanded.push_str(rest);
        } else {
            // The value is unknown, as in `$(dirname "$0")/lib.sh` or `$HERE/lib.sh`. It is probably one of the base
            // directories, so only the relative path after it is kept.
            let after_expansion = rest.rsplit([')', '}']).next().unwrap_or_default();
            expanded.clear();
            expanded.push_str(after_expansion.strip_prefix('/').unwrap_or_default());
        }
    }
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_found_however_it_is_spelled_unless_it_is_only_written() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("sub")).unwrap();
        std::fs::write(directory.path().join("sub/conf"), "").unwrap();
        for (command, is_read) in [
            ("cd sub && cat conf", true),
            ("cat $PWD/sub/conf", true),
            ("cat $(pwd)/sub/conf", true),
            ("cat \"${NO_SUCH_VARIABLE:-sub}/conf\"", true),
            ("CONF=sub/conf ./install", true),
            ("ansible-playbook -e @sub/conf", true),
            ("bash -c 'true; cat sub/conf'", true),
            ("fleetbox ssh vm \"$(cat sub/conf)\"", true),
            ("true 2>&1 \\\n sub/conf", true),
            ("echo \"a \\\"b\\\"\"; cat sub/conf", true),
            ("date > sub/conf; date | tee sub/conf # sub/conf", false),
            ("fleetbox cp vm:conf sub/conf", false),
        ] {
            let is_conf = |read: &SetupRead| matches!(read, SetupRead::Mentioned(it) if it.path.ends_with("sub/conf"));
            assert_eq!(
                find_mentions(command, directory.path(), &SetupEnvironment::default())
                    .reads
                    .iter()
                    .any(is_conf),
                is_read,
                "{command}"
            );
        }
    }
}
