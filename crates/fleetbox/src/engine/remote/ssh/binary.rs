//! Finds the local `fleetbox` binary that can be sent to a remote host, where it runs as the *engine* that manages the
//! VMs. A *build* is identified by a digest of fleetbox's source, so it may have several binaries.

use std::path::{Path, PathBuf};

use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text::hex;
use crate::base::{env, work};
use crate::engine::remote::{greeting, send};
use crate::sys::which::which;

pub(super) const HOW_TO_GET: &str = "run `cargo install fleetbox-cli` with the same version or git revision as \
    the library, locally or on the remote host. For another platform or an older libc, build a static binary \
    with `cargo xtask release` and point FLEETBOX_HOST_COMMAND at it";
/// The offset of `e_machine` in an ELF header.
const ELF_MACHINE_AT: usize = 18;
/// The values of `e_machine`. Both fit in its first byte.
const EM_X86_64: u8 = 62;
const EM_AARCH64: u8 = 183;

pub(super) struct HostBinary {
    pub path: PathBuf,
    pub content: Vec<u8>,
    /// The checksum with which the host verifies the upload.
    pub sha256: String,
}

/// The binaries to consider. `FLEETBOX_HOST_COMMAND` may name one binary, or a directory with one for each
/// architecture. Without it, they are this executable if it is the CLI, and `fleetbox` on PATH.
fn candidates() -> Vec<PathBuf> {
    let mut paths = Vec::new();
    if let Some(named) = env::path(env::HOST_COMMAND) {
        paths.extend(
            ["x86_64", "aarch64"]
                .map(|arch| named.join(format!("fleetbox-{arch}-unknown-linux-musl"))),
        );
        paths.push(named);
    } else {
        paths.extend(std::env::current_exe().ok().filter(|path| path.ends_with("fleetbox")));
        paths.extend(which("fleetbox"));
    }
    paths.retain(|path| path.is_file());
    paths
}

/// The content digest in a binary's name on the host.
pub(super) async fn digest(path: &Path) -> Result<String> {
    let (_, id) = send::open_and_identify(path).await?;
    Ok(format!("{:.24}", id.digest.0))
}

/// The digests of the binaries that the host may run. Any binary of the right build will do, unless the user has named
/// one.
pub(super) async fn accepted_digests() -> Result<Vec<String>> {
    if env::path(env::HOST_COMMAND).is_none() {
        return Ok(vec!["any".to_owned()]);
    }
    let mut digests = Vec::new();
    for path in candidates() {
        digests.push(digest(&path).await?);
    }
    Ok(digests)
}

/// Finds a binary for the host's `platform` (its `uname -sm`). It must be built from the same source as this library,
/// because a caller only accepts such an engine.
pub(super) async fn for_platform(platform: &str) -> Result<HostBinary> {
    let machine = match platform {
        "Linux x86_64" => Some(EM_X86_64),
        "Linux aarch64" => Some(EM_AARCH64),
        _ => None,
    };
    let message =
        format!("neither side has a fleetbox binary of build {} for {platform}", greeting::BUILD);
    work::run("read the fleetbox binary", move |_| {
        let mut error = Error::new(ErrorKind::HostUnreachable, message).hint(HOW_TO_GET);
        for path in candidates() {
            let content = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
            if !content.starts_with(b"\x7fELF") || content.get(ELF_MACHINE_AT) != machine.as_ref() {
                continue;
            }
            // The greeting, the first line that an engine sends, names its build and is one literal in the binary.
            // Searching for it also works for a binary that cannot run on this computer.
            if memchr::memmem::find(&content, greeting::CURRENT.as_bytes()).is_some() {
                let sha256 = hex(&Sha256::digest(&content));
                return Ok(HostBinary { path, content, sha256 });
            }
            error = error.because(&format!("{} is a different build", path.display()));
        }
        Err(error)
    })
    .await
}
