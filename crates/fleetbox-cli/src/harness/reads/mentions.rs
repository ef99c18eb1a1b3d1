//! Finds the files and variables that a setup's shell command mentions, directly or in the shell scripts that it names.
//!
//! A wrong guess only costs a rerun of the setup, so it guesses generously. Where the whole project counts anyway, this
//! still adds the files that git ignores, or that lie outside of it.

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
/// These do not read the files that their arguments name.
const NON_READERS: [&str; 6] = ["echo", "printf", "mkdir", "rm", "tee", "touch"];
/// These `fleetbox` commands report what they read, and their other arguments belong to the guest.
const SELF_REPORTING: [&str; 5] = ["cp", "exec", "ssh", "wait", "container"];
/// Scripts use these on optional files, which may appear later.
const FILE_PROBES: [&str; 6] = ["test", "[", "[[", "cat", ".", "source"];
const SHELLS: [&str; 6] = ["sh", "bash", "dash", "zsh", ".", "source"];

pub(super) struct Mentions {
    pub reads: Vec<SetupRead>,
    /// Where its programs may look for further files.
    pub directories: BTreeSet<PathBuf>,
}

/// What the command mentions, if it runs in `directory`.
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
    search.directories.extend(search.base_directories);
    let repository = search.uses_git.then_some(SetupRead::Repository);
    let variables = search.variables.into_iter().map(SetupRead::Variable);
    let reads = search
        .paths
        .into_iter()
        .map(SetupRead::Mentioned)
        .chain(variables)
        .chain(repository)
        .collect();
    Mentions { reads, directories: search.directories }
}

#[derive(Default)]
struct MentionSearch {
    environment: SetupEnvironment,
    directories: BTreeSet<PathBuf>,
    /// Where a relative path may start: the working directory, the targets of `cd`, and the directories of scripts.
    base_directories: BTreeSet<PathBuf>,
    scripts: BTreeSet<PathBuf>,
    uses_git: bool,
    paths: BTreeSet<InputPath>,
    variables: BTreeSet<String>,
}

impl MentionSearch {
    fn search_text(&mut self, text: &str, depth: usize) {
        if depth > DEPTH_MAX {
            return;
        }
        let names = text.split('$').skip(1).map(|rest| split_variable(rest).0);
        self.variables.extend(names.filter(|name| !name.is_empty()).map(str::to_owned));
        let script = parse_shell(text);
        for command in &script.commands {
            self.search_command(command, depth);
        }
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
            return self
                .base_directories
                .extend(targets.iter().flat_map(|path| path.canonicalize()));
        }
        let reads_nothing = NON_READERS.contains(&program)
            || program == "fleetbox" && SELF_REPORTING.contains(&first_argument);
        let is_shell = SHELLS.contains(&program) || words.iter().any(|word| SHELLS.contains(word));
        for word in &command.inputs {
            self.search_word(&word.text, false, depth);
        }
        // A relative path may be the project's own wrapper of that name.
        if reads_nothing && (program == first_word || first_word.starts_with('/')) {
            return;
        }
        self.uses_git |= words.contains(&"git");
        for word in words.into_iter().skip(usize::from(program == ".")) {
            self.search_word(word, is_shell, depth);
            // A variable's value may be a secret, and the manifest stores each path.
            if FILE_PROBES.contains(&program)
                && word != program
                && !word.starts_with(['-', ']'])
                && (!word.contains('$') || word.contains('/'))
            {
                let missing = self.candidates(word).into_iter().filter(|path| !path.exists());
                self.paths
                    .extend(missing.map(|path| InputPath { path, extent: InputExtent::Existence }));
            }
            if word.contains([' ', '\t', '\n', '<', ';', '|', '&']) {
                // This may be the argument of `sh -c`.
                self.search_text(word, depth + 1);
            }
        }
    }

    fn search_word(&mut self, word: &str, is_for_shell: bool, depth: usize) {
        for path in self.candidates(word) {
            if path.exists() {
                self.search_path(path, is_for_shell, depth);
            } else if word.contains(['*', '?']) && !word.contains("**") {
                self.search_pattern(&path, is_for_shell, depth);
            }
        }
    }

    /// The paths that a word such as `--config=$DIR/app.conf` or `@vars.yml` may stand for.
    fn candidates(&self, word: &str) -> Vec<PathBuf> {
        let expand = |word: &str| expand(word, &self.environment);
        let value = word.rsplit(['=', '@']).next().unwrap_or_default();
        let mut texts = BTreeSet::from([word.to_owned(), expand(word), expand(value)]);
        // Both meanings of `${NAME:-default}`.
        if let Some((variable, rest)) = value.split_once(":-")
            && let Some((default, tail)) = rest.split_once('}')
        {
            texts.extend([
                expand(&format!("{variable}}}{tail}")),
                expand(&format!("{default}{tail}")),
            ]);
        }
        let texts = texts.iter().filter(|text| !text.is_empty());
        texts
            .flat_map(|text| self.base_directories.iter().map(move |base| base.join(text)))
            .collect()
    }

    fn search_pattern(&mut self, pattern: &Path, is_for_shell: bool, depth: usize) {
        // A lone star is more often a `case` label or part of a query, and an absolute pattern is usually the guest's.
        if self.base_directories.iter().any(|base| pattern == base.join("*"))
            || !is_in_project(pattern)
        {
            return;
        }
        for path in glob::glob(&pattern.to_string_lossy()).into_iter().flatten().flatten() {
            // The listing shows when another file begins to match.
            let directory = path.parent().unwrap_or(&path).to_owned();
            self.paths.insert(InputPath { path: directory, extent: InputExtent::Content });
            self.search_path(path, is_for_shell, depth);
        }
    }

    fn search_path(&mut self, path: PathBuf, is_for_shell: bool, depth: usize) {
        let Ok(real) = path.canonicalize() else { return };
        if real.is_dir() {
            self.directories.insert(real.clone());
            // Words such as `.` and `/tmp` rarely mean that everything in the directory is read.
            if !is_in_project(&path)
                || std::env::current_dir().is_ok_and(|own| own.starts_with(&real))
            {
                return;
            }
        } else if !real.is_file() {
            return;
        } else if let Some(script) = read_script(&real, is_for_shell)
            && self.scripts.insert(real.clone())
        {
            self.base_directories.extend(real.parent().map(Path::to_owned));
            self.search_text(&script, depth + 1);
        }
        self.paths.insert(InputPath { path, extent: InputExtent::Reachable });
    }
}

/// Whether a path was written as a relative one, or lies below the working directory anyway.
fn is_in_project(path: &Path) -> bool {
    std::env::current_dir().is_ok_and(|directory| path.starts_with(directory))
}

pub(super) fn read_script(path: &Path, is_for_shell: bool) -> Option<String> {
    // The files in /proc report a length of zero, and reading one may block.
    let length = path.metadata().ok()?.len().min(SCRIPT_BYTES_MAX);
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(length).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let is_script = match text.lines().next()?.strip_prefix("#!") {
        Some(interpreter) => interpreter.split([' ', '/']).any(|word| SHELLS.contains(&word)),
        None => is_for_shell || path.extension().is_some_and(|extension| extension == "sh"),
    };
    (is_script && !text.contains('\0')).then(|| text.into_owned())
}

/// Splits the text after a dollar sign into the variable's name and the rest.
fn split_variable(text: &str) -> (&str, &str) {
    let inner = text.strip_prefix('{').unwrap_or(text);
    let end = inner.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(inner.len());
    let (name, rest) = inner.split_at(end);
    (name, rest.strip_prefix('}').unwrap_or(rest))
}

/// Replaces environment variables. Anything else, as in `$(dirname "$0")/lib.sh`, is assumed to be one of the bases.
fn expand(word: &str, environment: &SetupEnvironment) -> String {
    let word =
        word.strip_prefix("~/").map_or_else(|| word.to_owned(), |rest| format!("$HOME/{rest}"));
    let mut pieces = word.split('$');
    let mut expanded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (name, rest) = split_variable(piece);
        // The shell sets PWD by itself.
        expanded = if let Some(value) = environment.get(name)
            && name != "PWD"
        {
            expanded + &value.to_string_lossy() + rest
        } else {
            let after = rest.rsplit([')', '}']).next().unwrap_or_default();
            after.strip_prefix('/').unwrap_or_default().to_owned()
        };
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
