//! The Linux stand-in for `sys/macos/virtualization/`. It lets the `vz` backend compile here, and reports that
//! Virtualization.framework is unavailable.

use std::sync::Arc;

use crate::model::vz::{MacHost, VzCall, VzReport};

/// Always `None`, because this host is not a Mac.
pub(crate) fn mac() -> Option<MacHost> {
    None
}

/// A queue on which every call fails.
pub(crate) struct VmQueue(Arc<dyn Fn(VzReport) + Send + Sync>);

impl VmQueue {
    pub(crate) fn new(report: Arc<dyn Fn(VzReport) + Send + Sync>) -> Self {
        Self(report)
    }

    pub(crate) fn call(&self, _call: VzCall) {
        self.0(VzReport::Failed {
            why: "Virtualization.framework is only available on macOS".to_owned(),
        });
    }
}
