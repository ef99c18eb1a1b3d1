//! Tests that bad input is refused with an error kind and a hint, before any work.

use std::time::Instant;

use fleetbox::{Arch, Blame, Egress, ErrorKind, Vm};

use crate::unique;

async fn refused(builder: fleetbox::VmBuilder) -> fleetbox::Error {
    let began = Instant::now();
    let error = builder.start().await.expect_err("bad input must be refused");
    assert!(error.hint_text().is_some(), "{error:?} lacks a hint");
    assert!(began.elapsed().as_secs() < 5, "the refusal came too late to be the first step");
    error
}

#[tokio::test]
async fn names_a_host_cannot_have_are_refused() {
    for name in ["", "a/b", "..", "UPPER", "a b", "nul\0", "esc\u{1b}[2J", "-a", &"x".repeat(64)] {
        let error = refused(Vm::builder(name)).await;
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{name:?}");
        assert_eq!(error.kind().blame(), Blame::Request);
        assert!(!error.report().chars().any(|c| c.is_control() && c != '\n'));
    }
}

#[tokio::test]
async fn sizes_out_of_range_are_refused() {
    let name = unique("sizes");
    for builder in [
        Vm::builder(&name).cpus(0),
        Vm::builder(&name).cpus(1_000_000),
        Vm::builder(&name).memory_mib(0),
        Vm::builder(&name).memory_mib(u32::MAX),
        Vm::builder(&name).disk_gib(0),
        Vm::builder(&name).disk_gib(u32::MAX),
        Vm::builder(&name).host_port(0),
        Vm::builder(&name).egress(Egress::only(["http://example.org"])),
        Vm::builder(&name).egress(Egress::only(["168.63.129.16"])),
    ] {
        assert_eq!(refused(builder).await.kind(), ErrorKind::InvalidSpec);
    }
    assert!(Vm::find(&name).is_err(), "a refused start created a VM");
}

#[tokio::test]
async fn an_unknown_image_names_the_nearest() {
    let name = unique("image");
    let error = refused(Vm::builder(&name).image("debain-12")).await;
    assert_eq!(error.kind(), ErrorKind::UnknownImage);
    assert!(error.report().contains("debian-12"), "{}", error.report());
    assert!(Vm::find(&name).is_err(), "a refused start created a VM");
}

#[tokio::test]
async fn missing_unreadable_and_damaged_images_are_told_apart() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let missing = refused(Vm::builder(unique("image")).image(path("none.raw"))).await;
    assert_eq!(missing.kind(), ErrorKind::InvalidPath);

    std::fs::write(path("truncated.qcow2"), b"QFI\xfb\x00\x00\x00\x03").unwrap();
    let truncated = refused(Vm::builder(unique("image")).image(path("truncated.qcow2"))).await;
    assert_eq!(truncated.kind(), ErrorKind::ImageUnreadable);

    std::fs::write(path("zeros.raw"), vec![0; 1 << 20]).unwrap();
    let empty = refused(Vm::builder(unique("image")).image(path("zeros.raw"))).await;
    assert_eq!(empty.kind(), ErrorKind::ImageUnreadable);

    let mut bootless = vec![0; 1 << 20];
    bootless[510..512].copy_from_slice(b"\x55\xaa");
    std::fs::write(path("bootless.raw"), bootless).unwrap();
    let empty = refused(Vm::builder(unique("image")).image(path("bootless.raw"))).await;
    assert_eq!(empty.kind(), ErrorKind::ImageWithoutKernel);
}

#[test]
fn an_unknown_architecture_is_refused() {
    assert_eq!("riscv".parse::<Arch>().unwrap_err().kind(), ErrorKind::InvalidSpec);
}

#[test]
fn a_vm_that_is_not_there_is_not_found() {
    let error = Vm::find(&unique("nobody")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(error.hint_text().is_some());
}

#[cfg(feature = "unstable-fake")]
#[fleetbox::test(backend = "fake")]
#[ignore = "the test below runs it"]
async fn tells_its_policies(plain: Vm, #[vm(egress("192.0.2.1"))] own: Vm) -> fleetbox::Result<()> {
    eprintln!("policies: {}, {}", plain.info().await?.egress, own.info().await?.egress);
    Ok(())
}

#[cfg(feature = "unstable-fake")]
#[test]
fn the_environment_sets_the_policy_of_machines_without_one() {
    for (value, expected) in [
        ("", "policies: allow, only 192.0.2.1"),
        ("deny", "policies: deny, only 192.0.2.1"),
        ("off", "FLEETBOX_EGRESS cannot be \"off\""),
    ] {
        let mut test = crate::child::test("input::tells_its_policies");
        let output = test.env("FLEETBOX_EGRESS", value).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
}
