//! Implements [`Snapshot::fork_cluster`], which turns a cluster snapshot into a builder with one renamed member for
//! each saved VM. Nothing is restored until that builder is started.

use super::{Cluster, ClusterBuilder};
use crate::api::snapshot::Snapshot;
use crate::base::error::Result;
use crate::model::spec::Name;

impl Snapshot {
    /// Returns a builder for a new cluster restored from this snapshot. All members resume from the same instant, with
    /// their addresses and their connections to each other intact.
    ///
    /// Member `node-2` of cluster `node` is renamed to `NAME-2`, and a member with any other name, such as `web`, to
    /// `NAME-web`. The old names still resolve within the cluster.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidName`](crate::ErrorKind::InvalidName) if a name is invalid.
    pub fn fork_cluster(&self, name: impl Into<String>) -> Result<ClusterBuilder> {
        let cluster_name = Name::new(&name.into())?;
        // The forks must run on the host that stores the snapshot. They also inherit its choice of SSH or the guest
        // agent (`via`), unless the caller makes another.
        let mut builder = Cluster::builder(cluster_name.to_string())
            .every(|vm| vm.on(&self.engine).default_via(self.via));

        let mut fork_names = Vec::new();
        for member in &self.record().members {
            let saved = &member.record;
            let old_name = saved.name.as_str();
            // VM names are unique across clusters, and the original may still exist, so the fork needs a new name.
            let old_prefix = format!("{}-", saved.cluster);
            let suffix = old_name.strip_prefix(&old_prefix).unwrap_or(old_name);
            let fork_name = Name::new(&format!("{cluster_name}-{suffix}"))?;

            // The origin tells the start which saved VM to restore, instead of booting a new one.
            let origin = self.origin(&saved.name)?;
            let spec = saved.spec.clone();
            // The index determines a member's address, so keeping it keeps the saved connections valid.
            let index = saved.index;
            builder = builder.member(fork_name.to_string(), move |vm| {
                vm.restored(&spec, origin.clone()).at_index(index)
            });
            fork_names.push(fork_name.to_string());
        }
        Ok(builder.members(fork_names))
    }
}
