//! `fleetbox container` controls the container that runs in a VM. This file also turns the container options of a new
//! VM into the library's [`Container`].

use std::io::Write;

use fleetbox::{Container, harmless};

use super::logs::last_lines;
use super::process::Program;
use super::{finish_output, for_each_vm, ssh};
use crate::Outcome;
use crate::args::container::{ContainerCommand, ContainerOptions, VolumeArgument};
use crate::harness::nested::find_vm;

pub(super) async fn run(command: ContainerCommand) -> Outcome {
    match command {
        ContainerCommand::Exec { process, login, name, command } => {
            ssh::run_in_vm(&login.find_vm(&name)?, &process, &Program::InContainer(&command)).await
        }
        ContainerCommand::Logs { name, tail } => {
            let logs = find_vm(&name)?.container().logs().await?;
            // The guest is not trusted, so escape control characters. The library has removed the final newline.
            let mut text = harmless(logs.as_bytes());
            if !text.is_empty() {
                text.push('\n');
            }
            let text = match tail {
                Some(lines) => last_lines(&text, lines),
                None => text.as_str(),
            };
            Ok(finish_output(std::io::stdout().write_all(text.as_bytes())))
        }
        ContainerCommand::Stop(vms) => {
            for_each_vm(&vms.names, |vm| async move { vm.container().stop().await }).await
        }
        ContainerCommand::Start(vms) => {
            for_each_vm(&vms.names, |vm| async move { vm.container().start().await }).await
        }
    }
}

impl ContainerOptions {
    /// Returns `None` unless `--container` was given.
    pub(super) fn to_container(&self) -> Option<Container> {
        let mut container = Container::new(self.container.as_ref()?).job(self.container_job);
        for (name, value) in &self.container_env {
            container = container.env(name, value);
        }
        if !self.container_arg.is_empty() {
            container = container.command(&self.container_arg);
        }
        if let Some(program) = &self.container_entrypoint {
            container = container.entrypoint([program]);
        }
        for volume in &self.volume {
            container = match volume {
                VolumeArgument::Named { name, path } => container.volume(name, path),
                VolumeArgument::Copy { host, path, is_read_only: true } => {
                    container.copy_read_only(host, path)
                }
                VolumeArgument::Copy { host, path, is_read_only: false } => {
                    container.copy(host, path)
                }
            };
        }
        if let Some(user) = &self.container_user {
            container = container.user(user);
        }
        if let Some(command) = &self.health_cmd {
            container = container.health_check(command);
        }
        if let Some(timeout) = self.container_timeout {
            container = container.start_timeout(timeout);
        }
        Some(container)
    }
}
