//! Owns [`Snapshot::fork_cluster`], which describes a cluster that is made from a snapshot. It must not restore the
//! machines: their start does.

use super::{Cluster, ClusterBuilder};
use crate::api::snapshot::Snapshot;
use crate::base::error::Result;
use crate::model::spec::Name;

impl Snapshot {
    /// Describes a new cluster whose members are restored from the snapshot's machines when it is started. All are as
    /// they were at the same instant, with the same addresses and with their connections to one another. The member
    /// `node-2` of the cluster `node` becomes `NAME-2`; a member with another name, such as `web`, becomes `NAME-web`.
    /// The other members still reach it by its old name, too.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidName`](crate::ErrorKind::InvalidName).
    pub fn fork_cluster(&self, name: impl Into<String>) -> Result<ClusterBuilder> {
        let name = Name::new(&name.into())?;
        let mut members = Vec::new();
        for member in &self.record().members {
            let (saved, cluster) = (&member.record.name, &member.record.cluster);
            let own = saved.as_str().strip_prefix(&format!("{cluster}-")).unwrap_or(saved.as_str());
            members.push((Name::new(&format!("{name}-{own}"))?, self.origin(saved)?, member));
        }
        let names = members.iter().map(|(name, ..)| name.to_string());
        let mut builder = Cluster::builder(name.to_string())
            .every(|vm| vm.on(&self.engine))
            .members(names.collect::<Vec<_>>());
        for (name, origin, member) in members {
            let (index, spec) = (member.record.index, member.record.spec.clone());
            builder = builder.member(name.to_string(), move |vm| {
                vm.restored(&spec, origin.clone()).at_index(index)
            });
        }
        Ok(builder)
    }
}
