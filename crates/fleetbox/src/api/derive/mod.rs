//! Derived images: an [`ImageRecipe`] lists steps that run on top of a base image, like a Dockerfile. The disk after
//! each step is cached as a *layer*, so a later build can skip the steps that have not changed.
//!
//! This file defines and validates the recipe. A build then goes through these files:
//!
//! 1. `recipe` parses a recipe file, if there is one, with `variables` for its `env` lines.
//! 2. `key` computes a cache key for each step.
//! 3. `build` asks the engine for the last cached layer, starts a VM from it, and runs the remaining steps.
//! 4. `guest` does the work inside that VM. The engine stores the layers (`engine/images/layer`).

mod build;
mod guest;
mod key;
mod recipe;
mod variables;

use std::fmt;
use std::path::{Path, PathBuf};

use super::host::Host;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::base::value::is_variable;
use crate::engine::HostPool;
use crate::model::egress::Egress;
use crate::model::image::ImageInfo;
use crate::model::machine::Backend;
use crate::model::policy::CheckedEgress;
use crate::model::spec::{Arch, VmSpec};

#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::recipe::parse_text as recipe_of_text;

/// A recipe that derives one image from another in a series of steps, like a Dockerfile.
///
/// Each step's disk changes are saved as a layer. Layers are cached by the text of the step and all earlier steps, so
/// unchanged steps do not run again.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::{ImageRecipe, Vm};
///
/// let web = ImageRecipe::from("debian-12")
///     .run("apt-get update && apt-get install -y nginx")
///     .copy("site", "/var/www/html")
///     .name("web-base")
///     .build()
///     .await?;
/// let vm = Vm::builder("web").image(web.reference).warm(true).start().await?;
/// # drop(vm);
/// # Ok(())
/// # }
/// ```
///
/// Steps run in order, as root, in a separate build VM. Layers only capture the disk, not running processes. The build
/// VM's identity is removed, so each VM created from the image gets its own name, machine-id, host key and address.
///
/// VMs created from the image keep links to the files they need, so you can remove the image at any time. Their disks
/// must be at least as large as the build VM's disk.
#[derive(Debug, Clone)]
#[must_use = "nothing happens until `build`"]
pub struct ImageRecipe {
    /// The spec of the build VM. Its disk size is not used, because the default depends on the base image.
    spec: VmSpec,
    /// The disk's size, if the caller asked for one.
    disk_gib: Option<u32>,
    steps: Vec<DeriveStep>,
    /// The environment variables for the steps that are added from now on.
    env: Vec<(String, String)>,
    /// `export` commands that run before each of those steps. They set the variables whose values only the guest can
    /// expand, such as `PATH=$PATH:/opt/bin`. This stays empty until the parser of a recipe file meets an `env` line
    /// that refers to a variable or has several assignments.
    exports: String,
    /// The path of the recipe file, if there is one, and the line number of each step, for error messages.
    recipe: Option<recipe::RecipeLines>,
    egress: Option<Egress>,
    name: Option<String>,
    backend: Option<Backend>,
    hosts: Option<HostPool>,
    progress: ProgressSink,
}

/// One step, with everything that decides its result.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DeriveStep {
    Run { line: String, env: Vec<(String, String)>, exports: String },
    Copy { host: PathBuf, guest: String },
}

/// The number of characters of a step that messages show.
const LABEL_CHARS: usize = 100;

impl fmt::Display for DeriveStep {
    /// Writes the step in the syntax of a recipe file, shortened to one line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            DeriveStep::Run { line, .. } => format!("run {}", line.trim()),
            DeriveStep::Copy { host, guest } => format!("copy {} {guest}", host.display()),
        };
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        match text.char_indices().nth(LABEL_CHARS) {
            Some((end, _)) => write!(f, "{}…", &text[..end]),
            None => f.write_str(&text),
        }
    }
}

impl ImageRecipe {
    /// Starts from an image: an alias, a URL, a path, or the name of a derived image.
    pub fn from(reference: impl Into<String>) -> Self {
        Self {
            spec: VmSpec { image: reference.into(), ..VmSpec::default() },
            disk_gib: None,
            steps: Vec::new(),
            env: Vec::new(),
            exports: String::new(),
            recipe: None,
            egress: None,
            name: None,
            backend: None,
            hosts: None,
            progress: ProgressSink::default(),
        }
    }

    /// Reads a recipe from a file with one step per line. A trailing `\` continues a line:
    ///
    /// ```text
    /// # The web server image for our tests
    /// from debian-12
    /// env DEBIAN_FRONTEND=noninteractive
    /// run apt-get update && \
    ///     apt-get install -y nginx
    /// copy site /var/www/html
    /// ```
    ///
    /// Host paths are relative to the file's directory. Quote paths that contain spaces. As in a Dockerfile, `env`
    /// accepts several assignments and expands variables.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidPath`] if the file cannot be read, [`ErrorKind::InvalidSpec`] with the line number if a line
    /// cannot be parsed.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self> {
        recipe::read(path.as_ref())
    }

    /// Adds a shell command, which runs with `sh -e` as root in `/`. If it fails, the build fails, but the layers from
    /// earlier steps are kept.
    pub fn run(mut self, line: impl Into<String>) -> Self {
        self.steps.push(DeriveStep::Run {
            line: line.into(),
            env: self.env.clone(),
            exports: self.exports.clone(),
        });
        self
    }

    /// Adds a step that copies a host file or directory into the image. It follows the rules of
    /// [`Vm::copy_to`](crate::Vm::copy_to), but runs as root and creates root-owned files. The step runs again if any
    /// file name, mode or content changes.
    pub fn copy(mut self, host: impl Into<PathBuf>, guest: impl Into<String>) -> Self {
        self.steps.push(DeriveStep::Copy { host: host.into(), guest: guest.into() });
        self
    }

    /// Sets an environment variable for subsequent shell commands. The variable is not saved in the image.
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        let value = value.into();
        // A step first gets the literal values in `self.env`, and its shell then runs `self.exports`. Once there are
        // exports, a new value must come after them to take precedence. An invalid name must not reach the shell, so it
        // goes into `self.env`, where `validate` rejects it.
        if !self.exports.is_empty() && is_variable(name.as_bytes()) {
            self.exports.extend(["export ", &name, "=", &crate::ssh::shell_word(&value), "; "]);
            return self;
        }
        self.env.retain(|(known, _)| *known != name);
        self.env.push((name, value));
        self
    }

    /// Names the image, so that VMs and other recipes can refer to it. An unnamed image only has an ID: `derived:`,
    /// followed by the first digits of its top layer's cache key.
    ///
    /// If another derived image already has the name, the name moves to this one. Names consist of lowercase letters,
    /// digits, dots, hyphens and underscores, and must not clash with any other kind of image.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the architecture. Default: the host's.
    pub fn arch(mut self, arch: Arch) -> Self {
        self.spec.arch = arch;
        self
    }

    /// Sets the number of virtual CPUs of the build VM. Default: 2.
    pub fn cpus(mut self, cpus: u32) -> Self {
        self.spec.cpus = cpus;
        self
    }

    /// Sets the memory of the build VM in MiB. Default: 4096.
    pub fn memory_mib(mut self, memory_mib: u32) -> Self {
        self.spec.memory_mib = memory_mib;
        self
    }

    /// Sets the build VM's disk size in GiB, which is also the minimum for VMs created from the image. Default: the
    /// base image's disk size if it is a derived image; otherwise 20, or more if the image requires it.
    pub fn disk_gib(mut self, disk_gib: u32) -> Self {
        self.disk_gib = Some(disk_gib);
        self
    }

    /// Sets the build VM's policy for outbound traffic; see [`VmBuilder::egress`](crate::VmBuilder::egress). Cached
    /// layers are reused regardless of the policy they were built with.
    pub fn egress(mut self, policy: Egress) -> Self {
        self.egress = Some(policy);
        self
    }

    /// Sets the backend of the build VM, as [`VmBuilder::backend`](crate::VmBuilder::backend) does.
    pub fn backend(mut self, backend: Backend) -> Self {
        self.backend = Some(backend);
        self
    }

    /// Sets the host that builds and keeps the image. Default: [`Host::from_env`].
    pub fn host(self, host: &Host) -> Self {
        Self { hosts: Some(host.0.clone()), ..self }
    }

    /// Calls `f` with each event of the build. `f` runs on the runtime's threads and must return quickly.
    pub fn on_progress(mut self, f: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.progress = ProgressSink::new(f);
        self
    }

    /// Builds the layers that are not in the cache. Pass the result's [reference](ImageInfo::reference) to
    /// [`VmBuilder::image`](crate::VmBuilder::image). If two processes build the same image at once, the second
    /// waits for the first and uses its layers.
    ///
    /// If the future is dropped, the build stops, and the layers of the finished steps are kept.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`], [`ErrorKind::InvalidPath`] or [`ErrorKind::InvalidName`] if the input is invalid
    ///   (checked up front).
    /// - [`ErrorKind::Conflict`] if another kind of image already uses the name (checked up front).
    /// - Any error from [`VmBuilder::start`](crate::VmBuilder::start).
    /// - [`ErrorKind::CommandFailed`] if a command fails. The error includes the step and the end of its
    ///   [output](Error::output).
    /// - [`ErrorKind::Copy`] if a copy fails.
    pub async fn build(self) -> Result<ImageInfo> {
        build::build(self).await
    }

    /// The image's name in messages.
    fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| format!("from {}", self.spec.image))
    }

    /// If the recipe came from a file, adds the step's line to the error. Steps count from 1, and 0 is the `from` line.
    fn locate_error(&self, step_number: usize, error: Error) -> Error {
        if let Some(recipe) = &self.recipe
            && let Some(line) = recipe.lines.get(step_number)
        {
            let path = recipe.path.display();
            return error.within(format!("cannot build line {line} of the image file {path}"));
        }
        error
    }

    /// Rejects an invalid recipe before any work is done.
    fn validate(&self) -> Result<()> {
        // The default disk size is not known yet, so any valid size stands in for it.
        VmSpec { disk_gib: self.disk_gib.unwrap_or(1), ..self.spec.clone() }.check()?;
        if let Some(egress) = &self.egress {
            CheckedEgress::try_from(egress)?;
        }

        if self.steps.is_empty() {
            let error = Error::refused("the image has no steps", "add one with `run` or `copy`");
            return Err(self.locate_error(0, error));
        }
        for (step, number) in self.steps.iter().zip(1..) {
            match step {
                DeriveStep::Run { line, env, .. } => validate_run(number, line, env)?,
                DeriveStep::Copy { guest, .. } => validate_copy(number, guest)?,
            }
        }
        Ok(())
    }
}

fn validate_run(step_number: usize, line: &str, env: &[(String, String)]) -> Result<()> {
    if line.trim().is_empty() || line.contains('\0') {
        let message = format!("step {step_number} of the image is not a valid shell command");
        return Err(Error::new(ErrorKind::InvalidSpec, message)
            .hint("use a shell command, such as `apt-get update`"));
    }
    for (name, value) in env {
        if !is_variable(name.as_bytes()) || value.contains('\0') {
            let name = name.escape_debug();
            let message = format!("\"{name}\" is not a valid environment variable");
            return Err(Error::new(ErrorKind::InvalidSpec, message)
                .hint("use letters, digits and underscores, and do not start with a digit"));
        }
    }
    Ok(())
}

fn validate_copy(step_number: usize, guest_path: &str) -> Result<()> {
    if guest_path.starts_with('/') && !guest_path.contains('\0') {
        return Ok(());
    }
    let path = guest_path.escape_debug();
    let message =
        format!("the guest path {path} in step {step_number} of the image is not absolute");
    Err(Error::new(ErrorKind::InvalidPath, message)
        .hint("use an absolute guest path, such as /opt/data"))
}
