//! Owns the form of results on standard output: tables for people, JSON for programs. It must not
//! fetch anything.

use std::io::{self, Write};
use std::time::{Duration, SystemTime};

use comfy_table::{Table, presets};
use fleetbox::{ImageInfo, ImageState, State, Unusable, VmInfo};
use serde::Serialize;

/// The state of what is stored but cannot be used.
pub(crate) const UNUSABLE: &str = "unusable";

/// The JSON fields that scripts for the Go fleetbox read.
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
        Self { ip, memory_mb: info.memory_mib, disk_mb: u64::from(info.disk_gib) << 10 }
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
        lines.push(
            [&vm.name, UNUSABLE, "-", cluster, "", "", "", "", "", &host].map(str::to_owned).into(),
        );
    }
    rows_with_hosts(
        &["NAME", "STATE", "ADDRESS", "CLUSTER", "IMAGE", "CPUS", "MEMORY", "DISK", "AGE"],
        lines,
    )
}

/// Prints a table whose rows end with their host. That column is empty, and gets no heading, for the local host.
pub(crate) fn rows_with_hosts(
    header: &[&str],
    lines: impl IntoIterator<Item = Vec<String>>,
) -> io::Result<()> {
    let lines: Vec<_> = lines.into_iter().collect();
    let has_hosts = lines.iter().filter_map(|line| line.last()).any(|host| !host.is_empty());
    rows(&[header, &[if has_hosts { "HOST" } else { "" }]].concat(), lines)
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

/// How long ago an RFC 3339 time was, in the largest whole unit.
pub(crate) fn age(at: &str) -> String {
    let Ok(at) = humantime::parse_rfc3339(at) else { return "-".to_owned() };
    let age = SystemTime::now().duration_since(at).unwrap_or(Duration::ZERO).as_secs();
    match age {
        0..60 => format!("{age}s"),
        60..3600 => format!("{}m", age / 60),
        3600..86_400 => format!("{}h", age / 3600),
        _ => format!("{}d", age / 86_400),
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

/// A word as one would type it in a shell.
pub(crate) fn shell_word(word: &std::ffi::OsStr) -> String {
    let word = word.to_string_lossy();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.into_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// This process's command line for a failure page. The values of `--env` are hidden, because they often are secrets.
pub(crate) fn own_command_line() -> String {
    let mut shown = vec!["fleetbox".to_owned()];
    let mut follows_env = false;
    for word in std::env::args_os().skip(1) {
        let text = word.to_string_lossy();
        let attached = text.strip_prefix("--env=").or(text.strip_prefix("-e"));
        let assignment = if follows_env { Some(&*text) } else { attached };
        match assignment.and_then(|assignment| assignment.split_once('=')) {
            Some((_, value)) => shown.push(format!("{}***", &text[..text.len() - value.len()])),
            None if text.starts_with("--error-file=") => {}
            None => shown.push(shell_word(&word)),
        }
        follows_env = text == "-e" || text == "--env";
    }
    shown.join(" ")
}
