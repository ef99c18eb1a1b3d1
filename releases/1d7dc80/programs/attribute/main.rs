async fn prepare(_: fleetbox::Vm) {}

#[fleetbox::test(image = "debian-13")]
async fn test_0(_machines: fleetbox::Vm) {}

#[fleetbox::test(cpus = 1)]
async fn test_1(_machines: fleetbox::Vm) {}

#[fleetbox::test(memory_mib = 512)]
async fn test_2(_machines: fleetbox::Vm) {}

#[fleetbox::test(disk_gib = 30)]
async fn test_3(_machines: fleetbox::Vm) {}

#[fleetbox::test(cold)]
async fn test_4(_machines: fleetbox::Vm) {}

#[fleetbox::test(durable)]
async fn test_5(_machines: fleetbox::Vm) {}

#[fleetbox::test(vms = 5)]
async fn test_6(_machines: fleetbox::Cluster) {}

#[fleetbox::test(fixture = "site:/srv/site")]
async fn test_7(_machines: fleetbox::Vm) {}

#[fleetbox::test(fixture("site", "/srv/site"))]
async fn test_8(_machines: fleetbox::Vm) {}

#[fleetbox::test(timeout = "5m")]
async fn test_9(_machines: fleetbox::Vm) {}

#[fleetbox::test(timeout = 90)]
async fn test_10(_machines: fleetbox::Vm) {}

#[fleetbox::test(allow_health = "segfault")]
async fn test_11(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(nested))]
async fn test_12(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(netem))]
async fn test_13(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(kvm))]
async fn test_14(_machines: fleetbox::Vm) {}
