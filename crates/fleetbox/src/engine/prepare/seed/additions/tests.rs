//! Checks generated seeds against cloud-init's own parser, schema and examples. `./check` unpacks the distribution's
//! cloud-init package for these tests.

use std::io::{Seek, Write};
use std::path::PathBuf;
use std::process::Command;

use super::*;
use crate::engine::prepare::seed::tests::spec;
use crate::engine::prepare::seed::{render, warnings};

fn root() -> PathBuf {
    "../../target/tools/cloud-init".into()
}

/// What cloud-init makes of each text.
fn cloud_init(texts: &[String]) -> Option<Vec<Value>> {
    if !root().exists() {
        crate::base::skip::skipped("cloud-init is not unpacked");
        return None;
    }
    let mut input = tempfile::tempfile().unwrap();
    input.write_all(json!(texts).to_string().as_bytes()).unwrap();
    input.rewind().unwrap();
    let mut python = Command::new("/usr/bin/python3");
    python
        .arg("tests/cloud_init.py")
        .env("PYTHONPATH", root().join("usr/lib/python3/dist-packages"));
    let output = python.stdin(input).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(serde_json::from_slice(&output.stdout).unwrap())
}

fn with(text: &str) -> SeedSpec<'static> {
    SeedSpec {
        user_data: UserData { parts: vec![text.to_owned()], ..UserData::default() },
        ..spec()
    }
}

fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Array(whole), Value::Array(part)) => whole.ends_with(part),
        (_, Value::Object(part)) => part.iter().all(|(key, value)| contains(&whole[key], value)),
        _ => whole == part,
    }
}

#[test]
fn an_example_means_in_a_seed_what_it_means_alone() {
    let dirs = [root().join("usr/share/doc/cloud-init/examples"), "tests/cases".into()];
    let files =
        dirs.iter().flat_map(std::fs::read_dir).flatten().map(|entry| entry.unwrap().path());
    let mut texts = vec![
        "#cloud-config\nmerge_how: 'dict(replace)+list()'\nusers: [{name: a}]\nhostname: a\nbootcmd: [é]".to_owned(),
        "#cloud-config\npackages: [\na,\n]\nfinal_message: \"a\nb\"".to_owned(),
    ];
    for file in files.filter(|file| file.is_file()) {
        let excuses = [
            "does not identify",
            "appears twice",
            "would shut down",
            "not a YAML mapping",
            "aliases.yaml",
            "trailing-tab.yaml",
        ];
        match crate::read_user_data(&file) {
            Ok(text) => texts.push(crate::base::text::unix(&text)),
            Err(e) => assert!(excuses.iter().any(|why| e.line().contains(why)), "{e:?}"),
        }
    }
    let seeds: Vec<_> = texts.iter().map(|text| render(&with(text)).remove(1).1).collect();
    let Some((alone, seeded)) = cloud_init(&texts).zip(cloud_init(&seeds)) else { return };
    assert!(texts.len() > 35, "{} examples", texts.len());
    for ((text, alone), seeded) in texts.iter().zip(alone).zip(seeded) {
        let config = &seeded["config"];
        let warned = warnings(&with(text)).concat();
        assert_eq!(seeded["others"], alone["others"], "{text}");
        assert!(seeded["valid"] == true || alone["valid"] == false, "{text}");
        assert!(config["hostname"] == "web" && config["users"][0]["name"] == "fleetbox", "{text}");
        assert_eq!(config["ssh_keys"]["ed25519_public"], spec().host_key_public);
        for (key, value) in alone["config"].as_object().unwrap() {
            assert!(contains(&config[key], value) || warned.contains(key), "{key} is lost: {text}");
        }
    }
}

#[test]
fn a_tab_is_refused_only_where_cloud_init_refuses_it() {
    let text =
        "a: b c # d\ne:\n  - 'f ''é'\n  - \"\\\" h\n    i\" # j\nk: |\n  l\n   m\no: [p, {q: r}]\n";
    let places = text.char_indices().map(|(at, _)| text.split_at(at));
    let texts: Vec<_> =
        places.map(|(before, after)| format!("#cloud-config\n{before}\t{after}")).collect();
    for (text, theirs) in texts.iter().zip(cloud_init(&texts).unwrap_or_default()) {
        let ours = with(text).user_data.read();
        assert_eq!(ours.is_ok(), theirs["config"] != json!({}), "{text:?}: {ours:?}");
    }
}

#[test]
fn keys_that_do_not_count_are_named() {
    let said = |text| warnings(&with(text)).join("\n");
    assert!(
        said(include_str!("../../../../../tests/cases/hostname.yaml"))
            .ends_with(": fqdn, hostname, manage_etc_hosts")
    );
    assert!(
        said("#cloud-config\npassword: a\nchpasswd: {expire: yes}\nssh_keys: {}")
            .ends_with(": chpasswd.expire, ssh_keys")
    );
    assert!(said("#cloud-config\nruncmds: []").ends_with("runcmds (did you mean runcmd?)"));
    assert_eq!(said(include_str!("../../../../../tests/cases/default-user.yaml")), "");
}

#[test]
fn watched_commands_do_the_same_and_each_failure_is_told() {
    let commands = "cd /\n# why\nfalse\necho $? $PWD\nif true; then\ncat <<E\n}\nE\nfi\necho a \\\n b |\ncat\nset -e\nfalse && :\necho on\n(exit 3)\necho off\n";
    for shell in ["sh", "bash"] {
        let [plain, watched] = ["", WATCH].map(|before| {
            let script = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&script, format!("{before}\n{commands}")).unwrap();
            Command::new(shell).arg(script.path()).output().unwrap()
        });
        assert_eq!((watched.status.code(), watched.stdout), (Some(3), plain.stdout));
        let told = String::from_utf8(watched.stderr).unwrap();
        assert_eq!(told, "fleetbox: exit code 1: false\nfleetbox: exit code 1: false && :\n");
    }
}
