//! Owns collecting evidence from a VM after a failure: its console, the guest's own state, the VMM's log. It
//! must not fail if a VM does not answer: that is evidence, too.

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

/// The parts of a guest's evidence: the file for each part, and the commands whose output it has. The logs come first,
/// because `ps` and `df` wait for blocked tasks and file systems, and the parts after a command that hangs are lost.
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
const GUEST: FileName = FileName::fixed("guest");

/// The evidence of one VM.
#[derive(Debug)]
pub(super) struct VmEvidence {
    pub vm: String,
    /// The directory of its files.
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
    /// The evidence of a VM whose boot failed, which comes from the error.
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

    /// The text of a file, made harmless.
    pub(super) fn file_text(&self, file: &str) -> Option<String> {
        let (_, text) = self.files.iter().find(|(name, _)| name.as_str() == file)?;
        Some(text.to_string())
    }
}

/// Collects the evidence of all VMs concurrently, and returns it in their order. Guests of the `dead` VMs are
/// not asked.
pub(super) async fn gather_all(vms: &[Vm], dead: &[&str]) -> Vec<VmEvidence> {
    let asked = vms.iter().cloned().enumerate().map(|(place, vm)| {
        let dead = dead.contains(&vm.label());
        async move { (place, gather_one(&vm, dead).await) }
    });
    let mut evidence = asked.collect::<TaskSet<_>>().join_all().await;
    evidence.order_by_key(|(place, _)| *place);
    evidence.into_iter().map(|(_, evidence)| evidence).collect()
}

async fn gather_one(vm: &Vm, dead: bool) -> VmEvidence {
    let mut files = vec![
        content_or_error(
            FileName::fixed("console.log"),
            vm.log_end(LogKind::Console, CONSOLE_BYTES_MAX).await,
        ),
        content_or_error(
            FileName::fixed("monitor.log"),
            vm.log_end(LogKind::Vmm, LOG_BYTES_MAX).await,
        ),
        content_or_error(
            FileName::fixed("holder.log"),
            vm.log_end(LogKind::Holder, LOG_BYTES_MAX).await,
        ),
    ];
    let mut facts = vm.facts();
    let (state, boot) = match vm.info().await {
        Ok(info) => {
            facts.push(("holder", info.holder_pid.map_or("-".to_owned(), |pid| pid.to_string())));
            let state = if dead { "kernel panicked".to_owned() } else { info.state.to_string() };
            (state, info.state == State::Running && !dead)
        }
        Err(e) => (format!("unknown: {}", e.report()), false),
    };
    let boot = if boot {
        // The other commands may block on whatever these tasks hold.
        let (stacks, told) = tokio::join!(blocked_tasks(vm), query_current_guest(vm));
        files.push(content_or_error(
            FileName::fixed("blocked-tasks.txt"),
            stacks.map(String::into_bytes),
        ));
        match told {
            Ok(told) => files.extend(told),
            Err(e) => files.push((GUEST.missing(), e.report().into())),
        }
        let times = files.iter().position(|(name, _)| *name == BOOT_TIMES);
        let times = times.map(|index| files.remove(index).1.to_string());
        // A fake guest would report the host's boot.
        let times = times.filter(|_| vm.is_able(|can| can.guest)).unwrap_or_default();
        match vm.boot_report_with(&times).await {
            Ok(boot) => Some(boot),
            Err(e) => {
                files.push((FileName::fixed("boot.txt").missing(), e.report().into()));
                None
            }
        }
    } else {
        None
    };
    if let Some(boot) = &boot {
        files.push((FileName::fixed("boot.txt"), boot.to_string().into()));
    }
    let timings = Some(vm.timings().clone());
    let dir = FileName::for_member(vm.record().label());
    VmEvidence { vm: vm.label().to_owned(), dir, state, files, boot, timings, facts }
}

/// The file with the content, or a file that says why it is missing.
fn content_or_error(name: FileName, content: Result<Vec<u8>>) -> (FileName, GuestText) {
    match content {
        Ok(content) => (name, content.into()),
        Err(e) => (name.missing(), e.report().into()),
    }
}

/// Also asks a guest that the test has stopped, and then started through another handle.
async fn query_current_guest(vm: &Vm) -> Result<Vec<(FileName, GuestText)>> {
    match Box::pin(query_guest(vm)).await {
        Err(e) if e.kind() == ErrorKind::NotRunning => {
            Box::pin(query_guest(&vm.reopened().await?.ok_or(e)?)).await
        }
        answer => answer,
    }
}

/// Reads the guest's own state with one command, and then copies its core dumps.
async fn query_guest(vm: &Vm) -> Result<Vec<(FileName, GuestText)>> {
    let mark = format!("fleetbox-{}", random::hex::<16>()?);
    let mut command = vm.script(guest::health::WITHOUT_ASLR);
    command.args([&evidence_script(), &mark]);
    command.sudo().prefer_agent().for_fleetbox();
    let mut output = Vec::new();
    let ended = answer::read(&mut command, &mut output).await;
    let mut files = split_into_parts(&output, &mark);
    let last = files.iter().map(|(name, _)| name).rfind(|name| **name != NOTES).cloned();
    files.retain(|(name, text)| *name != CONTAINER_LOG || !text.to_string().trim().is_empty());
    if let Err(e) = ended {
        let Some(last) = last else { return Err(e) };
        let note = format!("the guest's answer ends in {}: {}", last.as_str(), e.report());
        files.push((GUEST.missing(), note.into()));
    }
    let cores = files.iter().find(|(name, _)| *name == CORES);
    let cores = cores.map_or(0, |(_, names)| names.line_count());
    for number in 1..=cores.min(CORES_MAX) {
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

/// The shell script that runs the commands of all parts. Before each part it prints a line with a random word and the
/// part's number.
fn evidence_script() -> String {
    let mut script = "exec 2>&1\n".to_owned();
    for (number, (_, commands)) in PARTS.iter().enumerate() {
        // Writing to a String cannot fail.
        let _ = writeln!(script, "printf '\\n%s %s\\n' \"$1\" {number}\n{commands}");
    }
    script + &boot_units::stages_command() + "\nexit 0"
}

/// Splits the script's output into its parts. A hostile guest can read the random word from the command line of the
/// shell that runs the script, and can print any line. So a line with the word begins a part only if the part's number
/// is higher than the last one, and the names of files come from [`PARTS`]. Any other line with the word is noted, and
/// stays in the current part.
fn split_into_parts(output: &[u8], mark: &str) -> Vec<(FileName, GuestText)> {
    let mut files: Vec<(usize, Vec<u8>)> = Vec::new();
    let mut notes = Vec::new();
    for line in output.split_inclusive(|byte| *byte == b'\n') {
        let marked = line.strip_prefix(mark.as_bytes());
        let number = marked.and_then(|rest| std::str::from_utf8(rest).ok()?.trim().parse().ok());
        let last = files.last().map(|(number, _)| *number);
        match number.filter(|number| last.is_none_or(|last| *number > last)) {
            Some(number) if number < PARTS.len() => files.push((number, Vec::new())),
            _ => {
                if marked.is_some() && notes.len() < NOTES_MAX {
                    notes.push(format!("unexpected separator: {}", harmless(line).trim_end()));
                }
                if let Some((_, content)) = files.last_mut() {
                    content.extend_from_slice(line);
                }
            }
        }
    }
    let named =
        files.into_iter().map(|(number, content)| (PARTS[number].0.clone(), content.into()));
    let mut files: Vec<(FileName, GuestText)> = named.collect();
    if !notes.is_empty() {
        files.push((NOTES, (notes.join("\n") + "\n").into()));
    }
    files
}

/// A guest's answer, with the mark that a hostile one knows.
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
