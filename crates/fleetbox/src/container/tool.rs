//! Runs the host's container tools: docker, podman or skopeo to inspect, pull and export images, and Docker Compose to
//! read Compose files and build their images.
//!
//! These tools know the user's logins, mirrors and local images, so fleetbox never talks to a registry or sees a
//! credential. A *reference* is an image's name, such as `redis:8` or `example.org/team/app`.

use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use super::archive::temporary_file;
use super::image::ImageDescription;
use super::spec::PullPolicy;
use crate::base::env;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::untrusted::console::harmless;
use crate::base::words::{Worded, words};
use crate::model::check::{Check, Verdict};
use crate::model::spec::Arch;
use crate::sys::which::which;

/// The timeout for a query, which a tool answers immediately unless its daemon or registry hangs.
const QUERY_TIMEOUT: Duration = Duration::from_mins(2);
/// The timeout for a pull, an export or a build.
const WORK_TIMEOUT: Duration = Duration::from_hours(1);
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// How many of a failed tool's last lines of standard error appear in the error.
const ERROR_LINES: usize = 20;
/// The length of an abbreviated image ID.
const IMAGE_ID_DIGITS_MIN: usize = 12;

words! {
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum ImageTool {
        Docker = "docker",
        Podman = "podman",
        Skopeo = "skopeo",
    }

    pub(super) fn as_str;
}

const IMAGE_TOOLS: [ImageTool; 3] = [ImageTool::Docker, ImageTool::Podman, ImageTool::Skopeo];

impl ImageTool {
    /// The tool that `FLEETBOX_CONTAINER_TOOL` names, or else the first one that works.
    pub(super) async fn find() -> Result<Self> {
        let candidates = match env::text(env::CONTAINER_TOOL)? {
            None => IMAGE_TOOLS.to_vec(),
            Some(name) => {
                let Some(tool) = Self::of_word(&name) else {
                    let message = format!("{} cannot be {name:?}", env::CONTAINER_TOOL);
                    return Err(Error::new(ErrorKind::InvalidSetting, message)
                        .hint("set it to docker, podman or skopeo"));
                };
                vec![tool]
            }
        };
        let mut problems = Vec::new();
        for tool in candidates {
            match tool.probe().await {
                Ok(()) => return Ok(tool),
                Err(e) => problems.push(e.line()),
            }
        }
        Err(Error::new(ErrorKind::ContainerTool, "no tool on this host can fetch container images")
            .detail(problems.join("\n"))
            .hint("install docker, podman or skopeo, or pass the path of an image archive"))
    }

    /// Returns the tool whose local store contains the images that Compose has built. That is docker if it works.
    /// Otherwise Compose may have built them through podman's socket.
    pub(super) async fn for_built_images() -> Result<Self> {
        let Err(docker_error) = Self::Docker.probe().await else { return Ok(Self::Docker) };
        match Self::find().await {
            Ok(Self::Podman) => Ok(Self::Podman),
            _ => Err(docker_error),
        }
    }

    /// Checks that the tool works. Docker's client is often installed without a daemon, or without permission to use
    /// it, so this runs `version`, which also contacts the daemon.
    async fn probe(self) -> Result<()> {
        let argument = if self == Self::Skopeo { "--version" } else { "version" };
        ToolCall::new(self.as_str(), [argument]).output().await.map(drop)
    }

    /// Returns the image's description. docker and podman inspect their local copy, and pull it first if `policy`
    /// requires that. skopeo has no local store, so it asks the registry every time.
    pub(super) async fn describe(
        self,
        reference: &str,
        arch: Arch,
        policy: PullPolicy,
        progress: &ProgressSink,
    ) -> Result<ImageDescription> {
        let not_local = |error: Error| {
            error
                .within(format!(
                    "the image {} is not on this host, and must not be pulled",
                    reference.escape_debug()
                ))
                .hint("build or load it with docker or podman, or change `pull_policy`")
        };

        if self == Self::Skopeo {
            if policy == PullPolicy::Never {
                return Err(not_local(Error::new(
                    ErrorKind::ContainerTool,
                    "skopeo stores no images",
                )));
            }
            require_online(reference)?;
            let source = format!("docker://{reference}");
            let call = skopeo(arch, "inspect", "--tls-verify", reference)
                .args(["--config", "--raw", &source]);
            let config = call.json().await.map_err(|e| self.fetch_failed(reference, e))?;
            return ImageDescription::from_config(&config);
        }

        // Use the local image if there is one, unless the policy demands a pull. Any failure to inspect counts as a
        // missing image, and the pull then reports its own error.
        match self.inspect(reference, arch).await {
            Ok(images) if policy != PullPolicy::Always => {
                return ImageDescription::from_inspect_output(&images[0]);
            }
            Err(e) if policy == PullPolicy::Never => return Err(not_local(e)),
            _ => {}
        }

        require_online(reference)?;
        progress.begin(Stage::ContainerImage);
        let mut pull = ToolCall::new(self.as_str(), ["pull", "--quiet", &platform_option(arch)]);
        if self == Self::Podman && is_on_loopback(reference) {
            // Docker accepts plain HTTP from a registry on this host by default, but podman does not.
            pull = pull.args(["--tls-verify=false"]);
        }
        let pull = pull.args([qualified(reference)]).with_work_timeout();
        pull.output().await.map_err(|e| self.fetch_failed(reference, e))?;

        let images = self.inspect(reference, arch).await?;
        ImageDescription::from_inspect_output(&images[0])
    }

    /// Runs `image inspect` on the local image, and returns the JSON array that it prints. If no variant for `arch` can
    /// be selected, this describes whichever image has that name. The caller compares its platform with the VM's, and
    /// refuses a mismatch.
    async fn inspect(self, reference: &str, arch: Arch) -> Result<Value> {
        match self.inspect_variant(reference, arch).await {
            Some(images) => Ok(images),
            None => ToolCall::new(self.as_str(), ["image", "inspect", reference]).json().await,
        }
    }

    /// Inspects the image's variant for `arch`. With Docker's containerd store, one name can refer to an image for each
    /// platform. Returns `None` if there is no such variant, or if the tool cannot select one, like Docker before 28.1.
    async fn inspect_variant(self, reference: &str, arch: Arch) -> Option<Value> {
        if self != Self::Docker {
            return None;
        }
        let platform = platform_option(arch);
        let call = ToolCall::new(self.as_str(), ["image", "inspect", &platform, reference]);
        call.json().await.ok()
    }

    /// Writes the image to a temporary archive.
    pub(super) async fn export(self, reference: &str, arch: Arch) -> Result<File> {
        let call = if self == Self::Skopeo {
            let source = format!("docker://{reference}");
            // A Docker archive cannot store signatures, so copying a signed image would fail without removing them.
            skopeo(arch, "copy", "--src-tls-verify", reference).args([
                "--quiet",
                "--remove-signatures",
                &source,
                "docker-archive:/dev/stdout",
            ])
        } else {
            let mut save = ToolCall::new(self.as_str(), ["save"]);
            // Only pass `--platform` if the tool has shown that it can select that variant.
            if self.inspect_variant(reference, arch).await.is_some() {
                save = save.args([platform_option(arch)]);
            }
            // Given a name without a tag, Docker would save all its tags. An image ID must not get a tag.
            let is_id = reference.len() >= IMAGE_ID_DIGITS_MIN
                && reference.bytes().all(|byte| byte.is_ascii_hexdigit());
            let name = if is_id { reference.to_owned() } else { tagged(reference) };
            save.args([name])
        };
        let file = temporary_file()?;
        let exported = call.with_work_timeout().stdout(file.try_clone()?).output().await;
        exported.map_err(|e| self.fetch_failed(reference, e))?;
        Ok(file)
    }

    fn fetch_failed(self, reference: &str, error: Error) -> Error {
        let login = format!("{self} login {}", registry(reference).unwrap_or("docker.io"));
        error
            .within(format!("cannot fetch the image {}", reference.escape_debug()))
            .hint(format!("check the image's name and tag; if it is private, run `{login}`"))
    }
}

fn platform_option(arch: Arch) -> String {
    format!("--platform=linux/{}", arch.debian())
}

/// Appends `:latest` if the reference has no tag.
fn tagged(reference: &str) -> String {
    // A colon before the last slash belongs to the registry's port.
    let has_tag = reference.rsplit('/').next().is_some_and(|name| name.contains(':'));
    format!("{reference}{}", if has_tag { "" } else { ":latest" })
}

/// Whether two references, such as `app` and `docker.io/library/app:latest`, name one image.
pub(super) fn is_same_image(one: &str, other: &str) -> bool {
    let full =
        |reference| tagged(&qualified(reference)).replace("docker.io/library/", "docker.io/");
    full(one) == full(other)
}

/// Prepares a skopeo command. `tls_option` is the option with which this `action` turns off TLS verification.
fn skopeo(arch: Arch, action: &str, tls_option: &str, reference: &str) -> ToolCall {
    let call =
        ToolCall::new("skopeo", ["--override-os=linux", "--override-arch", arch.debian(), action]);
    // Follow Docker, which accepts plain HTTP from a registry on this host.
    if is_on_loopback(reference) { call.args([format!("{tls_option}=false")]) } else { call }
}

/// The registry that the reference names. Docker's rule is that a host name contains a dot or a port, or is
/// `localhost`.
fn registry(reference: &str) -> Option<&str> {
    let (first, _) = reference.split_once('/')?;
    (first.contains(['.', ':']) || first == "localhost").then_some(first)
}

/// Prepends `docker.io/` if the reference names no registry. podman would otherwise ask which registry is meant.
fn qualified(reference: &str) -> String {
    let prefix = if registry(reference).is_some() { "" } else { "docker.io/" };
    format!("{prefix}{reference}")
}

fn is_on_loopback(reference: &str) -> bool {
    let host = registry(reference).and_then(|registry| registry.split(':').next());
    matches!(host, Some("localhost" | "127.0.0.1"))
}

fn require_online(reference: &str) -> Result<()> {
    if !env::offline() || is_on_loopback(reference) {
        return Ok(());
    }
    let message = format!("the image {} needs a download", reference.escape_debug());
    Err(Error::new(ErrorKind::Offline, message)
        .hint(format!("unset {}, or pass the path of an image archive", env::OFFLINE)))
}

/// The command that runs Docker Compose: `docker compose` or `docker-compose`.
pub(super) struct ComposeProgram(&'static [&'static str]);

impl ComposeProgram {
    /// Finds the docker plugin, or else the standalone program. Neither needs a daemon to read a file.
    pub(super) async fn find() -> Result<Self> {
        for program in [Self(&["docker", "compose"]), Self(&["docker-compose"])] {
            if program.call().args(["version"]).output().await.is_ok() {
                return Ok(program);
            }
        }
        let message = "neither `docker compose` nor `docker-compose` works on this host";
        Err(Error::new(ErrorKind::ContainerTool, message).hint(
            "install Docker Compose 2 or later; it does not need a Docker daemon to read a file",
        ))
    }

    fn call(&self) -> ToolCall {
        ToolCall::new(self.0[0], &self.0[1..])
    }

    /// Returns the values that Compose sees for these variables, including variables from the project's `.env` file.
    pub(super) async fn variables(&self, directory: &Path, names: &[String]) -> Result<Value> {
        // Compose fills in every `environment` entry that has no value. So let it resolve a dummy service that lists
        // the names, and read the values from its output.
        let probe = serde_json::json!({
            "name": "probe",
            "services": {"probe": {"image": "none", "environment": names}},
        });
        let file = temporary_file()?;
        // A positioned write leaves the file's offset at 0, where Compose will start reading.
        std::os::unix::fs::FileExt::write_all_at(&file, probe.to_string().as_bytes(), 0)?;
        let mut call = self.call().args(["--project-directory"]).args([directory]);
        call.command.stdin(file);
        let model = call.args(["--file", "-", "config", "--format", "json"]).json().await?;
        Ok(model["services"]["probe"]["environment"].clone())
    }

    /// Prepares a call for a project, which is a Compose file or a directory that contains the default files.
    pub(super) fn call_for_project(&self, project: &Path) -> ToolCall {
        let mut call = self.call();
        if project.is_dir() {
            call.command.current_dir(project);
        } else {
            call.command.arg("--file").arg(project);
        }
        call
    }
}

/// Builds a service's image. This runs at every start, because an outdated image would let a broken change pass its
/// tests.
pub(super) async fn compose_build(project: &Path, service: &str) -> Result<()> {
    let call = ComposeProgram::find().await?.call_for_project(project);
    let built = call.args(["build", "--quiet", service]).with_work_timeout().output().await;
    built.map(drop).map_err(|e| {
        e.within("cannot build the image")
            .hint("make `docker compose build` work, or replace `build` with `image`")
    })
}

/// Returns the `containers` row of `fleetbox doctor`. It describes the caller's host, even if the VMs run elsewhere.
pub(crate) async fn check_tools() -> Check {
    let mut found = Vec::new();
    for tool in IMAGE_TOOLS {
        if tool.probe().await.is_ok() {
            found.push(tool.as_str());
        }
    }
    let compose = ComposeProgram::find().await;
    let images = if found.is_empty() { "archives only".to_owned() } else { found.join(", ") };
    let compose_tool = match &compose {
        Ok(program) => program.0.join(" "),
        Err(_) => "no tool".to_owned(),
    };
    let detail = format!("images: {images}; Compose files: {compose_tool}");
    let checked = if found.is_empty() || compose.is_err() {
        let fix = "to run containers, install docker, podman or skopeo; for Compose files, also install Docker Compose";
        Err(Error::new(ErrorKind::ContainerTool, detail).hint(fix))
    } else {
        Ok(detail)
    };
    // A missing tool only makes the host "limited", because VMs without containers still work.
    Check::of("containers", Verdict::Limited, checked)
}

/// One run of a tool. Dropping its future kills the tool.
pub(super) struct ToolCall {
    program: &'static str,
    command: Command,
    timeout: Duration,
}

pub(super) struct ToolOutput {
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl ToolCall {
    fn new(program: &'static str, args: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        let mut command = Command::new(program);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        Self { program, command, timeout: QUERY_TIMEOUT }.args(args)
    }

    pub(super) fn args(mut self, args: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        self.command.args(args);
        self
    }

    fn with_work_timeout(self) -> Self {
        Self { timeout: WORK_TIMEOUT, ..self }
    }

    fn stdout(mut self, file: File) -> Self {
        self.command.stdout(file);
        self
    }

    async fn json(self) -> Result<Value> {
        let program = self.program;
        json::from_slice(&self.output().await?.stdout).map_err(|e| {
            Error::new(ErrorKind::ContainerTool, format!("{program} printed invalid JSON"))
                .source(e)
        })
    }

    /// Runs the tool, and returns its output if it succeeds. Otherwise the error quotes the end of its standard error.
    pub(super) async fn output(mut self) -> Result<ToolOutput> {
        let program = self.program;
        let failed =
            |problem: &str| Error::new(ErrorKind::ContainerTool, format!("{program} {problem}"));
        if which(program).is_none() {
            return Err(failed("is not installed"));
        }

        let run = async {
            let mut child = self.command.spawn()?;
            let stdout = child.stdout.take();
            let stderr = child.stderr.take();
            // Read both pipes while waiting, because the tool blocks if either one fills up.
            tokio::try_join!(read_bounded(stdout), read_bounded(stderr), child.wait())
        };
        let Ok(finished) = tokio::time::timeout(self.timeout, run).await else {
            let timeout = humantime::format_duration(self.timeout);
            return Err(failed(&format!("did not finish within {timeout}")));
        };
        let (stdout, stderr, status) =
            finished.map_err(|e| failed("could not be run").source(e))?;

        // The text is shown to the user, so `harmless` escapes its control characters.
        let stderr = harmless(stderr.trim_ascii());
        if status.success() {
            return Ok(ToolOutput { stdout, stderr });
        }
        let lines: Vec<_> = stderr.lines().collect();
        let last_lines = lines[lines.len().saturating_sub(ERROR_LINES)..].join("\n");
        Err(failed(&format!("failed ({status})")).because(&format!("{last_lines:.4000}")))
    }
}

async fn read_bounded(stream: Option<impl AsyncRead + Unpin>) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        stream.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).await?;
    }
    if bytes.len() > OUTPUT_BYTES_MAX {
        return Err(std::io::Error::other("it printed more than 16 MiB"));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_registry_on_this_host_may_use_plain_http() {
        assert!(is_on_loopback("localhost/app") && is_on_loopback("127.0.0.1:5000/app:1"));
        for reference in [
            "localhost",
            "localhost:5000",
            "localhost.example.org/app",
            "127.0.0.1.example.org/app",
        ] {
            assert!(!is_on_loopback(reference), "{reference}");
        }
    }

    #[test]
    fn a_short_name_means_docker_hub() {
        assert_eq!(qualified("redis:8"), "docker.io/redis:8");
        assert_eq!(qualified("team/app"), "docker.io/team/app");
        assert_eq!(qualified("example.org/app"), "example.org/app");
    }
}
