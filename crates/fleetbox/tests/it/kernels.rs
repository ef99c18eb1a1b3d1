//! Tests the arguments that fleetbox adds to a guest's kernel command line.

use fleetbox::{Result, Vm};

use crate::require::can_boot;
use crate::{firmware, unique};

/// Such an image names its cloud as the only source of its configuration. This one has cloud-init switched off, too.
#[tokio::test]
async fn an_image_for_another_cloud_finds_its_seed() -> Result<()> {
    if !can_boot().await {
        return Ok(());
    }
    let dir = tempfile::tempdir().unwrap();
    let (image, _, ext4) = firmware::copied(&firmware::plain_image().await, dir.path());
    let file = dir.path().join("file");
    for (path, content) in [
        ("/etc/cloud/cloud.cfg.d/95_cloud.cfg", "datasource_list: [ Ec2 ]\n"),
        ("/etc/cloud/cloud-init.disabled", ""),
    ] {
        std::fs::write(&file, content).unwrap();
        firmware::debugfs(&ext4, &format!("write {} {path}", file.display()));
    }
    let builder = Vm::builder(unique("ec2")).memory_mib(crate::MEMORY_MIB).ephemeral(true);
    let vm = builder.image(image.to_str().unwrap()).start().await?;
    assert!(vm.ssh("cat /run/cloud-init/cloud.cfg").await?.contains("NoCloud"));
    vm.destroy().await
}
