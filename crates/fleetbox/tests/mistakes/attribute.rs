//! Tests that must not compile. The file next to this one contains the expected errors.

#[fleetbox::test]
async fn takes_nothing() {}

#[fleetbox::test(images = IMAGES)]
async fn has_no_list(vm: fleetbox::Vm) {}

#[fleetbox::test(setup = elsewhere::prepare_it)]
async fn has_a_foreign_setup(vm: fleetbox::Vm) {}

#[fleetbox::test]
async fn has_odd_memory(#[vm(memory = "much")] vm: fleetbox::Vm) {}

fn main() {
    // This file is not compiled as a test, so it has what the attribute expands to.
    fleetbox::testing::Test::new("t").run_blocking::<String, ()>(|_| ());
    fleetbox::testing::Test::new("t").run_blocking::<fleetbox::Vm, u8>(|_| 0);
}
