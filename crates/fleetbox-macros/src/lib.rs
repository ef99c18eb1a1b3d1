//! The `#[fleetbox::test]` attribute. Use it through the `fleetbox` crate, which re-exports it and provides its runtime
//! support in `fleetbox::testing`.
//!
//! The attribute turns a function into a plain test that configures and runs a `fleetbox::testing::Test`. `expand`
//! drives that: `option` and `matrix` parse the attribute's options, `argument` finds the VMs among the function's
//! arguments, `mistake` rejects common errors, and `setup` hashes the source of the setup function.

mod argument;
mod expand;
mod matrix;
mod mistake;
mod option;
mod setup;
use fleetbox_value as value;
use proc_macro::TokenStream;

/// Turns a function into a test that runs against real VMs.
///
/// The VMs start before the test body runs and are destroyed afterwards, even if the body panics, returns an error or
/// times out, or if the process is killed.
///
/// ```ignore
/// #[fleetbox::test(memory_mib = 1024, timeout = "2m")]
/// async fn runs_linux(vm: fleetbox::Vm) -> fleetbox::Result<()> {
///     assert_eq!(vm.ssh("uname").await?, "Linux");
///     Ok(())
/// }
///
/// #[fleetbox::test(vms = 3)]
/// async fn nodes_know_each_other(nodes: fleetbox::Cluster) -> fleetbox::Result<()> {
///     for node in &nodes {
///         node.ssh("getent hosts node-1").await?;
///     }
///     Ok(())
/// }
/// ```
///
/// By default, the VMs are restored from a golden snapshot, so tests with the same VM configuration share a single
/// boot. After the body returns, a health check scans each VM's console and journal, and fails the test if it finds a
/// problem. A failed test prints the path of its failure page, which shows the consoles, the journals and every command
/// that ran.
///
/// # Signature
///
/// The function can be an `async fn`, or a synchronous function that uses `fleetbox::blocking`. It returns `()` or any
/// `Result<(), E>` with `E: Debug`. It takes one of the following, by value or by reference:
///
/// - a single VM: `vm: Vm`;
/// - up to 16 VMs, such as `db: Vm, web: Vm`, which share a network and can reach each other by those names;
/// - a cluster: `nodes: Cluster`.
///
/// To pass other arguments, use rstest or test-case, and put their attributes below `#[fleetbox::test]`.
///
/// # Test options
///
/// | Option | Description |
/// |---|---|
/// | `timeout = "5m"` | Timeout for the test body (default unit: seconds). Default: `FLEETBOX_TEST_TIMEOUT`, or no timeout. |
/// | `vms = 5`, `vms = ["a", "b"]` | The number or names of the VMs in a `Cluster`. Default: `node-1` to `node-3`. |
/// | `with = small` | Applies a function or closure from `VmBuilder` to `VmBuilder`. Use it to share options between tests. |
/// | `setup = prepare` | Runs a function once and gives each test a fork of the result; see `testing::Setup`. The function must be in this package and take the same VMs, by value or by reference. It may be `async`. It runs again when a file that it copies changes, or the environment, or anything in the project except a test function. |
/// | `setup_inputs = ["migrations"]` | Any other files that the setup depends on. |
/// | `setup_inputs_complete` | The setup depends only on its source, the items, modules and included files that this refers to, and what it copies or declares. |
/// | `setup_exclude = ["*.log"]` | Paths whose changes do not matter to the setup. |
/// | `setup_env = ["VERSION"]`, `setup_value = version()` | Environment variables, or any `Debug` value, that the setup depends on. |
/// | `setup_timeout = "1h"` | Timeout for the setup. Default: 30 minutes. |
/// | `from = "snapshot"` | Runs the test on forks of the VMs in this snapshot. |
/// | `compose = "compose.yaml"` | Runs the test on one VM for each service of a Compose file; see `Compose`. |
/// | `services = ["db"]` | With `compose`, starts only these services and their dependencies. |
/// | `images = […]`, `kernels = […]`, `backends = […]` | Generates one test per combination, such as `name::debian_13`. Write an entry as `old = value` to choose its name. |
/// | `requires(nested, netem, kvm, host_command)` | Skips the test if the host lacks the feature, or fails it if `FLEETBOX_REQUIRE` lists the feature. |
/// | `requires(disk_loss, disk_faults, hot_plug, snapshot, debug, console, …)` | Selects a backend with this `Capability`, and skips the test if none is available. |
/// | `allow_health = "regex"` | Ignores health problems that match the pattern. Can be repeated. |
/// | `flavor = "multi_thread"` | Selects the tokio runtime flavor. |
/// | `crate = path` | The path to the fleetbox crate, if you renamed the dependency. |
///
/// # VM options
///
/// These options apply to every VM in the test. To configure just one VM, put them on its argument:
/// `#[vm(image = "debian-13", tpm)] db: Vm`.
///
/// | Option | Description |
/// |---|---|
/// | `image = "…"`, `cpus = …`, `memory_mib = …`, `disk_gib = …` | Same as the `VmBuilder` methods. The value can be any expression. |
/// | `memory = "512M"` | Memory size. Default: 1 GiB. |
/// | `container = "redis:8"` | Runs a container in the VM. The value is an image, or any expression that is a `Container`. |
/// | `backend = "qemu"` | The backend to use. Default: the best working backend that supports what the test needs. |
/// | `cold` | Boots the VM instead of restoring it from a golden snapshot. |
/// | `durable` | Makes a power cut lose exactly the writes that the guest did not flush. |
/// | `fixture = "host:/guest"` | Mounts a host directory read-only. Can be repeated. |
/// | `host_port = 5432`, `host_port(80, 5432)` | Lets the guest reach these host loopback ports at `host.fleetbox.internal`. |
/// | `egress = "deny"`, `egress("deb.debian.org")` | Blocks outbound traffic, or restricts it to the listed destinations. Default: allowed. |
/// | `ca_certificate = "corp.pem"` | Adds CA certificates for the guest to trust. |
/// | `proxy = "http://proxy:3128"` | The proxy that programs in the guest use. |
/// | `nic = "back"`, `nic = "back:mtu=9000"` | Adds a NIC on an extra network in the test's cluster. Can be repeated. |
/// | `nic_slots = 1` | Reserves slots for `Vm::attach_nic`. |
/// | `mtu = 9000` | The MTU of the first NIC, in bytes. |
/// | `allow_foreign_senders` | Lets the guest send frames from addresses other than its own. |
/// | `via = "agent"`, `no_agent` | Sends all commands and copies through the guest agent instead of SSH, or leaves the agent out. |
/// | `kernel = "bzImage"`, `initrd`, `modules`, `kernel_args`, `lean`, `gdb`, `keep_failed` | Boots and debugs a custom kernel. Same as the `VmBuilder` methods. |
/// | `disk = "data:10G,bus=scsi"`, `disk_slots = 1`, `mount("out", "/out")`, `mount_read_only(…)` | Adds extra disks and live mounts. |
/// | `firmware = "secure-boot"`, `tpm`, `smbios_string`, `rtc_base`, `cpu_model`, `cpu_topology(2, 2, 1)`, `numa_nodes`, `hugepages`, `qemu_args`, `cloud_hypervisor_args` | Configures the virtual hardware. |
/// | `user_data = include_str!("…")`, `vendor_data`, `packages = ["nginx"]`, `file("/etc/motd", "hi")`, `run_once`, `timezone`, `locale`, `console_login` | Configures the guest on its first boot. |
#[proc_macro_attribute]
pub fn test(options: TokenStream, item: TokenStream) -> TokenStream {
    expand::expand(options.into(), item.into()).unwrap_or_else(|e| e.to_compile_error()).into()
}
