//! Tells a CI job what to cache, and under which key.

use std::path::PathBuf;

use serde::Serialize;

use super::HostPool;
use super::choose::select;
use super::remote::greeting::BUILD;
use super::snapshot::maker;
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::error::Result;
use crate::base::text::hex;
use crate::model::spec::Arch;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::sys::which::which;

/// The output of `fleetbox cache`.
#[derive(Debug, Serialize)]
pub struct CiCache {
    /// Equal on hosts that can restore each other's snapshots.
    pub key: String,
    /// The directories to cache.
    pub paths: Vec<PathBuf>,
}

/// Describes the cache of the local state directory.
pub fn ci_cache() -> Result<CiCache> {
    // A CI job can only cache its own files, and a remote host keeps its images and snapshots itself.
    HostPool::from_env()?.require_local("describe the CI cache")?;
    let state = Paths::from_env()?.open()?;
    state.prepare_root()?;
    let paths = state.worth_caching();
    // tar fails on a path that does not exist.
    paths.iter().try_for_each(|dir| make_private_dir(dir))?;

    // The key covers what a snapshot depends on: the fleetbox build, the acceleration, the host and the VMMs.
    let arch = Arch::host();
    let (accel, _) = select::accel(arch);
    let mut key_parts = vec![BUILD.to_owned(), format!("{accel:?}"), maker::host(accel, arch)];
    // A downloaded VMM is part of the cache, so only installed ones count. `emulated` only serves to find QEMU here.
    let qemu = select::emulated(arch).ok().map(|choice| choice.program);
    let cloud_hypervisor = env::path(env::CLOUD_HYPERVISOR).or_else(|| which("cloud-hypervisor"));
    for program in qemu.iter().chain(&cloud_hypervisor) {
        key_parts.push(maker::program(program)?);
    }
    let digest = hex(&Sha256::digest(key_parts.join("\n"))[..8]);
    Ok(CiCache { key: format!("fleetbox-{}-{arch}-{digest}", std::env::consts::OS), paths })
}
