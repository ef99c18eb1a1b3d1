//! Finds a UEFI firmware on the host, for VMs that boot through their image's own boot loader.
//!
//! A firmware usually consists of two files: its read-only *code*, and a template for its *variables*, of which each VM
//! gets a writable copy. Distributions install these under different names. For QEMU they also install JSON
//! *descriptors* (QEMU's `docs/interop/firmware.json`), which list each firmware's files, machine types and features,
//! so no path has to be guessed. cloud-hypervisor has no descriptors, and the `vz` backend has a firmware built in.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::base::env;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::hardware::Firmware;
use crate::model::machine::FirmwareKind;
use crate::model::plan::FirmwareFiles;
use crate::model::spec::Arch;
use crate::store::paths::MemberPaths;
use crate::store::whole::write_atomic;
use crate::sys::packages::HostPackage;

/// The directories with descriptors, in order of priority. The last two are for local builds and for Homebrew.
const DESCRIPTOR_DIRS: [&str; 4] = [
    "/etc/qemu/firmware",
    "/usr/share/qemu/firmware",
    "/usr/local/share/qemu/firmware",
    "/opt/homebrew/share/qemu/firmware",
];

/// Where packages install a firmware for cloud-hypervisor, under the file names of its own releases and of EDK II's.
const CLOUD_HYPERVISOR_PATHS: [&str; 4] = [
    "/usr/share/cloud-hypervisor/CLOUDHV.fd",
    "/usr/share/cloud-hypervisor/CLOUDHV_EFI.fd",
    "/usr/share/cloud-hypervisor/hypervisor-fw",
    "/usr/local/share/cloud-hypervisor/CLOUDHV.fd",
];

/// Features that rule a firmware out unless Secure Boot is requested. The first needs a CPU mode that an ordinary VM
/// does not enable, and the second makes the firmware refuse unknown boot loaders.
const SECURE_BOOT_FEATURES: [&str; 2] = ["requires-smm", "enrolled-keys"];

/// Finds a firmware for guests of `arch`. `kind` says where the backend gets its firmware from, and `vmm` is the path
/// of its program. `firmware` is the user's choice, which matters here only if it asks for Secure Boot.
///
/// # Errors
/// [`ErrorKind::BackendUnavailable`] if there is none; [`ErrorKind::InvalidSetting`] if the environment names a file
/// that does not exist.
pub(crate) fn find(
    kind: FirmwareKind,
    vmm: &Path,
    arch: Arch,
    firmware: Firmware,
) -> Result<FirmwareFiles> {
    match kind {
        FirmwareKind::CloudHypervisor => for_cloud_hypervisor(),
        FirmwareKind::BuiltIn => {
            // The empty path is how `for_vm` recognizes a built-in firmware.
            Ok(FirmwareFiles { code: PathBuf::new(), variables: None, format: String::new() })
        }
        FirmwareKind::Described => for_qemu(vmm, arch, firmware),
    }
}

fn for_qemu(qemu: &Path, arch: Arch, firmware: Firmware) -> Result<FirmwareFiles> {
    if let Some(files) = find_by_descriptors(&DESCRIPTOR_DIRS.map(Path::new), arch, firmware) {
        return Ok(files);
    }
    // A QEMU that is installed somewhere else may have brought its own firmware.
    if let Some(dir) = descriptor_dir_of(qemu)
        && let Some(files) = find_by_descriptors(&[dir.as_path()], arch, firmware)
    {
        return Ok(files);
    }

    let keys = if firmware == Firmware::SecureBoot { " with enrolled keys" } else { "" };
    let message = format!("cannot find UEFI firmware{keys} for {arch}");
    Err(Error::new(ErrorKind::BackendUnavailable, message).hint(HostPackage::Uefi(arch).hint()))
}

/// Returns `PREFIX/share/qemu/firmware` for a program in `PREFIX/bin`.
fn descriptor_dir_of(qemu: &Path) -> Option<PathBuf> {
    let program = qemu.canonicalize().ok()?;
    let prefix = program.parent()?.parent()?;
    Some(prefix.join("share/qemu/firmware"))
}

fn for_cloud_hypervisor() -> Result<FirmwareFiles> {
    let without_variables =
        |code| FirmwareFiles { code, variables: None, format: "raw".to_owned() };
    if let Some(named) = env::path(env::CLOUD_HYPERVISOR_FIRMWARE) {
        if named.is_file() {
            return Ok(without_variables(named));
        }
        let message =
            format!("{}={} is not a file", env::CLOUD_HYPERVISOR_FIRMWARE, named.display());
        return Err(Error::new(ErrorKind::InvalidSetting, message)
            .hint("set the variable to the path of a firmware file, or unset it"));
    }

    let installed = CLOUD_HYPERVISOR_PATHS.iter().map(PathBuf::from).find(|path| path.is_file());
    installed.map(without_variables).ok_or_else(|| {
        Error::new(ErrorKind::BackendUnavailable, "cannot find firmware for cloud-hypervisor").hint(
            format!(
                "set {} to the path of EDK II's CLOUDHV.fd or of hypervisor-fw, or use qemu",
                env::CLOUD_HYPERVISOR_FIRMWARE
            ),
        )
    })
}

/// Points `files` at the VM's own variables file. The template is only copied for the first boot, because the guest's
/// boot loader may store settings there that it needs at the next one.
pub(crate) fn for_vm(mut files: FirmwareFiles, member: &MemberPaths) -> Result<FirmwareFiles> {
    let own_variables = member.firmware_variables();
    let is_built_in = files.code.as_os_str().is_empty();
    if is_built_in {
        // There is no template. The VMM creates the file.
        files.variables = Some(own_variables);
    } else if let Some(template) = &files.variables {
        if !own_variables.exists() {
            let content = std::fs::read(template).map_err(|e| Error::io("read", template, e))?;
            write_atomic(&own_variables, &content)?;
        }
        files.variables = Some(own_variables);
    }
    Ok(files)
}

/// Returns the first suitable firmware, in the order of the descriptors' file names.
fn find_by_descriptors(dirs: &[&Path], arch: Arch, firmware: Firmware) -> Option<FirmwareFiles> {
    // A file hides those with the same name in later directories. An administrator can use an empty file to disable a
    // firmware that way.
    let mut descriptors: BTreeMap<OsString, PathBuf> = BTreeMap::new();
    for dir in dirs {
        let Ok(entries) = std::fs::read_dir(dir) else { continue };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                descriptors.entry(entry.file_name()).or_insert(path);
            }
        }
    }

    // A file that cannot be read or parsed is skipped.
    descriptors.values().find_map(|path| {
        let content = std::fs::read(path).ok()?;
        let descriptor: Value = json::from_slice(&content).ok()?;
        match_descriptor(&descriptor, arch, firmware)
    })
}

/// Returns the files of the firmware in `descriptor`, if it suits the VM and is fully installed.
fn match_descriptor(descriptor: &Value, arch: Arch, firmware: Firmware) -> Option<FirmwareFiles> {
    let is_uefi = strings(&descriptor["interface-types"]).any(|interface| interface == "uefi");
    let mut features = strings(&descriptor["features"]);
    // A firmware only enforces Secure Boot if keys are enrolled in its variables, so supporting it is not enough.
    let has_right_features = if firmware == Firmware::SecureBoot {
        features.any(|feature| feature == "enrolled-keys")
    } else {
        !features.any(|feature| SECURE_BOOT_FEATURES.contains(&feature))
    };
    let has_target = descriptor["targets"].as_array()?.iter().any(|target| is_target(target, arch));
    if !is_uefi || !has_right_features || !has_target {
        return None;
    }

    // The code and the variables are attached as two flash devices, with one format for both.
    let mapping = &descriptor["mapping"];
    let code = &mapping["executable"];
    let variables = &mapping["nvram-template"];
    let format = code["format"].as_str()?;
    let is_supported = mapping["device"] == "flash"
        && matches!(format, "raw" | "qcow2")
        && variables["format"] == format;
    if !is_supported {
        return None;
    }
    Some(FirmwareFiles {
        code: existing_file(code)?,
        variables: Some(existing_file(variables)?),
        format: format.to_owned(),
    })
}

/// Whether an item of `targets` covers the QEMU machine type that fleetbox uses for `arch`.
fn is_target(target: &Value, arch: Arch) -> bool {
    // These are the machine types of `holder/backend/qemu/args/`. A descriptor appends a version pattern to them.
    let machine_type = match arch {
        Arch::X86_64 => "pc-q35-",
        Arch::Aarch64 => "virt-",
    };
    target["architecture"] == arch.as_str()
        && strings(&target["machines"]).any(|pattern| pattern.starts_with(machine_type))
}

/// The strings in a JSON array. Any other value has none.
fn strings(array: &Value) -> impl Iterator<Item = &str> {
    array.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn existing_file(flash: &Value) -> Option<PathBuf> {
    let path = PathBuf::from(flash["filename"].as_str()?);
    path.is_file().then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(dir: &Path, name: &str, machine: &str, feature: &str) {
        for file in ["code.fd", "vars.fd"] {
            std::fs::write(dir.join(file), "").unwrap();
        }
        let flash = |file: &str| serde_json::json!({ "filename": dir.join(file), "format": "raw" });
        let json = serde_json::json!({
            "description": "x",
            "interface-types": ["uefi"],
            "mapping": {
                "device": "flash",
                "executable": flash("code.fd"),
                "nvram-template": flash("vars.fd"),
            },
            "targets": [{ "architecture": "x86_64", "machines": [machine] }],
            "features": ["acpi-s3", feature],
            "tags": [],
        });
        std::fs::write(dir.join(name), json.to_string()).unwrap();
    }

    #[test]
    fn the_first_that_will_do_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let find = |arch| find_by_descriptors(&[dir.path()], arch, Firmware::Uefi);
        assert_eq!(find(Arch::X86_64), None);
        describe(dir.path(), "10-secure.json", "pc-q35-*", "requires-smm");
        describe(dir.path(), "20-old.json", "pc-i440fx-*", "amd-sev");
        std::fs::write(dir.path().join("30-broken.json"), "{").unwrap();
        assert_eq!(find(Arch::X86_64), None);
        describe(dir.path(), "40-good.json", "pc-q35-*", "amd-sev");
        let found = find(Arch::X86_64).unwrap();
        assert_eq!(found.code, dir.path().join("code.fd"));
        assert_eq!(found.variables, Some(dir.path().join("vars.fd")));
        assert_eq!(find(Arch::Aarch64), None);
        std::fs::remove_file(dir.path().join("vars.fd")).unwrap();
        assert_eq!(find(Arch::X86_64), None, "half of it is not there");
    }

    #[test]
    fn an_empty_description_hides_another_of_its_name() {
        let system = tempfile::tempdir().unwrap();
        let own = tempfile::tempdir().unwrap();
        describe(system.path(), "60-x.json", "pc-q35-*", "amd-sev");
        std::fs::write(own.path().join("60-x.json"), "").unwrap();
        assert_eq!(
            find_by_descriptors(&[own.path(), system.path()], Arch::X86_64, Firmware::Uefi),
            None
        );
        assert!(find_by_descriptors(&[system.path()], Arch::X86_64, Firmware::Uefi).is_some());
    }
}
