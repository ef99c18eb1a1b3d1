//! Tests files and options as users really write them: each is applied, reported as ignored, or refused. The files are
//! in the library's `tests/cases`.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::home::Home;
use crate::process::{FLEETBOX, Ran};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fleetbox/tests/cases");

/// A state directory, and a working directory with the cases.
struct Desk(Home, tempfile::TempDir);

impl Desk {
    fn new() -> Self {
        let desk = Self(Home::new(), tempfile::tempdir().unwrap());
        desk.run(&format!("cp '{CASES}'/* .")).ok();
        desk
    }

    fn shell(&self, line: &str) -> Command {
        let mut shell = self.0.program("sh");
        shell.args(["-ec", &format!("fleetbox() {{ '{FLEETBOX}' \"$@\"; }}; {line}")]);
        shell.current_dir(&self.1).env("FLEETBOX_ASLR", "off");
        shell
    }

    fn run(&self, line: &str) -> Ran {
        self.shell(line).output().unwrap().into()
    }

    /// Runs a line that must succeed and say these words.
    #[track_caller]
    fn says(&self, line: &str, words: &[&str]) -> String {
        let ran = self.run(line);
        assert!(
            ran.code == 0 && words.iter().all(|word| ran.stderr.contains(word)),
            "{}",
            ran.stderr
        );
        ran.stderr
    }
}

#[cfg(feature = "unstable-fake")]
#[test]
fn a_file_that_cannot_be_used_is_named_with_its_cause() {
    let desk = Desk::new();
    desk.run(r"head -c 9M /dev/zero | gzip >bomb.gz; printf 'from a\n\ncopy no /x' >recipe; : >empty; printf KDMV >d.vmdk").ok();
    for (line, words) in [
        ("up web --user-data trailing-tab.yaml", ["trailing-tab.yaml", "line 3"]),
        ("up web --user-data aliases.yaml", ["aliases.yaml", "the limit is"]),
        ("up web --user-data bomb.gz", ["bomb.gz", "too large"]),
        ("up web --vendor-data /dev/urandom", ["/dev/urandom", "too large"]),
        ("up web --add-disk d:file=d.vmdk", ["d.vmdk", "VMDK"]),
        ("up web --fixture .:/src:rw", ["\"rw\"", "mount"]),
        ("up web --mount .:/src:r0", ["\"r0\"", "\":ro\""]),
        ("image build -f /dev/zero", ["/dev/zero", "too large"]),
        ("image build -f recipe", ["line 3 of the image file recipe", "cannot find"]),
        ("image build -f bom.recipe --egress a:0", ["a:0", "port"]),
        ("fault replay web empty", ["empty", "no step"]),
    ] {
        desk.run(&format!(
            "ulimit -d 262144; export FLEETBOX_BACKEND=fake TOKIO_WORKER_THREADS=2; fleetbox {line}"
        ))
        .refused(2, &words);
    }
    desk.0.assert_untouched();
}

#[cfg(feature = "unstable-fake")]
#[test]
fn recipes_and_plans_do_what_they_say() {
    let desk = Desk::new();
    // A fake guest's commands run on the host.
    let build = "sed 's|-p /opt|-p opt|' env.recipe | iconv -t UTF-16 >recipe; FLEETBOX_BACKEND=fake fleetbox image build -f recipe";
    desk.says(build, &["| BIN=/opt/app/bin A=1 B=2"]);
    desk.says(
        "fleetbox up web --backend fake; fleetbox fault replay web cr.plan",
        &["healed: pause web"],
    );
}

#[cfg(feature = "unstable-fake")]
#[test]
fn an_existing_machine_names_what_it_keeps_and_ignores_no_stricter_egress() {
    let desk = Desk::new();
    let up = "fleetbox up web --backend fake --user-data bom.yaml";
    desk.says(&format!("{up} --cpus 1 --memory 1G"), &[]);
    for then in ["true", "fleetbox down web"] {
        desk.run(&format!("{then}; {up} --egress deny"))
            .fails(1, &["egress allow", "net egress web deny"]);
        let said = desk
            .says(&format!("{up} --cpus 2 --mtu 9000"), &["cpus 1, not 2", "mtu none, not 9000"]);
        assert_eq!(said.matches("keeps its").count(), 2, "{said}");
    }
    desk.says(
        "fleetbox up a --backend fake --host-port 80 --egress deny",
        &["blocks host port 80"],
    );
    let open = desk.says(
        "fleetbox up b --backend fake --host-port 80 --egress host.fleetbox.internal:80",
        &[],
    );
    assert!(!open.contains("blocks host port"), "{open}");
}

#[cfg(feature = "unstable-fake")]
#[test]
fn a_colon_in_a_guest_path_is_pointed_out() {
    let up = "fleetbox up web --backend fake --fixture .:/src:frozen --file bom.yaml:/etc/eth0:1";
    Desk::new().says(up, &["\":frozen\" is treated as part", "\":1\" is treated as part"]);
}

fn an_edit_is_read_whole(desk: &Desk, file: &Path) {
    let mut reader = desk.shell(
        r#"fleetbox exec web -- python3 -uc 'import os, sys
for _ in sys.stdin: text = open("/src/own").read(); os.stat("/src/own"); print(text)'"#,
    );
    let mut reader = reader.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(reader.stdout.take().unwrap()).lines();
    for text in ["v=1", "v=123456", "v=2", "v=3", "v=23456789"] {
        std::fs::write(file, text).unwrap();
        writeln!(reader.stdin.as_mut().unwrap()).unwrap();
        assert_eq!(lines.next().unwrap().unwrap(), text);
    }
    assert!(reader.wait().unwrap().success());
}

mod slow {
    use super::*;

    /// One VM has all cases that need a guest. A step reboots it, and `power_state` once more.
    #[test]
    #[ignore = "needs virtiofsd 1.13"]
    fn all_that_a_guest_is_given_arrives() {
        let Some(image) = crate::real::image() else { return };
        let desk = Desk::new();
        let up = format!(
            "fleetbox up web --cpus 1 --memory 512 --egress deny --image '{}'",
            image.display()
        );
        desk.run(&format!("{up} --initrd bom.yaml")).fails(4, &["did not come up"]);

        desk.run(
            r"mkdir d; gzip multipart.txt; echo data >raw; truncate -s 64M raw; qemu-img convert -O qcow2 raw d.qcow2
            printf '#cloud-config\nruncmd: [sleep 3600]' >stay.yaml; printf '#Cloud-Boothook\r\n#!/bin/sh\r\necho boot >>/boots\r\n' >hook",
        )
        .ok();
        let files = "runcmd-fails-early.yaml power-state.yaml default-user.yaml hostname.yaml bootcmd-order.yaml jinja.yaml \
                     multipart.txt.gz blank-line.yaml bom.yaml comments.yaml tolerated.yaml hook reboot.yaml stay.yaml";
        let options = "--mount d:/mnt/ro:ro,z --mount d:/src:rw --add-disk q:file=d.qcow2 --run-once 'cp /var/tmp/order /first'";
        let warnings = [
            "recreating the VM",
            "fqdn, hostname",
            "no-such-program: not found",
            "exit code 127",
            "empty cloud config",
            "permissions: 416",
            "FLEETBOX_MOUNT_CACHE=1",
        ];
        desk.says(&format!("{up} {options} $(printf -- '--user-data %s ' {files})"), &warnings);
        let seen = desk.run(
            r"fleetbox ssh web 'set -e; wc -l </boots; cat /first /var/tmp/done; hostname
            grep -c tester@example.org .ssh/authorized_keys; echo trial-word | su -c true fleetbox
            sudo grep -cE ^uid=0\|^web$ /var/log/cloud-init-output.log
            disk=/dev/disk/by-id/virtio-q; lsblk -dnro SIZE $disk; sudo head -n 1 $disk
            touch /src/own; sudo touch /mnt/ro/other || ls /mnt/ro'",
        );
        assert_eq!(seen.ok(), "3\nearly\nset-up\nweb\n1\n4\n64M\ndata\nown\n");
        let tolerated = desk.run("fleetbox ssh web 'stat -c %a /etc/tolerated; sudo -u carol sudo -n cat /etc/tolerated; id -gn carol'");
        assert_eq!(tolerated.ok(), "640\napplied\nusers\n");
        an_edit_is_read_whole(&desk, &desk.1.path().join("d/own"));
    }
}
