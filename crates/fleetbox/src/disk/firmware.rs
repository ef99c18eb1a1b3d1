//! Owns finding a UEFI firmware on this host, for images that only their own boot loader can boot. It
//! must not decide which images those are.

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

/// The directories with descriptions of QEMU's firmwares. Of several descriptions with one name the first counts
/// (QEMU's `docs/interop/firmware.json`). The last two directories are those of local builds and of Homebrew.
const DESCRIPTOR_DIRS: [&str; 4] = [
    "/etc/qemu/firmware",
    "/usr/share/qemu/firmware",
    "/usr/local/share/qemu/firmware",
    "/opt/homebrew/share/qemu/firmware",
];

/// The places of packaged firmwares for cloud-hypervisor, under the names of its releases and of EDK II's.
const CLOUD_HYPERVISOR_PATHS: [&str; 4] = [
    "/usr/share/cloud-hypervisor/CLOUDHV.fd",
    "/usr/share/cloud-hypervisor/CLOUDHV_EFI.fd",
    "/usr/share/cloud-hypervisor/hypervisor-fw",
    "/usr/local/share/cloud-hypervisor/CLOUDHV.fd",
];

/// Features that only Secure Boot wants: they need more of a VM than it has, or refuse unknown boot loaders.
const SECURE_BOOT_FEATURES: [&str; 2] = ["requires-smm", "enrolled-keys"];

/// The firmware of that kind for guests of `arch`. `vmm` may have been installed with one.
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
            Ok(FirmwareFiles { code: PathBuf::new(), variables: None, format: String::new() })
        }
        FirmwareKind::Described => {
            find_by_descriptors(&DESCRIPTOR_DIRS.map(Path::new), arch, firmware)
                .or_else(|| find_by_descriptors(&[&descriptor_dir_of(vmm)?], arch, firmware))
                .ok_or_else(|| {
                    let keys =
                        if firmware == Firmware::SecureBoot { " with enrolled keys" } else { "" };
                    Error::new(
                        ErrorKind::BackendUnavailable,
                        format!("cannot find UEFI firmware{keys} for {arch}"),
                    )
                    .hint(HostPackage::Uefi(arch).hint())
                })
        }
    }
}

/// The directory with descriptions in the prefix of that QEMU.
fn descriptor_dir_of(qemu: &Path) -> Option<PathBuf> {
    Some(qemu.canonicalize().ok()?.parent()?.parent()?.join("share/qemu/firmware"))
}

fn for_cloud_hypervisor() -> Result<FirmwareFiles> {
    let only = |code| FirmwareFiles { code, variables: None, format: "raw".to_owned() };
    if let Some(named) = env::path(env::CLOUD_HYPERVISOR_FIRMWARE) {
        if named.is_file() {
            return Ok(only(named));
        }
        let message =
            format!("{}={} is not a file", env::CLOUD_HYPERVISOR_FIRMWARE, named.display());
        return Err(Error::new(ErrorKind::InvalidSetting, message)
            .hint("set the variable to the path of a firmware file, or unset it"));
    }
    let installed = CLOUD_HYPERVISOR_PATHS.iter().map(PathBuf::from).find(|path| path.is_file());
    installed.map(only).ok_or_else(|| {
        Error::new(ErrorKind::BackendUnavailable, "cannot find firmware for cloud-hypervisor").hint(
            format!(
                "set {} to the path of EDK II's CLOUDHV.fd or of hypervisor-fw, or use qemu",
                env::CLOUD_HYPERVISOR_FIRMWARE
            ),
        )
    })
}

/// The same firmware with the VM's own copy of the variables. It is made at the first boot: the guest's boot loader
/// may store there what it needs at the next one.
pub(crate) fn of_machine(mut files: FirmwareFiles, member: &MemberPaths) -> Result<FirmwareFiles> {
    if files.code.as_os_str().is_empty() {
        // The VMM makes the file.
        files.variables = Some(member.firmware_variables());
    } else if let Some(template) = &mut files.variables {
        let own = member.firmware_variables();
        if !own.exists() {
            let content = std::fs::read(&*template).map_err(|e| Error::io("read", template, e))?;
            write_atomic(&own, &content)?;
        }
        *template = own;
    }
    Ok(files)
}

/// The first usable firmware, in the order of the descriptions' names.
fn find_by_descriptors(dirs: &[&Path], arch: Arch, firmware: Firmware) -> Option<FirmwareFiles> {
    let mut descriptions: BTreeMap<OsString, PathBuf> = BTreeMap::new();
    for dir in dirs {
        let Ok(entries) = std::fs::read_dir(dir) else { continue };
        for entry in entries.flatten().filter(|e| e.path().extension().is_some_and(|x| x == "json"))
        {
            descriptions.entry(entry.file_name()).or_insert_with(|| entry.path());
        }
    }
    descriptions.values().find_map(|path| {
        // An empty file hides others of its name. Descriptions that cannot be parsed are for other VMs.
        match_descriptor(&json::from_slice(&std::fs::read(path).ok()?).ok()?, arch, firmware)
    })
}

fn match_descriptor(description: &Value, arch: Arch, firmware: Firmware) -> Option<FirmwareFiles> {
    // These are the machine types of `backend/qemu/args.rs`; a version follows them.
    let machine = match arch {
        Arch::X86_64 => "pc-q35-",
        Arch::Aarch64 => "virt-",
    };
    let has = |words: &Value, is_it: &dyn Fn(&str) -> bool| {
        words.as_array().into_iter().flatten().filter_map(Value::as_str).any(is_it)
    };
    let has_features = match firmware {
        Firmware::SecureBoot => {
            has(&description["features"], &|feature| feature == "enrolled-keys")
        }
        _ => !has(&description["features"], &|feature| SECURE_BOOT_FEATURES.contains(&feature)),
    };
    let mapping = &description["mapping"];
    let fits = has(&description["interface-types"], &|kind| kind == "uefi")
        && mapping["device"] == "flash"
        && has_features
        && description["targets"].as_array()?.iter().any(|target| {
            target["architecture"] == arch.as_str()
                && has(&target["machines"], &|pattern| pattern.starts_with(machine))
        });
    let (code, variables) = (&mapping["executable"], &mapping["nvram-template"]);
    let file = |flash: &Value| {
        Some(PathBuf::from(flash["filename"].as_str()?)).filter(|path| path.is_file())
    };
    let format = code["format"].as_str().filter(|format| ["raw", "qcow2"].contains(format))?;
    (fits && variables["format"] == format).then_some(FirmwareFiles {
        code: file(code)?,
        variables: Some(file(variables)?),
        format: format.to_owned(),
    })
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
        let (system, own) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        describe(system.path(), "60-x.json", "pc-q35-*", "amd-sev");
        std::fs::write(own.path().join("60-x.json"), "").unwrap();
        assert_eq!(
            find_by_descriptors(&[own.path(), system.path()], Arch::X86_64, Firmware::Uefi),
            None
        );
        assert!(find_by_descriptors(&[system.path()], Arch::X86_64, Firmware::Uefi).is_some());
    }
}
