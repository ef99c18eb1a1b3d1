//! Tests the OpenSSH client with the configuration that `ssh-config` prints.

use std::io::Read;
use std::process::Stdio;

use crate::home::Home;
use crate::process::{has_tool, run};

fn configured(home: &Home) -> std::path::PathBuf {
    let file = home.path().join("ssh_config");
    std::fs::write(&file, home.ok(["ssh-config"])).unwrap();
    file
}

#[test]
fn a_real_client_gets_in_by_the_printed_configuration() {
    let home = Home::new();
    home.ok(["up", "node", "-n", "2", "--backend", "fake"]);
    let config = home.ok(["ssh-config", "node"]);
    for line in ["Host node-1", "Host node-2", "StrictHostKeyChecking yes", "ProxyUseFdpass yes"] {
        assert!(config.contains(line), "no {line} in {config}");
    }
    assert_eq!(config.matches("Host node").count(), 2, "{config}");
    if !has_tool("ssh") {
        return;
    }
    let file = configured(&home);
    let mut ssh = home.program("ssh");
    ssh.arg("-F").arg(&file).args(["-o", "BatchMode=yes", "node-2", "cat; hostname; exit 5"]);
    let ran = run(&mut ssh, b"input\n");
    assert_eq!((ran.code, ran.stdout.as_str()), (5, "input\nnode-2\n"), "{}", ran.stderr);
}

#[test]
fn another_host_key_is_refused_by_every_client() {
    let home = Home::new();
    home.up("web");
    home.up("other");
    let file = configured(&home);
    let known_hosts = |name: &str| home.cluster(name).join(name).join("known_hosts");
    let foreign = std::fs::read_to_string(known_hosts("other")).unwrap();
    std::fs::write(known_hosts("web"), foreign.replace("other", "web")).unwrap();
    if has_tool("ssh") {
        let mut ssh = home.program("ssh");
        ssh.arg("-F").arg(&file).args(["-o", "BatchMode=yes", "web", "echo got in"]);
        let ran = run(&mut ssh, b"");
        assert_eq!((ran.code, ran.stdout.as_str()), (255, ""), "{ran:?}");
        assert!(ran.stderr.contains("Host key verification failed"), "{ran:?}");
    }

    let record = home.cluster("web").join("web/config.json");
    let kept = std::fs::read_to_string(&record).unwrap();
    let key_of = |text: &str| {
        let record: serde_json::Value = serde_json::from_str(text).unwrap();
        record["host_key"].as_str().unwrap().to_owned()
    };
    let other = std::fs::read_to_string(home.cluster("other").join("other/config.json")).unwrap();
    std::fs::write(&record, kept.replace(&key_of(&kept), &key_of(&other))).unwrap();
    home.run(["ssh", "web", "--", "echo got in"]).refused(255, &["host key"]);
    std::fs::write(&record, kept).unwrap();
    assert_eq!(home.ok(["ssh", "web", "--", "hostname"]), "web\n");
}

/// Graphical programs have neither the state directory's variable nor a socket for the proxy command.
#[test]
fn the_printed_configuration_needs_no_variable_and_no_socket() {
    let home = Home::new();
    home.up("web");
    let file = configured(&home);
    let config = std::fs::read_to_string(&file).unwrap();
    let proxy = config.lines().find_map(|line| line.trim().strip_prefix("ProxyCommand ")).unwrap();
    let mut shell = home.program("sh");
    shell.env_remove("FLEETBOX_HOME").args(["-c", &proxy.replace("%p", "22")]);
    let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut greeting = [0; 8];
    child.stdout.as_mut().unwrap().read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"SSH-2.0-");
    drop(child.stdout.take());
    drop(child.stdin.take());
    child.kill().unwrap();
    child.wait().unwrap();
    if has_tool("ssh") {
        for fdpass in ["yes", "no"] {
            let option = format!("ProxyUseFdpass={fdpass}");
            let mut ssh = home.program("ssh");
            ssh.env_remove("FLEETBOX_HOME").args(["-o", &option, "-F"]).arg(&file);
            let ran =
                run(ssh.args(["-o", "BatchMode=yes", "web", "cat; hostname; exit 5"]), b"in\n");
            assert_eq!((ran.code, ran.stdout.as_str()), (5, "in\nweb\n"), "{}", ran.stderr);
        }
    }
    home.run(["proxy", "none", "22"]).refused(1, &["no VM named"]);
}
