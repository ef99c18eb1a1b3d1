//! Finds a container's image on the host, and reads its platform, layer digests and default settings.
//!
//! An image is given either as an archive file, or as a reference that a host tool such as docker resolves. Its
//! description is enough to look up a cached snapshot of a VM that already contains it, so the tool only exports the
//! layers when they are needed.
//!
//! fleetbox has no registry client of its own, because the host's tools already know the user's logins and mirrors.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::OnceCell;

use super::archive::{ImageArchive, damaged};
use super::spec::{ContainerSpec, HealthSchedule, PullPolicy};
use super::tool::ImageTool;
use crate::base::digest::Sha256;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::text::hex;
use crate::base::work;
use crate::engine::Engine;
use crate::model::spec::Arch;
use crate::sys::user;

/// Docker's own limit.
const LAYERS_MAX: usize = 127;
const ARCHIVE_SUFFIXES: [&str; 4] = [".tar", ".tar.gz", ".tgz", ".tar.zst"];

/// An image's layers and default settings. This identifies the image instead of its ID, which differs between tools and
/// archive formats. Its `Debug` output is part of a cache key. Its JSON is part of the digest by which an existing VM
/// recognizes its container, and must stay the same across releases. That is why some fields, here and in the nested
/// types, are not serialized.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct ImageDescription {
    #[serde(skip)]
    pub platform: String,
    /// The digests of the uncompressed layers, lowest first.
    pub layer_digests: Vec<String>,
    pub defaults: ImageDefaults,
    /// Set to the image's ID if the tool may have omitted its health check, which must then be read from an export.
    #[serde(skip)]
    pub doubtful_id: Option<String>,
    /// The health check from that export. It is kept out of the JSON, which identifies the containers of existing VMs.
    #[serde(skip)]
    pub recovered_check: Option<ImageHealthCheck>,
}

/// The `config` object of the OCI image specification, with Docker's health check. Tools write null for missing lists.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ImageDefaults {
    pub user: Option<String>,
    pub env: Option<Vec<String>>,
    pub entrypoint: Option<Vec<String>>,
    pub cmd: Option<Vec<String>>,
    pub volumes: Option<BTreeMap<String, Value>>,
    pub working_dir: Option<String>,
    pub stop_signal: Option<String>,
    pub healthcheck: Option<ImageHealthCheck>,
    #[serde(skip_serializing)]
    pub exposed_ports: Option<BTreeMap<String, Value>>,
    /// The shell and arguments that run a `CMD-SHELL` health check.
    #[serde(skip_serializing)]
    pub shell: Option<Vec<String>>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ImageHealthCheck {
    pub test: Option<Vec<String>>,
    #[serde(rename = "Timeout")]
    pub timeout_ns: u64,
    /// The remaining fields, which contain the schedule.
    #[serde(flatten, skip_serializing)]
    others: serde_json::Map<String, Value>,
}

impl ImageHealthCheck {
    pub(super) fn schedule(&self) -> HealthSchedule {
        let number = |name| self.others.get(name).and_then(Value::as_u64).unwrap_or_default();
        HealthSchedule {
            interval: Duration::from_nanos(number("Interval")),
            start_period: Duration::from_nanos(number("StartPeriod")),
            start_interval: Duration::from_nanos(number("StartInterval")),
            retries: number("Retries").try_into().unwrap_or(u32::MAX),
        }
    }

    /// Converts the check to JSON including its schedule, which `Serialize` omits.
    fn to_full_json(&self) -> Value {
        let mut object = Value::Object(self.others.clone());
        object["Test"] = self.test.clone().into();
        object["Timeout"] = self.timeout_ns.into();
        object
    }
}

impl ImageDescription {
    pub(super) fn health_check(&self) -> Option<&ImageHealthCheck> {
        self.defaults.healthcheck.as_ref().or(self.recovered_check.as_ref())
    }

    pub(super) fn exposed_tcp_ports(&self) -> impl Iterator<Item = u16> {
        let ports = self.defaults.exposed_ports.iter().flat_map(BTreeMap::keys);
        ports.filter_map(|port| port.trim_end_matches("/tcp").parse().ok())
    }

    /// Reads an image's configuration document.
    pub(super) fn from_config(config: &Value) -> Result<Self> {
        let platform = [&config["os"], &config["architecture"]];
        Self::new(platform, &config["rootfs"]["diff_ids"], &config["config"])
    }

    /// Reads one entry of `docker image inspect` or `podman image inspect`.
    pub(super) fn from_inspect_output(image: &Value) -> Result<Self> {
        let platform = [&image["Os"], &image["Architecture"]];
        let mut description = Self::new(platform, &image["RootFS"]["Layers"], &image["Config"])?;
        // podman lists the health check next to `Config` rather than inside it.
        if let Ok(Some(check)) = json::from_value(&image["Healthcheck"]) {
            description.defaults.healthcheck = Some(check);
        } else if image["ManifestType"].as_str().is_some_and(|kind| kind.contains(".oci.")) {
            // The OCI specification has no health checks, so podman does not show the one that BuildKit has stored.
            description.doubtful_id = Some(image["Id"].to_string());
        }
        Ok(description)
    }

    fn new(platform: [&Value; 2], layers: &Value, defaults: &Value) -> Result<Self> {
        let invalid = |e| damaged(&format!("its configuration is invalid: {e}"));
        let layer_digests: Vec<String> = json::from_value(layers).map_err(invalid)?;
        if !(1..=LAYERS_MAX).contains(&layer_digests.len()) {
            let message = format!("the image has {} layers", layer_digests.len());
            let hint = format!("use an image with 1 to {LAYERS_MAX} layers");
            return Err(Error::new(ErrorKind::ImageUnreadable, message).hint(hint));
        }
        let defaults: Option<ImageDefaults> = json::from_value(defaults).map_err(invalid)?;
        Ok(Self {
            platform: platform.map(|part| part.as_str().unwrap_or("unknown")).join("/"),
            layer_digests,
            defaults: defaults.unwrap_or_default(),
            ..Self::default()
        })
    }
}

/// An image that is available to this host, with access to its layers.
pub(super) struct ContainerImage {
    pub reference: String,
    pub description: ImageDescription,
    pub arch: Arch,
    /// The tool that can export the image. `None` if the image was given as an archive, which is already open.
    tool: Option<ImageTool>,
    archive: OnceCell<Arc<ImageArchive>>,
}

/// The path, if the image is given as an archive.
pub(super) fn archive_path(image: &str) -> Option<&Path> {
    let is_path = image.starts_with(['/', '.'])
        || ARCHIVE_SUFFIXES.iter().any(|suffix| image.ends_with(suffix));
    is_path.then(|| Path::new(image))
}

impl ContainerImage {
    /// Pulls the image if necessary, but does not read its layers. Set `is_built` if Compose has just built it.
    pub(super) async fn find(
        spec: &ContainerSpec,
        arch: Arch,
        is_built: bool,
        progress: &ProgressSink,
    ) -> Result<Self> {
        let reference = spec.image.clone();
        let mut image = if let Some(path) = archive_path(&spec.image) {
            let archive = read_archive(open_file(path)?, arch).await;
            let archive = archive.map_err(|e| e.within(format!("cannot read {reference}")))?;
            let description = archive.description.clone();
            Self { reference, description, arch, tool: None, archive: archive.into() }
        } else {
            // A built image only exists in the local store of the tool that Compose used.
            let tool = if is_built {
                ImageTool::for_built_images().await?
            } else {
                ImageTool::find().await?
            };
            // A pull could replace the image that was just built.
            let policy = if is_built { PullPolicy::Never } else { spec.service.pull_policy };
            let description = tool.describe(&reference, arch, policy, progress).await?;
            Self { reference, description, arch, tool: Some(tool), archive: OnceCell::new() }
        };

        let wanted = format!("linux/{}", arch.debian());
        if image.description.platform != wanted {
            let platform = image.description.platform.escape_debug().to_string();
            return Err(Error::refused(
                format!("the image is for {platform:.100}, but the VM runs {wanted}"),
                format!(
                    "build or pull it with `--platform {wanted}`, or change the VM's architecture"
                ),
            ));
        }

        // podman does not show the health check of an image in OCI format, but the exported configuration contains it.
        if let Some(id) = image.description.doubtful_id.take() {
            image.description.recovered_check = image.stored_health_check(&id, progress).await?;
        }
        Ok(image)
    }

    /// Reads the health check from the exported image. An export is slow and an ID always refers to the same image, so
    /// the result is cached in a *memo*, a small JSON file in the caller's state directory.
    async fn stored_health_check(
        &self,
        id: &str,
        progress: &ProgressSink,
    ) -> Result<Option<ImageHealthCheck>> {
        let memo_name = format!("health-check-{}", hex(&Sha256::digest(id)));
        if let Some(memo) = Engine::own_setup_memo(&memo_name)
            && let Ok(cached_check) = json::from_value(&memo)
        {
            return Ok(cached_check);
        }

        let check = self.archive(progress).await?.description.defaults.healthcheck.clone();
        // An image without a check is cached too, as `null`.
        let memo = check.as_ref().map_or_default(ImageHealthCheck::to_full_json);
        // Without the memo, the next start only has to export the image again.
        if let Err(e) = Engine::write_own_setup_memo(&memo_name, &memo) {
            log::info!("{}", e.report());
        }
        Ok(check)
    }

    /// Returns the archive that contains the layers. A tool exports it on first use.
    pub(super) async fn archive(&self, progress: &ProgressSink) -> Result<Arc<ImageArchive>> {
        let export = async || {
            let tool = self.tool.expect("an image without a tool is an open archive");
            progress.begin(Stage::ContainerImage);
            let file = tool.export(&self.reference, self.arch).await?;
            let archive = read_archive(file, self.arch).await?;
            // The tag may have moved to another image since it was inspected.
            if archive.description.layer_digests != self.description.layer_digests {
                let message = format!("the image {} changed while it was read", self.reference);
                return Err(Error::new(ErrorKind::Conflict, message).hint("try again"));
            }
            Ok(archive)
        };
        self.archive.get_or_try_init(export).await.cloned()
    }
}

fn open_file(path: &Path) -> Result<File> {
    // Opening a FIFO would block.
    if !path.is_file() {
        return Err(Error::new(
            ErrorKind::InvalidPath,
            format!("{} is not a file", path.display()),
        )
        .hint("create an archive with `docker save -o FILE IMAGE`, or use an image reference"));
    }
    user::open_as_invoking(path).map_err(|e| Error::io("read", path, e))
}

async fn read_archive(file: File, arch: Arch) -> Result<Arc<ImageArchive>> {
    work::run("read an image archive", move |cancel| {
        ImageArchive::open(file, arch, cancel).map(Arc::new)
    })
    .await
}
