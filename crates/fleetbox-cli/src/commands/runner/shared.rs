//! Shares the program's workspace and build output with the guest, so that every file appears at its host path.
//!
//! [`plan`] decides what to share before the VM starts, and [`mount`] mounts it. `crate::share` does the actual
//! sharing.
//!
//! The whole workspace is shared because no rule predicts which files a test needs. A missing file could go unnoticed,
//! since a test that finds no test cases passes.

use std::env;
use std::path::{Path, PathBuf};

use fleetbox::__private::new_error;
use fleetbox::{ErrorKind, Result, Vm, VmInfo};

use super::outputs::Outputs;
use super::{FileSource, GUEST_DIR, GuestFiles, cargo_binaries, cargo_package};
use crate::args::start::Runner;
use crate::commands::libraries::Libraries;
use crate::report;
use crate::share::places::{Places, cargo_target_dir};
use crate::share::variables::LIBRARY_PATH;
use crate::share::{Share, SharePlan, Sharing, user_mounts};

/// Lists what the program needs. This fails for an invalid option, before any VM has started.
pub(super) fn plan(args: &Runner, outputs: &Outputs, libraries: &Libraries) -> Result<SharePlan> {
    let places = Places::of_this_host();
    let mut plan = SharePlan::new(&args.host_files, &places)?;
    // Share the workspace, the build directories and the program. `given` is the program's path as the caller wrote it,
    // and `canonical` is the same file with all links resolved.
    plan.add_all(cargo_package().and_then(|package| places.workspace_of(&package)));
    let given = std::path::absolute(&args.program)?;
    let canonical = given.canonicalize()?;
    for built in cargo_binaries().iter().chain([&given]) {
        plan.add_all(places.build_output_of(built));
    }
    plan.add(canonical.clone());

    // Leave out a library directory that contains a C library, because it would break the guest's own programs.
    let library_dirs = places.own_dirs_in(LIBRARY_PATH).into_iter();
    plan.add_all(library_dirs.filter(|dir| !dir.join("libc.so.6").exists()));

    // The program should run by the path that it was given. But that path may lead through links, which the guest can
    // only follow inside the shared directories. Use the canonical path in that case.
    let has_parent_step = given.iter().any(|name| name == "..");
    let is_usable =
        !has_parent_step && plan.mount_of(&given).is_some() && plan.scope.resolves_in_guest(&given);
    plan.program = Some(if is_usable { given } else { canonical.clone() });

    // `CARGO_TARGET_TMPDIR` starts empty on the guest's own file system, for tests that do not work on an overlay.
    plan.scratch = cargo_target_dir(&canonical)
        .filter(|target| plan.mount_of(target).is_some())
        .map(|target| target.join("tmp"));
    plan.directories = outputs.directories();
    plan.directories.push(GUEST_DIR.into());

    // Let the guest read the host's C library, which it only uses if its own is too old. With `--host-root`, the
    // program gets that library anyway.
    if !args.host_files.host_root
        && let Some(glibc) = libraries.glibc()
    {
        plan.offer_glibc(glibc);
    }
    Ok(plan)
}

/// Mounts the planned files in the guest. Returns `None` if they must be copied instead.
///
/// If sharing is impossible, that is an error if the user asked for it, and otherwise a warning about what the program
/// will lack.
pub(super) async fn mount(
    vm: &Vm,
    info: &VmInfo,
    args: &Runner,
    plan: &SharePlan,
) -> Result<Option<GuestFiles>> {
    if args.copy || args.no_sources {
        return Ok(None);
    }
    let is_requested = args.host_files.is_requested();

    // The workspace may contain secrets, so another host only gets it on request.
    let sharing = if info.host.is_some() && !is_requested {
        Sharing::Impossible("a remote host only gets the workspace with `--share .`".to_owned())
    } else {
        Share::mount(vm, plan).await?
    };
    match sharing {
        Sharing::Mounted(share) => {
            let program = share.path_of_program(plan.program.as_ref().unwrap_or(&args.program))?;
            let dir = working_dir(info, plan)?;
            Ok(Some(GuestFiles { program, dir, source: FileSource::Shared(share) }))
        }
        // The fake backend of fleetbox's own tests runs commands on this host, so it mounts nothing.
        Sharing::Unnecessary => Ok(None),
        Sharing::Impossible(reason) if is_requested => {
            let message = format!("cannot share the host's files: {reason}");
            Err(new_error(ErrorKind::Unsupported, message, Some("copy files with --fixture")))
        }
        Sharing::Impossible(reason) => {
            let copied = match cargo_package() {
                Some(_) => "its package's binaries, and its package without hidden files",
                None => "and none of the files around it",
            };
            report::warning(&format!("the guest only gets the program, {copied}: {reason}"));
            Ok(None)
        }
    }
}

/// The program's working directory: the same as on the host if the guest can see that, or else the login user's home.
fn working_dir(info: &VmInfo, plan: &SharePlan) -> Result<PathBuf> {
    let dir = env::current_dir()?;
    let home = Path::new("/home").join(&info.user);

    // Outside Cargo, earlier releases started the program in the home directory, and told users to put their fixtures
    // there. Such a command line must keep working.
    if cargo_package().is_none() && user_mounts(info).any(|point| point.starts_with(&home)) {
        report::warning(&format!(
            "the program starts in {}, because a fixture or mount is there; to start in {}, put that elsewhere",
            home.display(),
            dir.display()
        ));
        return Ok(home);
    }
    if plan.scope.is_visible(&dir) {
        return Ok(dir);
    }
    report::warning(&format!(
        "the program starts in {}, because {} is a home or system directory, which is not shared",
        home.display(),
        dir.display()
    ));
    Ok(home)
}
