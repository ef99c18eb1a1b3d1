//! Owns `cluster[0]` and `cluster["db"]`. It must not change the members.

use std::ops::Index;
use std::sync::OnceLock;

use super::Cluster;
use crate::api::vm::Vm;

/// The handles that were borrowed. Members come and go through a shared reference, so this list only grows.
#[derive(Default)]
pub(super) struct LentVms(OnceLock<Box<(Vm, LentVms)>>);

impl LentVms {
    fn lend(&self, vm: &Vm) -> &Vm {
        let mut list = self;
        loop {
            let (first, rest) = &**list.0.get_or_init(|| Box::new((vm.clone(), Self::default())));
            if first.is_clone_of(vm) {
                return first;
            }
            list = rest;
        }
    }
}

/// Returns the member at this index in [`Cluster::vms`]. Panics if the index is out of bounds.
impl Index<usize> for Cluster {
    type Output = Vm;

    fn index(&self, place: usize) -> &Vm {
        let vms = self.vms();
        assert!(
            place < vms.len(),
            "the cluster has {} members, so index {place} is out of bounds",
            vms.len()
        );
        self.inner.lent.lend(&vms[place])
    }
}

/// Returns the member with this name or [label](Vm::label). Panics if [`Cluster::vm`] would fail.
impl Index<&str> for Cluster {
    type Output = Vm;

    fn index(&self, name: &str) -> &Vm {
        match self.vm(name) {
            Ok(vm) => self.inner.lent.lend(&vm),
            Err(e) => panic!("{}", e.report()),
        }
    }
}
