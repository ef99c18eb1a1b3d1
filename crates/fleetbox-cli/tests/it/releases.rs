//! Tests the current CLI against the samples in `releases/`: what each release stored and printed, and how its holder
//! answered.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;

use serde_json::Value;

use crate::home::Home;
use crate::process::{FLEETBOX, Ran};
use crate::project::Project;

/// Fields that do not come from a record: they depend on files that the samples lack, or are prose.
const NOT_STORED: [&str; 4] = ["disk_bytes", "last_used_at", "path", "summary"];

fn releases() -> Vec<PathBuf> {
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../releases").read_dir().unwrap();
    let found: Vec<_> =
        all.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect();
    assert!(found.len() >= 2);
    found
}

/// The sample of this name from each release that has one.
fn samples(name: &str) -> Vec<PathBuf> {
    let paths = releases().into_iter().map(|release| release.join(name));
    let found: Vec<_> = paths.filter(|path| path.exists()).collect();
    assert!(!found.is_empty(), "no release has {name}");
    found
}

/// A sample's text, for a state directory that is `home` in some directory.
fn placed(sample: &Path, home: &Home) -> String {
    let dir = home.path().parent().unwrap().to_str().unwrap();
    std::fs::read_to_string(sample).unwrap().replace("@DIR@", dir)
}

fn lines(sample: &Path, home: &Home) -> Vec<Value> {
    placed(sample, home).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// The files below a directory with their content.
fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| {
        if path.is_dir() {
            tree(&path)
        } else {
            [(path.clone(), std::fs::read(path).unwrap())].into()
        }
    };
    paths.flat_map(below).collect()
}

/// A state directory with the release's records, and an empty disk for each image.
fn stored(release: &Path) -> Home {
    let home = Home::below("home");
    let state = release.join("state");
    for sample in tree(&state).into_keys() {
        let file = home.path().join(sample.strip_prefix(&state).unwrap());
        let text = placed(&sample, &home);
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(file.parent().unwrap())
            .unwrap();
        std::fs::write(&file, &text).unwrap();
        if file.parent().unwrap().ends_with("images") {
            let bytes =
                serde_json::from_str::<Value>(&text).unwrap()["size_bytes"].as_u64().unwrap();
            std::fs::File::create(file.with_extension("raw")).unwrap().set_len(bytes).unwrap();
        }
    }
    home
}

/// Runs a step of a session, and returns the JSON that it printed.
fn step(home: &Home, step: &Value) -> Value {
    let path = format!("{}:/usr/bin:/bin", Path::new(FLEETBOX).parent().unwrap().display());
    let mut shell = home.program("sh");
    shell.args(["-c", step["line"].as_str().unwrap()]).current_dir(home.path().parent().unwrap());
    shell.env("PATH", path).env("FLEETBOX_BACKEND", "fake").env("FLEETBOX_OFFLINE", "1");
    // Under nextest, a failed `fleetbox test` would print an attachment line.
    shell.env_remove("NEXTEST");
    serde_json::from_str(&Ran::from(shell.output().unwrap()).ok()).unwrap_or_default()
}

/// Whether a program that reads `released` finds its way in `today`: each field is there, with a value of its type.
fn has_shape(today: &Value, released: &Value) -> bool {
    match (today, released) {
        (Value::Object(today), Value::Object(released)) => released
            .iter()
            .all(|(field, value)| today.get(field).is_some_and(|own| has_shape(own, value))),
        (Value::Array(today), Value::Array(released)) => {
            released.iter().all(|value| today.iter().any(|own| has_shape(own, value)))
        }
        // Whether a value is there may depend on the host.
        _ => {
            released.is_null() || std::mem::discriminant(today) == std::mem::discriminant(released)
        }
    }
}

#[test]
fn the_commands_of_each_release_work_and_print_its_json() {
    for release in releases() {
        let home = Home::below("home");
        for released in lines(&release.join("session.jsonl"), &home) {
            let mut today = step(&home, &released);
            let mut expected = released["json"].clone();
            if released["line"].as_str().unwrap().contains("doctor") {
                // Only a check that has found something has a fix.
                let checks = [&mut today, &mut expected]
                    .into_iter()
                    .flat_map(|checks| checks.as_array_mut().unwrap());
                checks.for_each(|check| check["fix"] = Value::Null);
            }
            assert!(
                has_shape(&today, &expected),
                "{}: {released}\ntoday: {today}",
                release.display()
            );
        }
    }
}

#[test]
fn what_each_release_stored_is_read_whole_and_left_unchanged() {
    for release in releases() {
        let home = stored(&release);
        let before = tree(home.path());
        for released in
            lines(&release.join("session.jsonl"), &home).iter().filter(|step| step["reads"] == true)
        {
            // The catalog is not stored, golden snapshots are a cache, and the time of an image is that of its record's file.
            let rows = |json: &Value| {
                let rows = json
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter(|row| row["state"] != "available" && row["kind"] != "golden");
                rows.cloned().collect::<Vec<_>>()
            };
            let today = rows(&step(&home, released));
            let expected = rows(&released["json"]);
            assert!(
                !expected.is_empty() && today.len() == expected.len(),
                "{released}\ntoday: {today:?}"
            );
            for (today, expected) in today.iter().zip(&expected) {
                for (field, value) in expected.as_object().unwrap() {
                    let is_stored = !NOT_STORED.contains(&field.as_str())
                        && (field != "created_at" || expected["state"] != "imported");
                    assert!(
                        !is_stored || today[field] == *value,
                        "{field} of {expected}\ntoday: {today}"
                    );
                }
            }
        }
        let after = tree(home.path());
        assert!(
            before.iter().all(|(path, content)| after.get(path) == Some(content)),
            "{}",
            release.display()
        );
        home.ok(["rm", "--yes", "web", "node"]);
        home.ok(["snapshot", "rm", "ready", "pair"]);
        home.ok(["image", "rm", "derived", "imported"]);
    }
}

#[test]
fn the_container_vms_of_a_release_are_listed() {
    for sample in samples("compose") {
        assert_eq!(stored(&sample).ok(["ls", "-q"]), "sample-migrate\nsample-my-db\n");
    }
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// The samples of fault tests, whose clients are commands or long-lived programs.
fn fault_tests() -> Vec<PathBuf> {
    [samples("fault-test"), samples("fault-client")].concat()
}

/// Runs the plan of a release's fault finding against one variant of its store. Returns the report.
fn rerun_fault_finding(project: &Project, sample: &Path, store: &str) -> Value {
    let line = r#"sh "$SAMPLE/store.sh" $STORE --plan "$SAMPLE/finding/plan.txt" --repeats 1 \
        --check 'cp $FLEETBOX_HISTORY history.json'"#;
    let output = project.command(line).env("SAMPLE", sample).env("STORE", store).output();
    let ran = Ran::from(output.unwrap());
    serde_json::from_str(&ran.stdout).unwrap_or_else(|_| panic!("{ran:?}"))
}

#[test]
fn the_fault_finding_of_a_release_is_found_again() {
    for sample in fault_tests() {
        let project = Project::new();
        let today = &rerun_fault_finding(&project, &sample, "broken")["finding"];
        let released = &read_json(&sample.join("failed.json"))["finding"];
        assert!(has_shape(today, released), "{today}");
        assert_eq!(today["kind"], released["kind"]);
        assert_eq!(today["plan"], released["plan"]);
        let page = Path::new(today["page"].as_str().unwrap());
        for file in tree(&sample.join("finding")).keys() {
            assert!(page.with_file_name(file.file_name().unwrap()).exists(), "{file:?}");
        }
    }
}

#[test]
fn a_fault_test_reports_a_pass_and_exports_its_history_as_a_release_did() {
    for sample in fault_tests() {
        let project = Project::new();
        let report = rerun_fault_finding(&project, &sample, "correct");
        assert_eq!(report["outcome"], "passed", "{report}");
        assert!(has_shape(&report, &read_json(&sample.join("passed.json"))), "{report}");

        let history = read_json(&project.file("history.json"));
        for released in read_json(&sample.join("history.json")).as_array().unwrap() {
            // Only a read that happens to be running when the clients stop has no outcome.
            if released["f"] == "read" && released["type"] == "info" {
                continue;
            }
            let is_alike = |event: &Value| {
                event["type"] == released["type"]
                    && event["f"] == released["f"]
                    && has_shape(event, released)
            };
            assert!(
                history.as_array().unwrap().iter().any(is_alike),
                "{released}\ntoday: {history}"
            );
        }
    }
}

#[test]
fn the_compare_and_set_client_of_a_release_passes() {
    for sample in samples("fault-client") {
        let project = Project::new();
        let report = rerun_fault_finding(&project, &sample, "register");
        assert_eq!(report["outcome"], "passed", "{report}");
        assert!(has_shape(&report, &read_json(&sample.join("register.json"))), "{report}");
        let history = read_json(&project.file("history.json"));
        let is_swap = |event: &Value| event["f"] == "cas" && event["type"] == "ok";
        assert!(history.as_array().unwrap().iter().any(is_swap), "{history}");
    }
}

#[test]
#[ignore = "the suite releases runs it"]
fn with_a_guest_a_crash_test_reports_as_a_release_did() {
    let run = |arguments: &[&str]| Command::new(FLEETBOX).args(arguments).output().unwrap();
    let workload = "--workload=date > a; mark a";
    let check = "--check=xargs -r ls";
    let output = run(&["crash", "test", "--lean", "--cpus=1", "-ojson", workload, check]);
    let ran = Ran::from(output);
    let report: Value = serde_json::from_str(&ran.stdout).unwrap_or_else(|_| panic!("{ran:?}"));
    Ran::from(run(&["snapshot", "rm", report["finding"]["name"].as_str().unwrap()])).ok();
    for sample in samples("finding/report.json") {
        assert!(has_shape(&report, &read_json(&sample)), "{}\ntoday: {report}", sample.display());
    }
}

#[test]
fn an_image_below_a_snapshot_of_a_release_stays() {
    for release in releases() {
        let home = stored(&release);
        let images = tree(&home.path().join("cache/images")).into_keys();
        let raw = images.last().filter(|path| path.extension().unwrap() == "raw").unwrap();
        let record = home.path().join("snapshots/ready/snapshot.json");
        let text = std::fs::read_to_string(&record).unwrap();
        std::fs::write(
            record,
            text.replace("\"image_path\": \"\"", &format!("\"image_path\": {raw:?}")),
        )
        .unwrap();
        home.run(["image", "rm", "imported"]).refused(1, &["in use by the snapshot ready"]);
    }
}

#[test]
fn the_golden_snapshot_of_1d7dc80_is_listed_and_pruned() {
    let home = stored(releases().iter().find(|release| release.ends_with("1d7dc80")).unwrap());
    assert!(home.ok(["snapshot", "ls"]).contains("unusable golden"));
    assert!(home.ok(["prune"]).contains("cache/golden/"));
    assert!(!home.ok(["snapshot", "ls"]).contains("golden"));
}

/// Answers as the release's holder did, and tells each request that it has carried out.
fn replay(listener: &UnixListener, exchanges: &[Value], done: &mpsc::Sender<String>) {
    for stream in listener.incoming() {
        let mut stream = stream.unwrap();
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line).unwrap();
        let mut request: Value = serde_json::from_str(&line).unwrap();
        request["version"] = "9.9.9".into();
        // The first request is of another protocol.
        let exchange = exchanges
            .iter()
            .find(|exchange| exchange["request"] == request)
            .unwrap_or(&exchanges[0]);
        if exchange["reply"] == "done" {
            done.send(request["vm"].as_str().unwrap().to_owned()).unwrap();
        }
        writeln!(stream, "{}", exchange["reply"]).unwrap();
    }
}

#[test]
fn the_machines_of_a_holder_of_each_release_are_listed_and_stopped() {
    for release in releases() {
        let home = stored(&release);
        let lock = std::fs::File::create(home.cluster("node").join("holder.lock")).unwrap();
        lock.lock().unwrap();
        let listener = UnixListener::bind(home.socket("node")).unwrap();
        let (exchanges, (done, stopped)) =
            (lines(&release.join("holder.jsonl"), &home), mpsc::channel());
        std::thread::spawn(move || replay(&listener, &exchanges, &done));
        assert_eq!(home.state("node-1").as_deref(), Some("running"));
        home.ok(["down", "--grace", "1", "node-1"]);
        home.ok(["rm", "--yes", "node-2"]);
        assert_eq!(stopped.try_iter().collect::<Vec<_>>(), ["node-1", "node-2"]);
        if release.ends_with("1d7dc80") {
            home.run(["fault", "pause", "node-1"])
                .refused(3, &["an earlier release", "`fleetbox down node-1"]);
        }
        std::fs::remove_file(home.socket("node")).unwrap();
    }
}
