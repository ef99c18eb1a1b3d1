//! Owns starting the machines of a test, as new ones or from a snapshot. It must not know what the test does with them.

use super::machines::Fleet;
use super::name::vm_name;
use crate::api::cluster::Cluster;
use crate::api::snapshot::Snapshot;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::Result;
use crate::engine::{Engine, now};
use crate::model::spec::Name;

/// The machines to start.
pub(super) struct TestStart {
    /// The options of members that the test adds later; `None` for one VM without a cluster.
    pub every: Option<VmBuilder>,
    pub members: Vec<VmBuilder>,
    /// The snapshot that has as many machines, in the same order.
    pub from: Option<Snapshot>,
}

impl TestStart {
    pub(super) fn engine(&self) -> Result<Engine> {
        self.members.first().map_or_else(Engine::from_env, VmBuilder::engine)
    }

    /// Chooses one host for the test's requirements, its set-up and its machines. If there is none, the start says why.
    pub(super) fn placed(self) -> Self {
        let choose = || match &self.from {
            Some(snapshot) => Ok(snapshot.engine.clone()),
            None => now(self.engine()?.place(
                &[],
                &self.members.iter().map(VmBuilder::request).collect::<Result<Vec<_>>>()?,
            )),
        };
        let is_one = self.members.iter().all(|member| member.engine().ok() == self.engine().ok());
        let Some(host) = choose().ok().filter(|_| is_one) else { return self };
        Self {
            every: self.every.map(|it| it.on(&host)),
            members: self.members.into_iter().map(|it| it.on(&host)).collect(),
            from: self.from,
        }
    }

    /// The start of forks of these very machines.
    pub(super) fn forked(&self, from: Snapshot) -> Self {
        let members = self.members.iter().cloned().map(VmBuilder::without_options).collect();
        Self { every: self.every.clone(), members, from: Some(from) }
    }

    /// Does the work that later starts need not repeat.
    pub(super) async fn make_ready(&self) -> Result<()> {
        for member in self.members.iter().filter(|_| self.from.is_none()) {
            member.make_ready(None).await?;
        }
        Ok(())
    }

    /// Starts the machines under new names, which begin with that of the test.
    pub(super) async fn fleet(&self, test: &str) -> Result<Fleet> {
        let name = vm_name(test)?;
        let Some(every) = &self.every else {
            return self.member(0, &name)?.start().await.map(Fleet::Vm);
        };
        let mut cluster = Cluster::builder(&name).size(self.members.len()).every(|_| every.clone());
        for place in 0..self.members.len() {
            let name = format!("{name}-{}", place + 1);
            let member = self.member(place, &name)?;
            cluster = cluster.member(name, move |_| member.clone());
        }
        cluster.start().await.map(Fleet::Cluster)
    }

    fn member(&self, place: usize, name: &str) -> Result<VmBuilder> {
        let builder = self.members[place].named(&Name::new(name)?);
        let Some(snapshot) = &self.from else { return Ok(builder) };
        let saved = &snapshot.record().members[place].record;
        Ok(builder.restored(&saved.spec, snapshot.origin(&saved.name)?).at_index(saved.index))
    }
}
