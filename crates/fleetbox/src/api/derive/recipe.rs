//! Parses a recipe file, which describes a derived image much as a Dockerfile does, into an [`ImageRecipe`]. Each line
//! is a `from`, `run`, `copy` or `env` instruction, and each error names its line.
//!
//! Only the syntax is checked here. The files and images that a recipe names are not looked at until the build.

use std::path::{Path, PathBuf};

use super::ImageRecipe;
use super::variables::{self, EnvLine};
use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::user_file::UserFile;

const BYTES_MAX: usize = 1 << 20;
// Each step has its own copy of all variables, so the product of these two limits bounds a recipe's memory.
const LINES_MAX: usize = 1000;
const VARIABLES_BYTES_MAX: usize = 64 << 10;
/// The memory that a variable is assumed to need besides its name and value.
const VARIABLE_OVERHEAD_BYTES: usize = 64;
const EXCERPT_CHARS: usize = 60;

const SYNTAX_HINT: &str = "valid lines are `from IMAGE`, `run COMMAND`, `copy HOST GUEST`, `env NAME=VALUE` and `# comments`";
const FROM_HINT: &str = "begin with `from debian-12`";

/// Where a recipe's instructions are in its file, so that an error during the build can name the line.
#[derive(Debug, Clone)]
pub(super) struct RecipeLines {
    pub path: PathBuf,
    /// The line number of `from`, followed by the line number of each step.
    pub lines: Vec<usize>,
}

/// A mistake in a recipe file, and how to fix it.
#[derive(Debug)]
struct RecipeError {
    line: usize,
    problem: String,
    hint: &'static str,
}

impl RecipeError {
    fn new(line: usize, problem: impl Into<String>, hint: &'static str) -> Self {
        Self { line, problem: problem.into(), hint }
    }
}

/// One instruction, with its continuation lines joined.
struct RecipeInstruction {
    /// The number of its first line.
    line: usize,
    text: String,
}

pub(super) fn read(path: &Path) -> Result<ImageRecipe> {
    let text = UserFile { path, what: "image file", bytes_max: BYTES_MAX }.text()?;
    parse_text(&text, path)
}

/// Parses the text of a recipe file. `path` is used for messages, and as the base of relative host paths.
pub(crate) fn parse_text(text: &str, path: &Path) -> Result<ImageRecipe> {
    let text = crate::base::text::unix(text);
    parse(&text, path).map_err(|RecipeError { line, problem, hint }| {
        let message = format!("cannot read line {line} of the image file {}", path.display());
        Error::new(ErrorKind::InvalidSpec, message).because(&problem).hint(hint)
    })
}

fn parse(text: &str, path: &Path) -> Result<ImageRecipe, RecipeError> {
    let directory = path.parent().unwrap_or(Path::new(""));
    let mut image = None;
    let mut lines = Vec::new();
    for instruction in split_instructions(text)? {
        let line = instruction.line;
        let trimmed = instruction.text.trim();
        let (keyword, rest) = trimmed.split_once(char::is_whitespace).unwrap_or((trimmed, ""));
        let rest = rest.trim();
        // `env` only affects later steps, and is not a step itself.
        if keyword != "env" {
            lines.push(line);
        }

        image = Some(match (keyword, image.take()) {
            ("from", None) => parse_from(rest, line)?,
            ("from", Some(_)) => {
                let hint = "remove one: an image can only have one base image";
                return Err(RecipeError::new(line, "a second `from`", hint));
            }
            ("run" | "copy" | "env", None) => {
                let problem = format!("`{keyword}` before `from`");
                return Err(RecipeError::new(line, problem, FROM_HINT));
            }
            ("run", Some(image)) => parse_run(image, rest, line)?,
            ("copy", Some(image)) => parse_copy(image, rest, directory, line)?,
            ("env", Some(image)) => parse_env(image, rest, line)?,
            _ => return Err(unknown_keyword(keyword, line)),
        });
    }

    let Some(image) = image else {
        let last_line = text.lines().count().max(1);
        return Err(RecipeError::new(last_line, "there is no `from`", FROM_HINT));
    };
    Ok(ImageRecipe { recipe: Some(RecipeLines { path: path.to_owned(), lines }), ..image })
}

fn parse_from(reference: &str, line: usize) -> Result<ImageRecipe, RecipeError> {
    if reference.is_empty() || reference.contains(char::is_whitespace) {
        return Err(RecipeError::new(line, "`from` takes one image", "write `from debian-12`"));
    }
    Ok(ImageRecipe::from(reference))
}

fn parse_run(image: ImageRecipe, command: &str, line: usize) -> Result<ImageRecipe, RecipeError> {
    if command.is_empty() {
        return Err(RecipeError::new(line, "`run` requires a shell command", SYNTAX_HINT));
    }
    Ok(image.run(command))
}

fn parse_env(
    mut image: ImageRecipe,
    assignments: &str,
    line: usize,
) -> Result<ImageRecipe, RecipeError> {
    let mut total_bytes = image.exports.len() + assignments.len();
    for (name, value) in &image.env {
        total_bytes += name.len() + value.len() + VARIABLE_OVERHEAD_BYTES;
    }
    if total_bytes > VARIABLES_BYTES_MAX {
        let problem = "`env` is too large: the limit is 64 KiB for all variables";
        return Err(RecipeError::new(line, problem, "copy a file instead"));
    }

    match variables::parse(assignments) {
        Ok(EnvLine::Plain(name, value)) => Ok(image.env(name, value)),
        // The line has several assignments or refers to a variable, so the guest's shell evaluates it before each later
        // `run` step.
        Ok(EnvLine::Export(command)) => {
            image.exports.push_str(&command);
            Ok(image)
        }
        Err(problem) => Err(RecipeError::new(line, format!("`env` {problem}"), variables::HINT)),
    }
}

/// A relative host path starts at `directory`, which contains the recipe file.
fn parse_copy(
    image: ImageRecipe,
    paths: &str,
    directory: &Path,
    line: usize,
) -> Result<ImageRecipe, RecipeError> {
    let Some(words) = split_words(paths) else {
        let problem = "`copy` has a quote that is not closed";
        return Err(RecipeError::new(line, problem, "add the closing quote"));
    };
    let [host, guest] = words.as_slice() else {
        let hint = "write `copy site /var/www/html`; put paths with spaces in quotes";
        return Err(RecipeError::new(line, "`copy` takes a host path and a guest path", hint));
    };
    if !guest.starts_with('/') {
        let problem = format!("the guest path {} is not absolute", excerpt(guest));
        let hint = "use an absolute guest path, such as /opt/data";
        return Err(RecipeError::new(line, problem, hint));
    }
    Ok(image.copy(directory.join(host), guest))
}

fn unknown_keyword(word: &str, line: usize) -> RecipeError {
    // Dockerfiles spell these in capitals.
    let hint = match word.to_ascii_lowercase().as_str() {
        "from" | "run" | "copy" | "env" => "write it in lowercase letters",
        _ => SYNTAX_HINT,
    };
    RecipeError::new(line, format!("\"{}\" is not a keyword in image files", excerpt(word)), hint)
}

/// Splits the file into instructions. A line that ends in `\` continues on the next one. Comments and empty lines are
/// skipped, even in the middle of a continued instruction.
fn split_instructions(text: &str) -> Result<Vec<RecipeInstruction>, RecipeError> {
    let mut instructions = Vec::new();
    let mut unfinished: Option<RecipeInstruction> = None;
    for (line_text, line) in text.lines().zip(1..) {
        let trimmed = line_text.trim();
        let is_comment = trimmed.starts_with('#');
        // A lone carriage return does not end a line here. In a comment, it would hide the instruction that follows it.
        if trimmed.contains('\0') || (is_comment && trimmed.contains('\r')) {
            let problem = format!("\"{}\" has a control character", excerpt(trimmed));
            let hint = "save the file as UTF-8 with consistent line endings";
            return Err(RecipeError::new(line, problem, hint));
        }
        if is_comment || trimmed.is_empty() {
            continue;
        }
        if instructions.len() == LINES_MAX {
            let problem = format!(
                "the file is too large at \"{}\": the limit is {LINES_MAX} instructions",
                excerpt(trimmed)
            );
            return Err(RecipeError::new(line, problem, "join commands with &&"));
        }

        let mut instruction =
            unfinished.take().unwrap_or(RecipeInstruction { line, text: String::new() });
        if let Some(before_backslash) = line_text.trim_end().strip_suffix('\\') {
            instruction.text.push_str(before_backslash);
            unfinished = Some(instruction);
        } else {
            instruction.text.push_str(line_text);
            instructions.push(instruction);
        }
    }

    if let Some(instruction) = unfinished {
        let problem = "the line ends in `\\` and no line follows";
        let hint = "complete the line, or remove the `\\`";
        return Err(RecipeError::new(instruction.line, problem, hint));
    }
    Ok(instructions)
}

/// Splits the text at white space outside quotes, and removes the quotes. Returns `None` if a quote is not closed.
fn split_words(text: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    // This is `None` between words, which differs from the empty word `""`.
    let mut word: Option<String> = None;
    let mut open_quote = None;
    for c in text.chars() {
        if open_quote == Some(c) {
            open_quote = None;
        } else if open_quote.is_none() && matches!(c, '"' | '\'') {
            open_quote = Some(c);
            word.get_or_insert_default();
        } else if open_quote.is_none() && c.is_whitespace() {
            words.extend(word.take());
        } else {
            word.get_or_insert_default().push(c);
        }
    }
    words.extend(word);
    open_quote.is_none().then_some(words)
}

/// The beginning of a text, escaped for an error message.
fn excerpt(text: &str) -> String {
    let beginning: String = text.chars().take(EXCERPT_CHARS).collect();
    beginning.escape_debug().to_string()
}

#[cfg(test)]
mod tests {
    use super::super::DeriveStep;
    use super::*;

    #[test]
    fn every_word_is_read_and_lines_go_on() {
        let text = "# made for tests\n\nfrom debian-12\nenv A=1\nenv B=\"x y\"\n  run apt-get update && \\\n# between\n  apt-get install -y nginx\ncopy 'my site' /var/www\nenv A=2\nrun true";
        let image = parse(text, Path::new("/dir/file")).unwrap();
        assert_eq!(image.spec.image, "debian-12");
        let env =
            |a: &str| vec![("B".to_owned(), "x y".to_owned()), ("A".to_owned(), a.to_owned())];
        let [DeriveStep::Run { line, env: first, .. }, copy, DeriveStep::Run { env: second, .. }] =
            &image.steps[..]
        else {
            panic!("{:?}", image.steps)
        };
        assert_eq!(line, "apt-get update &&   apt-get install -y nginx");
        assert_eq!(*first, [("A".to_owned(), "1".to_owned()), ("B".to_owned(), "x y".to_owned())]);
        assert_eq!(
            *copy,
            DeriveStep::Copy { host: "/dir/my site".into(), guest: "/var/www".to_owned() }
        );
        assert_eq!(*second, env("2"));
    }

    #[test]
    fn what_is_wrong_is_told_with_its_line() {
        for (text, line, word) in [
            ("", 1, "no `from`"),
            ("# only\n# comments\n", 2, "no `from`"),
            ("run true", 1, "before `from`"),
            ("from a\nfrom b", 2, "second"),
            ("from", 1, "one image"),
            ("from a b", 1, "one image"),
            ("from a\nFROM b", 2, "FROM"),
            ("from a\n\nadd x /y", 3, "add"),
            ("from a\nrun", 2, "requires a shell command"),
            ("from a\nrun true \\", 2, "no line follows"),
            ("from a\nrun a \\\n b\ncopy x", 4, "takes a host path"),
            ("from a\ncopy x y", 2, "not absolute"),
            ("from a\ncopy x /y /z", 2, "takes a host path"),
            ("from a\ncopy 'x /y", 2, "not closed"),
            ("from a\nenv 1A=b", 2, "NAME=VALUE"),
            ("from a\nenv A", 2, "NAME=VALUE"),
            ("from a\nenv A=${B%x}", 2, "${B%x}"),
            ("from a\nenv A=\"$B", 2, "not closed"),
            ("from a\n# b\rrun c", 2, "control"),
            (&format!("from a\n{}", "run b\n".repeat(9999)), 1001, "too large"),
            (&format!("from a\nenv {}", "B=$B ".repeat(99999)), 2, "too large"),
            ("from a\n\u{1b}[2J", 2, "not a keyword"),
        ] {
            let wrong = parse(text, Path::new("")).unwrap_err();
            assert_eq!(wrong.line, line, "{text:?}: {wrong:?}");
            assert!(wrong.problem.contains(word), "{text:?}: {wrong:?}");
            assert!(!wrong.problem.contains('\u{1b}') && !wrong.hint.is_empty());
        }
    }

    #[test]
    fn a_file_that_is_none_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("image");
        for content in [None, Some(&b"from \xff"[..])] {
            if let Some(content) = content {
                std::fs::write(&file, content).unwrap();
            }
            let error = read(&file).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidPath);
        }
        assert_eq!(read(dir.path()).unwrap_err().kind(), ErrorKind::InvalidPath);
        std::fs::write(&file, "from a\nwhat").unwrap();
        let error = read(&file).unwrap_err();
        assert!(error.report().contains("line 2 of"), "{}", error.report());
        assert!(error.report().contains("\"what\" is not"), "{}", error.report());
    }

    #[test]
    fn a_recipe_is_the_same_however_it_was_saved() {
        let text = include_str!("../../../tests/cases/env.recipe");
        let steps = |text: &str| parse_text(text, Path::new("")).unwrap().steps;
        for saved in crate::base::text::editor_variants(text) {
            assert_eq!(steps(&saved), steps(text), "{saved:?}");
        }
        assert_eq!(
            read(Path::new("tests/cases/bom.recipe")).unwrap().steps,
            steps("from a\nrun true")
        );
    }
}
