//! Tests the sandbox of VMMs and holders, by comparing what `/proc` shows with the table in `SECURITY.md`.

use std::collections::BTreeSet;
use std::path::Path;

use fleetbox::{Backend, Result, Vm};

use super::ends::vmm;

const SECURITY: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../SECURITY.md"));

/// The rows of the table. Each has the name of a fact, a cell for the VMM, and a cell for the holder.
fn rows() -> Vec<[&'static str; 3]> {
    let table = SECURITY.split("| Entry in `/proc/PID` |").nth(1).expect("the table");
    let rows: Vec<_> = table
        .lines()
        .skip(2)
        .take_while(|line| line.starts_with('|'))
        .map(|line| {
            let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
            <[&str; 3]>::try_from(cells).expect("three cells")
        })
        .collect();
    assert!(rows.len() > 10, "{rows:?}");
    rows
}

/// The words of a cell or row that are in backquotes.
fn quoted(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

#[fleetbox::test]
async fn vmm_and_holder_have_what_the_table_says(vm: &Vm) -> Result<()> {
    needs!(cfg!(target_os = "linux"), "sandbox on this system");
    needs!(super::is_local(), "process on this host");
    let backend = vm.info().await?.backend;
    let holder = vm.info().await?.holder_pid.expect("a holder");
    let mut compared = 0;
    // A host that forbids namespaces gives no rights to have or to drop.
    let has_namespaces = namespace(&holder.to_string()) != namespace("self");
    let needs_them = |what: &str| {
        ["`CapBnd`", "thread", "`ns`", "`mountinfo`"].iter().any(|word| what.contains(word))
    };
    for [what, of_vmm, of_holder] in rows() {
        if needs_them(what) && !has_namespaces {
            continue;
        }
        compared += compare(holder, what, of_holder);
        // The fake backend has no VMM. The holder's child is then a shell, which no guest attacks.
        if backend != Backend::Fake {
            let vmm = vmm(holder).as_raw_nonzero().get().cast_unsigned();
            let has_token = backend == Backend::Vz && what == "`environ`";
            let of_vmm = if has_token { "`FLEETBOX_HOLDER_TOKEN`" } else { of_vmm };
            compared += compare(vmm, what, of_vmm);
        }
    }
    let least = match (has_namespaces, backend) {
        (true, Backend::Fake) => 10,
        (true, _) => 22,
        (false, Backend::Fake) => 7,
        (false, _) => 15,
    };
    assert!(compared >= least, "{compared} cells");
    if backend != Backend::Fake {
        let vmm = vmm(holder).as_raw_nonzero().get().cast_unsigned();
        if has_namespaces {
            sees_only_its_own(vm, vmm);
        }
        // The VMM runs as the user of this process. Under root, and in a root directory of its own, it has a user of its own.
        let uid = field(&read(vmm, "status"), "Uid:").split_whitespace().next().map(str::to_owned);
        let ours = rustix::process::geteuid();
        let has_own_user = ours.is_root() && has_namespaces;
        assert_eq!(uid != Some(ours.as_raw().to_string()), has_own_user, "{uid:?}");
    }
    Ok(())
}

fn namespace(pid: &str) -> std::path::PathBuf {
    std::fs::read_link(format!("/proc/{pid}/ns/pid")).unwrap()
}

/// Compares one cell with the process, unless the cell is `-`. Returns the number of compared cells.
fn compare(pid: u32, what: &str, cell: &str) -> usize {
    if cell == "-" {
        return 0;
    }
    let words = quoted(what);
    match words.as_slice() {
        ["status", name] => {
            assert_eq!(field(&read(pid, "status"), &format!("{name}:")), cell, "{what} of {pid}");
        }
        // Without a network of the kernel there is no such thread.
        ["network", _] if crate::require::is_on_switch() => return 0,
        [thread, name] if what.starts_with("thread") => {
            assert_eq!(thread_field(pid, thread, name), cell, "{what} of {pid}");
        }
        ["limits", name] => {
            let limits = read(pid, "limits");
            let found = field(&limits, name);
            assert_eq!(found.split_whitespace().next(), Some(cell), "{what} of {pid}");
        }
        ["environ"] => {
            let allowed = quoted(cell);
            for variable in read(pid, "environ").split_terminator('\0') {
                let name = variable.split('=').next().unwrap_or_default();
                assert!(allowed.contains(&name), "{name} is in the environment of {pid}");
            }
        }
        ["ns"] => {
            for kind in quoted(cell) {
                let of = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap();
                assert_ne!(of(&pid.to_string()), of("self"), "{kind} of {pid}");
            }
        }
        ["mountinfo"] => return 0,
        other => panic!("this test does not know the row {other:?}"),
    }
    1
}

/// Checks that each file system in the VMM's view is in the table or belongs to the VM.
fn sees_only_its_own(vm: &Vm, vmm: u32) {
    let cell = |what: &str| {
        let row = rows().into_iter().find(|[name, ..]| *name == what).expect("the row");
        quoted(row[1]).into_iter().map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let writable = cell("`mountinfo`, writable");
    let readable = cell("`mountinfo`, read-only");
    let home =
        std::path::absolute(vm.console_path().ancestors().nth(4).expect("the state root")).unwrap();
    // The program, and the directories of its prefix.
    let program = std::fs::read(format!("/proc/{vmm}/cmdline")).unwrap();
    let program = String::from_utf8_lossy(program.split(|byte| *byte == 0).next().unwrap());
    let program = Path::new(&*program);
    let is_installed = |path: &Path| path == program || path.parent() == program.ancestors().nth(2);
    let mut own_writable = BTreeSet::new();
    for line in read(vmm, "mountinfo").lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let place = fields[4];
        let is_writable = fields[5].split(',').any(|flag| flag == "rw");
        let path = Path::new(place);
        if is_writable && path.starts_with(&home) {
            own_writable.insert(path.file_name().unwrap().to_string_lossy().into_owned());
        } else if is_writable {
            assert!(writable.contains(place), "the monitor may write to {place}");
        } else {
            let known = readable.contains(place) || path.starts_with(&home);
            let firmware = path.starts_with("/usr");
            assert!(known || firmware || is_installed(path), "the monitor sees {place}");
        }
    }
    let expected = ["disk.qcow2", "console.log", "memory", "scratch", "firmware.fd"];
    assert!(own_writable.contains("console.log"), "{own_writable:?}");
    assert!(own_writable.iter().all(|name| expected.contains(&name.as_str())), "{own_writable:?}");
}

fn read(pid: u32, file: &str) -> String {
    let path = format!("/proc/{pid}/{file}");
    let bytes = std::fs::read(&path).unwrap_or_else(|e| panic!("{path}: {e}"));
    String::from_utf8_lossy(&bytes).into_owned()
}

fn field(text: &str, name: &str) -> String {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.unwrap_or_else(|| panic!("no {name} in {text}")).trim().to_owned()
}

fn thread_field(pid: u32, thread: &str, name: &str) -> String {
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten() {
        let status = std::fs::read_to_string(task.path().join("status")).unwrap_or_default();
        if status.starts_with(&format!("Name:\t{thread}\n")) {
            return field(&status, &format!("{name}:"));
        }
    }
    panic!("{pid} has no thread {thread}");
}
