//! Owns `runner`: runs a program of this host, such as a test binary that cargo built, in a new VM, with this
//! process's standard streams and the program's exit code. cargo calls it (`target.<triple>.runner`).

mod files;

use std::hash::{BuildHasher, RandomState};
use std::os::unix::process::CommandExt;

use fleetbox::Vm;

use self::files::GuestFiles;
use super::run::start;
use super::verdict::{FailOn, HealthPolicy};
use super::{libraries, ssh};
use crate::args::start::Runner;
use crate::{Outcome, report};

/// Prefixes of environment variables that are always passed on, because test binaries read them.
const VARIABLES: &[&str] = &[
    "RUST_",
    "CARGO_PKG_",
    "CARGO_BIN_",
    "CARGO_CRATE_NAME",
    "CARGO_MANIFEST_",
    "NEXTEST",
    "PROPTEST_",
    "INSTA_",
];
/// The guest's directory for the program.
const GUEST_DIR: &str = "/tmp/fleetbox-runner";

pub(super) async fn run(args: Runner) -> Outcome {
    if args.arguments.iter().any(|word| word == "--list") {
        // With `--list`, libtest only prints the names of its tests; nextest asks for that before it runs them.
        return Ok(listed(&args));
    }
    let Some(name) = args.program.file_name().filter(|_| args.program.is_file()) else {
        let message = format!("cannot find the program {}", args.program.display());
        report::refused(&message, "pass the path to an executable on this host");
        return Ok(2);
    };
    let Some(health) = HealthPolicy::of(&args.health, FailOn::KernelFailure) else { return Ok(2) };
    let vm_name = format!("runner-{:08x}x", RandomState::new().hash_one(0) as u32);
    let Some(vm) = start(&vm_name, &args.machine, args.cold, args.quiet).await? else {
        return Ok(130);
    };
    // env(1) would take a path with `=` for a variable, and succeed without running anything.
    let guest = format!("{GUEST_DIR}/{}", name.to_string_lossy().replace('=', "_"));
    // Only a few logs are kept for each name, and under nextest the first plain argument is the test.
    let test = args.arguments.iter().find(|word| !word.as_encoded_bytes().starts_with(b"-"));
    let test = test.map(|test| format!("-{}", test.display())).unwrap_or_default();
    let log_name = format!("{}{test}", name.display());
    let outcome = health.judge(&vm, &log_name, Box::pin(in_guest(&vm, &args, &guest))).await;
    // The VM would be deleted when this process ends; doing it here means that the next command no longer sees it.
    if let Err(e) = vm.destroy().await {
        report::error(&e);
    }
    outcome
}

/// Runs the program on this host.
fn listed(args: &Runner) -> u8 {
    #[expect(clippy::disallowed_methods, reason = "the user's own program takes this process over")]
    let error = std::process::Command::new(&args.program).args(&args.arguments).exec();
    report::failed_by(&format!("cannot run {}", args.program.display()), &error);
    255
}

async fn in_guest(vm: &Vm, args: &Runner, guest: &str) -> Outcome {
    let files = GuestFiles::bring_in(vm, args).await?;
    vm.copy_to(&args.program, guest).await?;
    let mut command = vm.command("env");
    for (name, value) in std::env::vars_os() {
        let Some(word) = name.to_str() else { continue };
        let wanted = VARIABLES.iter().any(|prefix| word.starts_with(prefix));
        if wanted || args.env.iter().any(|asked| asked == word) {
            if fleetbox::__private::value::is_variable(word.as_bytes()) {
                command.env(word, value);
            } else {
                // No shell can set a variable such as CARGO_BIN_EXE_my-tool.
                command.arg([name.as_os_str(), &value].join("=".as_ref()));
            }
        }
    }
    command.arg(guest).args(&args.arguments);
    files.show_to(&mut command);
    if args.sudo {
        command.sudo();
    }
    let passed_on = args.env.iter().find(|name| *name == libraries::SEARCH_PATH);
    let given = passed_on.and_then(|name| std::env::var(name).ok());
    let search_path = libraries::bring_in(vm, &args.program, given.as_deref()).await?.or(given);
    command.envs(search_path.iter().map(|path| (libraries::SEARCH_PATH, path)));
    command.stdin(ssh::input(args.no_stdin));
    let code = ssh::piped(vm, &mut command).await?;
    libraries::explain(vm, code, guest, search_path.as_deref()).await;
    if code != 0 {
        files.explain_missing_files(vm).await;
    }
    if let Err(e) = files.bring_back(vm, &args.collect).await {
        report::error(&e);
        // The program's own failure tells more.
        return Ok(if code == 0 { 255 } else { code });
    }
    Ok(code)
}
