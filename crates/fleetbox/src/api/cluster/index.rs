//! Implements `cluster[0]` and `cluster["db"]`.
//!
//! `Index` must return a reference that lives as long as the borrow of the cluster. The member list cannot provide one,
//! because it is behind a mutex and members can be removed through a shared reference. So each handle that is indexed
//! is cloned into an append-only list, and the reference points there.

use std::ops::Index;
use std::sync::OnceLock;

use super::Cluster;
use crate::api::vm::Vm;

/// An append-only linked list of the handles that indexing has returned. Each node contains a handle and the rest of
/// the list. `OnceLock` lets it grow through a shared reference without moving earlier nodes.
#[derive(Default)]
pub(super) struct LentVms(OnceLock<Box<(Vm, LentVms)>>);

impl LentVms {
    /// Returns the list's clone of `vm`, and appends one first if necessary.
    fn lend(&self, vm: &Vm) -> &Vm {
        let mut list = self;
        loop {
            // At the end of the list, this appends `vm`. If another thread appends a different handle first, the search
            // continues behind that one.
            let node = list.0.get_or_init(|| Box::new((vm.clone(), Self::default())));
            let (stored, rest) = &**node;
            // Comparing names would return a stale handle for a member that has been added again.
            if stored.is_clone_of(vm) {
                return stored;
            }
            list = rest;
        }
    }
}

/// Returns the member at this index in [`Cluster::vms`]. Panics if the index is out of bounds.
impl Index<usize> for Cluster {
    type Output = Vm;

    fn index(&self, index: usize) -> &Vm {
        let vms = self.vms();
        assert!(
            index < vms.len(),
            "the cluster has {} members, so index {index} is out of bounds",
            vms.len()
        );
        self.inner.lent.lend(&vms[index])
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
