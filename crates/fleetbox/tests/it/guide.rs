//! Compares the Rust examples in `docs/src/` with the files in `tests/guide/`, which are compiled, and run if this host
//! can run them. Also checks the book's CI configurations.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use fleetbox::testing::Requirement;
use fleetbox::{Backend, Capability};

/// The code of each file, without its `//!` lines.
fn recipes() -> BTreeSet<String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/guide");
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files
        .filter(|path| !path.ends_with("main.rs"))
        .map(|path| {
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split_once("\n\n").expect("a blank line after the `//!` lines").1;
            code.trim().to_owned()
        })
        .collect()
}

fn book() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/src")
}

/// The file names of the book's pages, without `SUMMARY.md`.
fn pages() -> BTreeSet<String> {
    let files = std::fs::read_dir(book()).unwrap();
    files
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name != "SUMMARY.md" && Path::new(name).extension() == Some("md".as_ref()))
        .collect()
}

#[test]
fn the_guide_shows_these_very_recipes() {
    let mut shown = BTreeSet::new();
    for page in pages() {
        let text = std::fs::read_to_string(book().join(page)).unwrap();
        let blocks = text.split("```rust\n").skip(1);
        shown.extend(blocks.map(|rest| rest.split("```").next().unwrap().trim().to_owned()));
    }
    assert_eq!(shown, recipes());
}

/// The code blocks of that kind on the page about tests.
fn configurations(kind: &str) -> Vec<String> {
    let text = std::fs::read_to_string(book().join("tests.md")).unwrap();
    let begin = format!("```{kind}\n");
    let blocks = text.split(&begin).skip(1);
    blocks.map(|rest| rest.split("```").next().unwrap().to_owned()).collect()
}

/// The words after each `key` in the text, up to the end of the list.
fn words_after<'a>(text: &'a str, key: &str) -> Vec<&'a str> {
    let lists = text.split(key).skip(1);
    let ends = [' ', '\n', '"', '}', ']'];
    let lists = lists.map(|rest| rest.trim_start_matches([' ', '"', '[']));
    lists.flat_map(|list| list.split(ends).next().unwrap().split(',')).collect()
}

#[test]
fn the_configurations_for_ci_name_what_there_is() {
    let services = configurations("yaml");
    assert_eq!(services.len(), 2);
    let variables = std::fs::read_to_string(book().join("environment.md")).unwrap();
    let packages = include_str!("../../../../scripts/prepare.sh");
    let paths = include_str!("../../src/store/paths.rs");
    for text in &services {
        let required = words_after(text, "FLEETBOX_REQUIRE:");
        assert!(required.contains(&"qemu"), "a host without machines would pass: {text}");
        for word in required {
            let is_known = word.parse::<Backend>().is_ok()
                || word.parse::<Requirement>().is_ok()
                || word.parse::<Capability>().is_ok();
            assert!(is_known, "{word}");
        }
        for name in text.split(|c: char| !c.is_ascii_uppercase() && c != '_') {
            let is_ours = name.starts_with("FLEETBOX_");
            assert!(!is_ours || variables.contains(&format!("| `{name}` |")), "{name}");
        }
        let installed = text.split("--no-install-recommends ").nth(1).unwrap();
        for package in installed.lines().next().unwrap().split(' ') {
            assert!(packages.contains(&format!(":{package}")), "{package}");
        }
        for cached in ["cache", "keys", "snapshots"] {
            assert!(text.contains(&format!(".fleetbox/{cached}")), "{cached}");
            assert!(paths.contains(&format!(" = \"{cached}")), "{cached}");
        }
        // Where the tests of `testing` find their bundles.
        assert!(text.contains("target/fleetbox") && text.contains("cargo test"));
    }
    let nextest = configurations("toml").concat();
    let group = nextest.split("[test-groups]\n").nth(1).unwrap().split(' ').next().unwrap();
    assert!(nextest.contains(&format!("test-group = \"{group}\"")), "{nextest}");
}

#[test]
fn the_book_shows_the_examples_for_other_languages() {
    for (page, file) in [
        ("any-language.md", "install.sh"),
        ("any-language.md", "test.sh"),
        ("any-language.md", "site_test.go"),
        ("pytest.md", "tests/test_site.py"),
        ("ansible.md", "tests/test_role.py"),
    ] {
        let code =
            std::fs::read_to_string(book().join("../../examples/any-language").join(file)).unwrap();
        assert!(std::fs::read_to_string(book().join(page)).unwrap().contains(&code), "{file}");
    }
}

#[test]
fn the_summary_lists_every_page() {
    let summary = std::fs::read_to_string(book().join("SUMMARY.md")).unwrap();
    let listed: BTreeSet<String> = summary
        .split("](")
        .skip(1)
        .map(|rest| rest.split(')').next().unwrap().to_owned())
        .collect();
    assert_eq!(listed, pages());
}
