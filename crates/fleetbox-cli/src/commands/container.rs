//! Owns `container`, and turning the container options of a new VM into a [`Container`].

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
            let mut text = harmless(find_vm(&name)?.container().logs().await?.as_bytes());
            text.extend((!text.is_empty()).then_some('\n'));
            let text = tail.map_or(text.as_str(), |lines| last_lines(&text, lines));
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
        container = self.container_user.iter().fold(container, Container::user);
        container = self.health_cmd.iter().fold(container, Container::health_check);
        Some(self.container_timeout.into_iter().fold(container, Container::start_timeout))
    }
}
