//! Owns `image`: lists, fetches, deletes, imports and builds images.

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
            let worst = report_errors(
                list_unusable(&[UnusableKind::Image])?.iter().map(|image| &image.error),
            );
            Ok(worst.max(finish_output(match args.output {
                Format::Json => render::json(&images),
                Format::Text => render::images_table(&images),
            })))
        }
        ImageCommand::Pull { image, arch, refresh } => {
            let (arch, sink) = (arch.unwrap_or_else(Arch::host), display.sink(&image));
            print_image(&if refresh {
                images::refresh(&image, arch, sink).await?
            } else {
                images::pull(&image, arch, sink).await?
            })
        }
        ImageCommand::Rm { images, force } => {
            for image in &images {
                match images::remove(image, force).await {
                    Ok(freed_bytes) => eprintln!("{image}: {} MiB freed", freed_bytes >> 20),
                    Err(e) if force && e.kind() == ErrorKind::NotFound => {}
                    Err(e) => return Err(e),
                }
            }
            Ok(0)
        }
        ImageCommand::Import { path, alias, arch, backing } => {
            let (arch, sink) = (arch.unwrap_or_else(Arch::host), display.sink(&alias));
            print_image(&if backing {
                images::import_with_backing(&path, &alias, arch, sink).await?
            } else {
                images::import(&path, &alias, arch, sink).await?
            })
        }
        ImageCommand::Build(args) => print_image(&build(args, &display).await?),
    }
}

async fn build(args: ImageBuild, display: &ProgressDisplay) -> Result<ImageInfo, Error> {
    let ImageBuild { alias, file, name, arch, packages, mirror, cpus, memory, disk, egress } = args;
    let arch = arch.unwrap_or_else(Arch::host);
    let Some(file) = file else {
        let alias = alias.unwrap_or_default();
        let shown = name.clone().unwrap_or_else(|| alias.clone());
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
        return images::build(&alias, arch, options, display.sink(&shown)).await;
    };
    let shown = name.clone().unwrap_or_else(|| "image".to_owned());
    let mut image = ImageRecipe::from_file(file)?.arch(arch).on_progress(display.sink(&shown));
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
    egress.into_iter().fold(image, ImageRecipe::egress).build().await
}

fn print_image(image: &ImageInfo) -> Outcome {
    let path = image.path.as_deref().map_or_default(|p| p.display().to_string());
    Ok(finish_output(writeln!(std::io::stdout(), "{} {path}", image.reference)))
}
