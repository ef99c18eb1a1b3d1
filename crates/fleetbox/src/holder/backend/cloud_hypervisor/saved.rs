//! Edits the two JSON files that cloud-hypervisor writes for a saved VM, its configuration and its state, so that
//! *forks*, new VMs that continue from the saved one, can be restored from them. Nothing here does I/O.
//!
//! `pack` combines both into a snapshot's device file. `unpack` splits that file again, and substitutes the fork's own
//! disks and addresses.
//!
//! An ordinary restore copies the saved memory into each VM. But version 53 can also map memory privately from a file,
//! so that pages are read on demand and are shared by all forks until one writes them. To get that, the configuration
//! must name the memory file, and the state must list no memory to load.

use std::io;

use serde_json::{Map, Value, json};

use super::args::{self, DISK_ID, SEED_ID};
use crate::holder::backend::contract::RESTORE_FILES;
use crate::model::plan::{Boot, BootPlan};

/// The VMM's default name for a memory zone (`DEFAULT_MEMORY_ZONE` in its source).
const MEMORY_ZONE: &str = "mem0";
/// The part of the state that describes memory (`MEMORY_MANAGER_SNAPSHOT_ID`).
const MEMORY_STATE: &str = "memory-manager";

/// The files that cloud-hypervisor writes and reads.
pub(super) const CONFIG: &str = RESTORE_FILES[0];
pub(super) const STATE: &str = RESTORE_FILES[1];
pub(super) const MEMORY: &str = "memory-ranges";

/// A range of guest memory, and its place in the memory file.
struct SavedMemoryRange {
    /// The guest physical address, which cloud-hypervisor calls `gpa`.
    address: u64,
    length: u64,
    file_offset: u64,
}

/// Combines a saved VM's configuration and state into one file. Refuses a state that is not laid out as in version 53.
pub(super) fn pack(config: &[u8], state: &[u8]) -> io::Result<Vec<u8>> {
    let config: Value = serde_json::from_slice(config)?;
    let mut state: Value = serde_json::from_slice(state)?;
    map_memory_from_file(&mut state).ok_or_else(|| format_error("the saved memory state"))?;
    Ok(json!({ "config": config, "state": state }).to_string().into_bytes())
}

/// Changes the state so that all memory is mapped from the memory file, and none is loaded. Returns `None` if the state
/// has an unexpected form.
fn map_memory_from_file(state: &mut Value) -> Option<()> {
    // Each component's state is a JSON document of its own, embedded as a string.
    let embedded = state.pointer_mut(&format!("/snapshots/{MEMORY_STATE}/snapshot_data/state"))?;
    let mut memory: Value = serde_json::from_str(embedded.as_str()?).ok()?;

    // The file contains the saved ranges back to back, without the gaps between their guest addresses.
    let mut ranges = Vec::new();
    let mut file_offset: u64 = 0;
    for range in memory.pointer("/memory_ranges/data")?.as_array()? {
        let address = range["gpa"].as_u64()?;
        let length = range["length"].as_u64()?;
        ranges.push(SavedMemoryRange { address, length, file_offset });
        file_offset = file_offset.checked_add(length)?;
    }

    // Each mapping of guest RAM must be exactly one of those ranges. Point it at that range's place in the file.
    let mappings = memory["guest_ram_mappings"].as_array_mut()?;
    if mappings.len() != ranges.len() || mappings.is_empty() {
        return None;
    }
    for mapping in mappings {
        let address = mapping["gpa"].as_u64()?;
        let length = mapping["size"].as_u64()?;
        let range =
            ranges.iter().find(|range| range.address == address && range.length == length)?;
        // `apply_plan` backs only this one zone with the file. Any other memory, such as hot-plugged virtio-mem, would
        // not be restored.
        if mapping["zone_id"] != MEMORY_ZONE || mapping["virtio_mem"] != false {
            return None;
        }
        mapping["file_offset"] = json!(range.file_offset);
    }

    // Leave nothing for the VMM to load.
    memory["memory_ranges"]["data"] = json!([]);
    *embedded = Value::String(memory.to_string());
    Some(())
}

/// Splits a file from [`pack`] into the configuration and the state, in that order, and adapts them to the plan's VM.
pub(super) fn unpack(packed: &[u8], plan: &BootPlan, landlock: bool) -> io::Result<[Vec<u8>; 2]> {
    let mut packed: Value = serde_json::from_slice(packed)?;
    let config = packed.get_mut("config").and_then(Value::as_object_mut);
    let config = config.ok_or_else(|| format_error("the saved configuration"))?;
    apply_plan(config, plan).ok_or_else(|| format_error("the saved configuration"))?;
    set_landlock(config, plan, landlock);

    // A state without a clock needs no change, because the VMM then does not set one.
    let _ = hide_snapshot_age(&mut packed["state"]);
    Ok(["config", "state"].map(|part| packed[part].to_string().into_bytes()))
}

/// Makes the guest's monotonic clock continue from its saved value, as it does on other VMMs.
///
/// cloud-hypervisor would advance it by the snapshot's age (its `restore_clock`). Every timeout in the guest would then
/// expire at once, including that of the helper program that waits there to give the fork its new identity.
fn hide_snapshot_age(state: &mut Value) -> Option<()> {
    /// On x86, the clock is saved as the bytes of `struct kvm_clock_data`. This is the byte that contains the flags.
    const FLAGS_POINTER: &str = "/Kvm/8";
    /// The flag that makes KVM add the real time that has passed.
    const KVM_CLOCK_REALTIME: u64 = 1 << 2;

    let embedded = state.pointer_mut("/snapshot_data/state")?;
    let mut vm_state: Value = serde_json::from_str(embedded.as_str()?).ok()?;
    let clock = vm_state.get_mut("clock")?;
    if let Some(flags) = clock.pointer_mut(FLAGS_POINTER) {
        *flags = json!(flags.as_u64()? & !KVM_CLOCK_REALTIME);
    } else {
        // On aarch64, the VMM computes the age itself, and gets zero for a snapshot that is dated in the future.
        *clock.get_mut("host_realtime_ns")? = json!(u64::MAX);
    }
    *embedded = Value::String(vm_state.to_string());
    Some(())
}

/// Replaces the saved VM's files and MAC addresses with the plan's. Returns `None` if a device is missing.
fn apply_plan(config: &mut Map<String, Value>, plan: &BootPlan) -> Option<()> {
    config.insert("payload".to_owned(), payload(&plan.boot));
    find_device(config, "disks", DISK_ID)?.insert("path".to_owned(), json!(plan.disk));
    find_device(config, "disks", SEED_ID)?.insert("path".to_owned(), json!(plan.seed));
    for (number, drive) in plan.fixtures.iter().enumerate() {
        let disk = find_device(config, "disks", &args::fixture_id(number))?;
        disk.insert("path".to_owned(), json!(drive.image));
    }
    // These addresses only take effect at the next boot. Until then, each NIC keeps the one in the saved state.
    for (number, mac) in args::macs(plan).enumerate() {
        find_device(config, "net", &args::nic_id(number))?.insert("mac".to_owned(), json!(mac));
    }
    // The console goes to the VMM's standard output, even if the saved VM wrote it to a file.
    *config.get_mut("serial")? = json!({ "mode": "Tty" });

    // Replace the plain memory with one zone, which is a private mapping of the snapshot's memory file. Only a zone can
    // name a file, and the top-level size must be zero when there are zones.
    let memory = config.get_mut("memory")?.as_object_mut()?;
    let file = &plan.restore.as_ref()?.memory;
    let size_bytes = u64::from(plan.memory_mib) << 20;
    let zone = json!({ "id": MEMORY_ZONE, "size": size_bytes, "file": file, "shared": false });
    memory.insert("size".to_owned(), json!(0));
    memory.insert("shared".to_owned(), json!(false));
    memory.insert("zones".to_owned(), json!([zone]));
    Some(())
}

/// Replaces the Landlock settings. This host may support Landlock although the saving host did not, or the reverse.
fn set_landlock(config: &mut Map<String, Value>, plan: &BootPlan, landlock: bool) {
    let mut rules = Vec::new();
    for (path, access) in args::landlock_rules(plan) {
        rules.push(json!({ "path": path, "access": access }));
    }
    config.insert("landlock_enable".to_owned(), json!(landlock));
    config.insert("landlock_rules".to_owned(), if landlock { json!(rules) } else { Value::Null });
}

/// The kernel or firmware that the VM boots when it is reset.
fn payload(boot: &Boot) -> Value {
    match boot {
        Boot::Kernel { kernel, initrd, cmdline } => {
            json!({ "kernel": kernel, "initramfs": initrd, "cmdline": cmdline })
        }
        Boot::Firmware(files) => json!({ "firmware": files.code }),
        Boot::Bios | Boot::Nothing => Value::Null,
    }
}

/// Finds the device with this ID in one of the configuration's lists, such as `disks`.
fn find_device<'a>(
    config: &'a mut Map<String, Value>,
    list: &str,
    id: &str,
) -> Option<&'a mut Map<String, Value>> {
    let devices = config.get_mut(list)?.as_array_mut()?;
    devices.iter_mut().find(|device| device["id"] == id)?.as_object_mut()
}

/// The error for saved data that version 53 would not have written.
pub(super) fn format_error(subject: &str) -> io::Error {
    let message = format!("{subject} does not match what cloud-hypervisor 53 writes");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Fuzzes [`pack`] and [`unpack`]. The input is tried as a packed file, and also as a configuration and a state that
/// are separated by a zero byte.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let plan = BootPlan::fuzzed();
    let mut packed_files = vec![data.to_vec()];
    if let Some(separator) = data.iter().position(|byte| *byte == 0)
        && let Ok(packed) = pack(&data[..separator], &data[separator + 1..])
    {
        packed_files.push(packed);
    }

    for packed in packed_files {
        let Ok([config, state]) = unpack(&packed, &plan, true) else { continue };
        let config: Value = serde_json::from_slice(&config).expect("JSON");
        serde_json::from_slice::<Value>(&state).expect("JSON");
        // Whatever the input is, the VM uses the plan's files and may open no others.
        assert_eq!(config["landlock_enable"], true);
        assert_eq!(
            config["landlock_rules"].as_array().map(Vec::len),
            Some(args::landlock_rules(&plan).count())
        );
        assert_eq!(disk_path(&config, DISK_ID), Some(json!(plan.disk)));
        assert_eq!(config["memory"]["zones"].as_array().map(Vec::len), Some(1));
    }
}

/// The path of the first disk with this ID, which is the one that [`apply_plan`] edits.
#[cfg(feature = "unstable-fuzz")]
fn disk_path(config: &Value, id: &str) -> Option<Value> {
    let disk = config["disks"].as_array()?.iter().find(|disk| disk["id"] == id)?;
    Some(disk["path"].clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::machine::{Accel, Backend};
    use crate::model::plan::FirmwareFiles;
    use crate::model::saved::{Identity, Restore};

    fn state(ranges: &Value, mappings: &Value) -> Vec<u8> {
        let memory = json!({
            "memory_ranges": { "data": ranges },
            "guest_ram_mappings": mappings,
            "boot_ram": u64::MAX,
        });
        let leaf = |state: Value| json!({ "snapshot_data": { "state": state.to_string() }, "snapshots": {} });
        let parts = json!({ MEMORY_STATE: leaf(memory), "cpu-manager": leaf(json!({ "tsc": 1 })) });
        json!({ "snapshot_data": null, "snapshots": parts }).to_string().into_bytes()
    }

    fn mapping(gpa: u64, size: u64) -> Value {
        json!({
            "slot": 0, "gpa": gpa, "size": size, "zone_id": "mem0", "virtio_mem": false,
            "file_offset": 0,
        })
    }

    fn config() -> Vec<u8> {
        json!({
            "cpus": { "boot_vcpus": 2 },
            "memory": { "size": 1 << 30, "shared": true, "thp": true, "zones": null },
            "payload": { "kernel": "/old-kernel", "cmdline": "old" },
            "disks": [
                { "id": "seed0", "path": "/old-seed", "readonly": true },
                { "id": "disk0", "path": "/old-disk", "backing_files": true },
            ],
            "net": [{ "id": "net0", "mac": "52:54:00:00:00:09", "fds": [10] }],
            "serial": { "mode": "File", "file": "/old-console" },
            "landlock_enable": true,
            "landlock_rules": [{ "path": "/old-image", "access": "r" }],
        })
        .to_string()
        .into_bytes()
    }

    fn plan() -> BootPlan {
        let identity = Identity::sample();
        let memory = "/m/memory".into();
        let device = "/m/device".into();
        let restore =
            Restore { memory, device, identity, mounts: Vec::new(), stays_in_past: false };
        BootPlan {
            restore: Some(Box::new(restore)),
            ..BootPlan::sample(Backend::CloudHypervisor, Accel::Kvm)
        }
    }

    fn memory_of(state: &[u8]) -> Value {
        let state: Value = serde_json::from_slice(state).unwrap();
        let memory = &state["snapshots"][MEMORY_STATE]["snapshot_data"]["state"];
        serde_json::from_str(memory.as_str().unwrap()).unwrap()
    }

    #[test]
    fn memory_lies_in_its_file_without_the_hole_in_the_guests_addresses() {
        let low = (0, 3 << 30);
        let high = (4_u64 << 30, 1 << 30);

        let range = |(gpa, length): (u64, u64)| json!({ "gpa": gpa, "length": length });
        let ranges = json!([range(low), range(high)]);
        let mappings = json!([mapping(high.0, high.1), mapping(low.0, low.1)]);
        let kept = pack(&config(), &state(&ranges, &mappings)).unwrap();
        let [_, state] = unpack(&kept, &plan(), false).unwrap();
        let memory = memory_of(&state);
        assert_eq!(memory["guest_ram_mappings"][0]["file_offset"], 3_u64 << 30);
        assert_eq!(memory["guest_ram_mappings"][1]["file_offset"], 0);
        assert_eq!(memory["memory_ranges"]["data"], json!([]), "nothing is to be loaded");
        assert_eq!(memory["boot_ram"], u64::MAX, "the rest stays as it is");
        let whole: Value = serde_json::from_slice(&state).unwrap();
        assert_eq!(whole["snapshots"]["cpu-manager"]["snapshot_data"]["state"], r#"{"tsc":1}"#);
    }

    #[test]
    fn the_age_of_a_snapshot_does_not_pass_in_its_guest() {
        let restored = |clock: Value| {
            let state =
                json!({ "snapshot_data": { "state": json!({ "clock": clock }).to_string() } });
            let config: Value = serde_json::from_slice(&config()).unwrap();
            let kept = json!({ "config": config, "state": state }).to_string();
            let [_, state] = unpack(kept.as_bytes(), &plan(), false).unwrap();
            let state: Value = serde_json::from_slice(&state).unwrap();
            serde_json::from_str::<Value>(state["snapshot_data"]["state"].as_str().unwrap())
                .unwrap()["clock"]
                .take()
        };
        // The beginning of a clock that version 53 has saved on x86-64.
        let x86 = |flags| json!({ "Kvm": [174, 123, 179, 142, 93, 1, 0, 0, flags, 0, 0, 0, 0, 0, 0, 0, 150, 239] });
        assert_eq!(restored(x86(14)), x86(10));
        let arm = |saved_at: u64| json!({ "cntvct": 7, "host_realtime_ns": saved_at, "cntfrq": 25_000_000 });
        assert_eq!(restored(arm(1 << 60)), arm(u64::MAX));
    }

    #[test]
    fn a_state_of_another_kind_is_refused() {
        let range = |gpa: u64, length: u64| json!({ "gpa": gpa, "length": length });
        let ranges = json!([range(0, 4096)]);
        let zone = |zone: &str, moved: bool| {
            let mut mapping = mapping(0, 4096);
            mapping["zone_id"] = json!(zone);
            mapping["virtio_mem"] = json!(moved);
            state(&ranges, &json!([mapping]))
        };
        for (what, state) in [
            ("nothing", state(&json!([]), &json!([]))),
            ("memory that is not saved", state(&json!([]), &json!([mapping(0, 4096)]))),
            (
                "more memory than there is",
                state(&json!([range(0, u64::MAX), range(1, u64::MAX)]), &json!([mapping(0, 4096)])),
            ),
            ("another place", state(&ranges, &json!([mapping(4096, 4096)]))),
            ("another zone", zone("mine", false)),
            ("memory that comes and goes", zone("mem0", true)),
            ("no parts", b"{}".to_vec()),
            (
                "more memory than there is",
                state(
                    &json!([{ "gpa": 0, "length": u64::MAX }, { "gpa": 1, "length": u64::MAX }]),
                    &json!([mapping(0, 4096)]),
                ),
            ),
        ] {
            let refused = pack(&config(), &state).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::InvalidData, "{what}");
        }
        assert!(pack(&config(), &zone("mem0", false)).is_ok());
    }

    #[test]
    fn a_list_where_a_configuration_was_kept_is_refused() {
        for kept in ["[]", "7", "null", r#""config""#, r#"{"config": []}"#] {
            let refused = unpack(kept.as_bytes(), &plan(), true).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::InvalidData, "{kept}");
        }
    }

    #[test]
    fn it_has_its_own_files_and_the_saved_memory() {
        let ranges = json!([{ "gpa": 0, "length": 4096 }]);
        let kept = pack(&config(), &state(&ranges, &json!([mapping(0, 4096)]))).unwrap();
        let [config, _] = unpack(&kept, &plan(), false).unwrap();
        assert!(!String::from_utf8_lossy(&config).contains("old"), "something is another's");
        let config: Value = serde_json::from_slice(&config).unwrap();
        assert_eq!(config["disks"][0]["path"], "/seed.img");
        assert_eq!(config["disks"][1]["path"], "/a,b/disk.qcow2");
        assert_eq!(config["disks"][1]["backing_files"], true);
        assert_eq!(config["net"][0]["mac"], "52:54:00:00:00:01");
        assert_eq!(config["serial"], json!({ "mode": "Tty" }));
        assert_eq!(config["memory"]["size"], 0);
        assert_eq!(config["memory"]["thp"], true);
        let zone =
            json!([{ "id": "mem0", "size": 1_u64 << 30, "file": "/m/memory", "shared": false }]);
        assert_eq!(config["memory"]["zones"], zone);
        assert_eq!(config["payload"]["cmdline"], "root=/dev/vda1 console=ttyS0");
        assert_eq!(config["landlock_enable"], false);

        let code = "/CLOUDHV.fd".into();
        let boot = Boot::Firmware(FirmwareFiles { code, variables: None, format: "raw".into() });
        let layers = vec!["/a,b/layer-1.qcow2".into()];
        let [config, _] = unpack(&kept, &BootPlan { boot, layers, ..plan() }, true).unwrap();
        let config: Value = serde_json::from_slice(&config).unwrap();
        assert_eq!(config["payload"], json!({ "firmware": "/CLOUDHV.fd" }));
        assert_eq!(
            config["landlock_rules"],
            json!([
                { "path": "/a,b/layer-1.qcow2", "access": "r" },
                { "path": "/cache/debian.raw", "access": "r" },
                { "path": "/scratch", "access": "rw" },
            ])
        );
    }

    #[test]
    fn it_has_its_own_fixtures_and_as_many_as_were_saved() {
        let ranges = json!([{ "gpa": 0, "length": 4096 }]);
        let state = state(&ranges, &json!([mapping(0, 4096)]));
        let mut with: Value = serde_json::from_slice(&config()).unwrap();
        let fixture = json!({ "id": "fixture0", "path": "/old-fixture", "readonly": true });
        with["disks"].as_array_mut().unwrap().push(fixture);
        let kept = pack(with.to_string().as_bytes(), &state).unwrap();
        let [with, _] = unpack(&kept, &plan().with_fixture(), false).unwrap();
        let with: Value = serde_json::from_slice(&with).unwrap();
        assert_eq!(with["disks"][2]["path"], "/f,f/fixture-0.img");
        let without = pack(&config(), &state).unwrap();
        let refused = unpack(&without, &plan().with_fixture(), false).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn a_configuration_without_its_devices_is_refused() {
        let ranges = json!([{ "gpa": 0, "length": 4096 }]);
        let mut without: Value = serde_json::from_slice(&config()).unwrap();
        without["disks"] = json!([]);
        let state = state(&ranges, &json!([mapping(0, 4096)]));
        let kept = pack(without.to_string().as_bytes(), &state).unwrap();
        assert_eq!(unpack(&kept, &plan(), false).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
