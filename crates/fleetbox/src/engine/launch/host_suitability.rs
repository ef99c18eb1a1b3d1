//! Owns what a host tells a caller that chooses among several.

use super::check;
use crate::base::error::Result;
use crate::engine::answer::HostOffer;
use crate::engine::{images, snapshot};
use crate::model::request::StartRequest;
use crate::model::spec::{Name, VmSpec};
use crate::store::paths::Paths;
use crate::store::place;

/// The error says why the VMs cannot run here.
pub(crate) fn of(paths: &Paths, names: &[Name], requests: &[StartRequest]) -> Result<HostOffer> {
    for name in names {
        if paths.cluster(name).dir().exists() || place::cluster_of(paths, name)?.is_some() {
            return Ok(HostOffer::Has);
        }
    }
    for StartRequest { spec, backend, .. } in requests {
        check::needs(*backend, spec.arch, &spec.needed())?;
        // A name with a dot may be a file of the caller, who asks about it with `check_image` if it is not.
        if !spec.image.contains('.') {
            images::check(paths, &spec.image, spec.arch)?;
        }
    }
    // An image that the caller sends has another name here.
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
