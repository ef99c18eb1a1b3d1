//! Owns the `x-fleetbox` extension, which configures the VMs of a Compose file.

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
    pub start_timeout: Option<Duration>,
}

impl ComposeVmOptions {
    /// Relative paths start at `directory`.
    pub(super) fn read(keys: &mut ComposeKeys<'_>, directory: &Path) -> Self {
        let is_path = |image: &str| image.starts_with('.');
        let image = keys.text("image");
        Self {
            image: image
                .map(|it| if is_path(&it) { directory.join(it).display().to_string() } else { it }),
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

    pub(super) fn apply(&self, mut vm: VmBuilder) -> VmBuilder {
        vm = self.image.iter().fold(vm, VmBuilder::image);
        vm = self.memory_mib.into_iter().fold(vm, VmBuilder::memory_mib);
        vm = self.cpus.into_iter().fold(vm, VmBuilder::cpus);
        vm = self.disk_gib.into_iter().fold(vm, VmBuilder::disk_gib);
        vm = self.durable.into_iter().fold(vm, VmBuilder::durable);
        vm = self.kernel.iter().fold(vm, VmBuilder::kernel);
        self.kernel_args.iter().fold(vm, |vm, args| vm.kernel_args(args))
    }
}

/// Compose leaves the extensions of services out of its JSON, so they are taken from its YAML.
pub(super) fn add_service_extensions(model: &mut Map<String, Value>, yaml: &Yaml) {
    let services = model.get_mut("services").and_then(Value::as_object_mut);
    for (name, service) in services.into_iter().flatten() {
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
