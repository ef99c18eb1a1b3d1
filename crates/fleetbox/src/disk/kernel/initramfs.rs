//! Owns the smallest initramfs: one program that has the early modules in it, loads them, mounts the root and starts init.
//!
//! A host has no compiler for the guest, and an image no static shell. So the program is a list of system calls, and a
//! loop of a few instructions that makes them.

use std::path::Path;

use super::modules::{self, EarlyModules};
use super::{find, given};
use crate::base::error::Result;
use crate::disk::qcow2::DiskChain;
use crate::model::spec::{Arch, VmSpec};

/// A row of the list is seven words: a call's number, five arguments, and the bytes to skip if it succeeds. execve gets the
/// program's own arguments and environment.
const ROW_BYTES: u64 = 56;
/// The list follows the loop at this distance.
const LOOP_BYTES: usize = 128;
#[rustfmt::skip]
const LOOP_X86: [&[u8]; 19] = [
    b"\x48\x8d\x1d\x79\0\0\0", //       lea rbx, [list]
    b"\x48\x8b\x03",           // next: mov rax, [rbx]
    b"\x48\x8b\x7b\x08",       //       mov rdi, [rbx+8]
    b"\x48\x8b\x73\x10",       //       mov rsi, [rbx+16]
    b"\x48\x8b\x53\x18",       //       mov rdx, [rbx+24]
    b"\x4c\x8b\x53\x20",       //       mov r10, [rbx+32]
    b"\x4c\x8b\x43\x28",       //       mov r8, [rbx+40]
    b"\x83\xf8\x3b",           //       cmp eax, execve
    b"\x75\x11",               //       jne make
    b"\x48\x8b\x0c\x24",       //       mov rcx, [rsp]
    b"\x48\x8d\x74\x24\x08",   //       lea rsi, [rsp+8]
    b"\x48\x8d\x54\xce\x08",   //       lea rdx, [rsi+rcx*8+8]
    b"\x48\x89\x3e",           //       mov [rsi], rdi
    b"\x0f\x05",               // make: syscall
    b"\x48\x85\xc0",           //       test rax, rax
    b"\x78\x04",               //       js step
    b"\x48\x03\x5b\x30",       //       add rbx, [rbx+48]
    b"\x48\x83\xc3\x38",       // step: add rbx, 56
    b"\xeb\xc2",               //       jmp next
];
const LOOP_ARM: [u32; 17] = [
    0x1000_0413, //       adr x19, list
    0xa940_0268, // next: ldp x8, x0, [x19]
    0xa941_0a61, //       ldp x1, x2, [x19, 16]
    0xa942_1263, //       ldp x3, x4, [x19, 32]
    0xf103_751f, //       cmp x8, execve
    0x5400_00c1, //       b.ne make
    0xf940_03e9, //       ldr x9, [sp]
    0x9100_23e1, //       add x1, sp, 8
    0x8b09_0c22, //       add x2, x1, x9, lsl 3
    0x9100_2042, //       add x2, x2, 8
    0xf900_0020, //       str x0, [x1]
    0xd400_0001, // make: svc 0
    0xb7f8_0060, //       tbnz x0, 63, step
    0xf940_1a69, //       ldr x9, [x19, 48]
    0x8b09_0273, //       add x19, x19, x9
    0x9100_e273, // step: add x19, x19, 56
    0x17ff_fff1, //       b next
];

// The numbers of the calls on x86-64 and on aarch64.
const WRITE: [u64; 2] = [1, 64];
const IOCTL: [u64; 2] = [16, 29];
const EXECVE: [u64; 2] = [59, 221];
const EXIT: [u64; 2] = [60, 93];
const CHDIR: [u64; 2] = [80, 49];
const CHROOT: [u64; 2] = [161, 51];
const MOUNT: [u64; 2] = [165, 40];
const INIT_MODULE: [u64; 2] = [175, 105];
const UNLINKAT: [u64; 2] = [263, 35];
const MS_BIND: u64 = 0x1000;
const MS_MOVE: u64 = 0x2000;
/// With the argument 1 this is tcdrain(3).
const TCSBRK: u64 = 0x5409;

/// The address of the program's file in memory, and the length of its two headers (elf(5)).
const BASE: u64 = 0x40_0000;
const HEADERS_BYTES: u64 = 120;

/// A mount over a part of the image, which keeps a full boot from loading the image's build of a caller's module.
#[derive(Clone)]
pub(crate) enum ImageOverride {
    File { path: String, code: Vec<u8> },
    EmptyDirectory(String),
}

struct InitProgram {
    is_arm: bool,
    data: Vec<u8>,
    syscall_table: Vec<u64>,
}

impl InitProgram {
    fn new(arch: Arch) -> Self {
        Self { is_arm: arch == Arch::Aarch64, data: Vec::new(), syscall_table: Vec::new() }
    }

    /// Returns the address of the bytes, which a zero follows.
    fn add_data(&mut self, bytes: impl AsRef<[u8]>) -> u64 {
        let address = BASE + HEADERS_BYTES + self.data.len() as u64;
        self.data.extend_from_slice(bytes.as_ref());
        self.data.resize((self.data.len() + 1).next_multiple_of(8), 0);
        address
    }

    fn call(&mut self, number: [u64; 2], arguments: &[u64]) -> &mut Self {
        self.syscall_table.push(number[usize::from(self.is_arm)]);
        self.syscall_table.extend(arguments.iter().chain(&[0; 6]).take(6));
        self
    }

    /// If the last call fails, the program says so, and ends if that is fatal. The kernel then panics, and
    /// loses what the tty has not sent.
    fn on_failure(&mut self, what: &str, is_fatal: bool) {
        self.syscall_table.pop();
        self.syscall_table.push(ROW_BYTES * if is_fatal { 3 } else { 1 });
        let line = format!("fleetbox init{}: {what}\n", if is_fatal { "" } else { " warns" });
        let text = self.add_data(&line);
        self.call(WRITE, &[1, text, line.len() as u64]);
        if is_fatal {
            self.call(IOCTL, &[1, TCSBRK, 1]).call(EXIT, &[1]);
        }
    }

    fn into_elf(self) -> Vec<u8> {
        let (machine, mut code) = if self.is_arm {
            (183, LOOP_ARM.map(u32::to_le_bytes).concat())
        } else {
            (62, LOOP_X86.concat())
        };
        code.resize(LOOP_BYTES, 0);
        code.extend(self.syscall_table.iter().flat_map(|word| word.to_le_bytes()));
        let entry = HEADERS_BYTES + self.data.len() as u64;
        let length = entry + code.len() as u64;
        let head = [
            u64::from_le_bytes(*b"\x7fELF\x02\x01\x01\0"),
            0,
            2 | machine << 16 | 1 << 32,
            BASE + entry,
            64,
            0,
            64 << 32 | 56 << 48,
            1,
        ];
        // One segment is loaded, to be read and executed.
        let segment = [1 | 5 << 32, 0, BASE, BASE, length, length, 1 << 16];
        [
            head.map(u64::to_le_bytes).concat(),
            segment.map(u64::to_le_bytes).concat(),
            self.data,
            code,
        ]
        .concat()
    }
}

/// The initramfs for a caller's kernel or a lean boot, with the modules that are `given` or else the image's own. There is
/// none if the kernel needs no module, or none of its modules are known.
pub(crate) fn for_kernel(
    spec: &VmSpec,
    kernel: &Path,
    image: &DiskChain,
    given: Option<EarlyModules>,
    overrides: &[ImageOverride],
) -> Result<Option<Vec<u8>>> {
    let budget = super::disk::ReadBudget::new();
    let (system, device) = find::open_root(image, &budget).unzip();
    let modules = match (given, system) {
        (Some(given), _) => given,
        (None, Some(system)) => {
            let dir = format!("/lib/modules/{}", given::release_of(kernel)?);
            if !system.is_file(&format!("{dir}/modules.dep")) {
                return Ok(None);
            }
            modules::select_early(spec, |path| system.read(&format!("{dir}/{path}"), 64 << 20))?
        }
        (None, None) => return Ok(None),
    };
    // A root that the caller names in another way is left to the kernel.
    let device = spec
        .kernel
        .argument("root")
        .or(device.as_deref())
        .filter(|device| device.starts_with("/dev/"));
    Ok(device
        .filter(|_| !modules.is_empty() || !overrides.is_empty() || spec.kernel.file.is_none())
        .map(|device| build_archive(spec, device, &modules, overrides)))
}

/// `device` has the root.
fn build_archive(
    spec: &VmSpec,
    device: &str,
    modules: &EarlyModules,
    overrides: &[ImageOverride],
) -> Vec<u8> {
    let (mut init, kernel) = (InitProgram::new(spec.arch), &spec.kernel);
    for module in modules {
        let parameters = init.add_data(kernel.module_parameters(&module.name));
        let code = init.add_data(&module.code);
        init.call(INIT_MODULE, &[code, module.code.len() as u64, parameters])
            .on_failure(&format!("the kernel refuses the module {}", module.name), false);
    }
    let (kind, next) = (
        kernel.root_type(),
        if kernel.lean { "/bin/sh" } else { kernel.argument("init").unwrap_or("/sbin/init") },
    );
    let texts = [
        "devtmpfs",
        "/dev",
        "/root",
        "/root/dev",
        "/init",
        ".",
        "/",
        device,
        kind,
        kernel.argument("rootflags").unwrap_or_default(),
        next,
    ];
    let [devtmpfs, dev, root, root_dev, own, here, top, disk, system, options, program] =
        texts.map(|text| init.add_data(text));
    init.call(MOUNT, &[devtmpfs, dev, devtmpfs])
        .on_failure("the kernel lacks CONFIG_DEVTMPFS", true);
    init.call(MOUNT, &[disk, root, system, 0, options]).on_failure(
        &format!("cannot mount {device}: it needs virtio_pci, virtio_blk and {kind}"),
        true,
    );
    let mut archive = mount_overrides(&mut init, overrides);
    init.call(MOUNT, &[dev, root_dev, 0, MS_MOVE]).call(UNLINKAT, &[0, own]).call(CHDIR, &[root]);
    init.call(MOUNT, &[here, top, 0, MS_MOVE]).call(CHROOT, &[here]);
    init.call(EXECVE, &[program]).on_failure(&format!("cannot run {next}"), true);
    archive.extend(cpio(&[
        ("dev", 0o40_755, &[]),
        ("dev/console", 0o20_600, &[]),
        ("root", 0o40_700, &[]),
        ("init", 0o100_755, &init.into_elf()),
        ("TRAILER!!!", 0, &[]),
    ]));
    archive
}

/// Adds the calls for these mounts, and returns the archive entries that they need. If a mount fails, the boot goes on, and
/// the health check notices any wrong module.
fn mount_overrides(init: &mut InitProgram, overrides: &[ImageOverride]) -> Vec<u8> {
    let mut entries = Vec::new();
    for (number, it) in overrides.iter().enumerate() {
        let (ImageOverride::File { path, .. } | ImageOverride::EmptyDirectory(path)) = it;
        let target = init.add_data(format!("/root{path}"));
        if let ImageOverride::File { code, .. } = it {
            // kmod recognizes compression by the content, so this may cover a `.ko.xz`.
            let name = format!("{number}.ko");
            entries.extend(cpio(&[(&name, 0o100_444, code)]));
            let source = init.add_data(name);
            init.call(MOUNT, &[source, target, 0, MS_BIND]);
        } else {
            let ramfs = init.add_data("ramfs");
            init.call(MOUNT, &[ramfs, target, ramfs]);
        }
        init.on_failure(&format!("cannot cover {path}"), false);
    }
    entries
}

/// The format "newc" (the kernel's `early-userspace/buffer-format.rst`). The only device is the console, 5:1.
pub(super) fn cpio(entries: &[(&str, usize, &[u8])]) -> Vec<u8> {
    let mut archive = Vec::new();
    for (name, mode, content) in entries {
        let fields = [0, *mode, 0, 0, 1, 0, content.len(), 0, 0, 5, 1, name.len() + 1, 0];
        let head = format!("070701{}{name}\0", fields.map(|field| format!("{field:08x}")).concat());
        for part in [head.as_bytes(), content] {
            archive.extend_from_slice(part);
            archive.resize(archive.len().next_multiple_of(4), 0);
        }
    }
    archive
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_tells_failures_and_passes_on_its_arguments_and_environment() {
        for arch in [Arch::X86_64, Arch::Aarch64] {
            let emulator = crate::sys::which::which(&format!("qemu-{arch}-static"));
            if !cfg!(target_os = "linux") || arch != Arch::host() && emulator.is_none() {
                continue;
            }
            let (mut init, dir) = (InitProgram::new(arch), tempfile::tempdir().unwrap());
            let [there, absent, shell] =
                ["/usr", "/absent", "/bin/sh"].map(|text| init.add_data(text));
            init.call(CHDIR, &[there]).on_failure("one", true);
            init.call(CHDIR, &[absent]).on_failure("two", false);
            init.call(EXECVE, &[shell]).on_failure("three", true);
            std::fs::write(dir.path().join("made"), init.into_elf()).unwrap();
            let mut run = std::process::Command::new("sh");
            run.args([
                "-c",
                r#"install made init && WORD=w "$@" ./init -c 'echo $0 $WORD $(pwd -P)'"#,
                "sh",
            ])
            .args(emulator);
            let said = run.current_dir(&dir).output().unwrap().stdout;
            assert_eq!(
                String::from_utf8_lossy(&said),
                "fleetbox init warns: two\n/bin/sh w /usr\n",
                "{arch}"
            );
        }
    }
}
