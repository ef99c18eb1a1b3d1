//! Tests that the current translation of a Compose file still matches the VMs that each release created from it.

use super::super::deploy::digest;
use super::super::image::ImageDescription;
use super::Compose;
use crate::base::released::{read_json, samples};
use crate::model::record::VmRecord;

/// With another digest, a second `up` would refuse the existing VM, and ask the user to delete it.
#[test]
fn the_same_file_still_describes_the_vms_of_a_release() {
    for sample in samples("compose") {
        let compose = Compose::translate(read_json(&sample.join("model.json")), &sample).unwrap();
        let image = ImageDescription::from_config(&read_json(&sample.join("image.json"))).unwrap();
        assert_eq!(compose.services.len(), sample.join("guests").read_dir().unwrap().count());
        for (place, service) in compose.services.iter().enumerate() {
            let name = format!("{}-{}", compose.name(), compose.labels[place]);
            let stored = std::fs::read_to_string(sample.join("guests").join(&name).join("digest"));
            assert_eq!(
                digest(&service.container, &image).unwrap(),
                stored.unwrap().trim(),
                "{name}"
            );

            let json = read_json(
                &sample.join(format!("state/clusters/{}/{name}/config.json", compose.name())),
            );
            let record: VmRecord = serde_json::from_value(json).unwrap();
            let vm = crate::Vm::builder(name).egress(crate::Egress::Deny).arch(record.spec.arch);
            let request =
                compose.configure_one(place, compose.configure_all(vm)).request().unwrap();
            assert_eq!(request.label, record.label);
            assert_eq!(request.spec.machine(), record.spec.machine());
        }
    }
}
