//! `fleetbox image` lists, downloads, deletes, imports and builds the disk images that VMs boot from.

use std::io::Write;

use fleetbox::images::{self, BuildOptions};
use fleetbox::{Arch, Error, ErrorKind, ImageInfo, ImageRecipe, UnusableKind};

use super::{finish_output, list_unusable, report_errors};
use crate::args::Format;
use crate::args::image::{ImageBuild, ImageCommand};
use crate::progress::ProgressDisplay;
use crate::{Outcome, render};

pub(super) async fn run(command: ImageCommand) -> Outcome {
    let display = ProgressDisplay::new();
    match command {
        ImageCommand::Ls(args) => {
            let images = images::list().await?;
            // An image that is stored but cannot be used is reported as an error, and the others are still listed.
            // `worst` and `finish_output` are both exit codes, and the higher one wins, so that either failure shows.
            let unusable = list_unusable(&[UnusableKind::Image])?;
            let worst = report_errors(unusable.iter().map(|image| &image.error));
            Ok(worst.max(finish_output(match args.output {
                Format::Json => render::json(&images),
                Format::Text => render::images_table(&images),
            })))
        }
        ImageCommand::Pull { image, arch, refresh } => {
            let arch = arch.unwrap_or_else(Arch::host);
            let sink = display.sink(&image);
            let pulled = if refresh {
                images::refresh(&image, arch, sink).await?
            } else {
                images::pull(&image, arch, sink).await?
            };
            print_image(&pulled)
        }
        ImageCommand::Rm { images, force } => {
            let mut worst = 0;
            for image in &images {
                match images::remove(image, force).await {
                    Ok(freed_bytes) => eprintln!("{image}: {} MiB freed", freed_bytes >> 20),
                    Err(e) if force && e.kind() == ErrorKind::NotFound => {}
                    Err(e) => worst = worst.max(report_errors([&e])),
                }
            }
            Ok(worst)
        }
        ImageCommand::Import { path, alias, arch, backing } => {
            let arch = arch.unwrap_or_else(Arch::host);
            let sink = display.sink(&alias);
            let imported = if backing {
                images::import_with_backing(&path, &alias, arch, sink).await?
            } else {
                images::import(&path, &alias, arch, sink).await?
            };
            print_image(&imported)
        }
        ImageCommand::Build(args) => print_image(&build(args, &display).await?),
    }
}

/// Builds a Debian image from packages or, with `--file`, derives an image from another by running a recipe.
async fn build(args: ImageBuild, display: &ProgressDisplay) -> Result<ImageInfo, Error> {
    let ImageBuild { alias, file, name, arch, packages, mirror, cpus, memory, disk, egress } = args;
    let arch = arch.unwrap_or_else(Arch::host);
    let Some(file) = file else {
        // clap requires the alias if there is no file.
        let alias = alias.unwrap_or_default();
        let progress_name = name.clone().unwrap_or_else(|| alias.clone());
        let mut options = BuildOptions::default();
        for package in packages {
            options = options.package(package);
        }
        if let Some(name) = name {
            options = options.name(name);
        }
        if let Some(mirror) = mirror {
            options = options.mirror(mirror);
        }
        return images::build(&alias, arch, options, display.sink(&progress_name)).await;
    };
    let progress_name = name.clone().unwrap_or_else(|| "image".to_owned());
    let mut image =
        ImageRecipe::from_file(file)?.arch(arch).on_progress(display.sink(&progress_name));
    if let Some(name) = name {
        image = image.name(name);
    }
    if let Some(cpus) = cpus {
        image = image.cpus(cpus);
    }
    if let Some(memory_mib) = memory {
        image = image.memory_mib(memory_mib);
    }
    if let Some(disk_gib) = disk {
        image = image.disk_gib(disk_gib);
    }
    if let Some(policy) = egress {
        image = image.egress(policy);
    }
    image.build().await
}

fn print_image(image: &ImageInfo) -> Outcome {
    let path = image.path.as_deref().map_or_default(|path| path.display().to_string());
    Ok(finish_output(writeln!(std::io::stdout(), "{} {path}", image.reference)))
}
