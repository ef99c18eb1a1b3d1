//! `cargo xtask kernel-reports`: finds the kernel error reports that fleetbox's health check does not recognize.
//!
//! The health check searches a guest's logs for the first lines of such reports, their *headings*, such as
//! `BUG: KASAN: ...`. New kernels add and reword headings. So this task scans a kernel source tree for log messages
//! that look like headings, and lists the ones that the health check does not know. It uses text heuristics and does
//! not parse C.

use std::path::{Path, PathBuf};

use fleetbox::__private::is_known_heading;

use crate::failure::{Failure, Outcome};
use crate::fs;

/// The directories with the kernel's own checks. Drivers are left out, because they report through this code.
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
const LOG_FUNCTIONS: [&str; 6] = ["printk", "pr_emerg", "pr_alert", "pr_crit", "pr_err", "pr_warn"];
const CRITICAL_LEVELS: [&str; 3] = ["emerg", "alert", "crit"];
/// A message that contains one of these looks like a heading. `SAN: ` and `orrupt` match several spellings.
const HEADING_WORDS: [&str; 10] =
    ["huh, ", "BUG: ", "BUG at", "BUG %", "WARNING:", "Oops", "INFO:", "SAN: ", "orrupt", "LOCKUP"];
/// Path prefixes of lockdep, the sanitizers and the allocators. The health check must know each of their `WARNING` and
/// `BUG` headings, because an unknown report only fails a strict test.
const REQUIRED_SOURCES: [&str; 7] = [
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

/// A call of one of the [`LOG_FUNCTIONS`].
struct LogCall {
    /// The lowercased text before the format string, which names the level: `pr_crit(` or `printk(kern_crit `.
    head: String,
    format: String,
}

struct Heading {
    format: String,
    /// What reveals the report to the health check even if it does not know the heading: `trace`, `level` or `prefix`.
    /// Otherwise `missed`.
    noticed_by: &'static str,
}

/// Prints the unknown headings. Returns false if a required one is among them, or if the scan found no known heading at
/// all.
#[expect(clippy::print_stdout, reason = "the list is the task's result")]
pub(crate) fn run(args: &Args) -> Outcome<bool> {
    let mut files = Vec::new();
    for directory in DIRECTORIES.map(|name| args.tree.join(name)) {
        collect_c_files(&directory, &mut files).map_err(Failure::io("read", &directory))?;
    }
    files.sort();

    let mut known_count = 0;
    let mut required_count = 0;
    for path in files {
        let file = path.strip_prefix(&args.tree).unwrap_or(&path).display().to_string();
        let source = fs::read_bytes(&path)?;
        let source = String::from_utf8_lossy(&source);

        // In the kernel's style, a function ends with a brace on a line of its own.
        let functions = source.split("\n}\n");
        for Heading { format, noticed_by } in functions.flat_map(find_headings) {
            if is_known(&format) {
                known_count += 1;
            } else if is_required(&file, &format) {
                required_count += 1;
                println!("REQUIRED {file}: {format}");
            } else {
                println!("{noticed_by:9}{file}: {format}");
            }
        }
    }
    println!(
        "{known_count} other headings are known; {required_count} that must be known are missing"
    );
    Ok(known_count > 0 && required_count == 0)
}

fn is_known(format: &str) -> bool {
    // The health check matches the fixed text of most headings, so the placeholders can stay. SLUB's heading is the
    // exception: it is recognized by the taint status that fills its second placeholder.
    is_known_heading(&format.replace("BUG %s (%s)", "BUG cache (Not tainted)"))
}

fn is_required(file: &str, format: &str) -> bool {
    REQUIRED_SOURCES.iter().any(|prefix| file.starts_with(prefix))
        && (format.starts_with("WARNING") || format.starts_with("BUG"))
}

/// Adds the sources and headers below `directory` to `files`, except for the kernel's self-tests.
fn collect_c_files(directory: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in directory.read_dir()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.contains("test") || name.contains("torture") {
            continue;
        }
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            collect_c_files(&path, files)?;
        } else if fs::has_extension(&path, "c") || fs::has_extension(&path, "h") {
            files.push(path);
        }
    }
    Ok(())
}

/// Finds the headings in the source of one C function. A message is a heading if it contains one of the
/// [`HEADING_WORDS`], or if it is the first message of a function that prints a stack trace.
fn find_headings(function: &str) -> Vec<Heading> {
    let prints_trace = function.contains("dump_stack(");
    let calls = function.split(";\n").filter_map(parse_log_call);

    let mut headings = Vec::new();
    for (index, LogCall { head, format }) in calls.enumerate() {
        let introduces_trace = index == 0 && prints_trace;
        if !introduces_trace && !HEADING_WORDS.iter().any(|word| format.contains(word)) {
            continue;
        }
        let noticed_by = if prints_trace {
            "trace"
        } else if CRITICAL_LEVELS.iter().any(|level| head.contains(level)) {
            "level"
        } else if format.starts_with("WARNING: ") {
            // This is wrong if the file's `pr_fmt` puts something before each message.
            "prefix"
        } else {
            "missed"
        };
        headings.push(Heading { format, noticed_by });
    }
    headings
}

/// Parses the first log call in a C statement. A message without letters, such as a separator line, is ignored.
fn parse_log_call(statement: &str) -> Option<LogCall> {
    let start = LOG_FUNCTIONS.iter().filter_map(|name| statement.find(name)).min()?;
    let (head, after_quote) = statement[start..].split_once('"')?;
    let format = after_quote.split('"').next()?.replace("\\n", "");
    if !format.contains(char::is_alphabetic) {
        return None;
    }
    Some(LogCall { head: head.to_lowercase(), format })
}
