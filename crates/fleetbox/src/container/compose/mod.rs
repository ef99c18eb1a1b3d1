//! Defines [`Compose`], which translates a Compose file into a cluster with one VM for each service.
//!
//! fleetbox does not parse the file itself. `docker compose config` resolves its variables, includes and profiles, and
//! prints a normalized form, called the *model* here. The model passes through these files:
//!
//! 1. `keys` wraps each of its mappings, and reports every key that the translation does not consume.
//! 2. `service` translates one service into a container. It calls `runtime` for podman's options, `storage` for mounts
//!    and secrets, and `vm_options` for the `x-fleetbox` extension.
//! 3. `links` connects the services by name and dependency, and rejects anything that they cannot share.
//! 4. This file reports all problems in one error, or turns the result into a cluster builder.

mod keys;
mod links;
#[cfg(test)]
mod released;
mod runtime;
mod service;
mod storage;
#[cfg(test)]
mod tests;
mod vm_options;

use std::path::Path;

use serde_json::{Map, Value};
use yaml_rust2::YamlLoader;

use self::keys::{ComposeKeys, ComposeProblems};
use self::service::{ComposeProject, ComposeService};
use self::vm_options::{ComposeVmOptions, EXTENSION};
use super::{Container, tool};
use crate::api::cluster::{Cluster, ClusterBuilder};
use crate::api::vm::builder::VmBuilder;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::spec::label_of;
use crate::model::spec::{Name, absolute};

/// The default memory size of a service's VM.
const MEMORY_MIB: u32 = 1024;

/// A Compose file, translated into one VM for each service.
///
/// Services reach each other by their Compose names. **Bind mounts are copies**, and services cannot share writable
/// storage. The book's page on containers lists the supported keys and the VM options of `x-fleetbox`.
///
/// In a test, use `#[fleetbox::test(compose = "compose.yaml")]` instead.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::Compose;
///
/// let shop = Compose::read("compose.yaml").await?.cluster("shop").ephemeral(true).start().await?;
/// let apart = shop.partition([["web"], ["db"]]).await?;
/// println!("{}", shop.vm("web")?.container().logs().await?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Compose {
    name: String,
    /// The top-level `x-fleetbox` options, which apply to every VM.
    vm: ComposeVmOptions,
    services: Vec<ComposeService>,
    /// Each service's VM label, in the same order as `services`.
    labels: Vec<Name>,
    warnings: Vec<String>,
}

/// An entry of a service's `ports`, returned by [`Compose::ports`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PublishedPort {
    /// The service's name.
    pub service: String,
    /// The port in the container, which is also the port of its VM.
    pub target: u16,
    /// The host port, if the file names one.
    pub published: Option<u16>,
    /// Whether the protocol is UDP. [`Vm::forward`](crate::Vm::forward) only supports TCP.
    pub is_udp: bool,
}

impl Compose {
    /// Reads a Compose file. For a directory, it reads the default files there, including `compose.override.yaml`.
    ///
    /// This runs `docker compose config`, or `docker-compose config`, so variables, `.env`, `env_file`, `extends` and
    /// profiles work as usual. It needs no Docker daemon, and fetches no image.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidPath`] if the path does not exist.
    /// - [`ErrorKind::ContainerTool`] if Docker Compose is not installed.
    /// - [`ErrorKind::InvalidSpec`] if the file is invalid or uses anything unsupported. The error lists every such
    ///   key with its service.
    pub async fn read(path: impl AsRef<Path>) -> Result<Self> {
        Self::read_services(path, Vec::<String>::new()).await
    }

    /// Like [`Compose::read`], but only takes these services and their dependencies, as `docker compose up SERVICE…`
    /// does. Their profiles need not be active. An empty list selects all active services.
    ///
    /// # Errors
    /// Same as [`Compose::read`]. An unknown service is an [`ErrorKind::InvalidSpec`].
    pub async fn read_services(
        path: impl AsRef<Path>,
        services: impl IntoIterator<Item: Into<String>>,
    ) -> Result<Self> {
        let services: Vec<_> = services.into_iter().map(Into::into).collect();
        let path = absolute(path.as_ref().to_owned());
        let read = Box::pin(Self::read_absolute(&path, &services)).await;
        read.map_err(|e| e.within(format!("cannot use the Compose file {}", path.display())))
    }

    async fn read_absolute(path: &Path, services: &[String]) -> Result<Self> {
        if !path.exists() {
            return Err(Error::new(ErrorKind::InvalidPath, "it does not exist")
                .hint("relative paths start at the working directory"));
        }

        // The translation uses the JSON model, but only the YAML model includes the services' `x-fleetbox` keys.
        let program = tool::ComposeProgram::find().await?;
        let config = |format| {
            program
                .call_for_project(path)
                .args(["config", "--format", format, "--"])
                .args(services)
                .output()
        };
        let (json, yaml) = tokio::try_join!(config("json"), config("yaml")).map_err(|e| {
            let hint = if services.is_empty() {
                "fix the file; `docker compose config` checks it"
            } else {
                "`docker compose config --services` checks the file, and lists its services"
            };
            e.with_kind(ErrorKind::InvalidSpec).hint(hint)
        })?;

        // Compose doubles every dollar sign, so that its output can be read as a Compose file again.
        let unescaped = |output: &[u8]| String::from_utf8_lossy(output).replace("$$", "$");
        let unreadable = || {
            Error::new(ErrorKind::ContainerTool, "Docker Compose printed an unreadable model")
                .hint("use Docker Compose 2 or later")
        };
        let mut model: Map<String, Value> = json::from_slice(unescaped(&json.stdout).as_bytes())
            .map_err(|e| unreadable().source(e))?;
        let documents = YamlLoader::load_from_str(&unescaped(&yaml.stdout))
            .map_err(|e| unreadable().source(e))?;
        vm_options::add_service_extensions(&mut model, documents.first().ok_or_else(unreadable)?);
        add_secret_variables(&mut model, &program, project_directory(path)).await?;

        let mut compose = Self::translate(model.into(), path)?;
        // Both calls have read the same files, so the warnings of one are enough.
        compose.warnings.extend(json.stderr.lines().map(warning_text));
        compose.warnings.dedup();
        Ok(compose)
    }

    /// Translates a model. It continues after a problem, so that the error can list all of them.
    fn translate(model: Value, path: &Path) -> Result<Self> {
        let directory = project_directory(path);
        let problems = ComposeProblems::default();
        let mut top = ComposeKeys::new("top level".to_owned(), model, &problems);
        let name = top.text("name").unwrap_or_default();
        let vm = ComposeVmOptions::read(&mut top.section(EXTENSION), directory);
        let project = ComposeProject {
            name: &name,
            path,
            directory,
            networks: top.take("networks").unwrap_or_default(),
            volumes: top.take("volumes").unwrap_or_default(),
            secrets: top.take("secrets").unwrap_or_default(),
            vm: &vm,
        };

        let mut services = Vec::new();
        for (name, keys) in top.take::<Map<String, Value>>("services").unwrap_or_default() {
            let keys = ComposeKeys::new(format!("service {name}"), keys, &problems);
            services.push(service::translate(&name, keys, &project));
        }
        if services.is_empty() {
            top.refuse("services", "has no active service; set COMPOSE_PROFILES, or select one");
        }
        // Dropping the mapping records its unread keys as problems.
        drop(top);

        // This comes before `link`, which would reject these directories as shared writable storage.
        let mut warnings = links::protect_shared_configuration(&mut services);
        let labels = links::link(&mut services, &problems);

        let problems = links::merge_repeated_problems(&problems.into_inner());
        if !problems.is_empty() {
            let hint = "select only the services that you need with `services` (--services); or change these keys; or remove \
                each with `KEY: !reset null` in an override.yaml, and use a third file \
                that contains `include: [{path: [compose.yaml, override.yaml]}]`";
            return Err(
                Error::refused("fleetbox cannot run it as it is", hint).detail(problems.join("\n"))
            );
        }
        for ComposeService { name, ignored_keys, .. } in &services {
            let note = |key| {
                format!("service {name}: `{key}` is ignored, because it has no effect on a test")
            };
            warnings.extend(ignored_keys.iter().map(note));
        }
        Ok(Self { name: label_of(&name), vm, services, labels, warnings })
    }

    /// The project's name, in a form that is valid for a cluster.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// What Docker Compose warned about, such as a variable that is not set, and the keys that are ignored.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The ports that the services publish. Starting the cluster does not forward them; use
    /// [`Vm::forward`](crate::Vm::forward) or [`Vm::forward_at`](crate::Vm::forward_at).
    #[must_use]
    pub fn ports(&self) -> Vec<PublishedPort> {
        let mut ports = Vec::new();
        for service in &self.services {
            ports.extend(service.ports.iter().map(|port| PublishedPort {
                service: service.name.clone(),
                target: port.target,
                published: port.published,
                is_udp: port.is_udp,
            }));
        }
        ports
    }

    /// Returns a builder for a cluster with this name. Its start returns once every service is healthy.
    ///
    /// The VM of the service `my_db` is named `NAME-my-db` and has the [label](crate::Vm::label) `my-db`.
    /// [`Cluster::vm`] finds it by either spelling. Options that you set on the builder override the file's top-level
    /// `x-fleetbox`, but not a service's own.
    pub fn cluster(&self, name: impl Into<String>) -> ClusterBuilder {
        let name = name.into();
        let names: Vec<_> = self.labels.iter().map(|label| format!("{name}-{label}")).collect();
        // The caller's later options come on top of `every`, but `member` comes on top of both. That gives the
        // precedence described above.
        let mut builder = Cluster::builder(name).members(&names).every(|vm| self.configure_all(vm));
        let shared = std::sync::Arc::new(self.clone());
        for (index, member) in names.into_iter().enumerate() {
            let compose = shared.clone();
            builder = builder.member(member, move |vm| compose.configure_one(index, vm));
        }
        builder
    }

    pub(crate) fn labels(&self) -> &[Name] {
        &self.labels
    }

    /// Applies the options that all services share.
    pub(crate) fn configure_all(&self, vm: VmBuilder) -> VmBuilder {
        self.vm.apply(vm.default_memory_mib(MEMORY_MIB))
    }

    /// Configures a VM to run the service at this index in [`Compose::labels`].
    pub(crate) fn configure_one(&self, index: usize, mut vm: VmBuilder) -> VmBuilder {
        let service = &self.services[index];
        if let Some(arch) = service.arch {
            vm = vm.arch(arch);
        }
        vm = service.vm.apply(vm);
        vm.labelled(self.labels[index].clone()).container(Container(service.container.clone()))
    }
}

fn project_directory(path: &Path) -> &Path {
    if path.is_dir() { path } else { path.parent().unwrap_or(path) }
}

/// Sets `content` for each secret that comes from an environment variable. The model only contains the variable's name.
async fn add_secret_variables(
    model: &mut Map<String, Value>,
    program: &tool::ComposeProgram,
    directory: &Path,
) -> Result<()> {
    let Some(secrets) = model.get_mut("secrets").and_then(Value::as_object_mut) else {
        return Ok(());
    };
    let variable = |secret: &Value| secret["environment"].as_str().map(str::to_owned);
    let mut names: Vec<_> = secrets.values().filter_map(variable).collect();
    names.sort_unstable();
    names.dedup();
    if names.is_empty() {
        return Ok(());
    }

    let values = program.variables(directory, &names).await?;
    for secret in secrets.values_mut() {
        if let Some(name) = variable(secret) {
            // Compose doubles the dollar signs in this output too.
            let content = values[name].as_str().map(|text| text.replace("$$", "$"));
            secret["content"] = content.into();
        }
    }
    Ok(())
}

/// Extracts the message from a line of Compose's log. Without a terminal, the format is
/// `time="…" level=warning msg="TEXT"`. Any other line is returned unchanged.
fn warning_text(line: &str) -> String {
    // Parsing the quoted text as a JSON string undoes its escapes.
    if let Some((_, quoted)) = line.split_once(" msg=")
        && let Ok(message) = json::from_slice::<String>(quoted.as_bytes())
    {
        return message;
    }
    line.to_owned()
}
