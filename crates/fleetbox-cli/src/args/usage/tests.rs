//! Tests the messages about invalid command lines. Random values for every option must not make a parser panic, and
//! each message must quote the value.

use clap::{FromArgMatches, Parser};

use super::*;

/// Every place where a value is parsed: the words before and after the value.
const PLACES: &[(&[&str], &[&str])] = &[
    (&["up", "web", "--timeout"], &[]),
    (&["up", "web", "--memory"], &[]),
    (&["up", "web", "--disk"], &[]),
    (&["up", "web", "--cpus"], &[]),
    (&["up", "web", "--arch"], &[]),
    (&["up", "web", "--backend"], &[]),
    (&["up", "web", "--fixture"], &[]),
    (&["up", "web", "--host-port"], &[]),
    (&["up", "web", "--count"], &[]),
    (&["up", "web", "--output"], &[]),
    (&["up", "web", "--nic"], &[]),
    (&["up", "web", "--egress"], &[]),
    (&["up", "web", "--mtu"], &[]),
    (&["up", "web", "--mount"], &[]),
    (&["up", "web", "--file"], &[]),
    (&["up", "web", "--rtc-base"], &[]),
    (&["up", "web", "--cpu-topology"], &[]),
    (&["up", "web", "--numa-nodes"], &[]),
    (&["up", "web", "--firmware"], &[]),
    (&["up", "web", "--needs"], &[]),
    (&["up", "web", "--disk-slots"], &[]),
    (&["up", "web", "--nic-slots"], &[]),
    (&["up", "web", "--at-once"], &[]),
    (&["disk", "grow", "web", "root"], &[]),
    (&["net", "attach", "web"], &[]),
    (&["down", "web", "--grace"], &[]),
    (&["exec", "--env"], &["web", "true"]),
    (&["run", "-e"], &["true"]),
    (&["exec", "--workdir"], &["web", "true"]),
    (&["cp", "--max-bytes"], &["web:", "here"]),
    (&["cp", "--max-entries"], &["web:", "here"]),
    (&["cp", "--timeout"], &["web:", "here"]),
    (&["cp"], &["here"]),
    (&["cp", "web:"], &[]),
    (&["logs", "web", "--tail"], &[]),
    (&["port", "web"], &[]),
    (&["port", "web", "7", "--listen"], &[]),
    (&["net", "link", "a", "--latency"], &[]),
    (&["net", "link", "a", "--loss"], &[]),
    (&["net", "link", "a", "--bandwidth"], &[]),
    (&["net", "link", "a", "--seed"], &[]),
    (&["fault", "clock", "a", "--by"], &[]),
    (&["fault", "memory", "a", "--take"], &[]),
    (&["fault", "disk", "a", "--leave"], &[]),
    (&["fault", "disk", "a", "--kib-per-s"], &[]),
    (&["fault", "disk", "a", "--iops"], &[]),
    (&["fault", "plan", "a", "--over"], &[]),
    (&["fault", "plan", "a", "--kinds"], &[]),
    (&["completion"], &[]),
];

/// Random values consist of these pieces, so that many are nearly valid.
const PIECES: &[&str] = &[
    "0",
    "1",
    "9",
    "30",
    "4294967295",
    "4294967296",
    "18446744073709551615",
    "99999999999999999999",
    "s",
    "m",
    "h",
    "ms",
    "d",
    "years",
    "K",
    "M",
    "G",
    "T",
    "E",
    "iB",
    "B",
    "kbit",
    "mbit",
    "%",
    ".",
    "-",
    "+",
    "e",
    "=",
    ":",
    "/",
    ",",
    " ",
    "_",
    "A",
    "web",
    "é",
    "\u{1b}[2J",
    "\n",
    "\t",
    "\u{202e}",
    "𝟙",
    "modes",
];

/// An xorshift generator with a fixed seed, so that every run uses the same words.
struct Dice(u64);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % end as u64).unwrap()
    }

    fn word(&mut self) -> String {
        (0..self.below(6)).map(|_| PIECES[self.below(PIECES.len())]).collect()
    }
}

#[test]
fn no_word_makes_a_parser_panic_and_errors_name_it() {
    let mut dice = Dice(0x9e37_79b9_7f4a_7c15);
    let mut good = 0;
    let mut bad = 0;
    // Building the parser takes much longer than using it.
    let mut parser = Args::command();
    for _ in 0..30 {
        for (before, after) in PLACES {
            let word = dice.word();
            let words: Vec<OsString> = std::iter::once(&"fleetbox")
                .chain(before.iter())
                .copied()
                .chain([word.as_str()])
                .chain(after.iter().copied())
                .map(OsString::from)
                .collect();
            let matches = parser.try_get_matches_from_mut(&words);
            let Err(error) = matches.and_then(|matches| Args::from_arg_matches(&matches)) else {
                good += 1;
                continue;
            };
            bad += 1;
            let wrong = explain(&error, &words);
            let text = format!("{} {}", wrong.message, wrong.hint);
            assert!(!text.chars().any(char::is_control), "{words:?}: {text:?}");
            assert!(!wrong.message.is_empty() && !wrong.hint.is_empty(), "{words:?}: {wrong:?}");
            // clap reads a word that begins with - as an option, and reports its first letters or a missing argument.
            if !word.starts_with('-') {
                // In a list only one word may be invalid.
                let named = word.split(',').any(|part| names(&wrong.message, part));
                assert!(named || names(&wrong.message, &word), "{words:?}: {wrong:?}");
            }
        }
    }
    assert!(good > 50 && bad > 500, "{good} good and {bad} bad words are no test");
}

fn names(message: &str, word: &str) -> bool {
    let shown = one_line(word);
    let quoted = format!("{word:?}");
    message.contains(&shown)
        || message.contains(&one_line(&quoted))
        || word.is_empty() && message.contains("\"\"")
}

#[test]
fn messages_name_the_option_as_it_is_typed() {
    for (words, message, hint) in [
        (
            "up web --memory 1",
            "--memory 1 is too small: it must be at least 128M",
            "`fleetbox up --help` lists its options",
        ),
        (
            "--host ssh://lab up web --memory 1",
            "--memory 1 is too small: it must be at least 128M",
            "`fleetbox up --help` lists its options",
        ),
        (
            "exec -w tmp web true",
            "-w tmp is not an absolute path",
            "use a path that starts with /, such as /tmp",
        ),
        (
            "up web -n 0",
            "-n 0 is not a number from 1 to 240",
            "`fleetbox up --help` lists its options",
        ),
        (
            "up web --count=0",
            "--count 0 is not a number from 1 to 240",
            "`fleetbox up --help` lists its options",
        ),
        (
            "fault memory a --take-mib x",
            "--take-mib x is not a size",
            "use a size such as 512M, 2G or 1.5G",
        ),
        (
            "up web --timeout x",
            "--timeout x is not a duration",
            "use a duration such as 30s, 5m or 1m30s (default unit: seconds)",
        ),
        ("up web --yellow", "unknown option --yellow", "`fleetbox up --help` lists its options"),
        ("up web --memry 1", "unknown option --memry", "did you mean --memory?"),
        ("frobnicate", "unknown command \"frobnicate\"", "`fleetbox --help` lists the commands"),
        ("down", "NAME is missing", "usage: fleetbox down <NAME>..."),
        ("ls -o yaml", "-o cannot be yaml", "use text or json"),
        ("up web --memory", "--memory requires a value", "`fleetbox up --help` lists its options"),
        (
            "ls -q -o json",
            "--quiet cannot be used together with --output",
            "`fleetbox ls --help` lists its options",
        ),
        (
            "net link a --loss 200%",
            "--loss 200% is not a percentage or fraction",
            "use a value from 0% to 100%, such as 10% or 0.1",
        ),
        (
            "port web 70000",
            "PORT \"70000\" is not a port from 1 to 65535",
            "`fleetbox port --help` lists its options",
        ),
    ] {
        let words: Vec<OsString> =
            std::iter::once("fleetbox").chain(words.split(' ')).map(OsString::from).collect();
        let error = Args::try_parse_from(&words).unwrap_err();
        let expected = UsageError { message: message.to_owned(), hint: hint.to_owned() };
        assert_eq!(explain(&error, &words), expected);
    }
}
