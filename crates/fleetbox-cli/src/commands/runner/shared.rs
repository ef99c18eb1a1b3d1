//! Gives the program its workspace and build output by sharing them, so that every file is at its host path.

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
    plan.add_all(cargo_package().and_then(|package| places.workspace_of(&package)));
    let given = std::path::absolute(&args.program)?;
    let real = given.canonicalize()?;
    for built in cargo_binaries().iter().chain([&given]) {
        plan.add_all(places.build_output_of(built));
    }
    plan.add(real.clone());
    // A directory with a C library would break the guest's own programs.
    let library_dirs = places.own_dirs_in(LIBRARY_PATH).into_iter();
    plan.add_all(library_dirs.filter(|dir| !dir.join("libc.so.6").exists()));

    // The given path may lead through links, which the guest can only follow inside the shared directories.
    let has_parent_step = given.iter().any(|name| name == "..");
    let is_usable =
        !has_parent_step && plan.mount_of(&given).is_some() && plan.scope.resolves_in_guest(&given);
    plan.program = Some(if is_usable { given } else { real.clone() });
    plan.scratch = cargo_target_dir(&real)
        .filter(|target| plan.mount_of(target).is_some())
        .map(|target| target.join("tmp"));
    plan.directories = outputs.directories();
    plan.directories.push(GUEST_DIR.into());
    if let Some(glibc) = libraries.glibc().filter(|_| !args.host_files.host_root) {
        plan.offer_glibc(glibc);
    }
    Ok(plan)
}

/// Returns `None` if the files must be copied instead, and then says what the program will lack.
pub(super) async fn mount(
    vm: &Vm,
    info: &VmInfo,
    args: &Runner,
    plan: &SharePlan,
) -> Result<Option<GuestFiles>> {
    if args.copy || args.no_sources {
        return Ok(None);
    }
    let is_asked = args.host_files.is_requested();
    let sharing = if info.host.is_some() && !is_asked {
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
        Sharing::Unnecessary => Ok(None),
        Sharing::Impossible(reason) if is_asked => {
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

/// The host's working directory, or else the login user's home.
fn working_dir(info: &VmInfo, plan: &SharePlan) -> Result<PathBuf> {
    let dir = env::current_dir()?;
    let home = Path::new("/home").join(&info.user);
    // Outside Cargo, earlier releases started in the home directory, and told users to put their fixtures there.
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
