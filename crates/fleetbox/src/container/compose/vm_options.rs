//! Reads `x-fleetbox`, the Compose extension that sets VM options such as memory and kernel. It can appear at the top
//! level of a file for all VMs, and in a service for that service's VM.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Map, Value};
use yaml_rust2::Yaml;

use super::keys::ComposeKeys;
use crate::api::vm::builder::VmBuilder;
use crate::base::value::{self, GIB, MIB};
use crate::model::spec::{CPUS_MAX, DISK_GIB_MAX, MEMORY_MIB_MAX, MEMORY_MIB_MIN};

pub(super) const EXTENSION: &str = "x-fleetbox";

#[derive(Debug, Clone, Default)]
pub(super) struct ComposeVmOptions {
    image: Option<String>,
    pub memory_mib: Option<u32>,
    pub cpus: Option<u32>,
    disk_gib: Option<u32>,
    durable: Option<bool>,
    kernel: Option<PathBuf>,
    kernel_args: Option<String>,
    /// How long the container may take to become healthy. `service` gives it to the container, so `apply` ignores it.
    pub start_timeout: Option<Duration>,
}

impl ComposeVmOptions {
    /// Relative paths start at `directory`.
    pub(super) fn read(keys: &mut ComposeKeys<'_>, directory: &Path) -> Self {
        // The VM's image may also be an alias or a URL, so only a leading dot marks a relative path.
        let image = match keys.text("image") {
            Some(path) if path.starts_with('.') => Some(directory.join(path).display().to_string()),
            other => other,
        };
        // `value::whole` parses a size as a whole number of the given unit, between a minimum and a maximum.
        Self {
            image,
            memory_mib: keys
                .parsed("memory", |text| value::whole(text, MIB, MEMORY_MIB_MIN, MEMORY_MIB_MAX)),
            cpus: keys.parsed("cpus", |text| value::whole(text, 1, 1, CPUS_MAX)),
            disk_gib: keys.parsed("disk", |text| value::whole(text, GIB, 1, DISK_GIB_MAX)),
            durable: keys.take("durable"),
            kernel: keys.text("kernel").map(|path| directory.join(path)),
            kernel_args: keys.text("kernel_args"),
            start_timeout: keys.parsed("start_timeout", value::time),
        }
    }

    /// Applies the options that are set, and leaves the builder's other options unchanged.
    pub(super) fn apply(&self, mut vm: VmBuilder) -> VmBuilder {
        if let Some(image) = &self.image {
            vm = vm.image(image);
        }
        if let Some(memory_mib) = self.memory_mib {
            vm = vm.memory_mib(memory_mib);
        }
        if let Some(cpus) = self.cpus {
            vm = vm.cpus(cpus);
        }
        if let Some(disk_gib) = self.disk_gib {
            vm = vm.disk_gib(disk_gib);
        }
        if let Some(durable) = self.durable {
            vm = vm.durable(durable);
        }
        if let Some(kernel) = &self.kernel {
            vm = vm.kernel(kernel);
        }
        if let Some(args) = &self.kernel_args {
            vm = vm.kernel_args(args);
        }
        vm
    }
}

/// Copies each service's `x-fleetbox` from Compose's YAML output into its JSON model, which omits the extensions of
/// services.
pub(super) fn add_service_extensions(model: &mut Map<String, Value>, yaml: &Yaml) {
    let Some(services) = model.get_mut("services").and_then(Value::as_object_mut) else { return };
    for (name, service) in services {
        // Indexing YAML with a missing key gives `BadValue`.
        let extension = &yaml["services"][name.as_str()][EXTENSION];
        if let Some(service) = service.as_object_mut()
            && !extension.is_badvalue()
        {
            service.insert(EXTENSION.to_owned(), to_json(extension));
        }
    }
}

fn to_json(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::String(text) | Yaml::Real(text) => text.as_str().into(),
        Yaml::Integer(number) => (*number).into(),
        Yaml::Boolean(flag) => (*flag).into(),
        Yaml::Array(items) => items.iter().map(to_json).collect(),
        Yaml::Hash(entries) => entries
            .iter()
            .map(|(key, value)| (key.as_str().unwrap_or_default(), to_json(value)))
            .collect(),
        _ => Value::Null,
    }
}
