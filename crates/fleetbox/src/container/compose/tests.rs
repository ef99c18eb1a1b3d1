//! Tests of the translation, on models as `docker compose config --format json` prints them.

use serde_json::json;

use super::super::health::start_timeout;
use super::super::image::ImageDescription;
use super::super::spec::{DependsCondition, MountSource, RestartPolicy};
use super::*;

fn translate(services: Value) -> Result<Compose> {
    let mut model = json!({
        "name": "my_shop",
        "networks": {"default": {"name": "my_shop_default", "ipam": {}}, "private": {"internal": true}},
        "volumes": {"data": {"name": "one"}, "same": {"name": "one"}, "old": {"external": true}},
    });
    model["services"] = services;
    Compose::translate(model, Path::new("/project/compose.yaml"))
}

fn problems(services: Value) -> Vec<String> {
    let error = translate(services).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidSpec);
    error.detail_text().unwrap().lines().map(String::from).collect()
}

#[test]
fn every_unsupported_key_is_named_with_its_service() {
    let mut found = problems(json!({
        "a": {"image": "x", "privileged": true, "x-mine": 1, "x-fleetbox": {"ram": 1, "memory": "lots"}},
        "b": {
            "image": "x",
            "deploy": {"replicas": 2, "resources": {"limits": {"pids": 5}}},
            "networks": {"default": {"ipv4_address": "10.0.0.1"}, "private": null},
            "ports": [{"target": 22}],
            "volumes": [
                {"type": "volume", "source": "old", "target": "/a", "volume": {"nocopy": true}},
                {"type": "bind", "source": "/var/run/docker.sock", "target": "/b", "bind": {}},
            ],
        },
    }));
    found.sort();
    let keys: Vec<_> = found.iter().map(|line| &line[..line.find("` ").unwrap()]).collect();
    let expected = [
        "service a: `privileged",
        "service a: `x-fleetbox.memory",
        "service a: `x-fleetbox.ram",
        "service b: `deploy.replicas",
        "service b: `deploy.resources.limits.pids",
        "service b: `networks.default.ipv4_address",
        "service b: `networks.private.internal",
        "service b: `ports",
        "service b: `volumes.old.external",
        "service b: `volumes.volume.nocopy",
        "service b: `volumes",
    ];
    assert_eq!(keys, expected);
}

#[test]
fn runtime_keys_are_translated_or_refused_by_their_value() {
    let compose = translate(json!({"a": {
        "platform": "linux/arm64/v8",
        "extra_hosts": ["host.docker.internal=host-gateway", "six=::1"],
        "ulimits": {"memlock": {"soft": -1, "hard": -1}, "nproc": 5},
        "init": false,
        "develop": {"watch": []},
    }}))
    .unwrap();
    assert_eq!(
        compose.services[0].container.service.podman_options.join(" "),
        "--ulimit=memlock=-1:-1 --ulimit=nproc=5:5 --add-host=host.docker.internal:10.213.77.1 --add-host=six:::1"
    );
    let vm = compose.configure_one(0, crate::Vm::builder("x"));
    assert_eq!(vm.request().unwrap().spec.arch, crate::Arch::Aarch64);
    assert!(compose.warnings()[0].contains("`develop` is ignored"));

    let refused = json!({"a": {"platform": "windows", "security_opt": ["seccomp=a.json"], "tmpfs": ["/a:uid=1"]}});
    assert_eq!(problems(refused).len(), 3);
}

#[test]
fn storage_that_two_services_write_is_refused() {
    let volume = |name| json!({"volumes": [{"type": "volume", "source": name, "target": "/data"}]});
    let found = problems(json!({"a": volume("data"), "b": volume("same")}));
    assert_eq!(
        found,
        [
            "services a and b: `volumes` cannot share the volume one, because each service runs in its own VM; give each its own volume"
        ]
    );

    let bind = |path, read_only| json!({"volumes": [{"type": "bind", "source": path, "target": "/x", "read_only": read_only, "bind": {}}]});
    assert!(
        problems(json!({"a": bind("/project", false), "b": bind("/project/in", true)}))[0]
            .contains("a and b")
    );
    let compose =
        translate(json!({"a": bind("/project", true), "b": bind("/project", true)})).unwrap();
    assert!(matches!(compose.services[0].container.mounts[0].source, MountSource::Empty(_)));
    // A guest stores a digest of this form.
    assert_eq!(json!(compose.services[0].container.mounts[0].source), "Empty");

    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    translate(json!({"a": bind(file, false), "b": bind(file, false)})).unwrap();
    problems(json!({"a": bind(file, true), "b": bind(env!("CARGO_MANIFEST_DIR"), false)}));
}

#[test]
fn a_refusal_names_the_path_that_is_writable() {
    let bind = |source, is_read_only| json!({"volumes": [{"type": "bind", "source": source, "target": "/a", "read_only": is_read_only, "bind": {}}]});
    let found = problems(json!({"a": bind("/project", true), "b": bind("/project/data", false)}));
    assert!(found[0].contains("the writable path /project/data,"), "{found:?}");
}

#[test]
fn a_key_that_many_services_have_takes_one_line() {
    let service = json!({"privileged": true, "stop_grace_period": "1m30s"});
    let found = problems(json!({"a": service, "b": service, "c": service}));
    assert_eq!(found, ["services a, b, c: `privileged` is not supported"]);
}

#[test]
fn a_grace_period_must_end_before_fleetbox_stops_waiting() {
    let found = problems(json!({"a": {"stop_grace_period": "10m"}}));
    assert!(found[0].contains("the limit is four minutes"), "{found:?}");
}

#[test]
fn shared_configuration_becomes_read_only() {
    let project = tempfile::tempdir().unwrap();
    let directory = project.path().join("conf");
    std::fs::create_dir(&directory).unwrap();
    let service = json!({"volumes": [{"type": "bind", "source": directory, "target": "/conf"}]});
    let both = json!({"a": service, "b": service});
    assert!(problems(both.clone())[0].contains("cannot share"));

    std::fs::write(directory.join("settings"), "").unwrap();
    let shared = translate(both).unwrap();
    assert!(shared.services.iter().all(|service| service.container.mounts[0].is_read_only));
    assert!(shared.warnings()[0].contains("is mounted read-only"));
    assert!(
        !translate(json!({"a": service})).unwrap().services[0].container.mounts[0].is_read_only
    );
}

#[test]
fn what_many_services_share_is_named_once() {
    let service = json!({"network_mode": "host", "volumes": [{"type": "volume", "source": "data", "target": "/data"}]});
    let found = problems((0..9).map(|number| (format!("s{number}"), service.clone())).collect());
    assert_eq!(found.len(), 2);
    assert!(
        found
            .iter()
            .all(|line| line.starts_with("services s0, s1 and 7 more:")
                && line.contains("its own VM"))
    );
}

#[test]
fn a_service_is_known_by_all_its_names_but_only_on_shared_networks() {
    let compose = translate(json!({
        "My_db": {"container_name": "pg", "hostname": "primary", "networks": {"back": {"aliases": ["sql"]}}},
        "proxy": {"networks": {"front": null}},
        "web": {"networks": {"front": null, "back": null}},
    }))
    .unwrap();
    assert_eq!((compose.name(), compose.labels[0].as_str()), ("my-shop", "my-db"));
    let names = |of: usize, seen_by: usize| {
        compose.services[seen_by].container.service.peers[of].names.join(" ")
    };
    assert_eq!(names(0, 2), "My_db pg primary sql");
    assert_eq!((names(0, 1).as_str(), names(2, 1).as_str()), ("", "web"));

    assert!(problems(json!({"a_b": {}, "a-b": {}}))[0].contains("also gets the VM name a-b"));
}

#[test]
fn only_a_service_whose_completion_is_awaited_or_declared_may_exit() {
    let after = |condition| json!({"condition": condition, "required": true});
    let compose = translate(json!({
        "db": {"restart": "on-failure:3"},
        "migrate": {"depends_on": {"db": after("service_healthy")}},
        "seed": {"x-fleetbox": {"job": true}},
        "web": {"depends_on": {"db": after("service_started"), "migrate": after("service_completed_successfully")}},
    }))
    .unwrap();
    let containers: Vec<_> = compose.services.iter().map(|service| &service.container).collect();
    assert_eq!(
        containers.iter().map(|it| it.is_job).collect::<Vec<_>>(),
        [false, true, true, false]
    );
    assert_eq!(containers[0].service.restart, RestartPolicy::OnFailure { retries: Some(3) });
    assert_eq!(containers[1].service.depends_on[0].condition, DependsCondition::Healthy);
    assert_eq!(containers[3].service.depends_on.len(), 2);
}

#[test]
fn a_vm_has_modest_memory_unless_its_service_needs_more() {
    let limit = |bytes: u64| json!({"resources": {"limits": {"memory": bytes.to_string()}}});
    let compose = translate(json!({
        "a": {"build": {"context": "."}},
        "b": {"image": "./b.tar", "deploy": limit(2 << 30)},
        "c": {"deploy": limit(64 << 20)},
        "d": {"deploy": limit(2 << 30), "x-fleetbox": {"memory": "3G"}},
    }))
    .unwrap();
    let memory = |place| {
        let vm = compose.configure_one(place, compose.configure_all(crate::Vm::builder("x")));
        vm.request().unwrap().spec.memory_mib
    };
    assert_eq!([0, 1, 2, 3].map(memory), [1024, 2304, 1024, 3072]);
    assert_eq!(compose.services[0].container.image, "my_shop-a");
    assert_eq!(compose.services[1].container.image, "/project/./b.tar");
}

#[test]
fn a_secret_is_read_on_the_host_and_not_shown() {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    std::io::Write::write_all(&mut file, b"correct horse\n").unwrap();
    let model = |path: &Path| {
        json!({
            "services": {"a": {"secrets": [{"source": "key", "target": "named", "mode": "0400", "uid": "5"}]}},
            "secrets": {"key": {"name": "x_key", "file": path}},
        })
    };
    let compose = Compose::translate(model(file.path()), Path::new("/project")).unwrap();
    let secret = &compose.services[0].container.service.secrets[0];
    assert_eq!((secret.target.as_str(), secret.mode, secret.uid), ("/run/secrets/named", 0o400, 5));
    assert_eq!(secret.content, b"correct horse\n");
    assert!(!format!("{compose:?}").contains("content"));

    let error =
        Compose::translate(model(Path::new("/no/such/file")), Path::new("/project")).unwrap_err();
    assert!(
        error.report().contains("service a: `secrets.key.file` cannot be read"),
        "{}",
        error.report()
    );
}

#[tokio::test]
async fn docker_compose_resolves_the_file_and_its_escapes_are_undone() {
    if tool::ComposeProgram::find().await.is_err() {
        return eprintln!("skipped: this host has no Docker Compose");
    }
    let dir = tempfile::tempdir().unwrap();
    let file = r#"
x-fleetbox: {memory: 512M}
services:
  my_db:
    image: x:${TAG}${NOT_SET_ANYWHERE}
    command: sh -c "echo $$HOME $$$$"
    environment: [A=$$b, ALSO_NOT_SET, "LINES=one\ntwo"]
    ports: ["80-81:90-91", "5353:5353/udp"]
    healthcheck: {test: "true", interval: 1h30m, retries: 2, timeout: 1.5s}
    x-fleetbox: {cpus: 1}
  inactive: {image: x, profiles: [other], privileged: true}
"#;
    // As an editor on Windows saves it.
    std::fs::write(
        dir.path().join("compose.yaml"),
        format!("\u{feff}{}", file.replace('\n', "\r\n")),
    )
    .unwrap();
    std::fs::write(dir.path().join(".env"), "TAG=1").unwrap();

    let compose = Compose::read(dir.path()).await.unwrap();
    let [service] = &compose.services[..] else { panic!("{compose:?}") };
    let container = &service.container;
    assert_eq!(container.image, "x:1");
    assert_eq!(container.command.as_ref().unwrap()[2], "echo $HOME $$");
    assert_eq!(json!(container.env), json!({"A": "$b", "ALSO_NOT_SET": null, "LINES": "one\ntwo"}));
    assert_eq!(start_timeout(container, &ImageDescription::default()).as_secs(), 3 * 3600);
    assert_eq!((compose.vm.memory_mib, service.vm.cpus), (Some(512), Some(1)));
    let ports: Vec<_> =
        compose.ports().iter().map(|it| (it.published.unwrap(), it.target, it.is_udp)).collect();
    assert_eq!(ports, [(80, 90, false), (81, 91, false), (5353, 5353, true)]);
    assert!(
        compose.warnings()[0].starts_with("The \"NOT_SET_ANYWHERE\" variable"),
        "{:?}",
        compose.warnings()
    );

    std::fs::write(dir.path().join("compose.override.yaml"), "services: {my_db: {imgae: x}}")
        .unwrap();
    let error = Compose::read(dir.path()).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::InvalidSpec && error.report().contains("imgae"),
        "{}",
        error.report()
    );
}
