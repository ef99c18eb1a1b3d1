//! Tests of host lists in which some host is down, silent, or lacks something.

use std::sync::atomic::{AtomicUsize, Ordering};

use fleetbox::testing::{Requirement, Test};

use super::*;
use crate::process::{alive, signal, until};

fn fake_host(home: &Home) -> String {
    address(home, "FLEETBOX_BACKEND=fake")
}

#[test]
fn a_dead_or_silent_host_is_named_and_the_others_are_served() {
    let caller = Home::new();
    let far = Home::new();
    for broken in ["exec:false", "exec:sleep 600"] {
        let list = format!("{broken}, {}", fake_host(&far));
        for words in ["up web", "ls", "snapshot ls", "prune", "inspect web", "rm --yes web"] {
            let ran = run(&caller, &list, words);
            assert!(
                ran.stderr.contains(broken) && !ran.stderr.contains("handshake timed out"),
                "{words}: {ran:?}"
            );
            assert!(ran.ok().contains("web") || words != "ls");
        }
        assert_eq!(far.ok(["ls", "-q"]), "");
    }
    // The VM could be on the dead host.
    run(&caller, &format!("exec:false,{}", fake_host(&far)), "rm -f web")
        .refused(3, &["exec:false"]);
    run(&caller, "exec:false,exec:exit 1", "ls").refused(3, &["exec:false", "exec:exit 1"]);
}

#[test]
fn a_name_on_two_hosts_is_listed_with_each_host_and_refused() {
    let caller = Home::new();
    let far = [Home::new(), Home::new()];
    let hosts = far.each_ref().map(fake_host);
    for host in &hosts {
        for words in ["up web", "snapshot save web saved", "down web"] {
            run(&caller, host, words).ok();
        }
    }
    let list = hosts.join(",");
    for words in ["rm -f web", "up web", "down web", "snapshot rm saved", "up fork --from saved"] {
        run(&caller, &list, words).refused(1, &["several hosts", &hosts[0], &hosts[1]]);
    }
    for words in ["ls", "ls -o json", "snapshot ls"] {
        let listed = run(&caller, &list, words).ok();
        assert!(hosts.iter().all(|host| listed.contains(host)), "{listed}");
    }
}

#[test]
fn a_derived_image_reaches_all_hosts_and_an_outdated_copy_is_not_used() {
    let caller = Home::new();
    let far = [Home::new(), Home::new()];
    let dir = tempfile::tempdir().unwrap();
    let outage = dir.path().join("outage");
    let first = fake_host(&far[0]);
    let second =
        fake_host(&far[1]).replace("exec:", &format!("exec:[ ! -e {} ] && ", outage.display()));
    let list = format!("{first},{second}");
    let build = |hosts: &str, step: &str| {
        std::fs::write(dir.path().join("recipe"), format!("from debian-12\nrun {step}\n")).unwrap();
        run(
            &caller,
            hosts,
            &format!("image build -f {}/recipe --as app-1.2", dir.path().display()),
        )
        .ok();
    };
    let lands_on_second = |number: u32| {
        run(&caller, &list, &format!("up vm{number} --image app-1.2 --memory 256")).ok();
        let is_there = !far[1].rows().is_empty();
        run(&caller, &list, &format!("rm -f vm{number}")).ok();
        is_there
    };

    build(&first, "true");
    assert!(!(0..6).any(lands_on_second));
    build(&list, "true");
    let prefers_second =
        (0..40).find(|number| lands_on_second(*number)).expect("the VMs do not spread");

    std::fs::write(&outage, "").unwrap();
    build(&list, "echo new");
    std::fs::remove_file(&outage).unwrap();
    assert!(!lands_on_second(prefers_second));
    build(&list, "echo new");
    assert!(lands_on_second(prefers_second));
}

#[test]
fn a_test_runs_on_the_host_that_meets_its_requirement_and_fails_if_that_host_is_down() {
    let far = [Home::new(), Home::new()];
    let lacking = answering(&far[0], "unmet", r#""no KVM""#);
    let runs = AtomicUsize::new(0);
    let run_test = |list: String| {
        let hosts = tokio::runtime::Runtime::new().unwrap().block_on(Host::connect(&list)).unwrap();
        let test = Test::new("placed")
            .requires(Requirement::Kvm)
            .vm(move |vm| vm.host(&hosts).backend(Backend::Fake).warm(false));
        test.run(async |_: Vm| {
            runs.fetch_add(1, Ordering::SeqCst);
        });
    };
    for _ in 0..10 {
        run_test(format!("{lacking},{}", answering(&far[1], "unmet", "null")));
    }
    assert_eq!(runs.load(Ordering::SeqCst), 10);

    let failure =
        std::panic::catch_unwind(|| run_test(format!("{lacking},exec:false"))).unwrap_err();
    assert!(failure.downcast_ref::<String>().unwrap().contains("exec:false"));
    // The engines would live as long as this process.
    for pid in far.iter().flat_map(Home::processes) {
        drop(Command::new("kill").arg(pid.to_string()).status());
    }
}

#[test]
fn a_host_that_dies_between_placement_and_start_is_named_and_keeps_its_vms() {
    let caller = Home::new();
    let far = Home::new();
    far.up("stored");
    far.ok(["down", "stored"]);
    let list = format!("exec:false,{}", mocked(&far, "die start"));
    for name in ["new", "stored"] {
        run(&caller, &list, &format!("up {name}"))
            .refused(3, &["cannot use the host", "die start"]);
    }
    assert_eq!(far.ok(["ls", "-q"]), "stored\n");
}

#[test]
fn nobody_takes_the_memory_between_placement_and_start() {
    for (operation, size) in [("start", "--memory 512"), ("start_cluster", "-n 2 --memory 256")] {
        let caller = Home::new();
        let far = Home::new();
        let up = |host: &str, words: &str| {
            let mut command = on(&caller, host, &format!("up {words}"));
            command.env("FLEETBOX_MEMORY_MIB", "512").spawn().unwrap()
        };
        let held = caller.path().join("held");
        let slow_host = mocked(&far, &format!("hold {operation} {}", held.display()));
        let mut placed = up(&format!("exec:false,{slow_host}"), &format!("placed {size}"));
        until("the start is on its way", GONE, || held.exists());

        let mut rival = up(&fake_host(&far), "rival --memory 512");
        let mut notes = BufReader::new(rival.stderr.take().unwrap()).lines();
        assert!(notes.any(|note| note.unwrap().contains("queued for memory")), "{operation}");
        std::fs::remove_file(held).unwrap();
        until("the placed start is over", GONE, || placed.try_wait().unwrap().is_some());
        Ran::from(placed.wait_with_output().unwrap()).ok();

        assert!(!far.ok(["ls", "-q"]).contains("rival"));
        far.ok(["rm", "-f", "placed"]);
        assert!(rival.wait().unwrap().success());
    }
}

#[test]
fn ctrl_c_ends_the_wait_for_a_silent_host_and_its_transport() {
    let caller = Home::new();
    for (number, words) in ["ls", "exec web true", "up web", "run -- true"].into_iter().enumerate()
    {
        let file = caller.path().join(number.to_string());
        let child =
            on(&caller, &format!("exec:echo $$ >{}; exec sleep 600", file.display()), words)
                .spawn()
                .unwrap();
        let transport = || std::fs::read_to_string(&file).ok()?.trim().parse().ok();
        until("the transport runs", GONE, || transport().is_some());
        signal(child.id(), rustix::process::Signal::INT);
        until("the transport has ended", GONE, || !alive(transport().unwrap()));
        Ran::from(child.wait_with_output().unwrap()).fails(130, &[]);
    }
}
