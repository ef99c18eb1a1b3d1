//! Translates a `VzConfiguration` into Virtualization.framework's objects for the platform, boot loader, disks, NICs
//! and console. The holder, the background process that runs a cluster's VMs and network, has already made every
//! choice, and nothing here overrides one.
//!
//! The bindings mark every method as unsafe. The methods used here only require initialized objects, which `Retained`
//! guarantees, and macOS 14, which the holder has checked.

use std::os::fd::RawFd;
use std::path::Path;

use objc2::AllocAnyThread;
use objc2::rc::Retained;
use objc2_foundation::{NSArray, NSData, NSFileHandle, NSString, NSURL};
use objc2_virtualization::{
    VZBootLoader, VZDiskImageCachingMode, VZDiskImageStorageDeviceAttachment as ImageAttachment,
    VZDiskImageSynchronizationMode, VZDiskSynchronizationMode, VZEFIBootLoader, VZEFIVariableStore,
    VZEFIVariableStoreInitializationOptions, VZFileHandleNetworkDeviceAttachment as PortAttachment,
    VZFileHandleSerialPortAttachment as ConsoleAttachment, VZGenericMachineIdentifier,
    VZGenericPlatformConfiguration, VZLinuxBootLoader, VZMACAddress, VZNATNetworkDeviceAttachment,
    VZNetworkBlockDeviceStorageDeviceAttachment as NbdAttachment, VZNetworkDeviceConfiguration,
    VZStorageDeviceConfiguration, VZVirtioBlockDeviceConfiguration as VirtioDisk,
    VZVirtioConsoleDeviceSerialPortConfiguration, VZVirtioEntropyDeviceConfiguration,
    VZVirtioNetworkDeviceConfiguration, VZVirtioTraditionalMemoryBalloonDeviceConfiguration,
    VZVirtualMachineConfiguration,
};

use crate::base::timeouts;
use crate::model::vz::{VzConfiguration, VzDrive, VzLoader, VzNic, VzReport};

/// A framework object, or the failure to report to the holder.
type Built<T> = Result<Retained<T>, VzReport>;

pub(super) fn failed(why: impl std::fmt::Display) -> VzReport {
    VzReport::Failed { why: why.to_string() }
}

pub(super) fn file_url(path: &Path) -> Built<NSURL> {
    NSURL::from_file_path(path)
        .ok_or_else(|| failed(format!("\"{}\" is not a valid path", path.display())))
}

/// Wraps a descriptor without taking ownership. A reset replaces the VM and its handles, and the new VM needs the same
/// descriptor, so freeing a handle must not close it.
fn handle(fd: RawFd) -> Retained<NSFileHandle> {
    NSFileHandle::initWithFileDescriptor_closeOnDealloc(NSFileHandle::alloc(), fd, false)
}

/// Builds and validates the framework's configuration from `wanted`, the holder's description of the VM. Also returns
/// the VM's machine identifier, which the framework generates unless `wanted` contains one. A saved state is tied to
/// that identifier, so the holder keeps it for resets and restores.
pub(super) fn configure(
    wanted: &VzConfiguration,
) -> Result<(Retained<VZVirtualMachineConfiguration>, Vec<u8>), VzReport> {
    let disks =
        std::iter::once(served_disk(&wanted.disk_url)).chain(wanted.drives.iter().map(drive));
    let disks = disks.collect::<Result<Vec<_>, _>>()?;
    let nics = wanted.nics.iter().map(nic).collect::<Result<Vec<_>, _>>()?;
    let platform = platform(wanted)?;
    let loader = loader(&wanted.loader)?;
    // SAFETY: see the top of this file.
    unsafe {
        let console = VZVirtioConsoleDeviceSerialPortConfiguration::new();
        let output = ConsoleAttachment::initWithFileHandleForReading_fileHandleForWriting(
            ConsoleAttachment::alloc(),
            None,
            Some(&handle(wanted.console_fd)),
        );
        console.setAttachment(Some(&output));
        let entropy = VZVirtioEntropyDeviceConfiguration::new();
        let balloon = VZVirtioTraditionalMemoryBalloonDeviceConfiguration::new();

        let machine = VZVirtualMachineConfiguration::new();
        machine.setCPUCount(wanted.cpus as usize);
        machine.setMemorySize(wanted.memory_bytes);
        machine.setPlatform(&platform);
        machine.setBootLoader(Some(&loader));
        machine.setStorageDevices(&NSArray::from_retained_slice(&disks));
        machine.setNetworkDevices(&NSArray::from_retained_slice(&nics));
        machine.setSerialPorts(&NSArray::from_retained_slice(&[console.into_super()]));
        machine.setEntropyDevices(&NSArray::from_retained_slice(&[entropy.into_super()]));
        machine.setMemoryBalloonDevices(&NSArray::from_retained_slice(&[balloon.into_super()]));
        machine.validateWithError().map_err(failed)?;
        Ok((machine, platform.machineIdentifier().dataRepresentation().to_vec()))
    }
}

fn platform(wanted: &VzConfiguration) -> Built<VZGenericPlatformConfiguration> {
    // SAFETY: see the top of this file. The holder only requests nested virtualization on a Mac that supports it.
    unsafe {
        let platform = VZGenericPlatformConfiguration::new();
        if !wanted.identifier.is_empty() {
            let identifier = VZGenericMachineIdentifier::initWithDataRepresentation(
                VZGenericMachineIdentifier::alloc(),
                &NSData::with_bytes(&wanted.identifier),
            );
            let identifier =
                identifier.ok_or_else(|| failed("the machine identifier is damaged"))?;
            platform.setMachineIdentifier(&identifier);
        }
        // The setter only exists from macOS 15 on, so it must not be called just to pass `false`.
        if wanted.nested {
            platform.setNestedVirtualizationEnabled(true);
        }
        Ok(platform)
    }
}

fn loader(wanted: &VzLoader) -> Built<VZBootLoader> {
    match wanted {
        // SAFETY: see the top of this file.
        VzLoader::Linux { kernel, initrd, cmdline } => unsafe {
            let kernel = file_url(kernel)?;
            let initrd = initrd.as_deref().map(file_url).transpose()?;
            let loader = VZLinuxBootLoader::initWithKernelURL(VZLinuxBootLoader::alloc(), &kernel);
            loader.setInitialRamdiskURL(initrd.as_deref());
            loader.setCommandLine(&NSString::from_str(cmdline));
            Ok(loader.into_super())
        },
        // SAFETY: see the top of this file.
        VzLoader::Efi { variables } => unsafe {
            let url = file_url(variables)?;
            let store = VZEFIVariableStore::alloc();
            let store = if variables.exists() {
                VZEFIVariableStore::initWithURL(store, &url)
            } else {
                let options = VZEFIVariableStoreInitializationOptions::empty();
                VZEFIVariableStore::initCreatingVariableStoreAtURL_options_error(
                    store, &url, options,
                )
                .map_err(failed)?
            };
            let loader = VZEFIBootLoader::new();
            loader.setVariableStore(Some(&store));
            Ok(loader.into_super())
        },
    }
}

/// Attaches the root disk, which the holder serves over NBD at `url`.
fn served_disk(url: &str) -> Built<VZStorageDeviceConfiguration> {
    let url = NSURL::URLWithString(&NSString::from_str(url))
        .ok_or_else(|| failed(format!("{url} is not a valid URL")))?;
    // SAFETY: see the top of this file.
    unsafe {
        let server = NbdAttachment::initWithURL_timeout_forcedReadOnly_synchronizationMode_error(
            NbdAttachment::alloc(),
            &url,
            timeouts::VZ_DISK.as_secs_f64(),
            false,
            // Even in this mode, macOS 26 is reported to send no flush requests. The holder then cannot tell which
            // writes a power cut may lose, so this backend cannot simulate that loss.
            VZDiskSynchronizationMode::Full,
        );
        let server = server.map_err(failed)?;
        Ok(VirtioDisk::initWithAttachment(VirtioDisk::alloc(), &server).into_super())
    }
}

/// Attaches an image file as a read-only disk.
fn drive(wanted: &VzDrive) -> Built<VZStorageDeviceConfiguration> {
    let url = file_url(&wanted.image)?;
    let serial = NSString::from_str(&wanted.serial);
    // SAFETY: see the top of this file. The serial number is checked before it is set.
    unsafe {
        let image = ImageAttachment::initWithURL_readOnly_cachingMode_synchronizationMode_error(
            ImageAttachment::alloc(),
            &url,
            true,
            // The automatic mode corrupts the file systems of Linux guests (https://github.com/utmapp/UTM/issues/4840).
            VZDiskImageCachingMode::Cached,
            // A read-only disk has no writes to synchronize.
            VZDiskImageSynchronizationMode::None,
        );
        let image = image.map_err(failed)?;
        let disk = VirtioDisk::initWithAttachment(VirtioDisk::alloc(), &image);
        VirtioDisk::validateBlockDeviceIdentifier_error(&serial).map_err(failed)?;
        disk.setBlockDeviceIdentifier(&serial);
        Ok(disk.into_super())
    }
}

/// Builds a NIC that is attached to a port of the holder's switch, or to the framework's NAT if it has no port.
fn nic(wanted: &VzNic) -> Built<VZNetworkDeviceConfiguration> {
    // SAFETY: see the top of this file. A port is a connected datagram socket.
    unsafe {
        let mac =
            VZMACAddress::initWithString(VZMACAddress::alloc(), &NSString::from_str(&wanted.mac));
        let mac =
            mac.ok_or_else(|| failed(format!("{} is not a valid MAC address", wanted.mac)))?;
        let attachment = if let Some(fd) = wanted.port_fd {
            let port = PortAttachment::initWithFileHandle(PortAttachment::alloc(), &handle(fd));
            port.setMaximumTransmissionUnit(wanted.mtu.try_into().map_err(failed)?);
            port.into_super()
        } else {
            VZNATNetworkDeviceAttachment::new().into_super()
        };
        let nic = VZVirtioNetworkDeviceConfiguration::new();
        nic.setMACAddress(&mac);
        nic.setAttachment(Some(&attachment));
        Ok(nic.into_super())
    }
}
