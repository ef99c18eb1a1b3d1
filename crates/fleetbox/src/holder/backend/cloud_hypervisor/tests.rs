//! Tests how the real cloud-hypervisor starts, replies, saves, hangs and dies, with a guest that does nothing. The
//! tests need `FLEETBOX_CLOUD_HYPERVISOR`, `/dev/kvm` and root, and are skipped without them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::*;
use crate::base::{env, skip};
use crate::model::machine::{Accel, Backend, NetworkKind};
use crate::model::plan::Boot;
use crate::model::saved::{Identity, Restore};
use crate::model::spec::Arch;

/// The number of a port that no VM has.
fn spare() -> u32 {
    static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(1000);
    NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
}

/// A network and the files of one VM.
struct Lab {
    network: Network,
    program: PathBuf,
    dir: tempfile::TempDir,
}

/// Returns the VMM, or skips the test. Without KVM, the VMM ends before it even reads the values of its options.
pub(super) fn real_vmm() -> Option<PathBuf> {
    let kvm = std::fs::OpenOptions::new().read(true).write(true).open("/dev/kvm");
    let reason = match (env::path(env::CLOUD_HYPERVISOR), kvm) {
        (Some(program), Ok(_)) => return Some(program),
        (Some(_), Err(e)) => format!("/dev/kvm: {e}"),
        (None, _) => "FLEETBOX_CLOUD_HYPERVISOR is not set".to_owned(),
    };
    skip::unless_required(Backend::CloudHypervisor, &reason);
    None
}

fn lab() -> Option<Lab> {
    let program = real_vmm()?;
    match Network::start(NetworkKind::Kernel) {
        Ok((network, _)) => Some(Lab { network, program, dir: tempfile::tempdir().unwrap() }),
        Err(e) => {
            // This skips even if the backend is required, because the backend does not need root.
            skip::skipped(&e.report());
            None
        }
    }
}

impl Lab {
    async fn boot(&self, plan: &BootPlan, number: u32) -> Result<CloudHypervisor> {
        let tap = crate::holder::backend::open_ports(plan, &self.network, &[number]).await?;
        boot(plan, &self.network, number, tap).await
    }

    fn plan(&self) -> BootPlan {
        let file = |name: &str| self.dir.path().join(name);
        let image = file("image.raw");
        std::fs::write(&image, vec![0; 1 << 20]).unwrap();
        if !file("disk.qcow2").exists() {
            crate::engine::prepare::disk::create_overlay(&file("disk.qcow2"), &image, 1 << 20)
                .unwrap();
        }
        std::fs::write(file("seed.img"), vec![0; 1 << 20]).unwrap();
        std::fs::write(file("kernel"), crate::disk::kernel::idle(Arch::host())).unwrap();
        BootPlan {
            program: self.program.clone(),
            arch: Arch::host(),
            cpus: 1,
            memory_mib: 256,
            boot: Boot::Kernel {
                kernel: file("kernel"),
                initrd: None,
                cmdline: "console=ttyS0".into(),
            },
            disk: file("disk.qcow2"),
            image,
            seed: file("seed.img"),
            console: file("console.log"),
            vmm_log: file("vmm.log"),
            scratch: file("scratch"),
            ephemeral: true,
            ..BootPlan::sample(Backend::CloudHypervisor, Accel::Kvm)
        }
    }
}

/// The VMM's pid: that of the process with `disk` in its arguments.
fn pid(disk: &Path) -> rustix::process::Pid {
    let disk = disk.to_str().unwrap();
    let is_it = |pid: &str| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(disk)
    };
    let entries = std::fs::read_dir("/proc").unwrap().map(|e| e.unwrap().file_name());
    let pid = entries.map(|name| name.to_string_lossy().into_owned()).find(|name| is_it(name));
    rustix::process::Pid::from_raw(pid.unwrap().parse().unwrap()).unwrap()
}

#[tokio::test]
async fn it_starts_answers_refuses_and_goes() {
    let Some(lab) = lab() else { return };
    let plan = lab.plan();
    let machine = lab.boot(&plan, 1).await.unwrap();
    machine.pause().await.unwrap();
    let twice = machine.pause().await.unwrap_err();
    assert!(twice.report().contains("could not be paused"), "{}", twice.report());
    machine.resume().await.unwrap();
    machine.set_balloon(64).await.unwrap();
    machine.reset().await.unwrap();
    machine.power_button().await.unwrap();
    let taken = lab.boot(&plan, 2).await.err().unwrap();
    assert_eq!(taken.kind(), ErrorKind::Conflict, "two on one disk: {}", taken.report());
    machine.kill().await.unwrap();
    assert_eq!(machine.ended().borrow().as_deref(), Some("it was cut off"));
    machine.power_button().await.expect("after the end nothing is asked");
    let gone = machine.api.put("vm.pause", None).await.unwrap_err();
    assert_eq!(gone.kind(), io::ErrorKind::ConnectionRefused);
}

impl Lab {
    /// Saves the VM into a new directory that has only the disk's file. `None` if KVM does not return all of a
    /// processor's state.
    async fn save(&self, machine: &CloudHypervisor, name: &str) -> Option<SavePlan> {
        let dir = self.dir.path().join(name);
        std::fs::create_dir(&dir).unwrap();
        let plan = SavePlan {
            disks: Vec::new(),
            spare_tpm: None,
            vm: machine.plan.vm.clone(),
            memory: dir.join("memory"),
            device: dir.join("device"),
            disk: dir.join(format!("layer-{name}.qcow2")),
            spare: dir.join("spare"),
            vmm_log: dir.join("log"),
            token: String::new(),
        };
        std::fs::write(&plan.disk, "").unwrap();
        let tap = self.network.detached_port(spare()).await.unwrap();
        match machine.save(&plan, false, vec![tap], &SaveBarrier::new(1)).await {
            Err(e) if e.report().contains("GetNestedState") => {
                skip::skipped(&e.report());
                None
            }
            saved => {
                saved.unwrap();
                Some(plan)
            }
        }
    }

    /// The plan of a VM that is restored from that save.
    fn fork(&self, like: &BootPlan, saved: &SavePlan, name: &str) -> BootPlan {
        let dir = self.dir.path().join(name);
        std::fs::create_dir(&dir).unwrap();
        let layer = saved.disk.file_name().unwrap();
        let link = |from: &Path| std::fs::hard_link(from, dir.join(from.file_name().unwrap()));
        link(&saved.disk).unwrap();
        like.layers.iter().try_for_each(|layer| link(layer)).unwrap();
        let disk = dir.join("disk.qcow2");
        crate::engine::prepare::disk::create_overlay_on_layer(
            &disk,
            layer.to_str().unwrap(),
            1 << 20,
        )
        .unwrap();
        let below = like.layers.iter().map(|layer| layer.file_name().unwrap());
        let restore = Restore {
            stays_in_past: false,
            mounts: Vec::new(),
            memory: saved.memory.clone(),
            device: saved.device.clone(),
            identity: Identity::sample(),
        };
        BootPlan {
            layers: [layer].into_iter().chain(below).map(|layer| dir.join(layer)).collect(),
            disk,
            console: dir.join("console.log"),
            vmm_log: dir.join("vmm.log"),
            scratch: dir.join("scratch"),
            restore: Some(Box::new(restore)),
            ..like.clone()
        }
    }
}

/// The permissions of each mapping of the file in the VMM.
fn mappings(console: &Path, file: &Path) -> Vec<String> {
    // A restored VMM has no file of the VM in its arguments, but has the console open.
    let opens = |pid: &str| {
        let fds = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        fds.filter_map(|fd| fd.path().read_link().ok()).any(|path| path == console)
    };
    let entries = std::fs::read_dir("/proc").unwrap().map(|e| e.unwrap().file_name());
    let own = std::process::id().to_string();
    let mut pids = entries.map(|name| name.to_string_lossy().into_owned()).filter(|p| *p != own);
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", pids.find(|p| opens(p)).unwrap()));
    let file = file.to_str().unwrap();
    let maps = maps.unwrap();
    let of_file = maps.lines().filter(|line| line.ends_with(file));
    of_file.map(|line| line.split(' ').nth(1).unwrap().to_owned()).collect()
}

#[tokio::test]
async fn what_is_saved_comes_back_side_by_side_on_one_memory_and_can_be_saved_again() {
    let Some(lab) = lab() else { return };
    let plan = lab.plan();
    let machine = lab.boot(&plan, 1).await.unwrap();
    let Some(saved) = lab.save(&machine, "first").await else { return };
    assert_eq!(saved.memory.metadata().unwrap().len(), 256 << 20);
    assert!(std::fs::read(&saved.disk).unwrap() == std::fs::read(&plan.disk).unwrap());
    assert_eq!(std::fs::read_dir(&plan.scratch).unwrap().count(), 0, "something is left");
    machine.pause().await.expect("it runs on");
    machine.kill().await.unwrap();

    let one = lab.fork(&plan, &saved, "one");
    let other = lab.fork(&plan, &saved, "other");

    let (first, second) = tokio::try_join!(lab.boot(&one, 2), lab.boot(&other, 3)).unwrap();
    for plan in [&one, &other] {
        assert_eq!(mappings(&plan.console, &saved.memory), ["rw-p"]);
        assert_eq!(std::fs::read_dir(&plan.scratch).unwrap().count(), 0, "something is left");
    }
    let again = lab.save(&first, "second").await.unwrap();
    assert_eq!(again.memory.metadata().unwrap().len(), 256 << 20);
    let last = lab.fork(&one, &again, "last");
    assert_eq!(last.layers.len(), 2);
    let third = lab.boot(&last, 4).await.unwrap();
    for machine in [first, second, third] {
        machine.pause().await.unwrap();
        machine.resume().await.unwrap();
        machine.reset().await.unwrap();
        machine.kill().await.unwrap();
    }
}

#[tokio::test]
async fn what_cannot_come_back_says_why() {
    let Some(lab) = lab() else { return };
    let plan = lab.plan();
    let machine = lab.boot(&plan, 1).await.unwrap();
    let Some(saved) = lab.save(&machine, "first").await else { return };
    let fork = lab.fork(&plan, &saved, "fork");
    std::fs::remove_file(&saved.memory).unwrap();
    let error = lab.boot(&fork, 2).await.err().unwrap();
    assert!(error.report().contains("restore a VM with"), "{}", error.report());
}

#[tokio::test]
async fn one_that_cannot_be_saved_runs_on() {
    let Some(lab) = lab() else { return };
    let plan = lab.plan();
    let machine = lab.boot(&plan, 1).await.unwrap();
    let to = lab.dir.path().join("absent");
    let save = SavePlan {
        disks: Vec::new(),
        spare_tpm: None,
        vm: plan.vm.clone(),
        memory: to.join("memory"),
        device: to.join("device"),
        disk: to.join("disk"),
        spare: to.join("spare"),
        vmm_log: to.join("log"),
        token: String::new(),
    };
    let tap = lab.network.detached_port(spare()).await.unwrap();
    let barrier = SaveBarrier::new(2);
    let (saved, fellow) =
        tokio::join!(machine.save(&save, false, vec![tap], &barrier), barrier.wait());
    let error = saved.unwrap_err();
    assert!(error.report().contains("save the VM to"), "{}", error.report());
    assert!(!fellow, "another waits for it");
    machine.pause().await.expect("it does not stand still");
    machine.kill().await.unwrap();
}

#[tokio::test]
async fn its_death_is_noticed_at_once() {
    let Some(lab) = lab() else { return };
    let plan = lab.plan();
    let machine = lab.boot(&plan, 1).await.unwrap();
    let mut ended = machine.ended();
    rustix::process::kill_process(pid(&plan.disk), rustix::process::Signal::KILL).unwrap();
    let why = tokio::time::timeout(Duration::from_secs(10), ended.wait_for(Option::is_some));
    let why = why.await.unwrap().unwrap().clone();
    assert_eq!(why.as_deref(), Some("its VMM was killed by signal 9"));
}

#[tokio::test]
async fn one_that_hangs_is_told_and_can_still_be_ended() {
    let Some(lab) = lab() else { return };
    let plan = lab.plan();
    let mut machine = lab.boot(&plan, 1).await.unwrap();
    rustix::process::kill_process(pid(&plan.disk), rustix::process::Signal::STOP).unwrap();
    machine.api = machine.api.with_reply_timeout(Duration::from_millis(300));
    let hangs = machine.execute("vm.pause", None).await.unwrap_err();
    assert!(hangs.report().contains("failed to execute vm.pause"), "{}", hangs.report());
    machine.kill().await.unwrap();
}

#[tokio::test]
async fn a_kernel_that_is_none_is_refused_in_its_own_words() {
    let Some(lab) = lab() else { return };
    let plan = lab.plan();
    std::fs::write(lab.dir.path().join("kernel"), "not a kernel").unwrap();
    let error = lab.boot(&plan, 1).await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::BootFailed);
    assert!(error.report().contains("kernel"), "{}", error.report());
}

#[tokio::test]
async fn events_are_read_however_they_are_cut() {
    let text = r#"{"timestamp":{"secs":0,"nanos":1},"source":"vm","event":"booted","properties":null}

{"timestamp":{"secs":9,"nanos":1},"source":"vm","event":"shutdown","properties":null}
"#;
    for cut in 0..text.len() {
        let (first, second) = text.as_bytes().split_at(cut);
        let (runs, mut is_running) = watch::channel(false);
        let (shutdown, mut shutdowns) = tokio::sync::mpsc::unbounded_channel();
        read_events(first.chain(second), runs, shutdown).await;
        assert!(*is_running.borrow_and_update(), "cut at {cut}");
        assert_eq!(shutdowns.recv().await, Some(VmEvent::GuestShutdown), "cut at {cut}");
    }
}
