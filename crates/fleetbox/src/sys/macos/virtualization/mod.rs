//! Runs one VM with Apple's Virtualization.framework, inside the VMM process of the `vz` backend. That process takes
//! its orders from the *holder*, the background process that runs a cluster's VMs and network.
//!
//! The holder does not call the framework itself. With a process for each VM, only that process needs the framework's
//! entitlement, an abort ends just one VM, and a power cut is a kill.
//!
//! The framework aborts the process if a VM is used, or even dropped, anywhere but on its own serial dispatch queue. So
//! [`VmQueue::call`] only puts the holder's `VzCall` on that queue, and the result comes back later as a `VzReport`
//! through a callback. Nothing here may wait for the queue. To create the VM, `devices.rs` translates its configuration
//! into the framework's objects.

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

/// Describes this Mac's macOS version and virtualization support.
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
    // The framework calls this delegate when the VM stops or loses its disk, and the delegate reports that.
    // SAFETY: `NSObject` has no requirements for subclasses, and this one does not implement `Drop`.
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
        // The framework's NBD client has given up permanently. The VM would keep running without its disk, so report a
        // crash.
        #[unsafe(method(attachment:didEncounterError:))]
        fn disk_lost(&self, _disk: &VZNetworkBlockDeviceStorageDeviceAttachment, error: &NSError) {
            self.ivars()(VzReport::Crashed { why: format!("its disk is lost: {error}") });
        }
    }
);

/// A VM and the objects that must live as long as it does. The VM holds only a weak reference to its delegate.
struct QueuedVm {
    machine: Retained<VZVirtualMachine>,
    configuration: Retained<VZVirtualMachineConfiguration>,
    _delegate: Retained<EndDelegate>,
}

// SAFETY: it is only created, used and dropped by blocks on the VM's serial queue, whichever thread runs them.
unsafe impl Send for QueuedVm {}

/// The serial dispatch queue of this process's only VM.
#[derive(Clone)]
pub(crate) struct VmQueue {
    queue: DispatchRetained<DispatchQueue>,
    report: Reporter,
}

/// The VM is kept in a static because statics are never dropped, so it cannot be dropped outside its queue.
static MACHINE: Mutex<Option<QueuedVm>> = Mutex::new(None);

impl VmQueue {
    /// Creates the queue. `report` receives the result of each call, and is notified when the VM stops. A process may
    /// create only one queue.
    pub(crate) fn new(report: Reporter) -> Self {
        Self { queue: DispatchQueue::new("fleetbox.machine", DispatchQueueAttr::SERIAL), report }
    }

    /// Schedules a call on the queue, and returns without waiting for it.
    pub(crate) fn call(&self, call: VzCall) {
        let this = self.clone();
        self.queue.exec_async(move || match autoreleasepool(|_| this.on_queue(&call)) {
            Ok(None) => {}
            Ok(Some(answer)) | Err(answer) => (this.report)(answer),
        });
    }

    /// Performs a call, and must run on the queue. Returns `Ok(None)` for an asynchronous operation, whose result the
    /// completion handler `done` reports later.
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
                    // Drop any previous VM first, because its replacement gets the same descriptors and disks.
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
                // Unlike `Stop`, this only asks the guest to shut down. `Done` means that the request was sent, and the
                // delegate reports the stop itself.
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

    /// Creates a VM, and returns it with its machine identifier.
    fn create(&self, wanted: &VzConfiguration) -> Result<(QueuedVm, Vec<u8>), VzReport> {
        let (configuration, identifier) = devices::configure(wanted)?;
        let delegate = EndDelegate::alloc().set_ivars(self.report.clone());
        // SAFETY: the configuration is valid, the queue is serial, and this runs on it.
        unsafe {
            let delegate: Retained<EndDelegate> = msg_send![super(delegate), init];
            // The first storage device is the root disk, which is served over NBD.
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
    /// Returns the VM if its state can be saved and restored, and otherwise the reason why not.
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
