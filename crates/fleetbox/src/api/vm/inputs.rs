//! Finds the recorder of the setup that is preparing a VM.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

use super::Vm;
use crate::api::inputs::{InputExtent, InputPath, InputRecorder, SetupRead};
use crate::base::mutex::unpoisoned;
use crate::model::spec::Name;

/// The setups that run in this process, by cluster. A setup can get further handles to its VMs, for example from
/// `Vm::cluster`, so a recorder cannot be a field of the handle.
static RECORDERS: Mutex<BTreeMap<Name, Weak<InputRecorder>>> = Mutex::new(BTreeMap::new());

impl InputRecorder {
    /// Receives the reads for this VM's cluster, until the recorder is dropped.
    pub(crate) fn attach(self: &Arc<Self>, vm: &Vm) {
        let mut running = unpoisoned(&RECORDERS);
        running.retain(|_, recorder| recorder.strong_count() > 0);
        running.insert(vm.record().cluster.clone(), Arc::downgrade(self));
    }

    /// The recorder of the setup that is preparing this VM, if there is one.
    pub fn of(vm: &Vm) -> Option<Arc<Self>> {
        unpoisoned(&RECORDERS).get(&vm.record().cluster)?.upgrade()
    }

    /// If a setup is preparing the VM, makes it depend on a path that is about to be sent there.
    pub(crate) fn note_copy(vm: &Vm, host: &Path) {
        if let Some(recorder) = Self::of(vm) {
            recorder.add(SetupRead::Path(InputPath {
                path: host.to_owned(),
                extent: InputExtent::Copy,
            }));
        }
    }
}
