//! Collects the evidence for a failure bundle from each VM: its console, the logs of its VMM and of the holder (the
//! process that runs its cluster), and the logs and state of its guest.
//!
//! Nothing here fails. That a VM does not answer is evidence too, so a file that cannot be collected is replaced by a
//! `.missing` file that contains the error.
//!
//! One shell script collects everything from a guest, and its output is split into *parts*, one for each file. The
//! guest is not trusted, so it supplies the content of those files, but never their names.

use std::fmt::Write;
use std::time::Duration;

use super::answer;
use super::tree::FileName;
use crate::api::health::hang::blocked_tasks;
use crate::api::vm::Vm;
use crate::api::vm::boot_units;
use crate::api::vm::info::State;
use crate::base::erased::sort::Sort;
use crate::base::erased::task::TaskSet;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::boot::BootReport;
use crate::base::timings::Timings;
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::guest_text::GuestText;
use crate::guest;
use crate::model::request::LogKind;
use crate::model::spec::Name;
use crate::sys::random;

const CORE_TIME_MAX: Duration = Duration::from_secs(30);
const CONSOLE_BYTES_MAX: u64 = 4 * 1024 * 1024;
const LOG_BYTES_MAX: u64 = 1024 * 1024;
const CORES_MAX: usize = 4;
const CORE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The parts of a guest's evidence: the name of each file, and the commands that produce its content. The logs come
/// first, because `ps` and `df` can hang on blocked tasks and file systems, and all parts after a hang are lost.
const PARTS: &[(FileName, &str)] = &[
    (FileName::fixed("kernel.txt"), "dmesg | tail -n 3000"),
    (
        CONTAINER_LOG,
        "[ ! -e /var/lib/fleetbox/container ] || journalctl -q -a -t container -n 5000 -o short-iso-precise",
    ),
    (FileName::fixed("journal.txt"), "journalctl -q -b -n 5000 -o short-iso-precise --no-pager"),
    (
        FileName::fixed("cloud-init.txt"),
        "tail -n 1000 /var/log/cloud-init.log; tail -n 200 /var/log/cloud-init-output.log",
    ),
    (
        FileName::fixed("units.txt"),
        "systemctl --no-pager --plain --failed; systemctl --no-pager list-jobs",
    ),
    (FileName::fixed("network.txt"), "ip -br address; ip route; ip neighbour; ss -tuanp"),
    (FileName::fixed("processes.txt"), "ps auxww"),
    (FileName::fixed("memory-and-disks.txt"), "free -m; df -h; mount"),
    (CORES, FIND_CORES),
    (BOOT_TIMES, ""),
];
/// The last part, whose command is [`boot_units::stages_command`]. It becomes the boot report, not a file of its own.
const BOOT_TIMES: FileName = FileName::fixed("boot-times");
const CONTAINER_LOG: FileName = FileName::fixed("container.log");
/// Lists the paths of core dumps in the guest, one per line, in the order in which they are copied.
const CORES: FileName = FileName::fixed("cores.txt");
const FIND_CORES: &str = "find /var/lib/systemd/coredump /var/crash -type f -size -65536k 2>/dev/null \
                          | sort | head -n 4";
/// Lists lines of the guest's answer that look like separators but are not valid.
const NOTES: FileName = FileName::fixed("guest-notes.txt");
const NOTES_MAX: usize = 100;
/// Only exists as `guest.missing`, which says why the guest's answer is missing or incomplete.
const GUEST: FileName = FileName::fixed("guest");

/// The evidence of one VM.
#[derive(Debug)]
pub(super) struct VmEvidence {
    /// The VM's label.
    pub vm: String,
    /// The name of its directory in the bundle.
    pub dir: FileName,
    /// The state of the VM after the failure, on one line.
    pub state: String,
    pub files: Vec<(FileName, GuestText)>,
    pub boot: Option<BootReport>,
    pub timings: Option<Timings>,
    /// The VM's image, sizes and backend, as pairs of name and value.
    pub facts: Vec<(&'static str, String)>,
}

impl VmEvidence {
    /// Takes the evidence from the error of a failed boot. Returns `None` for any other error.
    pub(super) fn from_failed_boot(error: &Error) -> Option<Self> {
        let report = error.boot_report()?;
        let files = vec![
            (FileName::fixed("error.txt"), error.report().into()),
            (FileName::fixed("console.log"), error.boot_console().unwrap_or_default().into()),
            (FileName::fixed("boot.txt"), report.to_string().into()),
        ];
        let vm = error.vm_name().unwrap_or("machine");
        Some(Self {
            vm: vm.to_owned(),
            dir: Name::new(vm).map_or(FileName::fixed("machine"), |vm| FileName::for_member(&vm)),
            state: "did not boot".to_owned(),
            files,
            boot: Some(report.clone()),
            timings: None,
            facts: Vec::new(),
        })
    }

    /// The content of one of the files, with control characters escaped.
    pub(super) fn file_text(&self, file: &str) -> Option<String> {
        let (_, text) = self.files.iter().find(|(name, _)| name.as_str() == file)?;
        Some(text.to_string())
    }
}

/// Collects the evidence of all VMs concurrently, and returns it in the order of `vms`. `panicked` has the labels of
/// the VMs whose kernel has panicked. Such a VM still counts as running, but a command to its guest could only time
/// out, so none is sent.
pub(super) async fn gather_all(vms: &[Vm], panicked: &[&str]) -> Vec<VmEvidence> {
    let tasks = vms.iter().cloned().enumerate().map(|(index, vm)| {
        let has_panicked = panicked.contains(&vm.label());
        async move { (index, gather_one(&vm, has_panicked).await) }
    });
    let mut evidence = tasks.collect::<TaskSet<_>>().join_all().await;
    evidence.order_by_key(|(index, _)| *index);
    evidence.into_iter().map(|(_, evidence)| evidence).collect()
}

async fn gather_one(vm: &Vm, has_panicked: bool) -> VmEvidence {
    // These logs are on the host, so they do not depend on the guest.
    let console_log = vm.read_log_tail(LogKind::Console, CONSOLE_BYTES_MAX).await;
    let vmm_log = vm.read_log_tail(LogKind::Vmm, LOG_BYTES_MAX).await;
    let holder_log = vm.read_log_tail(LogKind::Holder, LOG_BYTES_MAX).await;
    let mut files = vec![
        content_or_error(FileName::fixed("console.log"), console_log),
        content_or_error(FileName::fixed("monitor.log"), vmm_log),
        content_or_error(FileName::fixed("holder.log"), holder_log),
    ];

    let mut facts = vm.facts();
    let mut is_running = false;
    let state = match vm.info().await {
        Ok(info) => {
            facts.push(("holder", info.holder_pid.map_or("-".to_owned(), |pid| pid.to_string())));
            is_running = info.state == State::Running;
            if has_panicked { "kernel panicked".to_owned() } else { info.state.to_string() }
        }
        Err(e) => format!("unknown: {}", e.report()),
    };

    let mut boot = None;
    if is_running && !has_panicked {
        add_guest_files(vm, &mut files).await;
        boot = add_boot_report(vm, &mut files).await;
    }

    let timings = Some(vm.timings().clone());
    let dir = FileName::for_member(vm.record().label());
    VmEvidence { vm: vm.label().to_owned(), dir, state, files, boot, timings, facts }
}

async fn add_guest_files(vm: &Vm, files: &mut Vec<(FileName, GuestText)>) {
    // The stacks of blocked tasks are read concurrently, because the script's commands may hang on whatever those tasks
    // hold.
    let (stacks, guest_files) = tokio::join!(blocked_tasks(vm), query_current_guest(vm));
    let stacks = stacks.map(String::into_bytes);
    files.push(content_or_error(FileName::fixed("blocked-tasks.txt"), stacks));
    match guest_files {
        Ok(guest_files) => files.extend(guest_files),
        Err(e) => files.push((GUEST.missing(), e.report().into())),
    }
}

/// Replaces the [`BOOT_TIMES`] part in `files` with the boot report that is made from it, and returns that report.
async fn add_boot_report(vm: &Vm, files: &mut Vec<(FileName, GuestText)>) -> Option<BootReport> {
    let mut times = String::new();
    if let Some(index) = files.iter().position(|(name, _)| *name == BOOT_TIMES) {
        let (_, text) = files.remove(index);
        // The fake backend has no real guest, so its times would describe the host's boot.
        if vm.has_capability(|can| can.guest) {
            times = text.to_string();
        }
    }

    let name = FileName::fixed("boot.txt");
    match vm.boot_report_with(&times).await {
        Ok(report) => {
            files.push((name, report.to_string().into()));
            Some(report)
        }
        Err(e) => {
            files.push((name.missing(), e.report().into()));
            None
        }
    }
}

/// Returns the file with its content, or a `.missing` file with the error.
fn content_or_error(name: FileName, content: Result<Vec<u8>>) -> (FileName, GuestText) {
    match content {
        Ok(content) => (name, content.into()),
        Err(e) => (name.missing(), e.report().into()),
    }
}

/// Like [`query_guest`], but also works if the test has stopped the VM and started it again through another handle. The
/// original handle stays closed then, so a new one is opened.
async fn query_current_guest(vm: &Vm) -> Result<Vec<(FileName, GuestText)>> {
    match Box::pin(query_guest(vm)).await {
        Err(e) if e.kind() == ErrorKind::NotRunning => {
            let Some(reopened) = vm.reopened().await? else { return Err(e) };
            Box::pin(query_guest(&reopened)).await
        }
        result => result,
    }
}

/// Collects all [`PARTS`] with one command, and then copies the guest's core dumps. If the command breaks off, the
/// parts that have arrived are still returned.
async fn query_guest(vm: &Vm) -> Result<Vec<(FileName, GuestText)>> {
    let separator = format!("fleetbox-{}", random::hex::<16>()?);
    // The wrapper turns off address space randomization, so that an emulator translates the libraries of the script's
    // many programs only once.
    let mut command = vm.script(guest::health::WITHOUT_ASLR);
    command.args([&evidence_script(), &separator]);
    // The guest agent works even if the test has broken SSH or sudo. `for_fleetbox` keeps the command out of the test's
    // own list of commands.
    command.sudo().prefer_agent().for_fleetbox();
    let mut output = Vec::new();
    let result = answer::read(&mut command, &mut output).await;

    let mut files = split_into_parts(&output, &separator);
    // The last part that has begun, which shows where the answer broke off. `NOTES` is not from the guest.
    let last_part = files.iter().map(|(name, _)| name).rfind(|name| **name != NOTES).cloned();
    // A guest without a container has an empty container log, which is left out.
    files.retain(|(name, text)| *name != CONTAINER_LOG || !text.to_string().trim().is_empty());
    // If nothing has arrived, there is nothing to lose by failing, and the caller may retry with a new handle.
    if let Err(e) = result {
        let Some(last_part) = last_part else { return Err(e) };
        let note = format!("the guest's answer ends in {}: {}", last_part.as_str(), e.report());
        files.push((GUEST.missing(), note.into()));
    }

    // Each dump gets a command of its own, because one dump may exceed the size limit of the script's whole output.
    let core_list = files.iter().find(|(name, _)| *name == CORES);
    let core_count = core_list.map_or(0, |(_, paths)| paths.line_count());
    for number in 1..=core_count.min(CORES_MAX) {
        let name = FileName::numbered("core-", number, "");
        files.push(content_or_error(name, copy_core_dump(vm, number).await));
    }
    Ok(files)
}

/// Copies one core dump. The guest finds the file by its number, so the host never uses a path that the guest chose.
async fn copy_core_dump(vm: &Vm, number: usize) -> Result<Vec<u8>> {
    let script = format!(r#"path=$({FIND_CORES} | sed -n "$1p"); exec cat -- "$path""#);
    let mut command = vm.command("sh");
    command.args(["-c", &script, "sh", &number.to_string()]).sudo().prefer_agent().for_fleetbox();
    command.timeout(CORE_TIME_MAX).output_limit_bytes(CORE_BYTES_MAX);
    Ok(command.run().await?.stdout)
}

/// The shell script that runs the commands of all parts. Before each part, it prints a line with the separator and the
/// part's number. The separator is a random word that the script receives as its argument.
fn evidence_script() -> String {
    let mut script = "exec 2>&1\n".to_owned();
    for (number, (_, commands)) in PARTS.iter().enumerate() {
        // Writing to a String cannot fail.
        let _ = writeln!(script, "printf '\\n%s %s\\n' \"$1\" {number}\n{commands}");
    }
    script + &boot_units::stages_command() + "\nexit 0"
}

/// Splits the script's output into files.
///
/// The separator is no secret: a hostile guest can read it from the shell's command line, and can print any line. So a
/// separator line only starts a part if its number is valid and higher than the previous one, and the file's name comes
/// from [`PARTS`]. Any other line that begins with the separator stays in the current part, and is listed in [`NOTES`].
fn split_into_parts(output: &[u8], separator: &str) -> Vec<(FileName, GuestText)> {
    let mut parts: Vec<(FileName, Vec<u8>)> = Vec::new();
    let mut lowest_valid_number = 0;
    let mut notes = Vec::new();

    for line in output.split_inclusive(|byte| *byte == b'\n') {
        if let Some(rest) = line.strip_prefix(separator.as_bytes()) {
            if let Some(number) = parse_part_number(rest)
                && (lowest_valid_number..PARTS.len()).contains(&number)
            {
                parts.push((PARTS[number].0.clone(), Vec::new()));
                lowest_valid_number = number + 1;
                continue;
            }
            if notes.len() < NOTES_MAX {
                notes.push(format!("unexpected separator: {}", harmless(line).trim_end()));
            }
        }
        // Anything before the first part is dropped.
        if let Some((_, content)) = parts.last_mut() {
            content.extend_from_slice(line);
        }
    }

    let mut files: Vec<(FileName, GuestText)> =
        parts.into_iter().map(|(name, content)| (name, content.into())).collect();
    if !notes.is_empty() {
        files.push((NOTES, (notes.join("\n") + "\n").into()));
    }
    files
}

fn parse_part_number(text: &[u8]) -> Option<usize> {
    std::str::from_utf8(text).ok()?.trim().parse().ok()
}

/// Splits arbitrary output from a guest that knows the separator, and checks that it cannot cause extra files.
#[cfg(feature = "unstable-fuzz")]
pub(super) fn fuzz(data: &[u8]) {
    assert!(split_into_parts(data, "mark").len() <= PARTS.len() + 1);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(files: &[(FileName, GuestText)], name: &str) -> String {
        let (_, text) = files.iter().find(|(file, _)| file.as_str() == name).expect(name);
        text.to_string()
    }

    #[test]
    fn an_answer_is_cut_into_the_parts_that_were_asked_for() {
        let files = split_into_parts(b"before\nm-1 0\none\nm-2 1\n\n\nm-1 1\nm-1 5\nlast", "m-1");
        assert_eq!(files.len(), 3);
        assert_eq!(text(&files, "kernel.txt"), "one\nm-2 1\n\n\n");
        assert_eq!(text(&files, "container.log"), "");
        assert_eq!(text(&files, "network.txt"), "last");
        assert!(split_into_parts(b"", "mark").is_empty());
    }

    #[test]
    fn a_guest_that_knows_the_word_names_no_file() {
        let hostile = b"m 0\nm /tmp/evil\nx\nm ../../evil\nm 99\nm 18446744073709551616\nm \xff\nm 1\ny\nm 0\nm 1\n";
        let files = split_into_parts(hostile, "m");
        let names: Vec<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["kernel.txt", "container.log", "guest-notes.txt"]);
        assert!(text(&files, "kernel.txt").contains("m /tmp/evil\nx\n"));
        assert_eq!(text(&files, "container.log"), "y\nm 0\nm 1\n");
        assert_eq!(text(&files, "guest-notes.txt").lines().count(), 7);
        // A guest that prints many separators does not cause many files or notes.
        let files = split_into_parts("m ../x\n".repeat(10_000).as_bytes(), "m");
        assert_eq!(files.len(), 1);
        assert_eq!(files[0].1.line_count(), NOTES_MAX);
    }

    #[test]
    fn the_script_has_each_part_after_its_mark() {
        #[expect(clippy::disallowed_methods, reason = "it stands for a guest's shell")]
        let mut shell = std::process::Command::new("sh");
        let script =
            evidence_script().replace("ps auxww", "printf %s all").replace("systemctl", "echo");
        let out = shell.args(["-c", &script, "sh", "mark-1"]).output().unwrap();
        let files = split_into_parts(&out.stdout, "mark-1");
        assert_eq!(text(&files, "processes.txt"), "all\n");
        assert_eq!(
            text(&files, "units.txt"),
            "--no-pager --plain --failed\n--no-pager list-jobs\n\n"
        );
        assert_eq!(files.len(), PARTS.len());
    }
}
