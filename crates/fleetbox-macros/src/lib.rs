//! Owns the entry point of the attribute `#[fleetbox::test]`. `expand` has what it expands to; everything that happens
//! at run time is in `fleetbox::testing`.

mod argument;
mod expand;
mod matrix;
mod mistake;
mod option;
mod setup;
// This is a link to the library's file. cargo packages the file itself.

use fleetbox_value as value;
use proc_macro::TokenStream;

/// Turns a function that takes machines into a test. The function is an `async fn`, or a plain one that uses
/// `fleetbox::blocking`. The machines start before its body and are destroyed after it, even if the body panics,
/// returns an error or takes too long, or if the process is killed.
///
/// The function takes `vm: Vm`; or up to 16 VMs, such as `db: Vm, web: Vm`, which share a network and reach each
/// other by these names; or `nodes: Cluster`; each also by reference. It returns `()` or any `Result<(), E>` with `E: Debug`.
///
/// The machines are restored from a golden machine, which boots once for all tests with equal machines; `cold` boots
/// them instead. After the body, the test searches the machines' consoles and journals for problems, and fails if there
/// are any. A failed test prints the path of a report with consoles, journals and all commands.
///
/// | option | meaning |
/// |---|---|
/// | `image = "…"`, `cpus = …`, `memory_mib = …`, `disk_gib = …` | like the methods of `VmBuilder`, with any expression |
/// | `memory = "512M"` | the memory; default 1 GiB |
/// | `with = small` | a function or closure from `VmBuilder` to `VmBuilder`, for options that several tests share |
/// | `setup = prepare` | a function of this package, `async` or not, that takes the same machines by value or by reference. It runs once, and each test gets a fork; see `testing::Setup`. It runs again after a change of its source, or of the items of its file that it names |
/// | `setup_inputs = ["migrations"]`, `setup_timeout = "1h"` | all other files that it depends on; its time limit, by default 30 minutes |
/// | `from = "snapshot"` | the test gets forks of the machines in that snapshot |
/// | `images = […]`, `kernels = […]`, `backends = […]` | a test for each combination, such as `name::debian_13`; `old = value` in a list names a value |
/// | `flavor = "multi_thread"`, `crate = path` | tokio's runtime; where a renamed fleetbox is |
/// | `backend = "qemu"` | the machines' backend; default: the best that works and has what the test needs |
/// | `cold` | boot the machines instead of restoring them |
/// | `durable` | a power cut loses exactly the writes that the guest did not flush |
/// | `vms = 5`, `vms = ["a", "b"]` | the machines in a `Cluster`; default `node-1` to `node-3` |
/// | `fixture = "host:/guest"` | a host directory, mounted read-only; may be repeated |
/// | `host_port = 5432`, `host_port(80, 5432)` | ports of the host's loopback, reached at `host.fleetbox.internal` |
/// | `egress = "deny"`, `egress("deb.debian.org")` | what guests reach outside their network; default everything |
/// | `ca_certificate = "corp.pem"`, `proxy = "http://proxy:3128"` | certificates that guests trust, and the proxy of their programs |
/// | `nic = "back"`, `nic = "back:mtu=9000"` | a network card on a further network of the test's cluster (repeatable) |
/// | `nic_slots = 1` | slots for network cards that `Vm::attach_nic` attaches |
/// | `mtu = 9000` | the size of the largest packet that guests send by their first network card, in bytes |
/// | `allow_foreign_senders` | guests may send frames with addresses that are not their own |
/// | `kernel = "bzImage"`, `initrd`, `modules`, `kernel_args`, `lean`, `gdb`, `keep_failed` | your own kernel, like the methods of `VmBuilder` |
/// | `disk = "data:10G,bus=scsi"`, `disk_slots = 1`, `mount("out", "/out")`, `mount_read_only(…)` | further disks and live mounts |
/// | `firmware = "secure-boot"`, `tpm`, `smbios_string`, `rtc_base`, `cpu_model`, `cpu_topology(2, 2, 1)`, `numa_nodes`, `hugepages`, `qemu_args`, `cloud_hypervisor_args` | the hardware |
/// | `user_data = include_str!("…")`, `vendor_data`, `packages = ["nginx"]`, `file("/etc/motd", "hi")`, `run_once`, `timezone`, `locale`, `console_login` | what the first boot does |
/// | `timeout = "5m"` | time limit of the body; a number is seconds; default `FLEETBOX_TEST_TIMEOUT`, else no limit |
/// | `requires(nested, netem, kvm)` | skip if the host lacks the feature; fail if `FLEETBOX_REQUIRE` names it |
/// | `requires(disk_loss, disk_faults, hot_plug, snapshot, debug, console, …)` | choose a backend with this `Capability`; skip if there is none |
/// | `allow_health = "regex"` | health problems that the test expects; may be repeated |
///
/// One machine of several gets options of its own at its argument: `#[vm(image = "debian-13", tpm)] db: Vm`.
/// The attributes of rstest and test-case go below this one; they give the arguments that are no machines.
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
#[proc_macro_attribute]
pub fn test(options: TokenStream, item: TokenStream) -> TokenStream {
    expand::expand(options.into(), item.into()).unwrap_or_else(|e| e.to_compile_error()).into()
}
