//! Owns the file that describes a derived image: its grammar and the line numbers of its errors. It must not look at
//! the files and images that the file names.

use std::path::{Path, PathBuf};

use super::{ImageRecipe, variables};
use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::user_file::UserFile;

const BYTES_MAX: usize = 1 << 20;
/// Each step has a copy of all variables, so these two bound a recipe's memory.
const LINES_MAX: usize = 1000;
const VARIABLES_BYTES_MAX: usize = 64 << 10;

/// Where the steps of an image are written.
#[derive(Debug, Clone)]
pub(super) struct RecipeLines {
    pub path: PathBuf,
    /// The line of `from`, then that of each step.
    pub lines: Vec<usize>,
}

pub(super) fn read(path: &Path) -> Result<ImageRecipe> {
    parse_text(&UserFile { path, what: "image file", bytes_max: BYTES_MAX }.text()?, path)
}

/// The image that the text of the file at `path` describes.
pub(crate) fn parse_text(text: &str, path: &Path) -> Result<ImageRecipe> {
    parse(&crate::base::text::unix(text), path).map_err(|RecipeError { line, what, hint }| {
        Error::new(
            ErrorKind::InvalidSpec,
            format!("cannot read line {line} of the image file {}", path.display()),
        )
        .because(&what)
        .hint(hint)
    })
}

/// A mistake in a recipe, and its fix.
#[derive(Debug)]
struct RecipeError {
    line: usize,
    what: String,
    hint: &'static str,
}

const SYNTAX_HINT: &str = "valid lines are `from IMAGE`, `run COMMAND`, `copy HOST GUEST`, `env NAME=VALUE` and `# comments`";

fn parse(text: &str, path: &Path) -> Result<ImageRecipe, RecipeError> {
    let dir = path.parent().unwrap_or(Path::new(""));
    let (mut image, mut lines) = (None, Vec::new());
    for (line, text) in logical_lines(text)? {
        let wrong = |(what, hint): (String, &'static str)| RecipeError { line, what, hint };
        let text = text.trim();
        let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        let rest = rest.trim();
        lines.extend((word != "env").then_some(line));
        image = Some(match (word, image.take()) {
            ("from", None) => parse_from(rest).map_err(wrong)?,
            ("from", Some(_)) => {
                return Err(wrong((
                    "a second `from`".to_owned(),
                    "remove one: an image can only have one base image",
                )));
            }
            ("run" | "copy" | "env", None) => {
                return Err(wrong((
                    format!("`{word}` before `from`"),
                    "begin with `from debian-12`",
                )));
            }
            ("run", Some(image)) => parse_run(image, rest).map_err(wrong)?,
            ("copy", Some(image)) => parse_copy(image, rest, dir).map_err(wrong)?,
            ("env", Some(image)) => parse_env(image, rest).map_err(wrong)?,
            _ => return Err(wrong(unknown_keyword(word))),
        });
    }
    let line = text.lines().count().max(1);
    let what = "there is no `from`".to_owned();
    let image = image.ok_or(RecipeError { line, what, hint: "begin with `from debian-12`" })?;
    Ok(ImageRecipe { recipe: Some(RecipeLines { path: path.to_owned(), lines }), ..image })
}

/// An image, or the mistake in a line and its fix.
type ParsedLine = Result<ImageRecipe, (String, &'static str)>;

fn parse_from(rest: &str) -> ParsedLine {
    if rest.is_empty() || rest.contains(char::is_whitespace) {
        return Err(("`from` takes one image".to_owned(), "write `from debian-12`"));
    }
    Ok(ImageRecipe::from(rest))
}

fn parse_run(image: ImageRecipe, rest: &str) -> ParsedLine {
    if rest.is_empty() {
        return Err(("`run` requires a shell command".to_owned(), SYNTAX_HINT));
    }
    Ok(image.run(rest))
}

fn parse_env(mut image: ImageRecipe, rest: &str) -> ParsedLine {
    // A pair also costs memory besides its text.
    let size = |image: &ImageRecipe| {
        image.exports.len()
            + image.env.iter().map(|(name, value)| name.len() + value.len() + 64).sum::<usize>()
    };
    if size(&image) + rest.len() > VARIABLES_BYTES_MAX {
        return Err((
            "`env` is too large: the limit is 64 KiB for all variables".to_owned(),
            "copy a file instead",
        ));
    }
    match variables::parse(rest).map_err(|what| (format!("`env` {what}"), variables::HINT))? {
        variables::EnvLine::Plain(name, value) => return Ok(image.env(name, value)),
        variables::EnvLine::Export(command) => image.exports.push_str(&command),
    }
    Ok(image)
}

fn parse_copy(image: ImageRecipe, rest: &str, dir: &Path) -> ParsedLine {
    match &split_words(rest)
        .ok_or(("`copy` has a quote that is not closed".to_owned(), "add the closing quote"))?[..]
    {
        [host, guest] if guest.starts_with('/') => Ok(image.copy(dir.join(host), guest)),
        [_, guest] => Err((
            format!("the guest path {} is not absolute", excerpt(guest)),
            "use an absolute guest path, such as /opt/data",
        )),
        _ => Err((
            "`copy` takes a host path and a guest path".to_owned(),
            "write `copy site /var/www/html`; put paths with spaces in quotes",
        )),
    }
}

fn unknown_keyword(word: &str) -> (String, &'static str) {
    let hint = match &*word.to_ascii_lowercase() {
        "from" | "run" | "copy" | "env" => "write it in lowercase letters",
        _ => SYNTAX_HINT,
    };
    (format!("\"{}\" is not a keyword in image files", excerpt(word)), hint)
}

/// The logical lines, each with the number of its first line: a line that ends in `\` continues on the next one.
/// Comments and empty lines are skipped, also inside a continued line.
fn logical_lines(text: &str) -> Result<Vec<(usize, String)>, RecipeError> {
    let mut lines = Vec::new();
    let mut open: Option<(usize, String)> = None;
    for (text, number) in text.lines().zip(1..) {
        let trimmed = text.trim();
        // A comment would hide the line after a lone CR.
        if trimmed.contains('\0') || trimmed.starts_with('#') && trimmed.contains('\r') {
            let what = format!("\"{}\" has a control character", excerpt(trimmed));
            return Err(RecipeError {
                line: number,
                what,
                hint: "save the file as UTF-8 with consistent line endings",
            });
        }
        if trimmed.starts_with('#') || trimmed.is_empty() {
            continue;
        }
        if lines.len() == LINES_MAX {
            let what = format!(
                "the file is too large at \"{}\": the limit is {LINES_MAX} instructions",
                excerpt(trimmed)
            );
            return Err(RecipeError { line: number, what, hint: "join commands with &&" });
        }
        let (begun, mut whole) = open.take().unwrap_or((number, String::new()));
        if let Some(more) = text.trim_end().strip_suffix('\\') {
            whole.push_str(more);
            open = Some((begun, whole));
        } else {
            whole.push_str(text);
            lines.push((begun, whole));
        }
    }
    match open {
        None => Ok(lines),
        Some((line, _)) => Err(RecipeError {
            line,
            what: "the line ends in `\\` and no line follows".to_owned(),
            hint: "complete the line, or remove the `\\`",
        }),
    }
}

/// The words, separated by white space or in quotes; `None` if a quote is not closed.
fn split_words(text: &str) -> Option<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for c in text.chars() {
        if quote == Some(c) {
            quote = None;
        } else if quote.is_none() && matches!(c, '"' | '\'') {
            quote = Some(c);
            word.get_or_insert_default();
        } else if quote.is_none() && c.is_whitespace() {
            words.extend(word.take());
        } else {
            word.get_or_insert_default().push(c);
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

fn excerpt(word: &str) -> String {
    word.chars().take(60).collect::<String>().escape_debug().to_string()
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
            assert!(wrong.what.contains(word), "{text:?}: {wrong:?}");
            assert!(!wrong.what.contains('\u{1b}') && !wrong.hint.is_empty());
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
        for saved in crate::base::text::as_people_save(text) {
            assert_eq!(steps(&saved), steps(text), "{saved:?}");
        }
        assert_eq!(
            read(Path::new("tests/cases/bom.recipe")).unwrap().steps,
            steps("from a\nrun true")
        );
    }
}
