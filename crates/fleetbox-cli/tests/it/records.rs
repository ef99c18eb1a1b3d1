//! Tests that an unreadable record affects nothing else, is not overwritten, and can be removed.

use std::path::{Path, PathBuf};

use crate::home::Home;
use crate::process::Ran;

/// A change of a record's text, and what the error then says.
type Damage = (fn(&str) -> String, &'static str);

const DAMAGES: [Damage; 4] = [
    (|_| String::new(), "is damaged"),
    (|text| text[..text.len() / 2].to_owned(), "is damaged"),
    (
        |text| {
            text.replace("\"format\": ", "\"format\": 9").replace("\"version\": ", "\"version\": 9")
        },
        "newer release",
    ),
    (|text| text.replacen('{', "{\"colour\": 1,", 1), "unknown field colour"),
];

/// A record that is damaged for a while.
struct Damaged {
    path: PathBuf,
    text: String,
    said: &'static str,
}

impl Damaged {
    fn new(path: PathBuf, (change, said): Damage) -> Self {
        let text = change(&std::fs::read_to_string(&path).unwrap());
        std::fs::write(&path, &text).unwrap();
        Self { path, text, said }
    }

    /// Asserts that the command failed with the record's name, and left it alone. Returns what it printed.
    #[track_caller]
    fn stops(&self, ran: Ran) -> String {
        let printed = ran.stdout.clone();
        let said = ran.refused(3, &[self.path.to_str().unwrap(), self.said]);
        assert!(self.said == "is damaged" || !said.contains(" rm "), "{said}");
        assert_eq!(std::fs::read_to_string(&self.path).unwrap(), self.text);
        printed
    }
}

#[track_caller]
fn assert_row(table: &str, name: &str, word: &str) {
    assert!(
        table.lines().any(|row| row.starts_with(name) && row.contains(word)),
        "{name} is not {word}:\n{table}"
    );
}

/// A state directory with the image `mine`.
fn with_image() -> Home {
    let home = Home::below("home");
    let disk = home.path().with_file_name("disk.raw");
    let mut bytes = vec![0; 1 << 20];
    bytes[510..512].copy_from_slice(b"\x55\xaa");
    std::fs::write(&disk, bytes).unwrap();
    home.ok(["image", "import", disk.to_str().unwrap(), "mine"]);
    home
}

/// The one file or directory there whose name ends so.
fn only(dir: &Path, end: &str) -> PathBuf {
    let mut paths = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.extension().unwrap_or_default() == end).unwrap()
}

/// Runs a command that evicts whatever may go.
fn evict(home: &Home) {
    let mut save = home.command(["snapshot", "save", "web", "last"]);
    Ran::from(save.env("FLEETBOX_CACHE_GIB", "0").output().unwrap()).ok();
}

#[test]
fn a_machine_takes_only_itself_out() {
    for damage in DAMAGES {
        let home = with_image();
        home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
        let record = Damaged::new(home.cluster("node").join("node-1/config.json"), damage);
        for words in [&["ls"][..], &["ls", "node"]] {
            let listed = record.stops(home.run(words));
            assert_row(&listed, "node-1", "unusable");
            assert_row(&listed, "node-2", "running");
        }
        assert!(record.stops(home.run(["ls", "-o", "json"])).contains("\"state\": \"unusable\""));
        assert!(record.stops(home.run(["ssh-config"])).contains("Host node-2"));
        home.ok(["ls", "node-2"]);
        record.stops(home.run(["up", "node-1"]));
        record.stops(home.run(["snapshot", "save", "node", "all"]));
        record.stops(home.run(["down", "node"]));
        assert_row(&home.ok(["ls", "node-2"]), "node-2", "stopped");
        home.up("node-2");
        // A new member must not get the unusable one's address.
        let third = home.run(["up", "node-3", "--backend", "fake"]);
        if third.code == 0 {
            assert_row(&home.ok(["ls", "node-3"]), "node-3", ".12");
        } else {
            assert_eq!(record.said, "is damaged");
            record.stops(third);
        }
        home.run(["image", "rm", "mine"]).refused(1, &["unusable VM node-1"]);
        home.ok(["rm", "--yes", "node"]);
        home.assert_untouched();
    }
}

#[test]
fn a_snapshot_takes_only_itself_out() {
    for damage in DAMAGES {
        let home = with_image();
        home.up("web");
        home.ok(["snapshot", "save", "web", "one"]);
        let record = Damaged::new(home.path().join("snapshots/one/snapshot.json"), damage);
        evict(&home);
        let listed = record.stops(home.run(["snapshot", "ls"]));
        assert_row(&listed, "one", "unusable");
        assert_row(&listed, "last", "web");
        record.stops(home.run(["up", "copy", "--from", "one"]));
        home.run(["image", "rm", "mine"]).refused(1, &["unusable snapshot one"]);
        home.ok(["snapshot", "rm", "one"]);
        home.ok(["image", "rm", "mine"]);
    }
}

#[test]
fn an_image_is_not_taken_for_absent() {
    for damage in DAMAGES {
        let home = with_image();
        let record = Damaged::new(only(&home.path().join("cache/images"), "json"), damage);
        let listed = record.stops(home.run(["image", "ls"]));
        assert_row(&listed, "mine", "unusable");
        record.stops(home.run(["image", "pull", "mine"]));
        let name = listed.split_whitespace().find(|word| word.starts_with("mine")).unwrap();
        home.ok(["image", "rm", name]);
        assert!(!record.path.with_extension("raw").exists());
    }
}

#[test]
fn a_derived_image_is_neither_evicted_nor_replaced() {
    for (damage, of_name) in
        DAMAGES.into_iter().flat_map(|damage| [(damage, false), (damage, true)])
    {
        let home = Home::below("home");
        let recipe = home.path().with_file_name("recipe");
        std::fs::write(&recipe, "from debian-12\nrun true\n").unwrap();
        let build = || {
            let mut build = home.command(["image", "build", "--as", "mine", "-f"]);
            Ran::from(build.arg(&recipe).env("FLEETBOX_BACKEND", "fake").output().unwrap())
        };
        build().ok();
        let layer = only(&home.path().join("cache/layers"), "");
        let path = if of_name {
            only(&home.path().join("cache/derived"), "json")
        } else {
            layer.join("layer.json")
        };
        let record = Damaged::new(path, damage);
        home.up("web");
        evict(&home);
        assert!(layer.exists());
        assert_row(&record.stops(home.run(["image", "ls"])), "mine", "unusable");
        record.stops(home.run(["up", "copy", "--backend", "fake", "--image", "mine"]));
        record.stops(build());
        home.ok(["image", "rm", "mine"]);
        build().ok();
    }
}

#[test]
fn a_full_disk_leaves_an_old_record_as_it_is() {
    if !crate::process::is_root() {
        return crate::process::skipped("only root can make a small disk");
    }
    let home = Home::new();
    // In a mount namespace of its own, so that the mount goes with it. The record gets the form of 1d7dc80.
    let script = r#"set -e
        mkdir "$FLEETBOX_HOME/clusters"
        mount -t tmpfs -o size=16m,mode=700 none "$FLEETBOX_HOME/clusters"
        record=$FLEETBOX_HOME/clusters/web/web/config.json
        "$0" up web --backend fake
        trap '"$0" rm -f web' EXIT
        sed -i '/"\(layers\|aliases\|fixtures\|host_ports\|allow_foreign_senders\|egress\)"/d; s/"format": .*/"format": 1,/' "$record"
        before=$(cat "$record")
        cat /dev/zero >"$FLEETBOX_HOME/clusters/.filler" || true
        "$0" ls
        "$0" snapshot save web one || true
        rm "$FLEETBOX_HOME/clusters/.filler"
        [ "$before" = "$(cat "$record")" ]"#;
    let mut command = home.program("unshare");
    let ran = Ran::from(
        command.args(["--mount", "sh", "-c", script, crate::process::FLEETBOX]).output().unwrap(),
    );
    if ran.stderr.contains("unshare: ") || ran.stderr.contains("mount: ") {
        return crate::process::skipped(&ran.stderr);
    }
    assert!(ran.stdout.contains("running"), "{ran:?}");
    ran.fails(0, &["cannot write", "web/config.json", "free some space"]);
}
