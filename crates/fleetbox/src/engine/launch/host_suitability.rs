//! Rates this host for a set of VMs, so that a host pool can choose where to start them.
//!
//! A *golden snapshot* is a cached first boot. A host that has one for the VMs' configuration can restore them instead
//! of booting them cold.

use super::check;
use crate::base::error::Result;
use crate::engine::answer::HostOffer;
use crate::engine::{images, snapshot};
use crate::model::request::StartRequest;
use crate::model::spec::{Name, VmSpec};
use crate::store::paths::Paths;
use crate::store::{place, record};

/// Reports whether this host already has one of the VMs or their cluster, has a golden snapshot that probably fits, or
/// would boot them cold. An error explains why they cannot run here.
pub(crate) fn of(paths: &Paths, names: &[Name], requests: &[StartRequest]) -> Result<HostOffer> {
    // Existing VMs can only run here, so the checks below, which are for new VMs, must not rule this host out.
    for name in names {
        // Look for members, not for the directory, which outlives the cluster's last VM until its holder process has
        // exited. Counting that would send a new VM here without any check of this host, even if its copy of the image
        // is outdated.
        let is_cluster = !record::members(&paths.cluster(name))?.is_empty();
        if is_cluster || place::cluster_of(paths, name)?.is_some() {
            return Ok(HostOffer::Has);
        }
    }
    for StartRequest { spec, backend, .. } in requests {
        check::needs(*backend, spec.arch, &spec.needed())?;
        // A name with a dot may be a file on the caller's host. If it is not, the caller uses `check_image`.
        if !spec.image.contains('.') {
            images::check(paths, &spec.image, spec.arch)?;
        }
    }
    // The real key of a golden snapshot would require fetching the image. An approximation is enough, because a wrong
    // guess only costs a cold boot. An image that the caller names by path is called `sent-…` once it is uploaded, so
    // neither form is compared.
    let shape = |spec: &VmSpec| {
        (
            Some(spec.image.clone()).filter(|it| !it.contains('/') && !it.starts_with("sent-")),
            spec.cpus,
            spec.memory_mib,
            spec.user_data.clone(),
            spec.kernel.clone(),
        )
    };
    let goldens = snapshot::list(paths)?.into_iter().flatten().filter(|(id, _)| id.golden);
    let has_one = goldens
        .flat_map(|(_, saved)| saved.members)
        .any(|saved| requests.iter().any(|it| shape(&it.spec) == shape(&saved.record.spec)));
    Ok(if has_one { HostOffer::Golden } else { HostOffer::Cold })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_whose_last_vm_was_removed_does_not_attract_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::at(dir.path()).unwrap();
        let names = [Name::new("shop").unwrap()];
        let cluster = paths.cluster(&names[0]);
        let member = cluster.member(&Name::new("db").unwrap());
        std::fs::create_dir_all(member.dir()).unwrap();
        std::fs::write(member.config(), "{}").unwrap();
        std::fs::write(cluster.holder_lock(), "").unwrap();
        assert!(of(&paths, &names, &[]).unwrap() == HostOffer::Has);

        std::fs::remove_dir_all(member.dir()).unwrap();
        assert!(of(&paths, &names, &[]).unwrap() == HostOffer::Cold);
    }
}
