//! Compares the kernel and the modules that a guest runs with those that its caller gave. Nothing here does I/O.
//!
//! A test may load another build on purpose, for example to test an upgrade. So another build is only wrong if the boot had
//! loaded it before the caller's modules were mounted, or if it is the caller's own from before a rebuild.

use std::collections::{BTreeMap, BTreeSet};

use super::sections::{self, Section};
use crate::model::given_code::{GivenCode, GivenKernel, GivenModule, build_ids};

const AT_BOOT_SECTION: &str = "/run/fleetbox-modules/at-boot";
/// `TAINT_OOT_MODULE`.
const TAINT_OUT_OF_TREE: u64 = 1 << 12;
const NAMES_MAX: usize = 10_000;
/// The end of each finding about an outdated build.
pub(super) const RESTART_HINT: &str = "stop the VM and start it again to load the new build";

/// What a guest's logs and files reveal about the code that it runs.
#[derive(Default)]
pub(super) struct BuildEvidence {
    /// `None` if the guest was not asked.
    now: Option<RunningCode>,
    at_boot: RunningCode,
    /// Whether each added module's file was read in this boot, by its name. Empty if the guest keeps no access times.
    was_read: BTreeMap<String, bool>,
    /// The modules that the kernel has accepted in this boot. `None` if it cannot trace that.
    accepted: Option<BTreeSet<String>>,
    has_rebooted: bool,
    taint: u64,
    /// The kernel names the first out-of-tree module of each boot.
    logged_modules: BTreeSet<String>,
    /// The modules with unknown symbols. They can be among the `logged_modules`, although they never ran.
    refused_modules: BTreeSet<String>,
    /// Whether the guest may have started another kernel by itself.
    has_kexec: bool,
}

#[derive(Default)]
struct RunningCode {
    release: String,
    kernel_id: Option<String>,
    modules: BTreeMap<String, Option<String>>,
    is_loading_module: bool,
}

#[derive(Default)]
pub(super) struct BuildVerdict {
    pub wrong: Vec<String>,
    /// The running builds whose files were rebuilt.
    pub outdated: Vec<String>,
    pub warnings: Vec<String>,
    pub has_added_modules: bool,
    pub has_loaded_one: bool,
}

impl RunningCode {
    fn parse(sections: &[Section<'_>]) -> Self {
        let ids: BTreeMap<_, _> = sections
            .iter()
            .filter_map(|section| Some((section.name, build_ids(section.content).next()?)))
            .collect();
        let list = sections::text(sections, "/proc/modules");
        let names = list.lines().filter_map(|line| line.split(' ').next()).take(NAMES_MAX);
        let id_of =
            |name| ids.get(&*format!("/sys/module/{name}/notes/.note.gnu.build-id")).cloned();
        Self {
            release: sections::text(sections, "/proc/sys/kernel/osrelease").trim().to_owned(),
            kernel_id: ids.get("/sys/kernel/notes").cloned(),
            modules: names.map(|name| (name.to_owned(), id_of(name))).collect(),
            is_loading_module: list.contains(" Loading "),
        }
    }

    /// Whether a module of that name is loaded, and nothing shows that it is another build.
    fn has_build(&self, name: &str, id: Option<&String>) -> bool {
        // Without `CONFIG_KALLSYMS`, no module shows its ID.
        let hides_ids = self.modules.values().all(Option::is_none);
        self.modules.get(name).is_some_and(|loaded| hides_ids || loaded.as_ref() == id)
    }

    fn has_given(&self, module: &GivenModule) -> bool {
        self.has_build(&module.build.name, module.build.id.as_ref())
    }

    /// Describes the loaded module of the same name, if it is none of the caller's builds.
    fn other_build(&self, module: &GivenModule, given: &GivenCode) -> Option<String> {
        let name = &module.build.name;
        let id = self.modules.get(name)?;
        if given.modules.iter().any(|it| it.build.name == *name && self.has_given(it)) {
            return None;
        }
        let stock = module.stock.as_ref().filter(|stock| stock.build_id == *id);
        let place = stock.map_or_else(|| format!("another build of {name}"), |it| it.place.clone());
        Some(format!("{place} ({})", describe_id(id.as_ref())))
    }
}

/// Each line of the section has a file's access time, its modification time and its name.
fn files_read(sections: &[Section<'_>]) -> BTreeMap<String, bool> {
    let mounts = sections::text(sections, "/proc/mounts");
    if mounts.lines().any(|line| line.contains("/lib/modules/") && line.contains("noatime")) {
        return BTreeMap::new();
    }
    let parse = |line: &str| {
        let mut words = line.splitn(3, ' ');
        let accessed: f64 = words.next()?.parse().ok()?;
        let modified: f64 = words.next()?.parse().ok()?;
        Some((words.next()?.to_owned(), accessed > modified))
    };
    sections::text(sections, "files").lines().take(NAMES_MAX).filter_map(parse).collect()
}

/// Each line of the section has a module's name and its taints.
fn accepted_modules(sections: &[Section<'_>]) -> Option<BTreeSet<String>> {
    sections.iter().find(|section| section.name == "accepted")?;
    let list = sections::text(sections, "accepted");
    let names: BTreeSet<_> = list.lines().filter_map(|line| line.split(' ').next()).collect();
    Some(names.into_iter().take(NAMES_MAX).map(str::to_owned).collect())
}

fn describe_id(id: Option<&String>) -> String {
    id.map_or_else(|| "no build ID".to_owned(), |id| format!("build ID {id:.12}"))
}

impl BuildEvidence {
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
        // kdump starts its kernel without a word, but with this argument.
        self.has_kexec |= message.ends_with("Starting new kernel")
            || message.starts_with("Kernel command line:") && message.contains("elfcorehdr=");
    }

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

    pub(super) fn loaded_names(&self) -> BTreeSet<String> {
        self.now.iter().chain([&self.at_boot]).flat_map(|it| it.modules.keys()).cloned().collect()
    }

    /// A module that has crashed in its init function stays in this state.
    pub(super) fn is_loading_module(&self) -> bool {
        self.now.as_ref().is_some_and(|now| now.is_loading_module)
    }

    pub(super) fn compare(&self, given: &GivenCode) -> BuildVerdict {
        let mut verdict = BuildVerdict::default();
        if let Some(kernel) = given.kernel.as_ref().filter(|_| !self.has_kexec) {
            self.compare_kernel(kernel, &mut verdict);
        }
        for module in &given.modules {
            self.compare_module(module, given, &mut verdict);
        }
        verdict
    }

    fn compare_kernel(&self, kernel: &GivenKernel, verdict: &mut BuildVerdict) {
        let Some(now) = &self.now else { return };
        let path = kernel.path.display();
        let running =
            format!("Linux {:.100} ({})", now.release, describe_id(now.kernel_id.as_ref()));
        let is_given = match &now.kernel_id {
            Some(id) if !kernel.build_ids.is_empty() => kernel.build_ids.contains(id),
            _ => kernel.release.is_empty() || kernel.release == now.release,
        };
        if !is_given {
            verdict.wrong.push(format!("{running} runs instead of {path} ({})", kernel.release));
        } else if kernel.is_rebuilt {
            verdict.outdated.push(format!("{running} is older than {path}; {RESTART_HINT}"));
        }
    }

    fn compare_module(&self, module: &GivenModule, given: &GivenCode, verdict: &mut BuildVerdict) {
        let GivenModule { build, path, .. } = module;
        let nothing = RunningCode::default();
        let now = self.now.as_ref().unwrap_or(&nothing);
        let other_at_boot = self.at_boot.other_build(module, given);
        let other_now = now.other_build(module, given);

        let is_refused = self.refused_modules.contains(&build.name);
        let was_accepted = match &self.accepted {
            Some(names) => names.contains(&build.name),
            // modinfo and depmod read a file too, but do not taint the kernel.
            None => !is_refused && (build.is_in_tree || self.taint & TAINT_OUT_OF_TREE != 0),
        };
        // The kernel only gives a name. The file's access time shows that it was this build.
        let file_name = path.file_name().unwrap_or_default().to_string_lossy();
        let was_read = self.was_read.get(&*file_name) == Some(&true) && was_accepted;
        // A reboot empties the trace.
        let is_trace_complete = self.accepted.is_some() && !self.has_rebooted;
        let may_be_accepted = was_accepted || !is_trace_complete && !is_refused;
        // The log does not say which build it was, so it only counts where the access time cannot tell.
        let is_logged = self.logged_modules.contains(&build.name)
            && may_be_accepted
            && (self.has_rebooted || !self.was_read.contains_key(&*file_name));
        // Neither the access time nor the log counts if another build may have caused it.
        let was_unloaded = match &other_at_boot {
            Some(_) => was_read && other_now.is_none(),
            None => was_read || other_now.is_none() && is_logged,
        };
        let has_run = now.has_given(module) || self.at_boot.has_given(module) || was_unloaded;
        let rebuilt = module.rebuilt.as_ref();
        let runs_rebuilt = other_now.is_some()
            && rebuilt.is_some_and(|it| now.has_build(&it.name, it.id.as_ref()));
        verdict.has_added_modules |= module.is_added;
        verdict.has_loaded_one |= module.is_added && (has_run || runs_rebuilt);
        if runs_rebuilt {
            return;
        }

        let ours =
            format!("{} ({})", path.display(), describe_id(rebuilt.unwrap_or(build).id.as_ref()));
        if has_run {
            if rebuilt.is_some() {
                let old = describe_id(build.id.as_ref());
                verdict
                    .outdated
                    .push(format!("{} ({old}) is older than {ours}; {RESTART_HINT}", build.name));
            }
        } else if let Some(other) = other_at_boot {
            verdict.wrong.push(format!("the boot loaded {other} instead of {ours}"));
        } else if let Some(other) = other_now.filter(|_| module.is_added) {
            verdict.warnings.push(format!("{other} was loaded instead of {ours}"));
        }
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
