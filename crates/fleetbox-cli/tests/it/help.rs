//! Compares all help texts and usage errors with snapshot files. `SNAPSHOTS=overwrite` rewrites the files.

use std::collections::BTreeSet;
use std::path::PathBuf;

use snapbox::{Assert, Data};

use crate::home::Home;
use crate::process::Ran;

fn compare(text: String, file: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/help").join(file);
    let kept = Data::read_from(&path, None);
    // By default snapbox turns each `\` into `/`, and the files would not have what a user sees.
    Assert::new().normalize_paths(false).action_env("SNAPSHOTS").eq(text, kept);
}

/// Runs the command with a terminal width above the maximum width of help, so that the test's terminal has no
/// influence. The first words may set variables, as in a shell.
fn run(home: &Home, words: &[&str]) -> Ran {
    let settings = words.iter().map_while(|word| word.split_once('=')).collect::<Vec<_>>();
    let mut command = home.command(&words[settings.len()..]);
    command.envs(settings).env("COLUMNS", "200").output().unwrap().into()
}

/// The commands that a help text lists.
fn listed(help: &str) -> Vec<String> {
    let lists = help.split("\n\n").filter(|part| part.to_lowercase().contains("commands:\n"));
    let lines = lists.flat_map(str::lines);
    let names = lines.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    let names = names.filter_map(|line| line.split_whitespace().next());
    names.filter(|name| *name != "help").map(str::to_owned).collect()
}

#[test]
fn the_help_of_every_command_is_kept() {
    let home = Home::new();
    let mut files = BTreeSet::from(["wrong-calls.txt".to_owned()]);
    let mut paths: Vec<Vec<String>> = vec![Vec::new()];
    while let Some(path) = paths.pop() {
        let words: Vec<&str> = path.iter().map(String::as_str).chain(["--help"]).collect();
        let help = run(&home, &words).ok();
        assert!(help.contains("\nExamples:\n  "), "{path:?} has no example");
        assert!(help.lines().all(|line| line.chars().count() <= 100), "{path:?} is too wide");
        let words: Vec<&str> = path.iter().map(String::as_str).chain(["-h"]).collect();
        let short = run(&home, &words).ok();
        assert!(short.lines().count() <= 40, "shorten {path:?} in args/short_help.rs:\n{short}");
        for name in listed(&help) {
            paths.push(path.iter().cloned().chain([name]).collect());
        }
        let name: Vec<&str> =
            ["fleetbox"].into_iter().chain(path.iter().map(String::as_str)).collect();
        let file = format!("{}.txt", name.join("-"));
        compare(help, &file);
        files.insert(file);
    }
    assert!(files.len() > 40, "{files:?}");
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/help");
    let kept = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    let kept: BTreeSet<String> = kept.map(|name| name.into_string().unwrap()).collect();
    assert_eq!(kept, files, "snapshots of commands that no longer exist");
}

#[test]
fn short_help_lists_common_options_and_points_to_the_rest() {
    let home = Home::new();
    for (command, common, rare) in [
        ("fleetbox", "  doctor ", "  ssh-config "),
        ("fleetbox up", "--image <", "--numa-nodes <"),
        ("fleetbox run", "--env <", "--numa-nodes <"),
        ("fleetbox runner", "--collect <", "--numa-nodes <"),
        ("fleetbox crash test", "--setup <", "--subsets <"),
        ("fleetbox image build", "--include <", "--mirror <"),
    ] {
        let help = |flag: &str| {
            let words: Vec<&str> = command.split(' ').skip(1).chain([flag]).collect();
            run(&home, &words).ok()
        };
        let short = help("-h");
        assert!(short.contains(common) && !short.contains(rare), "{short}");
        assert!(short.contains("\nExamples:\n  "), "{short}");
        assert!(short.contains(&format!("`{command} --help`")), "{short}");

        let full = help("--help");
        assert!(full.contains(common) && full.contains(rare), "{full}");
        // clap's long layout would put each description on the next line.
        assert!(full.contains("-h, --help  "), "{full}");
    }
    assert_eq!(run(&home, &["start", "web", "-h"]).ok(), run(&home, &["up", "-h"]).ok());
}

const WRONG_CALLS: &[&[&str]] = &[
    &["frobnicate"],
    &["lss"],
    &["pause", "web"],
    &["disk", "attach"],
    &["up", "web", "--nic-slots", "999"],
    &["restart"],
    &["up", "web", "--yellow", "x"],
    &["up", "web", "--memry", "2G"],
    &["up", "web", "-x"],
    &["up", "web", "--cpus", "many"],
    &["up", "web", "--cpus", "0"],
    &["up", "web", "--cpus", "1000"],
    &["up", "web", "--memory", "1"],
    &["up", "web", "--memory", "2Q"],
    &["up", "web", "--memory", ""],
    &["up", "web", "--memory"],
    &["up", "web", "--disk", "1.5"],
    &["up", "web", "--disk", "99999999999G"],
    &["up", "web", "--timeout", "0"],
    &["up", "web", "--timeout", "soon"],
    &["up", "web", "-n", "241"],
    &["up", "web", "--backend", "vmware"],
    &["up", "web", "--arch", "riscv"],
    &["up", "web", "--fixture", "nothing"],
    &["up", "web", "--host-port", "0"],
    &["up", "web", "--warm", "--from", "before"],
    &["up", "web", "--image", "a", "--image", "b"],
    &["up", "Web"],
    &["FLEETBOX_MEMORY_MIB=much", "up", "web"],
    &["down"],
    &["down", "web", "--grace", "1y2"],
    &["down", "nobody"],
    &["restart", "nobody"],
    &["inspect", "nobody"],
    &["ls", "nobody"],
    &["logs", "nobody"],
    &["rm"],
    &["rm", "nobody"],
    &["ssh"],
    &["ssh", "nobody"],
    &["exec", "web"],
    &["exec", "nobody", "true"],
    &["exec", "web", "--enviroment", "A=b", "true"],
    &["exec", "-e", "A", "web", "true"],
    &["exec", "-e", "1=2", "web", "true"],
    &["exec", "-w", "tmp", "web", "true"],
    &["cp", "one"],
    &["cp", "one", "two"],
    &["cp", "a:one", "b:two"],
    &["cp", "one", "nobody:"],
    &["cp", "", "nobody:"],
    &["cp", "nobody:x", ".", "--max-bytes", "4Q"],
    &["port", "web", "70000"],
    &["port", "web", "80", "--listen", "here"],
    &["port", "nobody", "80"],
    &["ls", "-q", "-o", "json"],
    &["ls", "-o", "yaml"],
    &["net", "link", "a", "--latency", "-5ms"],
    &["net", "link", "a", "--loss", "200%"],
    &["net", "link", "a", "--bandwidth", "10"],
    &["net", "egress", "a", "only"],
    &["net", "egress", "a", "deny", "b"],
    &["net", "heal", "nobody"],
    &["fault", "clock", "a", "--by", "far"],
    &["fault", "disk", "a"],
    &["fault", "memory", "a", "--take", "x"],
    &["fault", "plan", "a", "--kinds", "flood"],
    &["fault", "replay", "node", "/nope"],
    &["image", "pull"],
    &["image", "pull", "nothing"],
    &["FLEETBOX_MIRROR=ftp://mirror", "image", "pull", "debian-12"],
    &["image", "rm", "nothing"],
    &["image", "build"],
    &["image", "build", "-f", "/nope"],
    &["image", "build", "debian-12", "--include", "nginx"],
    &["snapshot", "save", "web"],
    &["snapshot", "rm", "nothing"],
    &["completion", "csh"],
    &["version", "more"],
];

#[test]
fn what_is_said_of_wrong_calls_is_kept() {
    let home = Home::new();
    let mut text = String::new();
    for words in WRONG_CALLS {
        let ran = run(&home, words);
        assert!(ran.code != 0 && ran.stdout.is_empty(), "{words:?}: {ran:?}");
        assert!(
            ran.stderr.starts_with("error: ") && ran.stderr.contains("\nhint: "),
            "{words:?}: {ran:?}"
        );
        let line: Vec<String> = words
            .iter()
            .map(|word| if word.is_empty() { "''".to_owned() } else { (*word).to_owned() })
            .collect();
        let at = line.iter().take_while(|word| word.contains('=')).count();
        let (settings, words) = line.split_at(at);
        let call = [settings, &["fleetbox".to_owned()], words].concat().join(" ");
        let said = ran.stderr;
        let code = ran.code;
        text += &["$ ", &call, "\n", &said, "? ", &code.to_string(), "\n\n"].concat();
    }
    compare(text, "wrong-calls.txt");
    home.assert_untouched();
}
