//! An image made from another by steps.

use fleetbox::{ImageRecipe, Vm};

async fn example() -> fleetbox::Result<()> {
    let web = ImageRecipe::from("debian-12")
        .run("apt-get update && apt-get install -y nginx")
        .copy("site", "/var/www/html")
        .name("web-base")
        .build()
        .await?;
    let vm = Vm::builder("web").image(web.reference).warm(true).start().await?;
    vm.destroy().await
}
