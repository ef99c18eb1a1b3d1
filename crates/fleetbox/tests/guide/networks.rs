//! The recipe for clusters with extra networks.

use fleetbox::{Cluster, Nic};

pub(crate) async fn example() -> fleetbox::Result<()> {
    let shop = Cluster::builder("shop")
        .members(["web", "db", "spare"])
        .member("web", |vm| vm.nic("back"))
        .member("db", |vm| vm.nic("back"))
        .member("spare", |vm| vm.nic(Nic::on("back").without_address()))
        .start()
        .await?;
    println!("db has {} there", shop.vm("db")?.address_on("back")?);
    shop.vm("web")?.ssh("ping -c 1 db.back").await?;
    shop.destroy().await
}
