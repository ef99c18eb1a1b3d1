//! `fleetbox runner` runs a program of this host, such as a test binary, in a new VM. Build tools call it in place of the
//! program, so it has the program's arguments, variables, standard streams and exit code.
//!
//! The program's files reach the guest in one of two ways. `shared.rs` mounts the whole workspace, and `copied.rs` copies a
//! part of it where that is impossible. Either way, `outputs.rs` then brings back what the program has written.

mod copied;
mod outputs;
mod shared;

use std::env;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetbox::__private::show_as;
use fleetbox::{Result, Vm};

use self::outputs::Outputs;
use super::run::start_temporary_vm;
use super::timeout::with_command_timeout;
use super::verdict::{FailOn, HealthPolicy, NOT_RUN, TIMED_OUT};
use super::{libraries, ssh};
use crate::args::start::Runner;
use crate::share::launch::Launch;
use crate::share::scope::Scope;
use crate::share::variables::{LIBRARY_PATH, Variables};
use crate::share::{Share, SharePlan};
use crate::{Outcome, report};

/// The guest's directory for coverage profiles, and for a program that is copied.
const GUEST_DIR: &str = "/tmp/fleetbox-runner";
/// How long bringing back files may take after `--command-timeout`, when the whole guest may hang.
const COLLECTING_AFTER_TIMEOUT: Duration = Duration::from_secs(30);

/// Where the program and its files are in the guest.
struct GuestFiles {
    program: PathBuf,
    /// The program's working directory.
    dir: PathBuf,
    source: FileSource,
}

enum FileSource {
    Shared(Box<Share>),
    /// `has_package` says whether the working directory was created for this run, as a copy of a Cargo package.
    Copied {
        has_package: bool,
    },
}

pub(super) async fn run(args: Runner) -> Outcome {
    if args.arguments.iter().any(|word| word == "--list") {
        // With `--list`, libtest only prints the names of its tests; nextest asks for that before it runs them.
        return Ok(exec_on_host(&args));
    }
    let Some(name) = args.program.file_name().filter(|_| args.program.is_file()) else {
        let message = format!("cannot find the program {}", args.program.display());
        report::failed_with_hint(&message, "pass the path to an executable on this host");
        return Ok(2);
    };
    let Some(health) = HealthPolicy::from_args(&args.health, FailOn::KernelFailure) else {
        return Ok(2);
    };
    let outputs = Outputs::from_args(&args)?;
    let libraries = libraries::Libraries::of_program(&args.program).await?;
    let Ok(plan) = shared::plan(&args, &outputs, &libraries).inspect_err(report::error) else {
        return Ok(2);
    };
    let vm_name = format!("runner-{:08x}x", RandomState::new().hash_one(0) as u32);
    // A suite has many binaries, so even a lean boot is worth a golden snapshot.
    let Some(vm) = start_temporary_vm(&vm_name, &args.machine, args.cold, args.quiet).await? else {
        return Ok(130);
    };
    // Only a few logs are kept for each name, and under nextest the first plain argument is the test.
    let test = args.arguments.iter().find(|word| !word.as_encoded_bytes().starts_with(b"-"));
    let test = test.map_or_default(|test| format!("-{}", test.display()));
    let log_name = format!("{}{test}", name.display());
    let job = Job { vm: &vm, args: &args, plan, outputs, libraries };
    let outcome = health.run_and_check(&vm, &log_name, Box::pin(job.run())).await;
    // The VM would be deleted when this process ends; doing it here means that the next command no longer sees it.
    if let Err(e) = vm.destroy().await {
        report::error(&e);
    }
    outcome
}

/// Runs the program on this host.
fn exec_on_host(args: &Runner) -> u8 {
    #[expect(clippy::disallowed_methods, reason = "the user's own program takes this process over")]
    let error = std::process::Command::new(&args.program).args(&args.arguments).exec();
    report::failed_with_cause(&format!("cannot run {}", args.program.display()), &error);
    255
}

/// The directory of the package under test, if cargo or nextest has started this process.
fn cargo_package() -> Option<PathBuf> {
    env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from)
}

/// The package's binaries. cargo and nextest name them in variables.
fn cargo_binaries() -> Vec<PathBuf> {
    let variables = env::vars_os().filter(|(name, _)| name.to_string_lossy().contains("_BIN_EXE_"));
    let mut paths: Vec<_> =
        variables.map(|(_, path)| PathBuf::from(path)).filter(|path| path.is_file()).collect();
    paths.sort();
    paths.dedup();
    paths
}

/// One run of the program, in a VM that has started.
struct Job<'a> {
    vm: &'a Vm,
    args: &'a Runner,
    plan: SharePlan,
    outputs: Outputs,
    libraries: libraries::Libraries,
}

impl Job<'_> {
    async fn run(self) -> Outcome {
        let Self { vm, args, .. } = self;
        let info = vm.info().await?;
        let mut files = match shared::mount(vm, &info, args, &self.plan).await? {
            Some(files) => files,
            None => copied::copy_in(vm, &info, args, &self.outputs).await?,
        };
        let launch = self.build_launch(&files, info.host.is_some()).await?;
        let script = launch.write(vm).await?;

        let has_namespace =
            matches!(&files.source, FileSource::Shared(share) if share.has_namespace());
        let user = if args.sudo { "root" } else { &info.user };
        let words = if has_namespace { script.words_as(user) } else { script.words() };
        let mut command = vm.command(&words[0]);
        command.args(&words[1..]).stdin(ssh::stdin_mode(args.no_stdin));
        if args.sudo || has_namespace {
            command.sudo();
        }
        show_as(&mut command, args.program.display().to_string());
        let program = Box::pin(ssh::run_piped(vm, &mut command));
        let pid_file = script.pid_file();
        let Some(code) =
            with_command_timeout(vm, args.command_timeout, Some(&pid_file), program).await
        else {
            self.collect_after_timeout(&mut files).await;
            return Ok(TIMED_OUT);
        };
        let code = code?;

        if !has_namespace {
            let search_path = launch.variables.get(LIBRARY_PATH);
            libraries::explain_start_failure(vm, code, &files.program, search_path).await;
        }
        let Err(error) = self.collect_results(&mut files).await else { return Ok(code) };
        report::error(&error);
        // The program's own failure tells more.
        Ok(if code == 0 { NOT_RUN } else { code })
    }

    async fn build_launch(&self, files: &GuestFiles, is_remote: bool) -> Result<Launch> {
        let scope = match files.source {
            FileSource::Shared(_) => &self.plan.scope,
            FileSource::Copied { .. } => &Scope::default(),
        };
        let mut variables = Variables::choose(scope, &self.args.env, is_remote);
        variables.report_withheld();
        if let Some(dir) = self.libraries.copy_in(self.vm, scope).await? {
            variables.add_library_dir(dir);
        }
        variables.set("LLVM_PROFILE_FILE", format!("{GUEST_DIR}/%p-%m.profraw"));
        // insta would ask cargo, which the guest does not have.
        if env::var_os("INSTA_WORKSPACE_ROOT").is_none()
            && let Some(package) = cargo_package()
            && let Some(root) = package.ancestors().find(|dir| dir.join("Cargo.lock").exists())
        {
            variables.set("INSTA_WORKSPACE_ROOT", root);
        }
        let mut words = vec![files.program.clone().into()];
        words.extend_from_slice(&self.args.arguments);
        Ok(Launch { dir: Some(files.dir.clone()), variables, words })
    }

    /// What the program has written so far may show why it hangs.
    async fn collect_after_timeout(&self, files: &mut GuestFiles) {
        match tokio::time::timeout(COLLECTING_AFTER_TIMEOUT, Box::pin(self.collect_results(files)))
            .await
        {
            Ok(Ok(())) => {}
            Ok(Err(error)) => report::error(&error),
            Err(_) => report::warning("gave up on bringing back the program's files"),
        }
    }

    async fn collect_results(&self, files: &mut GuestFiles) -> Result<()> {
        let package = cargo_package();
        match &mut files.source {
            FileSource::Shared(share) => {
                share.check_intact().await?;
                let workspace = package.and_then(|package| package.canonicalize().ok());
                if let Some(workspace) = workspace.and_then(|it| self.plan.mount_of(&it)) {
                    let changes = Share::changes_to(workspace);
                    outputs::collect_insta_snapshots(self.vm, &changes, workspace).await?;
                }
            }
            FileSource::Copied { has_package: true } => {
                copied::delete_unchanged(self.vm, &files.dir).await?;
                outputs::collect_insta_snapshots(self.vm, &files.dir, &files.dir).await?;
            }
            FileSource::Copied { has_package: false } => {}
        }
        self.outputs.collect(self.vm, files).await
    }
}

/// The text of a guest path, for the calls that take no other.
fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
