//! `fleetbox cp` copies one file or directory between the host and a VM, with paths written as for scp.

use fleetbox::__private::{CopyPlacement, GuestUser, copy_in, copy_out};
use fleetbox::{CopyLimits, Error, Vm};

use crate::args::existing::Cp;
use crate::args::value::CopyEndpoint;
use crate::harness::nested;
use crate::{Outcome, exit_code, report};

/// The maximum length of a path in a guest (`PATH_MAX` of Linux), in bytes.
const PATH_BYTES_MAX: u64 = 4096;

pub(super) async fn run(args: Cp) -> Outcome {
    let has_limits = args.has_limits();
    let limits = copy_limits(&args);
    let user = if args.sudo { GuestUser::Root } else { GuestUser::Own };
    let placement = if args.exact { CopyPlacement::Exact } else { CopyPlacement::LikeCp };
    match (args.from, args.to) {
        // The limits protect the host from an untrusted guest, so a copy to a VM has none.
        (CopyEndpoint::Host(_), CopyEndpoint::Guest { .. }) if has_limits => refuse(
            "limits apply only when copying from a VM",
            "remove --max-bytes, --max-entries and --timeout",
        ),
        (CopyEndpoint::Host(host), CopyEndpoint::Guest { vm, path }) => {
            let vm = args.login.find_vm(&vm)?;
            let Some(path) = absolute_guest_path(&vm, &path).await? else {
                return report_unknown_home(&vm);
            };
            // This copy may be part of a test's setup, whose result is cached as a snapshot. The setup must then run
            // again when the source changes.
            nested::record_input(host.as_ref())?;
            copy_in(&vm, host.as_ref(), &path, user, placement).await?;
            Ok(0)
        }
        (CopyEndpoint::Guest { vm, path }, CopyEndpoint::Host(host)) => {
            let vm = args.login.find_vm(&vm)?;
            let Some(path) = absolute_guest_path(&vm, &path).await? else {
                return report_unknown_home(&vm);
            };
            // If this copy is part of a test's setup, the new file must not be mistaken for one of the setup's inputs.
            nested::record_output(host.as_ref());
            let copied = copy_out(&vm, &path, host.as_ref(), limits, user, placement).await?;
            // The library lists only the first few skipped links, and counts the rest.
            for link in &copied.left_out {
                report::warning(&format!(
                    "skipped the link {} -> {}: it points outside the copy",
                    link.path, link.target
                ));
            }
            let more = copied.left_out_count.saturating_sub(copied.left_out.len() as u64);
            if more > 0 {
                report::warning(&format!("skipped {more} more links that point outside the copy"));
            }
            Ok(0)
        }
        (CopyEndpoint::Guest { .. }, CopyEndpoint::Guest { .. }) => refuse(
            "cannot copy directly between VMs",
            "copy to this host first, then to the other VM",
        ),
        (CopyEndpoint::Host(_), CopyEndpoint::Host(_)) => refuse(
            "neither path refers to a VM",
            "specify the source or the destination as NAME:PATH, such as web:/etc/hosts",
        ),
    }
}

fn copy_limits(args: &Cp) -> CopyLimits {
    let mut limits = CopyLimits::default();
    if let Some(bytes) = args.max_bytes {
        limits = limits.bytes(bytes);
    }
    if let Some(entries) = args.max_entries {
        limits = limits.entries(entries);
    }
    if let Some(time) = args.timeout {
        limits = limits.time(time);
    }
    limits
}

fn refuse(message: &str, hint: &str) -> Outcome {
    report::failed_with_hint(message, hint);
    Ok(exit_code::INVALID_REQUEST)
}

/// Makes a guest path absolute. As with scp, a relative path starts at the guest user's home, and the empty path and
/// `~` mean the home itself. Returns `None` if the guest does not report a valid home.
async fn absolute_guest_path(vm: &Vm, path: &str) -> Result<Option<String>, Error> {
    if path.starts_with('/') {
        return Ok(Some(path.to_owned()));
    }
    // Commands start in the home directory.
    let output = vm.command("pwd").output_limit_bytes(PATH_BYTES_MAX).run().await?;
    Ok(join_to_home(&output.stdout, path))
}

/// `home` is the output of `pwd`. It comes from the guest, so it may be anything.
fn join_to_home(home: &[u8], path: &str) -> Option<String> {
    let home = std::str::from_utf8(home).ok()?;
    let home = home.strip_suffix('\n').unwrap_or(home);
    if !home.starts_with('/') {
        return None;
    }
    Some(match path.strip_prefix("~/").unwrap_or(path) {
        "" | "~" => home.to_owned(),
        rest => format!("{}/{rest}", home.trim_end_matches('/')),
    })
}

fn report_unknown_home(vm: &Vm) -> Outcome {
    let message = format!("{}: cannot determine the guest user's home directory", vm.name());
    report::failed_with_hint(&message, "use an absolute path, such as /tmp");
    Ok(exit_code::GUEST_FAILED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_begin_at_the_home() {
        for (path, expected) in [
            ("", "/home/me"),
            ("~", "/home/me"),
            ("~/", "/home/me"),
            ("~/a", "/home/me/a"),
            ("a/b", "/home/me/a/b"),
            ("~other", "/home/me/~other"),
            ("..", "/home/me/.."),
        ] {
            assert_eq!(join_to_home(b"/home/me\n", path).as_deref(), Some(expected), "{path}");
        }
        assert_eq!(join_to_home(b"/\n", "a").as_deref(), Some("/a"));
        for home in [&b""[..], b"\n", b"home", b"/\xff"] {
            assert_eq!(join_to_home(home, "a"), None);
        }
    }
}
