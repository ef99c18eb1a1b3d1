//! Owns the calls of Virtualization.framework. A VM may be touched, and even dropped, only on its own serial queue:
//! the framework aborts the process otherwise. This file must never wait for that queue.

mod devices;

use std::sync::{Arc, Mutex};

use block2::RcBlock;
use dispatch2::{DispatchQueue, DispatchQueueAttr, DispatchRetained};
use objc2::rc::{Retained, autoreleasepool};
use objc2::runtime::{NSObject, NSObjectProtocol, ProtocolObject};
use objc2::{AllocAnyThread, DefinedClass, define_class, msg_send};
use objc2_foundation::NSError;
use objc2_virtualization::{
    VZGenericPlatformConfiguration, VZNetworkBlockDeviceStorageDeviceAttachment,
    VZNetworkBlockDeviceStorageDeviceAttachmentDelegate, VZVirtioTraditionalMemoryBalloonDevice,
    VZVirtualMachine, VZVirtualMachineConfiguration, VZVirtualMachineDelegate,
};

use self::devices::{failed, file_url};
use super::sysctl;
use crate::base::mutex::unpoisoned;
use crate::model::vz::{MacHost, VzCall, VzConfiguration, VzReport};

type Reporter = Arc<dyn Fn(VzReport) + Send + Sync>;

/// The facts about this Mac.
pub(crate) fn mac() -> Option<MacHost> {
    let version = sysctl::text(c"kern.osproductversion").unwrap_or_default();
    let release = version.split('.').next().and_then(|first| first.parse().ok()).unwrap_or(0);
    Some(MacHost {
        release,
        hypervisor: sysctl::number(c"kern.hv_support") == Some(1),
        translated: sysctl::number(c"sysctl.proc_translated") == Some(1),
        // SAFETY: the class has this property from macOS 15 on.
        nested: release >= 15
            && unsafe { VZGenericPlatformConfiguration::isNestedVirtualizationSupported() },
    })
}

define_class!(
    // SAFETY: `NSObject` asks nothing of its subclasses, and this one does not implement `Drop`.
    #[unsafe(super(NSObject))]
    #[ivars = Reporter]
    struct EndDelegate;

    // SAFETY: the class inherits these methods.
    unsafe impl NSObjectProtocol for EndDelegate {}

    // SAFETY: both methods have the signatures that the protocol declares.
    unsafe impl VZVirtualMachineDelegate for EndDelegate {
        #[unsafe(method(guestDidStopVirtualMachine:))]
        fn guest_stopped(&self, _machine: &VZVirtualMachine) {
            self.ivars()(VzReport::GuestStopped);
        }

        #[unsafe(method(virtualMachine:didStopWithError:))]
        fn crashed(&self, _machine: &VZVirtualMachine, error: &NSError) {
            self.ivars()(VzReport::Crashed { why: error.to_string() });
        }
    }

    // SAFETY: the method has the signature that the protocol declares.
    unsafe impl VZNetworkBlockDeviceStorageDeviceAttachmentDelegate for EndDelegate {
        // The client has given up for good, but the framework lets the VM run on.
        #[unsafe(method(attachment:didEncounterError:))]
        fn disk_lost(&self, _disk: &VZNetworkBlockDeviceStorageDeviceAttachment, error: &NSError) {
            self.ivars()(VzReport::Crashed { why: format!("its disk is lost: {error}") });
        }
    }
);

/// A VM, and what must live as long: it has only a weak reference to its delegate.
struct QueuedVm {
    machine: Retained<VZVirtualMachine>,
    configuration: Retained<VZVirtualMachineConfiguration>,
    _delegate: Retained<EndDelegate>,
}

// SAFETY: only blocks on the VM's serial queue make, use and drop it, whichever thread runs them.
unsafe impl Send for QueuedVm {}

/// The queue of this process's one VM.
#[derive(Clone)]
pub(crate) struct VmQueue {
    queue: DispatchRetained<DispatchQueue>,
    report: Reporter,
}

/// A static is never dropped, and so never off the queue.
static MACHINE: Mutex<Option<QueuedVm>> = Mutex::new(None);

impl VmQueue {
    /// `report` gets the answer to each call, and the VM's end. A process may make only one queue.
    pub(crate) fn new(report: Reporter) -> Self {
        Self { queue: DispatchQueue::new("fleetbox.machine", DispatchQueueAttr::SERIAL), report }
    }

    /// Returns at once.
    pub(crate) fn call(&self, call: VzCall) {
        let this = self.clone();
        self.queue.exec_async(move || match autoreleasepool(|_| this.on_queue(&call)) {
            Ok(None) => {}
            Ok(Some(answer)) | Err(answer) => (this.report)(answer),
        });
    }

    /// Returns the answer, unless the framework gives it later.
    fn on_queue(&self, call: &VzCall) -> Result<Option<VzReport>, VzReport> {
        let mut made = unpoisoned(&MACHINE);
        let current = || made.as_ref().ok_or_else(|| failed("no VM has been created"));
        let report = self.report.clone();
        let done = RcBlock::new(move |error: *mut NSError| {
            // SAFETY: the framework passes null, or an error that lives through this call.
            report(unsafe { error.as_ref() }.map_or(VzReport::Done, failed));
        });
        // SAFETY: this runs on the VM's queue. The holder uses macOS 14 or later, which has all these methods.
        unsafe {
            match call {
                VzCall::Create(wanted) => {
                    *made = None;
                    let (machine, identifier) = self.create(wanted)?;
                    *made = Some(machine);
                    return Ok(Some(VzReport::Created { identifier }));
                }
                VzCall::Exit => crate::sys::process::exit_now(0),
                VzCall::Start => current()?.machine.startWithCompletionHandler(&done),
                VzCall::Stop => current()?.machine.stopWithCompletionHandler(&done),
                VzCall::Pause => current()?.machine.pauseWithCompletionHandler(&done),
                VzCall::Resume => current()?.machine.resumeWithCompletionHandler(&done),
                VzCall::Save { file } => {
                    current()?
                        .saveable()?
                        .saveMachineStateToURL_completionHandler(&*file_url(file)?, &done);
                }
                VzCall::Restore { file } => {
                    current()?
                        .saveable()?
                        .restoreMachineStateFromURL_completionHandler(&*file_url(file)?, &done);
                }
                VzCall::RequestStop => {
                    current()?.machine.requestStopWithError().map_err(failed)?;
                    return Ok(Some(VzReport::Done));
                }
                VzCall::Balloon { left_bytes } => {
                    let balloon = current()?.machine.memoryBalloonDevices().firstObject();
                    let balloon: Retained<VZVirtioTraditionalMemoryBalloonDevice> = balloon
                        .and_then(|balloon| balloon.downcast().ok())
                        .ok_or_else(|| failed("the VM has no balloon device"))?;
                    balloon.setTargetVirtualMachineMemorySize(*left_bytes);
                    return Ok(Some(VzReport::Done));
                }
            }
        }
        Ok(None)
    }

    /// Makes a VM. Also returns its identifier.
    fn create(&self, wanted: &VzConfiguration) -> Result<(QueuedVm, Vec<u8>), VzReport> {
        let (configuration, identifier) = devices::configure(wanted)?;
        let delegate = EndDelegate::alloc().set_ivars(self.report.clone());
        // SAFETY: the configuration is valid, the queue is serial, and this runs on it.
        unsafe {
            let delegate: Retained<EndDelegate> = msg_send![super(delegate), init];
            let disk = configuration.storageDevices().firstObject().map(|disk| disk.attachment());
            if let Some(Ok(disk)) =
                disk.map(Retained::downcast::<VZNetworkBlockDeviceStorageDeviceAttachment>)
            {
                disk.setDelegate(Some(ProtocolObject::from_ref(&*delegate)));
            }
            let machine = VZVirtualMachine::initWithConfiguration_queue(
                VZVirtualMachine::alloc(),
                &configuration,
                &self.queue,
            );
            machine.setDelegate(Some(ProtocolObject::from_ref(&*delegate)));
            Ok((QueuedVm { machine, configuration, _delegate: delegate }, identifier))
        }
    }
}

impl QueuedVm {
    /// The VM, if its state can be saved and restored.
    fn saveable(&self) -> Result<&VZVirtualMachine, VzReport> {
        if !cfg!(target_arch = "aarch64") {
            return Err(VzReport::Unable {
                why: "saving a VM requires a Mac with Apple silicon".to_owned(),
            });
        }
        // SAFETY: the method exists on Apple silicon from macOS 14 on.
        let able = unsafe { self.configuration.validateSaveRestoreSupportWithError() };
        able.map(|()| &*self.machine).map_err(|e| VzReport::Unable { why: e.to_string() })
    }
}
