//! Lists the report headings in a kernel source tree that the health check does not know by their wording.
//!
//! A heading is a logged message that has one of the usual words, or the first message of a function that prints a trace.

use std::path::{Path, PathBuf};

use fleetbox::__private::is_known_heading;

use crate::failure::{Failure, Outcome};

/// The kernel's checkers are here. Drivers report through them.
const DIRECTORIES: [&str; 9] = [
    "arch/arm64/kernel",
    "arch/arm64/mm",
    "arch/x86/kernel",
    "arch/x86/mm",
    "block",
    "kernel",
    "lib",
    "mm",
    "net/core",
];
const CALLS: [&str; 6] = ["printk", "pr_emerg", "pr_alert", "pr_crit", "pr_err", "pr_warn"];
const CRITICAL: [&str; 3] = ["emerg", "alert", "crit"];
const WORDS: [&str; 10] =
    ["huh, ", "BUG: ", "BUG at", "BUG %", "WARNING:", "Oops", "INFO:", "SAN: ", "orrupt", "LOCKUP"];
/// Each `WARNING` and `BUG` of these must be known, so that it also fails a test that is not strict.
const CHECKERS: [&str; 7] = [
    "kernel/locking/",
    "kernel/kcsan/",
    "mm/kasan/",
    "mm/kfence/",
    "mm/kmsan/",
    "mm/page_",
    "mm/sl",
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// An unpacked kernel source tree
    tree: PathBuf,
}

struct Heading {
    format: String,
    /// How the health check notices it without knowing it.
    sign: &'static str,
}

#[expect(clippy::print_stdout, reason = "the list is the task's result")]
pub(crate) fn run(args: &Args) -> Outcome<bool> {
    let mut files = Vec::new();
    for directory in DIRECTORIES.map(|name| args.tree.join(name)) {
        list(&directory, &mut files)
            .map_err(Failure::context(format!("cannot read {}", directory.display())))?;
    }
    files.sort();
    let mut known = 0;
    let mut required = 0;
    for path in files {
        let name = path.strip_prefix(&args.tree).unwrap_or(&path).display().to_string();
        let text = std::fs::read(&path).map_err(Failure::context(format!("cannot read {name}")))?;
        for Heading { format, sign } in
            String::from_utf8_lossy(&text).split("\n}\n").flat_map(headings)
        {
            // Most signs need none of the values. SLUB's needs the taint.
            if is_known_heading(&format.replace("BUG %s (%s)", "BUG cache (Not tainted)")) {
                known += 1;
                continue;
            }
            let is_required = CHECKERS.iter().any(|prefix| name.starts_with(prefix))
                && (format.starts_with("WARNING") || format.starts_with("BUG"));
            required += usize::from(is_required);
            println!("{:9}{name}: {format}", if is_required { "REQUIRED" } else { sign });
        }
    }
    println!("{known} other headings are known; {required} that must be known are missing");
    Ok(known > 0 && required == 0)
}

fn list(directory: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in directory.read_dir()? {
        let entry = entry?;
        let path = entry.path();
        if ["test", "torture"].iter().any(|word| entry.file_name().to_string_lossy().contains(word))
        {
            continue;
        }
        if entry.file_type()?.is_dir() {
            list(&path, files)?;
        } else if path.extension().is_some_and(|it| it == "c" || it == "h") {
            files.push(path);
        }
    }
    Ok(())
}

fn headings(function: &str) -> Vec<Heading> {
    let has_trace = function.contains("dump_stack(");
    let messages = function.split(";\n").filter_map(|statement| {
        let start = CALLS.iter().filter_map(|call| statement.find(call)).min()?;
        let (call, rest) = statement[start..].split_once('"')?;
        let format = rest.split('"').next()?.replace("\\n", "");
        format.contains(char::is_alphabetic).then(|| (call.to_lowercase(), format))
    });
    let mut found = Vec::new();
    for (index, (call, format)) in messages.enumerate() {
        if index == 0 && has_trace || WORDS.iter().any(|word| format.contains(word)) {
            let sign = if has_trace {
                "trace"
            } else if CRITICAL.iter().any(|level| call.contains(level)) {
                "level"
            } else if format.starts_with("WARNING: ") {
                // Unless the file's `pr_fmt` puts something before it.
                "prefix"
            } else {
                "missed"
            };
            found.push(Heading { format, sign });
        }
    }
    found
}
