//! Connects a VM to the [`InputRecorder`] of the setup that is preparing it.
//!
//! A *setup* prepares the VMs of a test, and its result is cached as a snapshot. That snapshot may only be reused while
//! the host files that the setup used are unchanged. So every method that sends a host file to a guest calls
//! [`InputRecorder::note_copy`], which does nothing outside a setup.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use super::Vm;
use crate::api::inputs::{InputExtent, InputPath, InputRecorder, SetupRead};
use crate::base::mutex::unpoisoned;
use crate::model::spec::Name;

/// The recorders of the setups that are running in this process, by cluster name. A recorder cannot be a field of the
/// handle, because a setup can get independent handles to its VMs, for example from `Vm::cluster`. The references are
/// weak, so that recording ends when the setup drops its recorder.
static RECORDERS: Mutex<BTreeMap<Name, Weak<InputRecorder>>> = Mutex::new(BTreeMap::new());

impl InputRecorder {
    /// Registers this recorder for all VMs of `vm`'s cluster, until the recorder is dropped.
    pub(crate) fn attach(self: &Arc<Self>, vm: &Vm) {
        let mut recorders = unpoisoned(&RECORDERS);
        recorders.retain(|_, recorder| recorder.strong_count() > 0);
        recorders.insert(vm.record().cluster.clone(), Arc::downgrade(self));
    }

    /// The recorder of the setup that is preparing this VM, if there is one.
    pub fn of(vm: &Vm) -> Option<Arc<Self>> {
        unpoisoned(&RECORDERS).get(&vm.record().cluster)?.upgrade()
    }

    /// If a setup is preparing the VM, records that it depends on `host`, a path that is about to be sent to the guest.
    pub(crate) fn note_copy(vm: &Vm, host: &Path) {
        if let Some(recorder) = Self::of(vm) {
            recorder.add(SetupRead::Path(InputPath {
                path: host.to_owned(),
                extent: InputExtent::Copy,
            }));
        }
    }
}
