//! Records a release's Rust programs, and compiles them against today's library.
//!
//! The programs are the release's examples, the recipes of its book, two fault tests, and a generated use of each
//! option of `#[fleetbox::test]`. They must never change, so they belong to no cargo package, where lints and rustfmt
//! would reach them. rustc is called directly instead.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::write_lines;
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

pub(super) const DIR: &str = "programs";
/// Example uses of the attribute's options, one on each line, such as `cpus = 1`.
const OPTION_EXAMPLES: &str = include_str!("options.txt");
/// No example uses `FaultTest` from Rust, so this program does.
const FAULT_PROGRAM: &str = include_str!("fault_program.txt");
/// A fault test with a client and a step, which runs on the fake backend.
const STEP_PROGRAM: &str = include_str!("step_program.txt");
/// The crates that the programs may use.
const ALLOWED_CRATES: [&str; 5] = ["fleetbox", "rstest", "serde_json", "test_case", "tokio"];

/// Copies the programs from a release's source tree to `out`.
pub(super) fn record(source: &Path, out: &Path) -> Outcome<()> {
    let guide = source.join("crates/fleetbox/tests/guide");
    for file in fs::list_files(&guide)? {
        fs::write(&out.join("guide").join(&file), fs::read_text(&guide.join(&file))?)?;
    }
    record_examples(&source.join("examples"), out)?;
    fs::write(&out.join("fault-test/main.rs"), FAULT_PROGRAM)?;
    fs::write(&out.join("fault-steps/main.rs"), STEP_PROGRAM)?;

    let macro_source = fs::read_text(&source.join("crates/fleetbox-macros/src/lib.rs"))?;
    write_lines(&out.join("attribute/main.rs"), attribute_program(&macro_source)?)
}

/// Copies the Rust files that use fleetbox, and the files that they need for `include_str!`.
fn record_examples(examples: &Path, out: &Path) -> Outcome<()> {
    for file in fs::list_files(examples)? {
        if !fs::has_extension(&file, "rs") {
            continue;
        }
        let text = fs::read_text(&examples.join(&file))?;
        if !text.contains("fleetbox::") {
            continue;
        }
        fs::write(&out.join(&file), &text)?;

        for after_quote in text.split("include_str!(\"").skip(1) {
            let name = after_quote.split('"').next().unwrap_or(after_quote);
            let included = file.with_file_name(name);
            fs::write(&out.join(&included), fs::read_text(&examples.join(&included))?)?;
        }
    }
    Ok(())
}

/// Generates a test for each example of an option that the release documents. Fails if such an option has no example.
fn attribute_program(macro_source: &str) -> Outcome<Vec<String>> {
    let documented = documented_options(macro_source);
    let mut without_example = documented.clone();
    let mut examples = Vec::new();
    for example in OPTION_EXAMPLES.lines() {
        let name = option_names(example)[0];
        if documented.contains(name) {
            without_example.remove(name);
            examples.push(example);
        }
    }
    if let Some(name) = without_example.first() {
        return Err(Failure::new(format!("the option {name} has no sample"))
            .hint("add one to xtask/src/releases/options.txt"));
    }

    // The examples of `setup` refer to this function.
    let mut program = vec!["async fn prepare(_: fleetbox::Vm) {}".to_owned()];
    for (number, example) in examples.iter().enumerate() {
        let starts_cluster = matches!(option_names(example)[0], "vms" | "compose");
        let argument_type = if starts_cluster { "Cluster" } else { "Vm" };
        program.push(format!(
            "\n#[fleetbox::test({example})]\nasync fn test_{number}(_machines: fleetbox::{argument_type}) {{}}"
        ));
    }
    Ok(program)
}

/// Reads the names of the attribute's options from the first column of the table in its doc comment.
fn documented_options(macro_source: &str) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for line in macro_source.lines() {
        let Some(row) = line.strip_prefix("/// | ") else { continue };
        let first_cell = row.split(" | ").next().unwrap_or(row);
        // Every second piece is between backticks.
        for option in first_cell.split('`').skip(1).step_by(2) {
            names.extend(option_names(option));
        }
    }
    names
}

/// Returns `cpus` for `cpus = 1`. For `requires(a, b)` it returns `a` and `b`, so that each requirement needs its own
/// example.
fn option_names(option: &str) -> Vec<&str> {
    let is_separator = |c: char| !c.is_ascii_lowercase() && c != '_';
    match option.strip_prefix("requires(") {
        Some(list) => list.split(is_separator).filter(|name| !name.is_empty()).collect(),
        None => option.split(is_separator).take(1).collect(),
    }
}

/// Returns the compiler's errors for each program in `dir` that no longer compiles.
pub(super) fn find_problems(dir: &Path, libraries: &Libraries) -> Outcome<Vec<String>> {
    let out = fs::temp_dir()?;
    let mut problems = Vec::new();
    for file in fs::list_files(dir)? {
        if !is_crate_root(&file) {
            continue;
        }
        let program = dir.join(file);
        let mut rustc = libraries.rustc(&program, "rmeta");
        rustc.arg("--emit=metadata").arg("--out-dir").arg(out.path());
        if let Err(errors) = process::run(&mut rustc) {
            problems.push(format!("{} does not compile: {errors}", program.display()));
        }
    }
    Ok(problems)
}

/// As in cargo's layout, a crate begins at a `main.rs` or at a file directly in `tests/`. All other files are its
/// modules.
fn is_crate_root(file: &Path) -> bool {
    file.ends_with("main.rs") || file.parent().is_some_and(|dir| dir.ends_with("tests"))
}

/// Today's build of the crates that the programs may use.
#[derive(Default)]
pub(super) struct Libraries {
    /// The `rmeta` file of each of the [`ALLOWED_CRATES`], by its name.
    metadata: BTreeMap<String, PathBuf>,
    /// Where rustc finds their dependencies. cargo builds each in a directory of its own.
    search_dirs: BTreeSet<PathBuf>,
}

impl Libraries {
    /// Builds the workspace, and collects the paths of the libraries from cargo's JSON messages.
    pub(super) fn build(root: &Path) -> Outcome<Self> {
        let mut cargo = process::cargo(root);
        cargo.args(["build", "--locked", "--workspace", "--all-features", "--all-targets"]);
        let output = process::run(cargo.arg("--message-format=json"))?;

        let mut libraries = Self::default();
        let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        for message in messages.flatten() {
            let crate_name = message["target"]["name"].as_str().unwrap_or_default();
            let Some(files) = message["filenames"].as_array() else { continue };
            for file in files.iter().filter_map(Value::as_str) {
                libraries.add_file(crate_name, Path::new(file));
            }
        }
        Ok(libraries)
    }

    fn add_file(&mut self, crate_name: &str, file: &Path) {
        // A library has an `rmeta` file, and a procedural macro is a shared object. Programs and tests have neither.
        let is_metadata = fs::has_extension(file, "rmeta");
        if is_metadata || fs::has_extension(file, "so") {
            self.search_dirs.insert(file.with_file_name(""));
        }
        if is_metadata && ALLOWED_CRATES.contains(&crate_name) {
            self.metadata.insert(crate_name.to_owned(), file.to_owned());
        }
    }

    /// Creates a command that compiles a program as a test binary. `library_extension` is `rmeta` to only check the
    /// program, or `rlib` to link it.
    pub(super) fn rustc(&self, program: &Path, library_extension: &str) -> Command {
        let mut rustc = process::command("rustc");
        rustc.args(["--test", "--edition=2024", "--cap-lints=allow", "--crate-name=program"]);
        for (name, file) in &self.metadata {
            let library = file.with_extension(library_extension);
            rustc.arg(format!("--extern={name}={}", library.display()));
        }
        for dir in &self.search_dirs {
            rustc.arg("-L").arg(dir);
        }

        // The programs and fleetbox's macro read these variables, which cargo would set.
        rustc.env("CARGO_MANIFEST_DIR", program.with_file_name(""));
        rustc.env("CARGO_BIN_EXE_tallyd", "tallyd");
        for name in ["CARGO_PKG_NAME", "CARGO_CRATE_NAME", "CARGO_TARGET_TMPDIR"] {
            rustc.env(name, "program");
        }
        rustc.arg(program);
        rustc
    }
}
