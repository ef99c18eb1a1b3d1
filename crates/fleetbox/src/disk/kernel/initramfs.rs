//! Generates a minimal initramfs, for a *lean boot* (which skips systemd and cloud-init) or for a kernel that the
//! caller supplies.
//!
//! A kernel whose disk drivers are modules cannot mount its root without help. This initramfs contains one program,
//! `/init`, which loads those *early modules*, mounts the root and executes the real init.
//!
//! The host has no compiler for the guest, and the image has no static shell, so the program is assembled here. It is a
//! table of system calls, plus a fixed loop of machine code that makes one call after another:
//!
//! ```text
//! ELF headers | data: strings and modules | the loop | the table
//! ```
//!
//! Each row of the table has seven 64-bit words: the call's number, five arguments, and how many bytes of the table to
//! skip if the call succeeds. That skip is the only control flow. Rows that report an error follow the call, and
//! success jumps over them.

use std::path::Path;

use super::disk::ReadBudget;
use super::executable::{EM_AARCH64, EM_X86_64};
use super::initrd::CPIO_ALIGNMENT;
use super::modules::{self, EarlyModules};
use super::{find, given};
use crate::base::error::Result;
use crate::disk::qcow2::DiskChain;
use crate::model::spec::{Arch, VmSpec};

const ROW_WORDS: usize = 7;
const ROW_BYTES: u64 = 56;
/// The index of a row's last word, the number of bytes to skip on success.
const SKIP_WORD: usize = 6;
/// Each loop is padded to this length. Its first instruction expects the table at this distance.
const LOOP_BYTES: usize = 128;

// Both loops load a row into the system call registers, make the call, and advance by one row, plus the skip unless the
// result is negative. `execve` is special: it gets the program's own `argv` and `envp` from the stack, with `argv[0]`
// replaced by the new path. That passes the kernel's arguments for init on to the real init.
#[rustfmt::skip]
const LOOP_X86: [&[u8]; 19] = [
    b"\x48\x8d\x1d\x79\0\0\0", //       lea rbx, [table]
    b"\x48\x8b\x03",           // next: mov rax, [rbx]
    b"\x48\x8b\x7b\x08",       //       mov rdi, [rbx+8]
    b"\x48\x8b\x73\x10",       //       mov rsi, [rbx+16]
    b"\x48\x8b\x53\x18",       //       mov rdx, [rbx+24]
    b"\x4c\x8b\x53\x20",       //       mov r10, [rbx+32]
    b"\x4c\x8b\x43\x28",       //       mov r8, [rbx+40]
    b"\x83\xf8\x3b",           //       cmp eax, execve
    b"\x75\x11",               //       jne call
    b"\x48\x8b\x0c\x24",       //       mov rcx, [rsp]            ; argc
    b"\x48\x8d\x74\x24\x08",   //       lea rsi, [rsp+8]          ; argv
    b"\x48\x8d\x54\xce\x08",   //       lea rdx, [rsi+rcx*8+8]    ; envp
    b"\x48\x89\x3e",           //       mov [rsi], rdi            ; argv[0] = path
    b"\x0f\x05",               // call: syscall
    b"\x48\x85\xc0",           //       test rax, rax
    b"\x78\x04",               //       js step
    b"\x48\x03\x5b\x30",       //       add rbx, [rbx+48]
    b"\x48\x83\xc3\x38",       // step: add rbx, 56
    b"\xeb\xc2",               //       jmp next
];
const LOOP_ARM: [u32; 17] = [
    0x1000_0413, //       adr x19, table
    0xa940_0268, // next: ldp x8, x0, [x19]
    0xa941_0a61, //       ldp x1, x2, [x19, 16]
    0xa942_1263, //       ldp x3, x4, [x19, 32]
    0xf103_751f, //       cmp x8, execve
    0x5400_00c1, //       b.ne call
    0xf940_03e9, //       ldr x9, [sp]             ; argc
    0x9100_23e1, //       add x1, sp, 8            ; argv
    0x8b09_0c22, //       add x2, x1, x9, lsl 3
    0x9100_2042, //       add x2, x2, 8            ; envp
    0xf900_0020, //       str x0, [x1]             ; argv[0] = path
    0xd400_0001, // call: svc 0
    0xb7f8_0060, //       tbnz x0, 63, step
    0xf940_1a69, //       ldr x9, [x19, 48]
    0x8b09_0273, //       add x19, x19, x9
    0x9100_e273, // step: add x19, x19, 56
    0x17ff_fff1, //       b next
];

#[derive(Clone, Copy)]
struct SyscallNumber {
    x86_64: u64,
    aarch64: u64,
}

const WRITE: SyscallNumber = SyscallNumber { x86_64: 1, aarch64: 64 };
const IOCTL: SyscallNumber = SyscallNumber { x86_64: 16, aarch64: 29 };
const EXECVE: SyscallNumber = SyscallNumber { x86_64: 59, aarch64: 221 };
const EXIT: SyscallNumber = SyscallNumber { x86_64: 60, aarch64: 93 };
const CHDIR: SyscallNumber = SyscallNumber { x86_64: 80, aarch64: 49 };
const CHROOT: SyscallNumber = SyscallNumber { x86_64: 161, aarch64: 51 };
const MOUNT: SyscallNumber = SyscallNumber { x86_64: 165, aarch64: 40 };
const INIT_MODULE: SyscallNumber = SyscallNumber { x86_64: 175, aarch64: 105 };
const UNLINKAT: SyscallNumber = SyscallNumber { x86_64: 263, aarch64: 35 };

const STDOUT: u64 = 1;
const MS_BIND: u64 = 0x1000;
const MS_MOVE: u64 = 0x2000;
/// With the argument 1, this ioctl is tcdrain(3).
const TCSBRK: u64 = 0x5409;

/// The address at which the program's whole file is mapped.
const LOAD_ADDRESS: u64 = 0x40_0000;
const ELF_HEADER_BYTES: u16 = 64;
const PROGRAM_HEADER_BYTES: u16 = 56;
/// The file offset of the data, which follows these two headers.
const DATA_OFFSET: u64 = 120;

// The file types in the mode of a cpio entry.
const S_IFCHR: usize = 0o020_000;
const S_IFDIR: usize = 0o040_000;
pub(super) const S_IFREG: usize = 0o100_000;
/// The name of the entry that ends a cpio archive.
pub(super) const CPIO_TRAILER: &str = "TRAILER!!!";

/// The size limit for each file that is read from the image's module directory.
const IMAGE_FILE_BYTES_MAX: u64 = 64 << 20;

/// A mount that hides part of the image, so that a full boot cannot load the image's build of a caller's module.
#[derive(Clone)]
pub(crate) enum ImageOverride {
    /// Covers the image's module at `path` with the caller's build.
    File { path: String, code: Vec<u8> },
    /// Covers a whole directory of modules.
    EmptyDirectory(String),
}

/// Builds the `/init` program.
struct InitProgram {
    arch: Arch,
    /// The strings and modules that the calls point to.
    data: Vec<u8>,
    syscall_table: Vec<[u64; ROW_WORDS]>,
}

impl InitProgram {
    fn new(arch: Arch) -> Self {
        Self { arch, data: Vec::new(), syscall_table: Vec::new() }
    }

    /// Embeds `bytes` with a terminating NUL, and returns the address that they have when the program runs.
    fn add_data(&mut self, bytes: impl AsRef<[u8]>) -> u64 {
        let address = LOAD_ADDRESS + DATA_OFFSET + self.data.len() as u64;
        self.data.extend_from_slice(bytes.as_ref());
        // The padding keeps the next item aligned, and finally the code and the table.
        self.data.resize((self.data.len() + 1).next_multiple_of(8), 0);
        address
    }

    /// Appends a system call with up to five arguments. The missing ones are 0. By default its result is ignored.
    fn call(&mut self, number: SyscallNumber, arguments: &[u64]) -> &mut Self {
        let mut row = [0; ROW_WORDS];
        row[0] = match self.arch {
            Arch::X86_64 => number.x86_64,
            Arch::Aarch64 => number.aarch64,
        };
        row[1..=arguments.len()].copy_from_slice(arguments);
        self.syscall_table.push(row);
        self
    }

    /// If the previous call fails, the program prints `message` and carries on.
    fn warn_on_failure(&mut self, message: &str) {
        self.skip_on_success(1);
        self.print(&format!("fleetbox init warns: {message}\n"));
    }

    /// If the previous call fails, the program prints `message` and exits.
    fn exit_on_failure(&mut self, message: &str) {
        self.skip_on_success(3);
        self.print(&format!("fleetbox init: {message}\n"));
        // The kernel panics when init exits, and loses whatever the terminal has not sent yet. So wait for it first.
        self.call(IOCTL, &[STDOUT, TCSBRK, 1]);
        self.call(EXIT, &[1]);
    }

    /// Makes the previous call jump over the next `rows` calls if it succeeds.
    fn skip_on_success(&mut self, rows: u64) {
        if let Some(previous) = self.syscall_table.last_mut() {
            previous[SKIP_WORD] = rows * ROW_BYTES;
        }
    }

    fn print(&mut self, line: &str) {
        let address = self.add_data(line);
        self.call(WRITE, &[STDOUT, address, line.len() as u64]);
    }

    /// Returns the program as a static ELF executable.
    fn into_elf(self) -> Vec<u8> {
        let mut code = match self.arch {
            Arch::X86_64 => LOOP_X86.concat(),
            Arch::Aarch64 => LOOP_ARM.map(u32::to_le_bytes).concat(),
        };
        code.resize(LOOP_BYTES, 0);
        for word in self.syscall_table.as_flattened() {
            code.extend(word.to_le_bytes());
        }

        let code_offset = DATA_OFFSET + self.data.len() as u64;
        let file_bytes = code_offset + code.len() as u64;
        let header = elf_header(self.arch, LOAD_ADDRESS + code_offset);
        [header, program_header(file_bytes), self.data, code].concat()
    }
}

/// An `Elf64_Ehdr` (elf(5)) for an executable with one segment and no sections.
fn elf_header(arch: Arch, entry_address: u64) -> Vec<u8> {
    const ET_EXEC: u16 = 2;
    const EV_CURRENT: u32 = 1;
    let e_machine = match arch {
        Arch::X86_64 => EM_X86_64,
        Arch::Aarch64 => EM_AARCH64,
    };

    // e_ident: the magic number, 64-bit, little-endian, version 1, and padding.
    let mut header = b"\x7fELF\x02\x01\x01".to_vec();
    header.resize(16, 0);
    header.extend(ET_EXEC.to_le_bytes()); // e_type
    header.extend(e_machine.to_le_bytes());
    header.extend(EV_CURRENT.to_le_bytes()); // e_version
    header.extend(entry_address.to_le_bytes()); // e_entry
    header.extend(u64::from(ELF_HEADER_BYTES).to_le_bytes()); // e_phoff
    header.extend(0u64.to_le_bytes()); // e_shoff
    header.extend(0u32.to_le_bytes()); // e_flags
    header.extend(ELF_HEADER_BYTES.to_le_bytes()); // e_ehsize
    header.extend(PROGRAM_HEADER_BYTES.to_le_bytes()); // e_phentsize
    header.extend(1u16.to_le_bytes()); // e_phnum
    // The remaining fields describe the sections.
    header.resize(usize::from(ELF_HEADER_BYTES), 0);
    header
}

/// An `Elf64_Phdr` that maps the whole file, readable and executable.
fn program_header(file_bytes: u64) -> Vec<u8> {
    const PT_LOAD: u32 = 1;
    const PF_R: u32 = 4;
    const PF_X: u32 = 1;
    const ALIGNMENT: u64 = 1 << 16;

    let mut header = Vec::new();
    header.extend(PT_LOAD.to_le_bytes()); // p_type
    header.extend((PF_R | PF_X).to_le_bytes()); // p_flags
    header.extend(0u64.to_le_bytes()); // p_offset
    header.extend(LOAD_ADDRESS.to_le_bytes()); // p_vaddr
    header.extend(LOAD_ADDRESS.to_le_bytes()); // p_paddr
    header.extend(file_bytes.to_le_bytes()); // p_filesz
    header.extend(file_bytes.to_le_bytes()); // p_memsz
    header.extend(ALIGNMENT.to_le_bytes()); // p_align
    header
}

/// Generates the initramfs for booting `kernel` from `image`. It loads the caller's `given_modules`, or else the
/// image's own modules for this kernel. Returns `None` if the kernel has to mount its root by itself.
pub(crate) fn for_kernel(
    spec: &VmSpec,
    kernel: &Path,
    image: &DiskChain,
    given_modules: Option<EarlyModules>,
    overrides: &[ImageOverride],
) -> Result<Option<Vec<u8>>> {
    let budget = ReadBudget::new();
    let (root, found_device) = find::open_root(image, &budget).unzip();
    // If neither the caller nor the image has modules for this kernel, its drivers must be built in.
    let modules = match (given_modules, root) {
        (Some(given_modules), _) => given_modules,
        (None, Some(root)) => {
            let dir = format!("/lib/modules/{}", given::release_of(kernel)?);
            if !root.is_file(&format!("{dir}/modules.dep")) {
                return Ok(None);
            }
            let read = |path: &str| root.read(&format!("{dir}/{path}"), IMAGE_FILE_BYTES_MAX);
            modules::select_early(spec, read)?
        }
        (None, None) => return Ok(None),
    };

    // mount(2) needs a device path. A root that the caller names in another way, such as by UUID, is left to the
    // kernel.
    let Some(device) = spec.kernel.argument("root").or(found_device.as_deref()) else {
        return Ok(None);
    };
    if !device.starts_with("/dev/") {
        return Ok(None);
    }
    // A kernel that the caller supplies gets no initramfs that would have nothing to load or hide. The image's own
    // kernel gets one even then, because it would otherwise boot with the image's full initrd.
    if spec.kernel.file.is_some() && modules.is_empty() && overrides.is_empty() {
        return Ok(None);
    }
    Ok(Some(build_archive(spec, device, &modules, overrides)))
}

/// Assembles `/init`, and returns it in a cpio archive with the files that it needs.
fn build_archive(
    spec: &VmSpec,
    root_device: &str,
    modules: &EarlyModules,
    overrides: &[ImageOverride],
) -> Vec<u8> {
    let kernel = &spec.kernel;
    let root_type = kernel.root_type();
    // A lean boot's init is a shell script.
    let init_path =
        if kernel.lean { "/bin/sh" } else { kernel.argument("init").unwrap_or("/sbin/init") };
    let mut init = InitProgram::new(spec.arch);

    // A module that fails to load only causes a warning, because many of them are optional. If it was needed for the
    // root, the mount below fails and ends the boot.
    for module in modules {
        let parameters = init.add_data(kernel.module_parameters(&module.name));
        let code = init.add_data(&module.code);
        init.call(INIT_MODULE, &[code, module.code.len() as u64, parameters])
            .warn_on_failure(&format!("the kernel refuses the module {}", module.name));
    }

    let devtmpfs = init.add_data("devtmpfs");
    let dev = init.add_data("/dev");
    let new_root = init.add_data("/root");
    let new_dev = init.add_data("/root/dev");
    let this_program = init.add_data("/init");
    let current_dir = init.add_data(".");
    let old_root = init.add_data("/");
    let device = init.add_data(root_device);
    let file_system = init.add_data(root_type);
    let mount_options = init.add_data(kernel.argument("rootflags").unwrap_or_default());
    let real_init = init.add_data(init_path);

    // Mount the root at /root. devtmpfs supplies its device node.
    init.call(MOUNT, &[devtmpfs, dev, devtmpfs])
        .exit_on_failure("the kernel lacks CONFIG_DEVTMPFS");
    init.call(MOUNT, &[device, new_root, file_system, 0, mount_options]).exit_on_failure(&format!(
        "cannot mount {root_device}: it needs virtio_pci, virtio_blk and {root_type}"
    ));
    let mut archive = mount_overrides(&mut init, overrides);

    // Switch to it as switch_root(8) does. Files in the initramfs occupy memory, so this program deletes itself.
    init.call(MOUNT, &[dev, new_dev, 0, MS_MOVE]);
    init.call(UNLINKAT, &[0, this_program]);
    init.call(CHDIR, &[new_root]);
    init.call(MOUNT, &[current_dir, old_root, 0, MS_MOVE]);
    init.call(CHROOT, &[current_dir]);
    init.call(EXECVE, &[real_init]).exit_on_failure(&format!("cannot run {init_path}"));

    archive.extend(cpio(&[
        ("dev", S_IFDIR | 0o755, &[]),
        ("dev/console", S_IFCHR | 0o600, &[]),
        ("root", S_IFDIR | 0o700, &[]),
        ("init", S_IFREG | 0o755, &init.into_elf()),
        (CPIO_TRAILER, 0, &[]),
    ]));
    archive
}

/// Adds a mount for each override, and returns the cpio entries of the files to be mounted. If a mount fails, the boot
/// goes on, and the health check, which later compares the loaded modules with the caller's, notices if the wrong
/// module was loaded.
fn mount_overrides(init: &mut InitProgram, overrides: &[ImageOverride]) -> Vec<u8> {
    let mut entries = Vec::new();
    for (index, image_override) in overrides.iter().enumerate() {
        let (ImageOverride::File { path, .. } | ImageOverride::EmptyDirectory(path)) =
            image_override;
        let target = init.add_data(format!("/root{path}"));
        match image_override {
            ImageOverride::File { code, .. } => {
                // kmod detects compression by content, so an uncompressed module can cover a `.ko.xz`.
                let name = format!("{index}.ko");
                entries.extend(cpio(&[(&name, S_IFREG | 0o444, code)]));
                let source = init.add_data(name);
                init.call(MOUNT, &[source, target, 0, MS_BIND]);
            }
            ImageOverride::EmptyDirectory(_) => {
                let ramfs = init.add_data("ramfs");
                init.call(MOUNT, &[ramfs, target, ramfs]);
            }
        }
        init.warn_on_failure(&format!("cannot cover {path}"));
    }
    entries
}

/// Encodes entries of name, mode and content in cpio's "newc" format, which `initrd` describes. The caller ends the
/// archive with a [`CPIO_TRAILER`] entry.
pub(super) fn cpio(entries: &[(&str, usize, &[u8])]) -> Vec<u8> {
    let mut archive = Vec::new();
    for (name, mode, content) in entries {
        // Every entry gets the device number 5:1. It only matters for the console, which is the only device.
        let fields = [
            0,              // c_ino
            *mode,          // c_mode
            0,              // c_uid
            0,              // c_gid
            1,              // c_nlink
            0,              // c_mtime
            content.len(),  // c_filesize
            0,              // c_maj
            0,              // c_min
            5,              // c_rmaj
            1,              // c_rmin
            name.len() + 1, // c_namesize
            0,              // c_chksum
        ];
        let hex_fields = fields.map(|field| format!("{field:08x}")).concat();
        let header = format!("070701{hex_fields}{name}\0");
        for part in [header.as_bytes(), content] {
            archive.extend_from_slice(part);
            archive.resize(archive.len().next_multiple_of(CPIO_ALIGNMENT), 0);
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
            let mut init = InitProgram::new(arch);
            let dir = tempfile::tempdir().unwrap();
            let [there, absent, shell] =
                ["/usr", "/absent", "/bin/sh"].map(|text| init.add_data(text));
            init.call(CHDIR, &[there]).exit_on_failure("one");
            init.call(CHDIR, &[absent]).warn_on_failure("two");
            init.call(EXECVE, &[shell]).exit_on_failure("three");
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
