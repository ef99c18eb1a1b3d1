//! Keeps the programs of a release: its examples, the recipes of its book, and a use of each word of its attribute.
//!
//! They are compiled against today's library without cargo, as neither lints nor rustfmt may change them. `running.rs` also
//! runs some of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{files, read, write};
use crate::failure::{Failure, Outcome};
use crate::process::{cargo, command, run};

pub(super) const DIR: &str = "programs";
/// Options of the attribute, one on each line.
const OPTIONS: &str = include_str!("options.txt");
/// No example uses `FaultTest` from Rust, so this program does.
const FAULT_PROGRAM: &str = include_str!("fault_program.txt");
/// A fault test with a client and a step, which runs on the fake backend.
const STEP_PROGRAM: &str = include_str!("step_program.txt");
/// The crates that the programs may use.
const LIBRARIES: [&str; 5] = ["fleetbox", "rstest", "serde_json", "test_case", "tokio"];

/// Copies the programs of that source to `out`.
pub(super) fn record(source: &Path, out: &Path) -> Outcome<()> {
    let guide = source.join("crates/fleetbox/tests/guide");
    for file in files(&guide)? {
        write(&out.join("guide").join(&file), &read(&guide.join(&file))?)?;
    }
    let examples = source.join("examples");
    for file in
        files(&examples)?.into_iter().filter(|file| file.extension().is_some_and(|it| it == "rs"))
    {
        let text = read(&examples.join(&file))?;
        if text.contains("fleetbox::") {
            write(&out.join(&file), &text)?;
            let calls = text.split("include_str!(\"").skip(1);
            for name in calls.filter_map(|rest| rest.split('"').next()) {
                let included = file.with_file_name(name);
                write(&out.join(&included), &read(&examples.join(&included))?)?;
            }
        }
    }
    write(&out.join("fault-test/main.rs"), FAULT_PROGRAM)?;
    write(&out.join("fault-steps/main.rs"), STEP_PROGRAM)?;
    let manual = read(&source.join("crates/fleetbox-macros/src/lib.rs"))?;
    write(&out.join("attribute/main.rs"), &attribute(&manual)?)
}

/// The option's name, or the word inside `requires(…)`.
fn words(option: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_ascii_lowercase() || c == '_';
    match option.strip_prefix("requires(") {
        Some(inner) => inner.split(|c| !is_word(c)).filter(|word| !word.is_empty()).collect(),
        None => option.split(|c| !is_word(c)).take(1).collect(),
    }
}

/// A test for each option that the table in the attribute's documentation has.
fn attribute(manual: &str) -> Outcome<String> {
    let cells = manual.lines().filter_map(|line| line.strip_prefix("/// | ")?.split(" | ").next());
    let mut documented: BTreeSet<_> =
        cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).flat_map(words).collect();
    let uses: Vec<_> =
        OPTIONS.lines().filter(|option| documented.contains(words(option)[0])).collect();
    for option in &uses {
        documented.remove(words(option)[0]);
    }
    if let Some(word) = documented.first() {
        return Err(Failure::new(format!("the option {word} has no sample"))
            .hint("add one to xtask/src/releases/options.txt"));
    }
    let mut program = vec!["async fn prepare(_: fleetbox::Vm) {}".to_owned()];
    for (number, option) in uses.iter().enumerate() {
        let is_cluster = matches!(words(option)[0], "vms" | "compose");
        let machines = if is_cluster { "Cluster" } else { "Vm" };
        program.push(format!("\n#[fleetbox::test({option})]\nasync fn test_{number}(_machines: fleetbox::{machines}) {{}}"));
    }
    Ok(super::lines(program))
}

/// Today's build of the crates that the programs may use.
#[derive(Default)]
pub(super) struct Libraries {
    /// The `rmeta` file of each crate, by its name.
    metadata: BTreeMap<String, PathBuf>,
    /// cargo builds each of their dependencies in a directory of its own.
    search_dirs: BTreeSet<PathBuf>,
}

/// Builds the workspace.
pub(super) fn libraries(root: &Path) -> Outcome<Libraries> {
    let arguments = [
        "build",
        "--locked",
        "--workspace",
        "--all-features",
        "--all-targets",
        "--message-format=json",
    ];
    let said = run(cargo(root).args(arguments))?.stdout;
    let mut libraries = Libraries::default();
    for message in serde_json::Deserializer::from_slice(&said).into_iter::<Value>().flatten() {
        let name = message["target"]["name"].as_str().unwrap_or_default();
        let files = message["filenames"].as_array().into_iter().flatten();
        for file in files.filter_map(Value::as_str).map(Path::new) {
            // A library has metadata, and a macro is a shared object. A program or a test has neither file.
            let extension = file.extension().unwrap_or_default();
            if extension == "rmeta" || extension == "so" {
                libraries.search_dirs.insert(file.with_file_name(""));
            }
            if extension == "rmeta" && LIBRARIES.contains(&name) {
                libraries.metadata.insert(name.to_owned(), file.to_owned());
            }
        }
    }
    Ok(libraries)
}

/// Returns the compiler's errors for the programs in `dir`.
pub(super) fn find_problems(dir: &Path, libraries: &Libraries) -> Outcome<Vec<String>> {
    let out = tempfile::tempdir().map_err(Failure::context("cannot make a directory"))?;
    let is_root = |file: &PathBuf| {
        file.ends_with("main.rs") || file.parent().is_some_and(|dir| dir.ends_with("tests"))
    };
    let mut broken = Vec::new();
    for program in files(dir)?.into_iter().filter(is_root).map(|file| dir.join(file)) {
        let mut rustc = rustc(&program, libraries, "rmeta");
        if let Err(errors) = run(rustc.arg("--emit=metadata").arg("--out-dir").arg(out.path())) {
            broken.push(format!("{} does not compile: {errors}", program.display()));
        }
    }
    Ok(broken)
}

/// Compiles a program as a test. `extension` selects the libraries' files: `rmeta` to check it, or `rlib` to link it.
pub(super) fn rustc(program: &Path, libraries: &Libraries, extension: &str) -> Command {
    let mut rustc = command("rustc");
    rustc.args(["--test", "--edition=2024", "--cap-lints=allow", "--crate-name=program"]);
    for (name, file) in &libraries.metadata {
        rustc.arg(format!("--extern={name}={}", file.with_extension(extension).display()));
    }
    for dir in &libraries.search_dirs {
        rustc.arg("-L").arg(dir);
    }
    rustc.env("CARGO_MANIFEST_DIR", program.with_file_name(""));
    rustc.env("CARGO_BIN_EXE_tallyd", "tallyd");
    for name in ["CARGO_PKG_NAME", "CARGO_CRATE_NAME", "CARGO_TARGET_TMPDIR"] {
        rustc.env(name, "program");
    }
    rustc.arg(program);
    rustc
}
