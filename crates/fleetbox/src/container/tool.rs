//! Owns running the host's container tools. They know the user's logins, mirrors and local images, so fleetbox never
//! talks to a registry or sees a credential.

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

/// For a question that a tool answers at once, unless its daemon or registry hangs.
const QUERY_TIMEOUT: Duration = Duration::from_mins(2);
/// For a pull, an export or a build.
const WORK_TIMEOUT: Duration = Duration::from_hours(1);
const OUTPUT_BYTES_MAX: usize = 16 << 20;
const ERROR_LINES: usize = 20;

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
            Some(name) => vec![Self::of_word(&name).ok_or_else(|| {
                let message = format!("{} cannot be {name:?}", env::CONTAINER_TOOL);
                Error::new(ErrorKind::InvalidSetting, message)
                    .hint("set it to docker, podman or skopeo")
            })?],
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

    /// The tool that sees what Compose has built. Without Docker's client, Compose may have used podman's socket.
    pub(super) async fn for_built_images() -> Result<Self> {
        match Self::Docker.probe().await {
            Ok(()) => Ok(Self::Docker),
            Err(e) => Self::find().await.ok().filter(|tool| *tool == Self::Podman).ok_or(e),
        }
    }

    /// Docker's client is often installed without a daemon, or without the right to use it.
    async fn probe(self) -> Result<()> {
        let question = if self == Self::Skopeo { "--version" } else { "version" };
        ToolCall::new(self.as_str(), [question]).output().await.map(drop)
    }

    /// Describes the image. docker and podman pull it only if they do not have it; skopeo asks the registry every time.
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
        if self == Self::Skopeo && policy == PullPolicy::Never {
            return Err(not_local(Error::new(ErrorKind::ContainerTool, "skopeo stores no images")));
        } else if self == Self::Skopeo {
            require_online(reference)?;
            let source = format!("docker://{reference}");
            let call = skopeo(arch, "inspect", "--tls-verify", reference)
                .args(["--config", "--raw", &source]);
            let config = call.json().await.map_err(|e| self.fetch_failed(reference, e))?;
            return ImageDescription::from_config(&config);
        }
        let inspect = async || match self.inspect_variant(reference, arch).await {
            Some(images) => Ok(images),
            None => ToolCall::new(self.as_str(), ["image", "inspect", reference]).json().await,
        };
        match inspect().await {
            Ok(images) if policy != PullPolicy::Always => {
                return ImageDescription::from_inspect_output(&images[0]);
            }
            Err(e) if policy == PullPolicy::Never => return Err(not_local(e)),
            _ => {}
        }
        require_online(reference)?;
        progress.begin(Stage::ContainerImage);
        let platform = platform_option(arch);
        let plain_http =
            (self == Self::Podman && is_on_loopback(reference)).then_some("--tls-verify=false");
        let pull = ToolCall::new(self.as_str(), ["pull", "--quiet", &platform])
            .args(plain_http)
            .args([qualified(reference)]);
        pull.with_work_timeout().output().await.map_err(|e| self.fetch_failed(reference, e))?;
        ImageDescription::from_inspect_output(&inspect().await?[0])
    }

    /// With Docker's containerd store, one name can have an image for each platform. Returns `None` if there is no such
    /// variant, or if the tool cannot select one, like Docker before 28.1.
    async fn inspect_variant(self, reference: &str, arch: Arch) -> Option<Value> {
        let words = ["image", "inspect", &platform_option(arch), reference];
        (self == Self::Docker).then(|| ToolCall::new(self.as_str(), words))?.json().await.ok()
    }

    /// Writes the image to a temporary archive.
    pub(super) async fn export(self, reference: &str, arch: Arch) -> Result<File> {
        let call = if self == Self::Skopeo {
            let source = format!("docker://{reference}");
            skopeo(arch, "copy", "--src-tls-verify", reference).args([
                "--quiet",
                "--remove-signatures",
                &source,
                "docker-archive:/dev/stdout",
            ])
        } else {
            let platform =
                self.inspect_variant(reference, arch).await.map(|_| platform_option(arch));
            // Given a name without a tag, Docker would save all its tags.
            let is_id =
                reference.len() >= 12 && reference.bytes().all(|byte| byte.is_ascii_hexdigit());
            let name = if is_id { reference.to_owned() } else { tagged(reference) };
            ToolCall::new(self.as_str(), ["save"]).args(platform).args([name])
        };
        let file = temporary_file()?;
        let exported = call.with_work_timeout().stdout(file.try_clone()?).output().await;
        exported.map(|_| file).map_err(|e| self.fetch_failed(reference, e))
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

fn tagged(reference: &str) -> String {
    let has_tag = reference.rsplit('/').next().is_some_and(|name| name.contains(':'));
    format!("{reference}{}", if has_tag { "" } else { ":latest" })
}

/// Whether two references, such as `app` and `docker.io/library/app:latest`, name one image.
pub(super) fn is_same_image(one: &str, other: &str) -> bool {
    let full =
        |reference| tagged(&qualified(reference)).replace("docker.io/library/", "docker.io/");
    full(one) == full(other)
}

fn skopeo(arch: Arch, action: &str, tls_option: &str, reference: &str) -> ToolCall {
    let call =
        ToolCall::new("skopeo", ["--override-os=linux", "--override-arch", arch.debian(), action]);
    // Docker also accepts plain HTTP from a registry on this host.
    call.args(is_on_loopback(reference).then(|| format!("{tls_option}=false")))
}

/// The registry that the reference names. Docker's rule is that a host name contains a dot or a port, or is `localhost`.
fn registry(reference: &str) -> Option<&str> {
    let (first, _) = reference.split_once('/')?;
    (first.contains(['.', ':']) || first == "localhost").then_some(first)
}

/// podman would otherwise ask which registry is meant.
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

/// The words that run Docker Compose.
pub(super) struct ComposeProgram(&'static [&'static str]);

impl ComposeProgram {
    /// The plugin of docker, or else the standalone program. Neither needs a daemon to read a file.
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

    /// The values that Compose sees for these variables, which includes those in `.env`.
    pub(super) async fn variables(&self, directory: &Path, names: &[String]) -> Result<Value> {
        let probe = serde_json::json!({"name": "probe", "services": {"probe": {"image": "none", "environment": names}}});
        let file = temporary_file()?;
        std::os::unix::fs::FileExt::write_all_at(&file, probe.to_string().as_bytes(), 0)?;
        let mut call = self.call().args(["--project-directory"]).args([directory]);
        call.command.stdin(file);
        let model = call.args(["--file", "-", "config", "--format", "json"]).json().await?;
        Ok(model["services"]["probe"]["environment"].clone())
    }

    /// A call for a file, or for a directory in which Compose looks for its default files.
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

/// Runs at every start: an image that is older than its source would let a broken change pass.
pub(super) async fn compose_build(project: &Path, service: &str) -> Result<()> {
    let call = ComposeProgram::find().await?.call_for_project(project);
    let built = call.args(["build", "--quiet", service]).with_work_timeout().output().await;
    built.map(drop).map_err(|e| {
        e.within("cannot build the image")
            .hint("make `docker compose build` work, or replace `build` with `image`")
    })
}

/// The row of `fleetbox doctor`. It is about the caller's host, even if the VMs run elsewhere.
pub(crate) async fn check_tools() -> Check {
    let mut found = Vec::new();
    for tool in IMAGE_TOOLS {
        if tool.probe().await.is_ok() {
            found.push(tool.as_str());
        }
    }
    let compose = ComposeProgram::find().await;
    let images = if found.is_empty() { "archives only".to_owned() } else { found.join(", ") };
    let files =
        compose.as_ref().map_or_else(|_| "no tool".to_owned(), |program| program.0.join(" "));
    let detail = format!("images: {images}; Compose files: {files}");
    let checked = if found.is_empty() || compose.is_err() {
        let fix = "to run containers, install docker, podman or skopeo; for Compose files, also install Docker Compose";
        Err(Error::new(ErrorKind::ContainerTool, detail).hint(fix))
    } else {
        Ok(detail)
    };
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

    pub(super) async fn output(mut self) -> Result<ToolOutput> {
        let program = self.program;
        let failed = |what: &str| Error::new(ErrorKind::ContainerTool, format!("{program} {what}"));
        if which(program).is_none() {
            return Err(failed("is not installed"));
        }
        let run = async {
            let mut child = self.command.spawn()?;
            let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
            tokio::try_join!(read_bounded(stdout), read_bounded(stderr), child.wait())
        };
        let (stdout, stderr, status) = tokio::time::timeout(self.timeout, run)
            .await
            .map_err(|_| {
                failed(&format!(
                    "did not finish within {}",
                    humantime::format_duration(self.timeout)
                ))
            })?
            .map_err(|e| failed("could not be run").source(e))?;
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
