//! Verifies that a guest runs the kernel and modules that the user has given it, and not other builds of them.
//! Otherwise a test could pass without ever running the code under test. Nothing here does I/O.
//!
//! A build is identified by its *build ID*, a hash that the linker stores in an ELF note. [`BuildEvidence`] collects
//! the IDs that the guest shows, and [`BuildEvidence::compare`] checks them against the user's files. Those are the
//! *given* builds: the user's kernel, the modules that come with it, and the modules that the user has *added*.
//!
//! A test may load another build on purpose, for example to test an upgrade. So another build is only a failure in two
//! cases: the boot loaded it before the user's modules were mounted (it is *wrong*), or it is the user's own build from
//! before a rebuild (it is *outdated*).

use std::collections::{BTreeMap, BTreeSet};

use super::sections::{self, Section};
use crate::model::given_code::{GivenCode, GivenKernel, GivenModule, build_ids};

/// The guest's *answer* is a series of named sections, mostly kernel files such as `/proc/modules`. The last section is
/// this file, in which the boot saved its own copy of those sections.
const AT_BOOT_SECTION: &str = "/run/fleetbox-modules/at-boot";
/// `TAINT_OOT_MODULE`.
const TAINT_OUT_OF_TREE: u64 = 1 << 12;
/// The most module names that are taken from any one list of the guest.
const NAMES_MAX: usize = 10_000;
/// Every finding about an outdated build ends with this, and is recognized by it.
pub(super) const RESTART_HINT: &str = "stop the VM and start it again to load the new build";

/// What a guest's logs and files reveal about the code that it runs, and the code that it has run.
#[derive(Default)]
pub(super) struct BuildEvidence {
    /// `None` if the guest has not answered.
    now: Option<RunningCode>,
    /// What was loaded when the boot mounted the user's modules.
    at_boot: RunningCode,
    /// By file name: whether the file of each module that the user has added was read in this boot. Empty if the guest
    /// keeps no access times.
    was_read: BTreeMap<String, bool>,
    /// The modules for which the kernel has traced a `module_load` event in this boot. `None` if it cannot trace that.
    accepted: Option<BTreeSet<String>>,
    /// Whether the guest has rebooted since the health check began.
    has_rebooted: bool,
    taint: u64,
    /// The out-of-tree modules that the log names. The kernel only logs the first one of each boot.
    logged_modules: BTreeSet<String>,
    /// The modules that were refused for unknown symbols. They never ran, but can still be in `logged_modules`.
    refused_modules: BTreeSet<String>,
    /// Whether the guest may have started another kernel by itself, with kexec.
    has_kexec: bool,
}

/// The kernel and the loaded modules at one point in time.
#[derive(Default)]
struct RunningCode {
    release: String,
    kernel_id: Option<String>,
    /// The build ID of each loaded module, by name.
    modules: BTreeMap<String, Option<String>>,
    is_loading_module: bool,
}

/// The result of [`BuildEvidence::compare`].
#[derive(Default)]
pub(super) struct BuildVerdict {
    /// A message for each build that the boot has loaded instead of the user's.
    pub wrong: Vec<String>,
    /// A message for each build that has run although its file has been rebuilt since.
    pub outdated: Vec<String>,
    pub warnings: Vec<String>,
    /// Whether the user has added any modules to those that come with the kernel.
    pub has_added_modules: bool,
    /// Whether at least one of the added modules has been loaded.
    pub has_loaded_one: bool,
}

impl RunningCode {
    fn parse(sections: &[Section<'_>]) -> Self {
        let mut ids_by_file = BTreeMap::new();
        for section in sections {
            if let Some(id) = build_ids(section.content).next() {
                ids_by_file.insert(section.name, id);
            }
        }

        let module_list = sections::text(sections, "/proc/modules");
        let mut modules = BTreeMap::new();
        for name in module_list.lines().map(first_word).take(NAMES_MAX) {
            let note_file = format!("/sys/module/{name}/notes/.note.gnu.build-id");
            modules.insert(name.to_owned(), ids_by_file.get(note_file.as_str()).cloned());
        }

        Self {
            release: sections::text(sections, "/proc/sys/kernel/osrelease").trim().to_owned(),
            kernel_id: ids_by_file.get("/sys/kernel/notes").cloned(),
            modules,
            is_loading_module: module_list.contains(" Loading "),
        }
    }

    /// Whether a module of that name is loaded, and nothing shows that it is a different build.
    fn has_build(&self, name: &str, id: Option<&String>) -> bool {
        // Without `CONFIG_KALLSYMS`, no module shows its build ID, so the name has to suffice.
        let hides_ids = self.modules.values().all(Option::is_none);
        self.modules.get(name).is_some_and(|loaded_id| hides_ids || loaded_id.as_ref() == id)
    }

    fn has_given(&self, module: &GivenModule) -> bool {
        self.has_build(&module.build.name, module.build.id.as_ref())
    }

    /// If a module of the same name is loaded, but is none of the user's builds, describes it for a message.
    fn other_build(&self, module: &GivenModule, given: &GivenCode) -> Option<String> {
        let name = &module.build.name;
        let loaded_id = self.modules.get(name)?;
        let mut same_name = given.modules.iter().filter(|other| other.build.name == *name);
        if same_name.any(|other| self.has_given(other)) {
            return None;
        }

        let origin = match &module.stock {
            Some(stock) if stock.build_id == *loaded_id => stock.place.clone(),
            _ => format!("another build of {name}"),
        };
        Some(format!("{origin} ({})", describe_id(loaded_id.as_ref())))
    }
}

fn first_word(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

/// Returns whether each added module's file has been read, by file name.
fn files_read(sections: &[Section<'_>]) -> BTreeMap<String, bool> {
    let mounts = sections::text(sections, "/proc/mounts");
    if mounts.lines().any(|line| line.contains("/lib/modules/") && line.contains("noatime")) {
        return BTreeMap::new();
    }
    sections::text(sections, "files").lines().take(NAMES_MAX).filter_map(parse_file_times).collect()
}

/// Parses a line with a file's access time, modification time and name. Returns the name, and whether the file has been
/// read since it was written.
fn parse_file_times(line: &str) -> Option<(String, bool)> {
    let mut words = line.splitn(3, ' ');
    let accessed: f64 = words.next()?.parse().ok()?;
    let modified: f64 = words.next()?.parse().ok()?;
    Some((words.next()?.to_owned(), accessed > modified))
}

/// Returns the modules in the kernel's trace of `module_load` events, or `None` if the guest has no such trace.
fn accepted_modules(sections: &[Section<'_>]) -> Option<BTreeSet<String>> {
    if !sections.iter().any(|section| section.name == "accepted") {
        return None;
    }
    // Each line has a module's name and its taint flags.
    let events = sections::text(sections, "accepted");
    let names: BTreeSet<_> = events.lines().map(first_word).collect();
    Some(names.into_iter().take(NAMES_MAX).map(str::to_owned).collect())
}

fn describe_id(id: Option<&String>) -> String {
    match id {
        Some(id) => format!("build ID {id:.12}"),
        None => "no build ID".to_owned(),
    }
}

impl BuildEvidence {
    /// Takes the evidence from one log message.
    pub(super) fn note_message(&mut self, message: &str) {
        if let Some(name) = message.strip_suffix(": loading out-of-tree module taints kernel.")
            && self.logged_modules.len() < NAMES_MAX
        {
            self.logged_modules.insert(format!("{name:.100}"));
        }
        if let Some((name, _)) = message.split_once(": Unknown symbol ")
            && self.refused_modules.len() < NAMES_MAX
        {
            self.refused_modules.insert(format!("{name:.100}"));
        }

        // kdump does not announce its kexec, but it passes `elfcorehdr=` to the new kernel.
        let is_kdump =
            message.starts_with("Kernel command line:") && message.contains("elfcorehdr=");
        self.has_kexec |= is_kdump || message.ends_with("Starting new kernel");
    }

    /// Takes the evidence from the files that the guest has sent.
    pub(super) fn note_answer(&mut self, sections: &[Section<'_>], taint: u64, has_rebooted: bool) {
        let boot_start = sections.iter().position(|section| section.name == AT_BOOT_SECTION);
        let (now, at_boot) = sections.split_at(boot_start.unwrap_or(sections.len()));
        self.now = Some(RunningCode::parse(now));
        self.at_boot = RunningCode::parse(at_boot);
        self.was_read = files_read(now);
        self.accepted = accepted_modules(now);
        self.has_rebooted = has_rebooted;
        self.taint = taint;
    }

    /// The names of the modules that are loaded now, or were loaded at boot.
    pub(super) fn loaded_names(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<String> = self.at_boot.modules.keys().cloned().collect();
        if let Some(now) = &self.now {
            names.extend(now.modules.keys().cloned());
        }
        names
    }

    /// Whether a module is still in the state `Loading`. One that has crashed in its init function stays in that state.
    pub(super) fn is_loading_module(&self) -> bool {
        self.now.as_ref().is_some_and(|now| now.is_loading_module)
    }

    /// Compares the evidence with the builds that the VM was given when it started.
    pub(super) fn compare(&self, given: &GivenCode) -> BuildVerdict {
        let mut verdict = BuildVerdict::default();
        // After a kexec, the test itself has chosen the kernel.
        if let Some(kernel) = &given.kernel
            && !self.has_kexec
        {
            self.compare_kernel(kernel, &mut verdict);
        }
        for module in &given.modules {
            self.compare_module(module, given, &mut verdict);
        }
        verdict
    }

    fn compare_kernel(&self, kernel: &GivenKernel, verdict: &mut BuildVerdict) {
        let Some(now) = &self.now else { return };
        let is_given_kernel = match &now.kernel_id {
            Some(id) if !kernel.build_ids.is_empty() => kernel.build_ids.contains(id),
            // Without a build ID on both sides, only the releases can be compared.
            _ => kernel.release.is_empty() || kernel.release == now.release,
        };

        let path = kernel.path.display();
        let running =
            format!("Linux {:.100} ({})", now.release, describe_id(now.kernel_id.as_ref()));
        if !is_given_kernel {
            verdict.wrong.push(format!("{running} runs instead of {path} ({})", kernel.release));
        } else if kernel.is_rebuilt {
            verdict.outdated.push(format!("{running} is older than {path}; {RESTART_HINT}"));
        }
    }

    /// Decides whether the given build of a module has run. If it has not, reports any build that ran in its place.
    fn compare_module(&self, module: &GivenModule, given: &GivenCode, verdict: &mut BuildVerdict) {
        let nothing_loaded = RunningCode::default();
        let now = self.now.as_ref().unwrap_or(&nothing_loaded);
        let other_at_boot = self.at_boot.other_build(module, given);
        let other_now = now.other_build(module, given);

        // A module that was unloaded again no longer shows its build ID, so only indirect evidence is left. The log
        // does not name a build, so it is ignored if another one was or is loaded. The access time belongs to the
        // user's own file, so it is only ignored if another build was loaded both at boot and now.
        let was_unloaded = if other_at_boot.is_some() {
            other_now.is_none() && self.access_time_shows_load(module)
        } else {
            self.access_time_shows_load(module)
                || (other_now.is_none() && self.log_shows_load(module))
        };
        let has_run = now.has_given(module) || self.at_boot.has_given(module) || was_unloaded;

        // If the user has rebuilt the module and the test has loaded that new build, nothing is out of date.
        let rebuilt = module.rebuilt.as_ref();
        let runs_rebuilt = other_now.is_some()
            && rebuilt.is_some_and(|build| now.has_build(&build.name, build.id.as_ref()));
        if module.is_added {
            verdict.has_added_modules = true;
            verdict.has_loaded_one |= has_run || runs_rebuilt;
        }
        if runs_rebuilt {
            return;
        }

        let newest_id = describe_id(rebuilt.unwrap_or(&module.build).id.as_ref());
        let expected = format!("{} ({newest_id})", module.path.display());
        if has_run {
            if rebuilt.is_some() {
                let name = &module.build.name;
                let old_id = describe_id(module.build.id.as_ref());
                let message = format!("{name} ({old_id}) is older than {expected}; {RESTART_HINT}");
                verdict.outdated.push(message);
            }
        } else if let Some(other) = other_at_boot {
            // The test has not chosen this build, and has never replaced it with the given one.
            verdict.wrong.push(format!("the boot loaded {other} instead of {expected}"));
        } else if let Some(other) = other_now
            && module.is_added
        {
            // The test has loaded this build itself, perhaps on purpose.
            verdict.warnings.push(format!("{other} was loaded instead of {expected}"));
        }
    }

    /// Whether the kernel has accepted a module of this name in the current boot. This does not show which build it
    /// was.
    fn was_accepted(&self, module: &GivenModule) -> bool {
        let build = &module.build;
        if let Some(accepted) = &self.accepted {
            return accepted.contains(&build.name);
        }
        // Without the trace, this is a guess. modinfo and depmod read a module's file too, but only loading an
        // out-of-tree module taints the kernel. An in-tree module sets no taint flag, so it gets the benefit of the
        // doubt.
        let is_tainted = self.taint & TAINT_OUT_OF_TREE != 0;
        !self.refused_modules.contains(&build.name) && (build.is_in_tree || is_tainted)
    }

    /// Whether the kernel has accepted a module of this name, and the file's access time shows that it was this build.
    fn access_time_shows_load(&self, module: &GivenModule) -> bool {
        self.file_was_read(module) == Some(true) && self.was_accepted(module)
    }

    /// Whether the kernel's log shows that the module was loaded, and no better evidence contradicts that.
    fn log_shows_load(&self, module: &GivenModule) -> bool {
        let name = &module.build.name;
        if !self.logged_modules.contains(name) {
            return false;
        }

        // The log does not say which build was loaded, so it only counts where the access time cannot tell: if the
        // guest keeps none, or if the load may have been in an earlier boot.
        if self.file_was_read(module).is_some() && !self.has_rebooted {
            return false;
        }

        // The kernel also logs a module that it then refuses. The trace settles that, unless a reboot has emptied it.
        let is_trace_complete = self.accepted.is_some() && !self.has_rebooted;
        self.was_accepted(module) || (!is_trace_complete && !self.refused_modules.contains(name))
    }

    /// Whether the module's file was read in the current boot, or `None` if that is not known.
    fn file_was_read(&self, module: &GivenModule) -> Option<bool> {
        let file_name = module.path.file_name().unwrap_or_default().to_string_lossy();
        self.was_read.get(&*file_name).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::given_code::ModuleBuild;

    /// The build IDs are single characters, and `-` stands for a module that is not loaded.
    fn answer(kernel: char, module: char) -> String {
        let note = |id| format!("\x04\0\0\0\x01\0\0\0\x03\0\0\0GNU\0{id}");
        let list = if module == '-' { "" } else { "acme 1 0 - Live\n" };
        format!(
            "==> /proc/modules <==\n{list}\n==> /sys/kernel/notes <==\n{}\n\
             ==> /sys/module/acme/notes/.note.gnu.build-id <==\n{}",
            note(kernel),
            note(module)
        )
    }

    #[test]
    fn only_a_build_that_no_test_has_chosen_is_wrong() {
        let build =
            |id: &str| ModuleBuild { name: "acme".into(), id: Some(id.into()), is_in_tree: true };
        // The caller gave the builds `1` (31 in hexadecimal), and a rebuild is `2`.
        for (kernel, at_boot, now, events, expected) in [
            ('1', '-', '1', "", "loaded"),
            ('0', '-', '1', "", "wrong"),
            ('0', '-', '1', "kexec", "loaded"),
            ('1', '-', '-', "", "unused"),
            ('1', '-', '-', "read", "loaded"),
            ('1', '-', '-', "read traced", "unused"),
            ('1', '-', '-', "read traced accepted refused", "loaded"),
            ('1', '-', '-', "read refused", "unused"),
            ('1', '-', '-', "logged refused reboot", "unused"),
            ('1', '-', '-', "logged", "unused"),
            ('1', '-', '-', "logged noatime traced", "unused"),
            ('1', '-', '-', "logged noatime traced accepted", "loaded"),
            ('1', '-', '-', "logged reboot", "loaded"),
            ('1', '1', '-', "", "loaded"),
            ('1', '0', '0', "read", "wrong"),
            ('1', '0', '-', "", "wrong"),
            ('1', '0', '1', "", "loaded"),
            ('1', '-', '0', "", "warning"),
            ('1', '-', '0', "read", "loaded"),
            ('1', '-', '1', "rebuilt", "outdated"),
            ('1', '-', '2', "read rebuilt", "loaded"),
        ] {
            let module = GivenModule {
                path: "/acme.ko".into(),
                build: build("31"),
                is_added: true,
                rebuilt: events.contains("rebuilt").then(|| build("32")),
                ..GivenModule::default()
            };
            let given = GivenCode {
                kernel: Some(GivenKernel {
                    build_ids: vec!["31".into()],
                    ..GivenKernel::default()
                }),
                modules: vec![module],
                ..GivenCode::default()
            };
            let read =
                if events.contains("read") { "3.0 2.0 acme.ko\n" } else { "1.0 2.0 acme.ko\n" };
            let read = if events.contains("noatime") { "" } else { read };
            let accepted = if events.contains("accepted") { "acme O\n" } else { "other\n" };
            let trace = if events.contains("traced") { "accepted" } else { "nothing" };
            let text = format!(
                "0\n==> {trace} <==\n{accepted}==> files <==\n{read}{}\n==> {AT_BOOT_SECTION} <==\n{}",
                answer(kernel, now),
                answer(kernel, at_boot)
            );
            let mut evidence = BuildEvidence::default();
            evidence.note_answer(&sections::split(text.as_bytes()), 0, events.contains("reboot"));
            if events.contains("logged") {
                evidence.note_message("acme: loading out-of-tree module taints kernel.");
            }
            if events.contains("refused") {
                evidence.note_message("acme: Unknown symbol missing (err -2)");
            }
            if events == "kexec" {
                evidence.note_message("kexec_core: Starting new kernel");
            }
            let outcome = match evidence.compare(&given) {
                it if !it.wrong.is_empty() => "wrong",
                it if !it.outdated.is_empty() => "outdated",
                it if !it.warnings.is_empty() => "warning",
                it if it.has_loaded_one => "loaded",
                _ => "unused",
            };
            assert_eq!(outcome, expected, "{kernel} {at_boot} {now} {events}");
        }
    }
}
