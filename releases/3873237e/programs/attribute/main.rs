async fn prepare(_: fleetbox::Vm) {}

#[fleetbox::test(image = "debian-13")]
async fn test_0(_machines: fleetbox::Vm) {}

#[fleetbox::test(cpus = 1)]
async fn test_1(_machines: fleetbox::Vm) {}

#[fleetbox::test(memory_mib = 512)]
async fn test_2(_machines: fleetbox::Vm) {}

#[fleetbox::test(disk_gib = 30)]
async fn test_3(_machines: fleetbox::Vm) {}

#[fleetbox::test(memory = "512M")]
async fn test_4(_machines: fleetbox::Vm) {}

#[fleetbox::test(setup = prepare)]
async fn test_5(_machines: fleetbox::Vm) {}

#[fleetbox::test(setup_inputs = ["site"], setup = prepare)]
async fn test_6(_machines: fleetbox::Vm) {}

#[fleetbox::test(setup_timeout = "1h", setup = prepare)]
async fn test_7(_machines: fleetbox::Vm) {}

#[fleetbox::test(from = "ready")]
async fn test_8(_machines: fleetbox::Vm) {}

#[fleetbox::test(compose = "compose.yaml")]
async fn test_9(_machines: fleetbox::Cluster) {}

#[fleetbox::test(container = "redis:8")]
async fn test_10(_machines: fleetbox::Vm) {}

#[fleetbox::test(container = fleetbox::Container::new("redis:8").env("TZ", "UTC"))]
async fn test_11(_machines: fleetbox::Vm) {}

#[fleetbox::test(images = ["debian-12", "debian-13"])]
async fn test_12(_machines: fleetbox::Vm) {}

#[fleetbox::test(kernels = [old = "bzImage"])]
async fn test_13(_machines: fleetbox::Vm) {}

#[fleetbox::test(backends = ["qemu", "cloud-hypervisor", "vz"])]
async fn test_14(_machines: fleetbox::Vm) {}

#[fleetbox::test(flavor = "multi_thread")]
async fn test_15(_machines: fleetbox::Vm) {}

#[fleetbox::test(flavor = "current_thread")]
async fn test_16(_machines: fleetbox::Vm) {}

#[fleetbox::test(crate = ::fleetbox)]
async fn test_17(_machines: fleetbox::Vm) {}

#[fleetbox::test(backend = "qemu")]
async fn test_18(_machines: fleetbox::Vm) {}

#[fleetbox::test(cold)]
async fn test_19(_machines: fleetbox::Vm) {}

#[fleetbox::test(durable)]
async fn test_20(_machines: fleetbox::Vm) {}

#[fleetbox::test(vms = 5)]
async fn test_21(_machines: fleetbox::Cluster) {}

#[fleetbox::test(fixture = "site:/srv/site")]
async fn test_22(_machines: fleetbox::Vm) {}

#[fleetbox::test(fixture("site", "/srv/site"))]
async fn test_23(_machines: fleetbox::Vm) {}

#[fleetbox::test(host_port = 5432)]
async fn test_24(_machines: fleetbox::Vm) {}

#[fleetbox::test(host_port(80, 5432))]
async fn test_25(_machines: fleetbox::Vm) {}

#[fleetbox::test(egress = "deny")]
async fn test_26(_machines: fleetbox::Vm) {}

#[fleetbox::test(egress("deb.debian.org:80"))]
async fn test_27(_machines: fleetbox::Vm) {}

#[fleetbox::test(ca_certificate = "corp.pem")]
async fn test_28(_machines: fleetbox::Vm) {}

#[fleetbox::test(proxy = "http://proxy:3128")]
async fn test_29(_machines: fleetbox::Vm) {}

#[fleetbox::test(nic = "back:mtu=9000")]
async fn test_30(_machines: fleetbox::Vm) {}

#[fleetbox::test(nic_slots = 1)]
async fn test_31(_machines: fleetbox::Vm) {}

#[fleetbox::test(mtu = 9000)]
async fn test_32(_machines: fleetbox::Vm) {}

#[fleetbox::test(allow_foreign_senders)]
async fn test_33(_machines: fleetbox::Vm) {}

#[fleetbox::test(kernel = "bzImage")]
async fn test_34(_machines: fleetbox::Vm) {}

#[fleetbox::test(initrd = "initrd")]
async fn test_35(_machines: fleetbox::Vm) {}

#[fleetbox::test(modules = "modules")]
async fn test_36(_machines: fleetbox::Vm) {}

#[fleetbox::test(kernel_args = "quiet")]
async fn test_37(_machines: fleetbox::Vm) {}

#[fleetbox::test(lean)]
async fn test_38(_machines: fleetbox::Vm) {}

#[fleetbox::test(gdb)]
async fn test_39(_machines: fleetbox::Vm) {}

#[fleetbox::test(keep_failed)]
async fn test_40(_machines: fleetbox::Vm) {}

#[fleetbox::test(disk = "data:10G,bus=scsi")]
async fn test_41(_machines: fleetbox::Vm) {}

#[fleetbox::test(disk_slots = 1)]
async fn test_42(_machines: fleetbox::Vm) {}

#[fleetbox::test(mount("out", "/out"))]
async fn test_43(_machines: fleetbox::Vm) {}

#[fleetbox::test(mount_read_only("in", "/in"))]
async fn test_44(_machines: fleetbox::Vm) {}

#[fleetbox::test(firmware = "uefi")]
async fn test_45(_machines: fleetbox::Vm) {}

#[fleetbox::test(firmware = "secure-boot")]
async fn test_46(_machines: fleetbox::Vm) {}

#[fleetbox::test(firmware = "bios")]
async fn test_47(_machines: fleetbox::Vm) {}

#[fleetbox::test(tpm)]
async fn test_48(_machines: fleetbox::Vm) {}

#[fleetbox::test(smbios_string = "text")]
async fn test_49(_machines: fleetbox::Vm) {}

#[fleetbox::test(rtc_base = std::time::UNIX_EPOCH)]
async fn test_50(_machines: fleetbox::Vm) {}

#[fleetbox::test(cpu_model = "max")]
async fn test_51(_machines: fleetbox::Vm) {}

#[fleetbox::test(cpu_topology(2, 2, 1))]
async fn test_52(_machines: fleetbox::Vm) {}

#[fleetbox::test(numa_nodes = 2)]
async fn test_53(_machines: fleetbox::Vm) {}

#[fleetbox::test(hugepages)]
async fn test_54(_machines: fleetbox::Vm) {}

#[fleetbox::test(qemu_args = ["-no-reboot"])]
async fn test_55(_machines: fleetbox::Vm) {}

#[fleetbox::test(cloud_hypervisor_args = ["--watchdog"])]
async fn test_56(_machines: fleetbox::Vm) {}

#[fleetbox::test(user_data = "#cloud-config")]
async fn test_57(_machines: fleetbox::Vm) {}

#[fleetbox::test(vendor_data = "#cloud-config")]
async fn test_58(_machines: fleetbox::Vm) {}

#[fleetbox::test(packages = ["nginx"])]
async fn test_59(_machines: fleetbox::Vm) {}

#[fleetbox::test(file("/etc/motd", "hi"))]
async fn test_60(_machines: fleetbox::Vm) {}

#[fleetbox::test(run_once = "true")]
async fn test_61(_machines: fleetbox::Vm) {}

#[fleetbox::test(timezone = "Europe/Lisbon")]
async fn test_62(_machines: fleetbox::Vm) {}

#[fleetbox::test(locale = "de_DE.UTF-8")]
async fn test_63(_machines: fleetbox::Vm) {}

#[fleetbox::test(console_login = "word")]
async fn test_64(_machines: fleetbox::Vm) {}

#[fleetbox::test(timeout = "5m")]
async fn test_65(_machines: fleetbox::Vm) {}

#[fleetbox::test(timeout = 90)]
async fn test_66(_machines: fleetbox::Vm) {}

#[fleetbox::test(allow_health = "segfault")]
async fn test_67(_machines: fleetbox::Vm) {}

#[fleetbox::test(with = |vm| vm.cpus(1))]
async fn test_68(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(nested))]
async fn test_69(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(netem))]
async fn test_70(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(host_command))]
async fn test_71(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(kvm))]
async fn test_72(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(disk_faults))]
async fn test_73(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(disk_loss))]
async fn test_74(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(hot_plug))]
async fn test_75(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(snapshot))]
async fn test_76(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(debug))]
async fn test_77(_machines: fleetbox::Vm) {}

#[fleetbox::test(requires(console))]
async fn test_78(_machines: fleetbox::Vm) {}

#[fleetbox::test(setup_exclude = ["*.log"], setup = prepare)]
async fn test_79(_machines: fleetbox::Vm) {}

#[fleetbox::test(setup_env = ["VERSION"], setup = prepare)]
async fn test_80(_machines: fleetbox::Vm) {}

#[fleetbox::test(setup_value = 2, setup = prepare)]
async fn test_81(_machines: fleetbox::Vm) {}

#[fleetbox::test(setup_inputs_complete, setup_inputs = ["site"], setup = prepare)]
async fn test_82(_machines: fleetbox::Vm) {}

#[fleetbox::test(services = ["db"], compose = "compose.yaml")]
async fn test_83(_machines: fleetbox::Vm) {}
