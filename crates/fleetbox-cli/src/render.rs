//! Formats results for standard output: tables for people, and JSON for programs. It also formats command lines for
//! reports. The callers fetch the data; nothing here asks the library for it.

use std::io::{self, Write};
use std::time::{Duration, SystemTime};

use comfy_table::{Table, presets};
use fleetbox::{ImageInfo, ImageState, State, Unusable, VmInfo};
use serde::Serialize;

/// The state that listings show for a stored VM, image or snapshot that cannot be used.
pub(crate) const UNUSABLE: &str = "unusable";

/// Extra JSON fields, for scripts that were written for the earlier Go implementation of fleetbox.
#[derive(Debug, Serialize)]
pub(crate) struct GoFields {
    ip: String,
    memory_mb: u32,
    disk_mb: u64,
}

impl GoFields {
    pub(crate) fn new(info: &VmInfo) -> Self {
        let ip =
            if info.state == State::Stopped { String::new() } else { info.address.to_string() };
        Self { ip, memory_mb: info.memory_mib, disk_mb: u64::from(info.disk_gib) * 1024 }
    }
}

/// Prints `value` as JSON, indented, with a final newline.
pub(crate) fn json(value: &impl Serialize) -> io::Result<()> {
    let mut out = io::stdout().lock();
    serde_json::to_writer_pretty(&mut out, value)?;
    writeln!(out)
}

pub(crate) fn vms_table(vms: &[VmInfo], unusable: &[Unusable]) -> io::Result<()> {
    let mut lines = Vec::new();
    for vm in vms {
        lines.push(vec![
            vm.name.clone(),
            vm.state.to_string(),
            match vm.host_address {
                Some(host) => format!("{} ({host})", vm.address),
                None => vm.address.to_string(),
            },
            vm.cluster.clone(),
            vm.image.clone(),
            vm.cpus.to_string(),
            format!("{} MiB", vm.memory_mib),
            format!("{} GiB", vm.disk_gib),
            age(&vm.created_at),
            vm.host.clone().unwrap_or_default(),
        ]);
    }
    for vm in unusable {
        let cluster = vm.cluster.as_deref().unwrap_or("-");
        let host = vm.host().unwrap_or_default();
        let cells = [&vm.name, UNUSABLE, "-", cluster, "", "", "", "", "", &host];
        lines.push(cells.map(str::to_owned).into());
    }
    rows_with_hosts(
        &["NAME", "STATE", "ADDRESS", "CLUSTER", "IMAGE", "CPUS", "MEMORY", "DISK", "AGE"],
        lines,
    )
}

/// Prints a table whose rows end with an extra cell for their host, which is empty for the local host. The column only
/// gets a heading if some row is from a remote host. Otherwise it disappears when the lines are trimmed.
pub(crate) fn rows_with_hosts(
    header: &[&str],
    lines: impl IntoIterator<Item = Vec<String>>,
) -> io::Result<()> {
    let lines: Vec<_> = lines.into_iter().collect();
    let has_hosts = lines.iter().filter_map(|line| line.last()).any(|host| !host.is_empty());
    let mut header = header.to_vec();
    header.push(if has_hosts { "HOST" } else { "" });
    rows(&header, lines)
}

pub(crate) fn images_table(images: &[ImageInfo]) -> io::Result<()> {
    let mut table =
        new_table(&["IMAGE", "ARCH", "SNAPSHOT", "STATE", "AGE", "SIZE", "ON DISK", "END OF LIFE"]);
    for image in images {
        let state = match image.state {
            ImageState::Cached => "cached",
            ImageState::Built => "built here",
            ImageState::Imported => "imported",
            ImageState::Derived => "derived",
            ImageState::Available => "can be fetched",
            ImageState::Unusable => UNUSABLE,
            _ => "unknown",
        };
        table.add_row([
            image.reference.clone(),
            image.arch.to_string(),
            image.snapshot.clone(),
            state.to_owned(),
            image.created_at.as_deref().map_or_default(age),
            image.size_bytes.map_or_default(format_mib),
            if image.disk_bytes > 0 { format_mib(image.disk_bytes) } else { String::new() },
            image.end_of_life.clone().unwrap_or_default(),
        ]);
    }
    print_table(&table)
}

/// Formats how long ago an RFC 3339 time was, in the largest whole unit, such as `5m`.
pub(crate) fn age(timestamp: &str) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;

    let Ok(time) = humantime::parse_rfc3339(timestamp) else { return "-".to_owned() };
    let seconds = SystemTime::now().duration_since(time).unwrap_or(Duration::ZERO).as_secs();
    match seconds {
        0..MINUTE => format!("{seconds}s"),
        MINUTE..HOUR => format!("{}m", seconds / MINUTE),
        HOUR..DAY => format!("{}h", seconds / HOUR),
        _ => format!("{}d", seconds / DAY),
    }
}

fn format_mib(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

/// Prints a table.
pub(crate) fn rows(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> io::Result<()> {
    let mut table = new_table(header);
    for row in rows {
        table.add_row(row);
    }
    print_table(&table)
}

fn new_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.to_vec());
    table
}

fn print_table(table: &Table) -> io::Result<()> {
    let mut out = io::stdout().lock();
    for line in table.lines() {
        writeln!(out, "{}", line.trim())?;
    }
    Ok(())
}

/// Quotes a word for a shell, unless it needs no quotes.
pub(crate) fn shell_word(word: &std::ffi::OsStr) -> String {
    let word = word.to_string_lossy();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.into_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Returns this process's command line, for the report of a failed test. Passwords and the values of variables are
/// masked. `--error-file=PATH` is left out, because the Python package adds it to each call, with a temporary file.
pub(crate) fn own_command_line() -> String {
    masked_command_line(std::env::args_os().skip(1))
}

fn masked_command_line(words: impl Iterator<Item = std::ffi::OsString>) -> String {
    let mut shown = vec!["fleetbox".to_owned()];
    let mut previous = String::new();
    for word in words {
        let text = word.to_string_lossy();
        if let Some(secret) = secret_at_end(&previous, &text) {
            shown.push(format!("{}***", &text[..text.len() - secret.len()]));
        } else if !text.starts_with("--error-file=") {
            shown.push(shell_word(&word));
        }
        previous = text.into_owned();
    }
    shown.join(" ")
}

/// The part of a command line's word that may be a secret, given the word before it.
fn secret_at_end<'a>(previous: &str, word: &'a str) -> Option<&'a str> {
    // An option's argument is either the next word, or attached as in `--env=KEY=VALUE` and `-eKEY=VALUE`.
    let argument_of = |option: &str| {
        if previous == option {
            return Some(word);
        }
        let attached = word.strip_prefix(option)?;
        if option.starts_with("--") { attached.strip_prefix('=') } else { Some(attached) }
    };
    if let Some(password) = argument_of("--console-login") {
        return Some(password);
    }
    let assignment = ["--env", "--container-env", "-e"].into_iter().find_map(argument_of)?;
    assignment.split_once('=').map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_shows_no_secret_option_in_any_spelling() {
        for (typed, shown) in [
            ("-e A=x -eB=x --env C=x=y --env=D=x", "-e A=*** -eB=*** --env C=*** --env=D=***"),
            (
                "--container-env A=x --container-env=B=x",
                "--container-env A=*** --container-env=B=***",
            ),
            ("--console-login x=y --console-login=x", "--console-login *** --console-login=***"),
            ("--env TOKEN --setup-value a=b --error-file=/tmp/e", "--env TOKEN --setup-value a=b"),
        ] {
            let words = typed.split(' ').map(Into::into);
            assert_eq!(masked_command_line(words), format!("fleetbox {shown}"));
        }
    }
}
