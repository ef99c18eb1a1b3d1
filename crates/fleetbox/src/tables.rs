//! Tests that three tables in the book (`docs/src/`) agree with the code: the image aliases, the backend capabilities
//! and the environment variables.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{Backend, Capabilities};

#[test]
fn the_book_has_every_alias() {
    let page = include_str!("../../../docs/src/images.md");
    let catalog: Value = serde_json::from_str(include_str!("engine/images/catalog.json")).unwrap();
    let images = catalog.as_object().unwrap().iter();
    let aliases: Vec<_> = images
        .map(|(alias, image)| format!("`{alias}` ({})", image["synonym"].as_str().unwrap()))
        .collect();
    assert!(page.contains(&format!("| {} |", aliases.join(", "))), "{aliases:?}");
}

#[test]
fn the_book_has_every_capability() {
    let page = include_str!("../../../docs/src/backends.md");
    let backends =
        [Backend::CloudHypervisor, Backend::Qemu, Backend::Vz].map(Backend::capabilities);
    macro_rules! check {
        ($($public:ident)+; $($private:ident)+) => {
            // This pattern has no `..`, so a new capability fails to compile until it is added to one of the two lists.
            let Capabilities { $($public: _,)+ $($private: _,)+ } = backends[0];
            $(let cells = backends.each_ref().map(|can| if can.$public { "yes" } else { "no" });
            let row = format!("| `{}` | {} |", stringify!($public), cells.join(" | "));
            assert!(page.contains(&row), "{row}");)+
        };
    }
    // The capabilities before the semicolon are public, and need a row in the book. The rest are internal.
    check!(
        pause balloon clock disk_fill disk_faults unplug hot_plug disk_loss snapshot disks hardware debug console mounts;
        guest holds_back_writes firmware virtio_console host_nic
    );
}

#[test]
fn the_book_has_every_variable() {
    let is_ours = |name: &&str| name.starts_with("FLEETBOX_");
    let constants = include_str!("base/env.rs").lines().filter(|line| line.contains("const "));
    let mut read: BTreeSet<_> =
        constants.flat_map(|line| line.split('"')).filter(is_ours).collect();
    // fleetbox sets this one itself.
    assert!(read.remove(crate::base::env::HOLDER_TOKEN));
    let page = include_str!("../../../docs/src/environment.md");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    assert_eq!(rows.filter(is_ours).collect::<BTreeSet<_>>(), read);
}
