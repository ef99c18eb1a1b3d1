//! Tests today's engine against the samples in `releases/`: the wire protocol and a stored crash finding.

use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Engine;
use super::calls::EngineCall;
use super::remote::greeting;
use crate::model::spec::Name;
use crate::store::whole::{make_private_dir, write_atomic};

/// The sample of this name from each release that has one.
pub(super) fn samples(name: &str) -> Vec<PathBuf> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../releases").read_dir().unwrap();
    let paths = releases.map(|release| release.unwrap().path().join(name));
    let found: Vec<_> = paths.filter(|path| path.exists()).collect();
    assert!(!found.is_empty(), "no release has {name}");
    found
}

pub(super) fn reencode<T: Serialize + DeserializeOwned>(message: &Value) -> Value {
    let parsed = T::deserialize(message).unwrap_or_else(|e| panic!("{e}: {message}"));
    serde_json::to_value(parsed).unwrap()
}

/// Engines still accept the greeting of these releases, so they may neither drop nor add a field of these messages.
#[test]
fn the_calls_and_answers_of_a_release_are_unchanged() {
    for sample in samples("engine.jsonl") {
        let text = std::fs::read_to_string(sample).unwrap();
        let mut lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        assert_eq!(lines.next().unwrap()["greeting"], greeting::RELEASED);
        let mut answers = 0;
        for stream in lines {
            let request = &stream["sent"][0]["json"];
            // A call is an object with the operation as its only key. Other streams carry blobs, commands or a holder's wire.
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

#[tokio::test]
async fn the_crash_finding_of_a_release_is_read_whole() {
    for sample in samples("finding") {
        let json = |file: &str| -> Value {
            serde_json::from_slice(&std::fs::read(sample.join(file)).unwrap()).unwrap()
        };
        let root = tempfile::tempdir().unwrap();
        let stored = root.path().join("snapshots/found");
        make_private_dir(&stored).unwrap();
        for file in ["snapshot.json", "finding.json", "writes.log"] {
            write_atomic(&stored.join(file), &std::fs::read(sample.join(file)).unwrap()).unwrap();
        }
        let engine = Engine::at(root.path()).unwrap();
        let name = Name::new("found").unwrap();

        let snapshot = engine.snapshot(name.clone()).await.unwrap();
        assert_eq!(serde_json::to_value(snapshot).unwrap(), json("snapshot.json"));
        let finding = engine.finding(name.clone()).await.unwrap();
        assert_eq!(serde_json::to_value(&finding).unwrap(), json("finding.json"));
        let events = engine.recorded_writes(name, finding.model, None).await.unwrap();
        assert_eq!(finding.mount_point(), "/data");
        assert_eq!(finding.state.marks(&events), ["a"]);
    }
}
