//! Owns the test that the tables on the crate's page say what the code says. It must not check any other text.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{Backend, Capabilities};

/// The cells of each row of the table below that title of the crate's page, without the table's head.
fn rows(title: &str) -> Vec<Vec<String>> {
    let lines = include_str!("lib.rs").lines().map_while(|line| line.strip_prefix("//!"));
    let mut part = lines.skip_while(|line| line.trim().strip_prefix("# ") != Some(title)).skip(1);
    let part = part.by_ref().take_while(|line| !line.trim().starts_with("# "));
    let table = part.filter(|line| line.trim().starts_with('|')).skip(2);
    let cells = |line: &str| {
        line.trim().trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()
    };
    table.map(cells).collect()
}

/// The words in backticks.
fn quoted(cell: &str) -> BTreeSet<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

/// The variables of fleetbox that the text has between two of these marks.
fn variables(text: &str, mark: char) -> BTreeSet<&str> {
    let words = text.split(mark).skip(1).step_by(2);
    words.filter(|word| word.starts_with("FLEETBOX_")).collect()
}

/// The public capabilities. A new one does not compile here until it is in this list.
fn abilities(backend: Backend) -> [(&'static str, bool); 14] {
    let Capabilities {
        pause,
        balloon,
        clock,
        disk_fill,
        disk_faults,
        unplug,
        hot_plug,
        disk_loss,
        snapshot,
        disks,
        hardware,
        debug,
        console,
        mounts,
        guest: _,
        holds_back_writes: _,
        firmware: _,
        virtio_console: _,
        host_card: _,
    } = backend.capabilities();
    [
        ("pause", pause),
        ("balloon", balloon),
        ("clock", clock),
        ("disk_fill", disk_fill),
        ("disk_faults", disk_faults),
        ("unplug", unplug),
        ("hot_plug", hot_plug),
        ("disk_loss", disk_loss),
        ("snapshot", snapshot),
        ("disks", disks),
        ("hardware", hardware),
        ("debug", debug),
        ("console", console),
        ("mounts", mounts),
    ]
}

#[test]
fn the_tables_on_the_crates_page_are_true() {
    let catalog: Value = serde_json::from_str(include_str!("engine/images/catalog.json")).unwrap();
    let published = catalog.as_object().unwrap().iter();
    let published: Vec<_> = published
        .map(|(alias, image)| (alias.clone(), image["synonym"].as_str().unwrap().to_owned()))
        .collect();
    let aliases = rows("Image aliases").into_iter();
    let aliases: Vec<_> = aliases
        .map(|row| (quoted(&row[0]).into_iter().collect::<String>(), row[1].clone()))
        .collect();
    assert_eq!(aliases, published);

    let [first, second, third] =
        [Backend::CloudHypervisor, Backend::Qemu, Backend::Vz].map(abilities);
    let word = |can: bool| if can { "yes" } else { "no" }.to_owned();
    let able = first.iter().zip(second).zip(third);
    let able = able.map(|(((name, first), (_, second)), (_, third))| {
        [format!("`{name}`"), word(*first), word(second), word(third)]
    });
    let table = rows("What a backend can do");
    assert_eq!(table.iter().map(|row| &row[..4]).collect::<Vec<_>>(), able.collect::<Vec<_>>());

    let constants = include_str!("base/env.rs").lines().filter(|line| line.contains("const "));
    let mut read: BTreeSet<_> = constants.flat_map(|line| variables(line, '"')).collect();
    // fleetbox sets this one itself.
    assert!(read.remove(crate::base::env::HOLDER_TOKEN));
    let table = rows("Environment variables");
    let page: BTreeSet<_> = table.iter().flat_map(|row| variables(&row[0], '`')).collect();
    assert_eq!(page, read);
    let book = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/environment.md");
    let book = std::fs::read_to_string(book).unwrap();
    let rows = book.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let rows: BTreeSet<_> = rows.filter(|name| name.starts_with("FLEETBOX_")).collect();
    assert_eq!(rows, read);
}
