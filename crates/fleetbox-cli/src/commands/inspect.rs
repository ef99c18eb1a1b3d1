//! `fleetbox inspect` prints all details of VMs, including their files on the host. It changes nothing.
//!
//! The text output is generated from the JSON output, so that the two always have the same fields.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use fleetbox::{Arch, Error, Vm, VmInfo};
use serde::Serialize;

use super::{finish_output, resolve_all};
use crate::args::Format;
use crate::args::existing::Inspect;
use crate::{Outcome, render};

/// The details of one VM.
#[derive(Debug, Serialize)]
struct Inspected {
    #[serde(flatten)]
    info: VmInfo,
    /// Fields for scripts that were written for the earlier Go implementation of fleetbox. The text output leaves them
    /// out, because they repeat other fields.
    #[serde(flatten)]
    go: Option<render::GoFields>,
    // `VmInfo` has the next three fields too, but leaves them out of its JSON.
    arch: Arch,
    user: String,
    /// The background process that runs the VM's cluster. `None` unless the VM is running on this host.
    holder_pid: Option<u32>,
    paths: Paths,
}

#[derive(Debug, Serialize)]
struct Paths {
    directory: PathBuf,
    console: PathBuf,
    /// The files that are in the directory now.
    files: Vec<File>,
}

#[derive(Debug, Serialize)]
struct File {
    path: PathBuf,
    bytes: u64,
}

pub(super) async fn run(args: Inspect) -> Outcome {
    let mut vms = Vec::new();
    for vm in resolve_all(&args.names)? {
        vms.push(inspect_vm(&vm, args.output.output).await?);
    }
    Ok(finish_output(match args.output.output {
        Format::Json => render::json(&vms),
        Format::Text => print_text(&vms),
    }))
}

async fn inspect_vm(vm: &Vm, format: Format) -> Result<Inspected, Error> {
    let info = vm.info().await?;
    let console = vm.console_path();

    // The console log is in the VM's directory. For a VM on a remote host, its path is empty and so has no parent.
    let files = match console.parent() {
        Some(directory) => list_files(directory)?,
        None => Vec::new(),
    };
    let directory = console.parent().unwrap_or(&console).to_owned();
    Ok(Inspected {
        go: (format == Format::Json).then(|| render::GoFields::new(&info)),
        arch: info.arch,
        user: info.user.clone(),
        holder_pid: info.holder_pid,
        info,
        paths: Paths { directory, console, files },
    })
}

/// The files of a directory, sorted by name. Files that are deleted meanwhile are left out.
fn list_files(directory: &Path) -> io::Result<Vec<File>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_file() => {
                files.push(File { path: entry.path(), bytes: metadata.len() });
            }
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(files)
}

/// Prints each VM's name, followed by a block of `key: value` lines.
fn print_text(vms: &[Inspected]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    for (index, vm) in vms.iter().enumerate() {
        if index > 0 {
            writeln!(out)?;
        }
        let value = serde_json::to_value(vm)?;
        let name = value["name"].as_str().unwrap_or_default();
        writeln!(out, "{name}")?;
        write_fields(&mut out, &value, 2)?;
    }
    Ok(())
}

/// Writes the fields of a JSON object, one on each line. Nested objects and the items of arrays are indented further.
fn write_fields(out: &mut impl Write, value: &serde_json::Value, indent: usize) -> io::Result<()> {
    use serde_json::Value;
    let Value::Object(fields) = value else { return Ok(()) };
    for (key, value) in fields {
        let key = format!("{:indent$}{}:", "", key.replace('_', " "));
        match value {
            Value::Object(_) => {
                writeln!(out, "{key}")?;
                write_fields(out, value, indent + 2)?;
            }
            Value::Array(items) if items.is_empty() => writeln!(out, "{key:<26} -")?,
            Value::Array(items) => {
                writeln!(out, "{key}")?;
                for item in items {
                    writeln!(out, "{}{}", " ".repeat(indent + 2), format_value(item))?;
                }
            }
            _ => writeln!(out, "{key:<26} {}", format_value(value))?,
        }
    }
    Ok(())
}

/// Formats a value on one line. Control characters are escaped, because a file name may contain any.
fn format_value(value: &serde_json::Value) -> String {
    use serde_json::Value;
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::String(text) => fleetbox::harmless(text.replace('\n', "\\n").as_bytes()),
        Value::Array(items) => items.iter().map(format_value).collect::<Vec<_>>().join(" "),
        Value::Object(fields) => fields.values().map(format_value).collect::<Vec<_>>().join(" "),
        Value::Number(number) => number.to_string(),
    }
}
