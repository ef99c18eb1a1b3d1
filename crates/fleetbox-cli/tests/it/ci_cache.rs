//! Tests of a cache that goes through plain tar to another path.

use crate::project::Project;

const TEST: &str = "fleetbox test --fixture site:/srv/site --setup 'printf x >> runs' -- fleetbox ssh vm cat /srv/site/page";
const RESTORE: &str = "mkdir -p $FLEETBOX_HOME; rm -rf $FLEETBOX_HOME/cache $FLEETBOX_HOME/snapshots; tar -C $FLEETBOX_HOME -xf cache.tar";
const BOOTS: &str = "once to save a snapshot";

/// Runs the test, archives the cache, and removes the state directory.
fn archived() -> Project {
    let project = Project::new();
    let script = format!(
        "export FLEETBOX_HOME=$PWD/first
        mkdir site; printf hello > site/page
        {TEST}
        fleetbox test -- fleetbox snapshot save vm mine
        fleetbox cache --key > key
        fleetbox cache --paths | xargs realpath --relative-to first | timeout 60 tar -C first -c -T - | head -c 50M > cache.tar
        mv first gone"
    );
    let ran = project.run(&script);
    assert!(ran.code == 0 && ran.stderr.contains(BOOTS), "{ran:?}");
    project
}

#[test]
fn a_restored_cache_boots_nothing_and_runs_no_setup() {
    let project = archived();
    let checkout = "cp -r site copy; rm -r site; mv copy site";
    let ran = project.run(&format!(
        "{RESTORE}; {checkout}; {TEST}; fleetbox test true; fleetbox test --from mine true"
    ));
    assert!(ran.code == 0 && ran.stdout == "hello" && !ran.stderr.contains(BOOTS), "{ran:?}");
    assert_eq!(project.read("runs"), "x");
    assert_eq!(project.run("fleetbox cache --key").ok().trim(), project.read("key"));
}

#[test]
fn a_damaged_cache_is_rebuilt_with_the_reason() {
    let project = archived();
    for (damage, reason) in [
        ("rm -r keys", "another login key"),
        ("find . -name 'layer-*' -exec truncate -s 1 {} +", "truncated"),
    ] {
        let ran = project.run(&format!("{RESTORE}; (cd $FLEETBOX_HOME; {damage}); {TEST}"));
        assert!(ran.code == 0 && ran.stdout == "hello" && ran.stderr.contains(reason), "{ran:?}");
        project.run("fleetbox test --from mine true").fails(255, &[reason]);
    }
    // Another CPU also gives a golden snapshot another key.
    let other_cpu = r#"for dir in $FLEETBOX_HOME/cache/golden/*/; do
        sed -i '/"machine":/{n;s/"host": "/&Other CPU/}' $dir/snapshot.json; mv $dir ${dir%/}0; done"#;
    let ran = project.run(&format!("{RESTORE}; {other_cpu}; fleetbox test true"));
    assert!(ran.code == 0 && ran.stderr.contains("Other CPU"), "{ran:?}");
    assert!(project.home.rows().is_empty());
}

#[test]
fn a_disk_file_is_recognised_by_its_content() {
    let project = Project::new();
    let boots = |change: &str| {
        let ran = project.run(&format!("{change}; fleetbox test --add-disk data:file=data true"));
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.stderr.contains(BOOTS)
    };
    assert!(boots("echo one > data; truncate -s 8M data"));
    assert!(!boots("cp --sparse=never data copy; mv copy data"));
    assert!(boots("echo two | dd of=data bs=1M seek=5 conv=notrunc"));
}
