//! Tests `#[fleetbox::test]` with matrices, with other crates' attributes and with mistakes, on the fake backend.

use std::time::Duration;

use fleetbox::{self as machines, Backend, Cluster, Result, Vm};
use rstest::rstest;
use test_case::test_case;

const NEWEST: &str = "debian-13";

#[fleetbox::test(images = ["debian-12", debian_13 = NEWEST], backends = [Backend::Fake], timeout = Duration::from_mins(5))]
async fn a_matrix(vm: &Vm) -> Result<()> {
    let info = vm.info().await?;
    assert!(vm.name().starts_with(&format!("{}-fake-", info.image)), "{info:?}");
    assert_eq!(info.memory_mib, 1024);
    Ok(())
}

#[fleetbox::test(backend = "fake")]
#[rstest]
#[case("true")]
#[should_panic(expected = "db: ")]
#[case("false")]
async fn with_rstest(
    #[vm(cpus = cpus, memory = "512M")] db: Vm,
    #[case] line: &str,
    #[values(1, 3)] cpus: u32,
) {
    let info = db.info().await.unwrap();
    assert_eq!((info.cpus, info.memory_mib), (cpus, 512));
    db.ssh(line).await.unwrap();
}

#[fleetbox::test(backend = "fake")]
#[test_case(0, "web")]
#[test_case(1, "db-main")]
async fn with_test_case(place: usize, web: &Vm, name: &str, db_main: &Vm) -> Result<()> {
    assert_eq!([web, db_main][place].ssh("hostname").await?, name);
    Ok(())
}

#[machines::test(crate = machines, backend = "fake", flavor = "multi_thread")]
#[test_log::test]
#[serial_test::serial]
#[should_panic(expected = "on another thread")]
async fn with_several_others(vm: Vm) {
    vm.ssh("true").await.unwrap();
    assert!(serial_test::is_locked_serially(None) && log::log_enabled!(log::Level::Error));
    tokio::task::block_in_place(|| panic!("the other tasks go on on another thread"));
}

#[fleetbox::test(backend = "fake", vms = ["a", "b"])]
async fn members_have_the_names_of_the_test(nodes: &Cluster) -> Result<()> {
    assert_eq!((nodes["b"].name(), nodes[0].label()), (nodes[1].name(), "a"));
    nodes.cut(&nodes[0], "b").await?.heal().await?;
    nodes["b"].power_cut().await?;
    assert_eq!(nodes["b"].pause().await.unwrap_err().vm_name(), Some("b"));
    nodes.add("b").await?;
    assert_eq!((nodes.len(), &*nodes["b"].ssh("hostname").await?), (2, "b"));
    assert!(nodes.add("c").await?.name().starts_with(nodes.name()) && nodes[2].label() == "c");
    Ok(())
}

#[fleetbox::test(backend = "fake")]
#[expect(clippy::too_many_arguments, reason = "that is what it tests")]
#[rustfmt::skip]
fn sixteen(
    _: Vm, _type: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, _: Vm, last: Vm,
) {
    assert!(last.name().ends_with("-16"));
}

#[test]
#[ignore = "compiles the library once more"]
fn mistakes_are_named_by_the_compiler() {
    trybuild::TestCases::new().compile_fail("tests/mistakes/*.rs");
}
