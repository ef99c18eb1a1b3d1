//! `fleetbox runner` runs a host program, such as a test binary, in a new VM. Build tools call it in place of the
//! program, so it passes on the program's arguments, variables, standard streams and exit code.
//!
//! The program's files reach the guest in one of two ways. `shared.rs` mounts the whole workspace, and `copied.rs`
//! copies a part of it where that is impossible. Either way, `outputs.rs` then brings back what the program has
//! written.

mod copied;
mod outputs;
mod shared;

use std::env;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetbox::__private::show_as;
use fleetbox::{Result, Vm};

use self::outputs::Outputs;
use super::run::{destroy_temporary_vm, start_temporary_vm, unique_name};
use super::timeout::with_command_timeout;
use super::verdict::{FailOn, HealthPolicy};
use super::{libraries, ssh};
use crate::args::start::Runner;
use crate::share::launch::Launch;
use crate::share::scope::Scope;
use crate::share::variables::{LIBRARY_PATH, Variables};
use crate::share::{Share, SharePlan};
use crate::{Outcome, exit_code, report};

/// The guest's directory for coverage profiles, and for a program that is copied.
const GUEST_DIR: &str = "/tmp/fleetbox-runner";
/// How long collecting the program's files may take after `--command-timeout`, when the whole guest may be hanging.
const COLLECTING_AFTER_TIMEOUT: Duration = Duration::from_secs(30);

/// Where the program and its files are in the guest.
struct GuestFiles {
    program: PathBuf,
    /// The program's working directory.
    dir: PathBuf,
    source: FileSource,
}

/// How the files have reached the guest. A `Share` keeps the host's files mounted there for as long as it exists.
enum FileSource {
    Shared(Box<Share>),
    /// `has_package` says whether the working directory was created for this run, as a copy of a Cargo package.
    Copied {
        has_package: bool,
    },
}

pub(super) async fn run(args: Runner) -> Outcome {
    // With `--list`, a test binary only prints the names of its tests, which needs no VM. nextest asks every binary for
    // that before it runs any test.
    if args.arguments.iter().any(|word| word == "--list") {
        return Ok(exec_on_host(&args));
    }

    // Invalid options are reported here instead of being returned, because `main` would exit with 255 for an error.
    let Some(program_name) = args.program.file_name().filter(|_| args.program.is_file()) else {
        let message = format!("cannot find the program {}", args.program.display());
        report::failed_with_hint(&message, "pass the path to an executable on this host");
        return Ok(exit_code::INVALID_REQUEST);
    };
    let Some(health) = HealthPolicy::from_args(&args.health, FailOn::KernelFailure) else {
        return Ok(exit_code::INVALID_REQUEST);
    };
    let outputs = Outputs::from_args(&args)?;
    let libraries = libraries::Libraries::of_program(&args.program).await?;
    let Ok(plan) = shared::plan(&args, &outputs, &libraries).inspect_err(report::error) else {
        return Ok(exit_code::INVALID_REQUEST);
    };

    // Unlike `run`, this restores a golden snapshot (a cached first boot) even for a lean boot, which skips systemd. A
    // test suite has many binaries, so saving that snapshot pays off.
    let vm_name = unique_name("runner");
    let Some(vm) = start_temporary_vm(&vm_name, &args.machine, args.cold, args.quiet).await? else {
        return Ok(exit_code::INTERRUPTED);
    };

    // Only a few console logs are kept for each name, so include the test's name if possible. nextest passes it as the
    // first argument that is not an option.
    let test_name = args.arguments.iter().find(|word| !word.as_encoded_bytes().starts_with(b"-"));
    let log_name = match test_name {
        Some(test_name) => format!("{}-{}", program_name.display(), test_name.display()),
        None => program_name.display().to_string(),
    };

    let job = Job { vm: &vm, args: &args, plan, outputs, libraries };
    let outcome = health.run_and_check(&vm, &log_name, Box::pin(job.run())).await;
    destroy_temporary_vm(&vm).await;
    outcome
}

/// Replaces this process with the program. It only returns, with an exit code, if that fails.
fn exec_on_host(args: &Runner) -> u8 {
    #[expect(clippy::disallowed_methods, reason = "the user's own program takes this process over")]
    let error = std::process::Command::new(&args.program).args(&args.arguments).exec();
    report::failed_with_cause(&format!("cannot run {}", args.program.display()), &error);
    exit_code::NO_RESULT
}

/// The directory of the package under test, if cargo or nextest has started this process.
fn cargo_package() -> Option<PathBuf> {
    env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from)
}

/// The package's binaries, which cargo and nextest name in variables such as `CARGO_BIN_EXE_tool`.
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
        // This script in the guest sets the variables and the directory, and then replaces itself with the program.
        let script = launch.write(vm).await?;

        // With the host's root or C library, the program must run in the share's mount namespace. Only root can enter
        // that, so the command then starts as root, and switches to the user afterwards.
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
            return Ok(exit_code::TIMED_OUT);
        };
        let code = code?;

        // The diagnosis runs `ldd` outside the namespace, so it only applies to a program that ran there too.
        if !has_namespace {
            let search_path = launch.variables.get(LIBRARY_PATH);
            libraries::explain_start_failure(vm, code, &files.program, search_path).await;
        }
        let Err(error) = self.collect_results(&mut files).await else { return Ok(code) };
        report::error(&error);

        // Missing files turn a success into a failure. If the program has failed, its own code says more.
        Ok(if code == 0 { exit_code::NO_RESULT } else { code })
    }

    /// Chooses the program's variables, and copies in the libraries that the guest cannot see.
    async fn build_launch(&self, files: &GuestFiles, is_remote: bool) -> Result<Launch> {
        // The scope is the set of host paths that the guest can read. After a copy, it is empty.
        let scope = match files.source {
            FileSource::Shared(_) => &self.plan.scope,
            FileSource::Copied { .. } => &Scope::default(),
        };
        let mut variables = Variables::choose(scope, &self.args.env, is_remote);
        variables.report_withheld();
        if let Some(dir) = self.libraries.copy_in(self.vm, scope).await? {
            variables.add_library_dir(dir);
        }

        // Send coverage profiles to the directory from which `Outputs` collects them.
        variables.set("LLVM_PROFILE_FILE", format!("{GUEST_DIR}/%p-%m.profraw"));
        // The snapshot testing library insta would run cargo to find the workspace, but the guest has no cargo.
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

    /// Collects the files that the program has written so far, because they may show why it hangs.
    async fn collect_after_timeout(&self, files: &mut GuestFiles) {
        match tokio::time::timeout(COLLECTING_AFTER_TIMEOUT, Box::pin(self.collect_results(files)))
            .await
        {
            Ok(Ok(())) => {}
            Ok(Err(error)) => report::error(&error),
            Err(_) => report::warning("gave up on bringing back the program's files"),
        }
    }

    /// Brings back insta's new snapshots, which are files of expected values, and then the other output files.
    async fn collect_results(&self, files: &mut GuestFiles) -> Result<()> {
        let package = cargo_package();
        match &mut files.source {
            FileSource::Shared(share) => {
                share.check_intact().await?;
                // The guest writes to an overlay, which keeps its changes apart from the host's files. So any insta
                // snapshot among those changes is new.
                if let Some(package) = package
                    && let Ok(package) = package.canonicalize()
                    && let Some(workspace) = self.plan.mount_of(&package)
                {
                    let changes = Share::changes_to(workspace);
                    outputs::collect_insta_snapshots(self.vm, &changes, workspace).await?;
                }
            }
            FileSource::Copied { has_package: true } => {
                // Here, the new snapshots are mixed with the copies of the host's files, so delete those copies first.
                copied::delete_unchanged(self.vm, &files.dir).await?;
                outputs::collect_insta_snapshots(self.vm, &files.dir, &files.dir).await?;
            }
            FileSource::Copied { has_package: false } => {}
        }
        self.outputs.collect(self.vm, files).await
    }
}

/// Converts a guest path to a string, for the library calls that take guest paths as text.
fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
