//! Defines the two kinds of programs that fleetbox runs in a guest, shell scripts and Python programs, and the form in
//! which they are sent.
//!
//! A program travels with the command that starts it, so nothing has to be installed in the guest. A shell script
//! becomes an argument of `sh -c`, and a Python program arrives on standard input.
//!
//! An installed package would need a writable place, which tests take away on purpose by filling or breaking disks.
//! Shell scripts do not go through the Python loader, because Python takes about a second to start in an emulated
//! guest.

use crate::base::digest::Sha256;
use crate::base::text::hex;

/// Where a guest caches compiled Python files.
pub(crate) const CACHE_DIR: &str = "/run/fleetbox-guest";

/// The embedded text of a file in the crate's `guest/` directory, or of several concatenated files.
#[derive(Debug, Clone, Copy)]
pub struct Script {
    pub(crate) path: &'static str,
    pub(crate) text: &'static str,
}

impl Script {
    /// Returns a shell script without its comment lines. The script appears in the guest's process list as an argument,
    /// where a user's `pgrep -f` would match the words of its comments.
    pub(crate) fn code(self) -> String {
        let lines: Vec<_> =
            self.text.lines().filter(|line| !line.trim_start().starts_with('#')).collect();
        lines.join("\n")
    }
}

/// Identifies a version of these files.
pub(crate) fn digest(files: &[Script]) -> String {
    let texts: Vec<_> = files.iter().map(|file| file.text).collect();
    hex(&Sha256::digest(texts.join("\0"))[..16])
}

pub(crate) struct PythonProgram {
    pub main: Script,
    /// The other files of its package.
    pub modules: &'static [Script],
}

/// The argument and the standard input that together start a Python program.
pub(crate) struct PythonDelivery {
    /// The argument of `python -c`, which reads the loader `start.py` from the beginning of `input` and runs it.
    pub bootstrap: String,
    pub input: Vec<u8>,
}

impl PythonProgram {
    fn files(&self) -> Vec<Script> {
        [&[self.main], self.modules].concat()
    }

    pub(crate) fn digest(&self) -> String {
        digest(&self.files())
    }

    /// Packs the program for the guest. `settings` is Python code that defines global variables for it.
    pub(crate) fn delivery(&self, settings: &str, cache_dir: &str) -> PythonDelivery {
        // The input is the loader, then a line with the length of the fields, and then the fields, separated by NUL.
        // Both lengths are given so that any further input is left for the program itself. The loader caches compiled
        // files in `cache_dir`, and uses the digest to recognize outdated ones.
        let digest = self.digest();
        let mut fields = vec![cache_dir, &digest, settings];
        for file in self.files() {
            fields.extend([file.path, file.text]);
        }
        let fields = fields.join("\0");
        let start = super::START.text;
        PythonDelivery {
            bootstrap: format!("import sys; exec(sys.stdin.buffer.read({}))", start.len()),
            input: format!("{start}{}\n{fields}", fields.len()).into_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Seek, Write};
    use std::path::Path;

    use super::*;

    const MAIN: Script = Script {
        path: "app/main.py",
        text: "from .part import WORD\nprint(SETTING, WORD, input())",
    };
    const PACKAGE: Script = Script { path: "app/__init__.py", text: "" };
    const OLD: PythonProgram = PythonProgram {
        main: MAIN,
        modules: &[PACKAGE, Script { path: "app/part.py", text: "WORD = 'older'" }],
    };
    const NEW: PythonProgram = PythonProgram {
        main: MAIN,
        modules: &[PACKAGE, Script { path: "app/part.py", text: "WORD = 'newer'" }],
    };

    fn output(program: &PythonProgram, cache: &Path) -> String {
        let delivery = program.delivery("SETTING = 7", cache.to_str().unwrap());
        let mut input = tempfile::tempfile().unwrap();
        input.write_all(&[&delivery.input[..], b"input\n"].concat()).unwrap();
        input.rewind().unwrap();
        let mut shell = std::process::Command::new("sh");
        let output = shell
            .args(["-c", crate::guest::PYTHON.text, &delivery.bootstrap])
            .stdin(input)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn an_outdated_or_damaged_copy_is_replaced_and_never_run() {
        let cache = tempfile::tempdir().unwrap();
        let file = cache.path().join("app-part.py");
        assert_eq!(output(&OLD, cache.path()), "7 older input\n");
        assert_eq!(output(&NEW, cache.path()), "7 newer input\n");

        let intact = fs::read(&file).unwrap();
        let mut altered = intact.clone();
        altered[memchr::memmem::find(&intact, b"newer").unwrap()] = b'f';
        for damaged in [&altered[..], &intact[..intact.len() - 9], b""] {
            fs::write(&file, damaged).unwrap();
            assert_eq!(output(&NEW, cache.path()), "7 newer input\n");
            assert_eq!(fs::read(&file).unwrap().len(), intact.len());
        }

        let written = file.metadata().unwrap().modified().unwrap();
        output(&NEW, cache.path());
        assert_eq!(file.metadata().unwrap().modified().unwrap(), written, "the cache is not used");
    }

    #[test]
    fn a_program_runs_without_a_usable_cache() {
        assert_eq!(output(&NEW, "/dev/null/cache".as_ref()), "7 newer input\n");
    }

    #[test]
    fn every_file_is_compiled_in_and_described() {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/guest/");
        let readme = fs::read_to_string(format!("{root}README.md")).unwrap();
        for file in glob::glob(&format!("{root}*/*.*")).unwrap().flatten() {
            let path = file.to_str().unwrap().strip_prefix(root).unwrap();
            let (directory, name) = path.split_once('/').unwrap();
            if directory == "tests" || name.ends_with("_test.py") {
                continue;
            }
            assert!(include_str!("mod.rs").contains(&format!("\"{path}\"")), "{path} is unused");
            assert!(
                name == "__init__.py" || readme.contains(&format!("{name}`")),
                "the README lacks {path}"
            );
        }
    }
}
