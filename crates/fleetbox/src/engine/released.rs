//! Tests today's engine against the samples in `releases/`: the wire protocol, stored crash findings, and the kernel
//! builds that VMs were given.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Engine;
use super::calls::EngineCall;
use super::remote::greeting;
use crate::base::released::{read_json, samples};
use crate::model::spec::Name;
use crate::store::whole::{make_private_dir, write_atomic};

/// Parses a message as `T` and encodes it again, which shows any field that `T` drops or adds.
pub(super) fn reencode<T: Serialize + DeserializeOwned>(message: &Value) -> Value {
    let parsed = T::deserialize(message).unwrap_or_else(|e| panic!("{e}: {message}"));
    serde_json::to_value(parsed).unwrap()
}

/// Engines still accept the greeting of 34a6117, which later releases also use for the pods of other builds. So they
/// may neither drop nor add a field of these messages.
#[test]
fn the_calls_and_answers_of_a_release_are_unchanged() {
    for sample in samples("engine.jsonl") {
        let text = std::fs::read_to_string(&sample).unwrap();
        let mut lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let first = lines.next().unwrap();
        if sample.ends_with("34a6117/engine.jsonl") {
            assert_eq!(first["greeting"], greeting::RELEASED);
        }
        let mut answers = 0;
        for stream in lines {
            let request = &stream["sent"][0]["json"];
            // A call is an object with the operation as its only key. Other streams carry blobs, commands or a holder's
            // wire.
            if request.as_object().is_none_or(|fields| fields.len() != 1) {
                continue;
            }
            assert_eq!(reencode::<EngineCall>(request), *request);
            let call: EngineCall = serde_json::from_value(request.clone()).unwrap();
            let parts = stream["answered"].as_array().into_iter().flatten();
            for answer in parts.filter(|part| part["kind"] == "D") {
                assert_eq!(call.reencode_answer(&answer["json"]), answer["json"], "{request}");
                answers += 1;
            }
        }
        assert!(answers > 30, "only {answers} answers were compared");
    }
}

fn copy_files(sample: &Path, stored: &Path) {
    make_private_dir(stored).unwrap();
    for file in sample.read_dir().unwrap().map(Result::unwrap) {
        write_atomic(&stored.join(file.file_name()), &std::fs::read(file.path()).unwrap()).unwrap();
    }
}

#[tokio::test]
async fn the_kernel_and_modules_that_a_release_gave_a_vm_are_read_whole() {
    for name in ["extended", "custom"] {
        let member = format!("clusters/{name}/{name}");
        for sample in samples(&format!("kernel/state/{member}")) {
            let root = tempfile::tempdir().unwrap();
            copy_files(&sample, &root.path().join(&member));
            let engine = Engine::at(root.path()).unwrap();

            let record = engine.find(Name::new(name).unwrap()).await.unwrap();
            assert_eq!(record.spec.kernel.extends_image, name == "extended");
            let stored = read_json(&sample.join("config.json"));
            assert_eq!(serde_json::to_value(&record).unwrap(), stored);

            let code = engine.given_code(record.id(), None).await.unwrap().unwrap();
            assert_eq!(code.kernel.is_some(), name == "custom");
            assert_eq!(
                code.modules.iter().any(|module| module.stock.is_some()),
                name == "extended"
            );
            let mut stored = read_json(&sample.join("given-code.json"));
            // The format number, if the file has one, is not part of the answer.
            stored.as_object_mut().unwrap().remove("format");
            assert_eq!(serde_json::to_value(&code).unwrap(), stored);
        }
    }
}

#[tokio::test]
async fn a_snapshot_with_added_modules_of_a_release_is_read_whole() {
    for sample in samples("kernel/state/snapshots/extended/snapshot.json") {
        let root = tempfile::tempdir().unwrap();
        let stored = root.path().join("snapshots/extended");
        make_private_dir(&stored).unwrap();
        write_atomic(&stored.join("snapshot.json"), &std::fs::read(&sample).unwrap()).unwrap();
        let engine = Engine::at(root.path()).unwrap();
        let snapshot = engine.snapshot(Name::new("extended").unwrap()).await.unwrap();
        assert!(snapshot.members[0].record.spec.kernel.extends_image);
        assert_eq!(serde_json::to_value(snapshot).unwrap(), read_json(&sample));
    }
}

#[tokio::test]
async fn the_crash_finding_of_a_release_is_read_whole() {
    for sample in [samples("finding"), samples("finding-modes")].concat() {
        let json = |file: &str| read_json(&sample.join(file));
        let root = tempfile::tempdir().unwrap();
        copy_files(&sample, &root.path().join("snapshots/found"));
        let engine = Engine::at(root.path()).unwrap();
        let name = Name::new("found").unwrap();

        let snapshot = engine.snapshot(name.clone()).await.unwrap();
        assert_eq!(serde_json::to_value(snapshot).unwrap(), json("snapshot.json"));
        let finding = engine.finding(name.clone()).await.unwrap();
        assert_eq!(serde_json::to_value(&finding).unwrap(), json("finding.json"));
        assert_eq!(finding.mount_point, None);
        let report = json("report.json");
        let reported = report["findings"]
            .as_array()
            .cloned()
            .unwrap_or_else(|| vec![report["finding"].clone()]);
        assert_eq!(reported.len(), 1 + finding.others.len());
        for (record, reported) in std::iter::once(&finding).chain(&finding.others).zip(reported) {
            let events =
                engine.recorded_writes(name.clone(), record.model, record.recording).await.unwrap();
            let marks = record.state.marks(&events);
            assert!(!marks.is_empty());
            assert_eq!(serde_json::json!(marks), reported["marks"], "{}", sample.display());
        }
    }
}
