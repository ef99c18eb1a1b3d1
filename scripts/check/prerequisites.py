"""What the names in `needs` and `uses` of suites.py stand for."""

import platform

from table import BUILD, Need, Prerequisite

NEEDS = {
    "root": Need("root", '[ "$(id -u)" = 0 ]'),
    "sudo": Need("root or sudo", '[ "$(id -u)" = 0 ] || command -v sudo'),
    "x86-64": Need("an x86-64 CPU", '[ "$(uname -m)" = x86_64 ]'),
    "sandbox": Need(
        "root with user namespaces",
        '[ "$(id -u)" = 0 ]; export FLEETBOX_HOME=/nonexistent; scripts/sandbox /bin/true; scripts/sandbox --desktop /bin/true',
    ),
    "micromamba": Need("micromamba", "command -v micromamba"),
    "history": Need("the git history", '[ "$(git rev-parse --is-shallow-repository)" = false ]'),
    "arm64-libc": Need("libc6:arm64, and qemu-user-static in binfmt_misc", "/lib/ld-linux-aarch64.so.1 --version"),
    "cloud-hypervisor": Need("a binary in FLEETBOX_CLOUD_HYPERVISOR", '[ -x "$FLEETBOX_CLOUD_HYPERVISOR" ]'),
    "qemu-8.2": Need(
        "a build of QEMU 8.2, which Ubuntu 24.04 has, in target/tools/qemu-8.2",
        "target/tools/qemu-8.2/qemu-system-x86_64 --version | grep 'version 8.2'",
    ),
    "porcupine": Need(
        "a checkout of github.com/anishathalye/porcupine in target/tools/porcupine",
        "[ -e target/tools/porcupine/porcupine_test.go ]",
    ),
}


def on_x86(packages: str) -> str:
    return packages if platform.machine() == "x86_64" else ""


def python_modules(*names: str) -> str:
    return " ".join(f"/usr/lib/python3/dist-packages/{name}:python3-{name.removesuffix('.py')}" for name in names)


def built(name: str, arguments: str, packages: str = "") -> dict[str, Prerequisite]:
    return {name: Prerequisite(f"build_image {name} {arguments}", uses=[BUILD], packages=packages)}


def stand_in(command: str, packages: str = "") -> Prerequisite:
    partitioning = on_x86("/usr/sbin/sfdisk:fdisk /usr/sbin/mkfs.vfat:dosfstools /usr/bin/mcopy:mtools")
    return Prerequisite(command, uses=[BUILD], packages=f"{partitioning} {packages}")


IMAGES = {
    "debian-12": stand_in("get_default_image"),
    **built("debian-12-small", "debian-12 --include sqlite3,podman,crun,catatonit,btrfs-progs,xfsprogs"),
    **built("debian-12-etcd", "debian-12 --include etcd-server,etcd-client"),
    **built("debian-12-podman", "debian-12 --include podman,crun,catatonit"),
    **built("debian-12-storage", "debian-12 --include lvm2,mdadm,tzdata"),
    **built(
        "debian-12-stores",
        "debian-12 --include sqlite3,redis-server,redis-sentinel,git,etcd-server,etcd-client,xfsprogs,btrfs-progs",
    ),
    **built(
        "debian-12-tools",
        "debian-12 --include make,linux-headers-cloud-$(dpkg --print-architecture),nftables,curl,dkms",
    ),
    **built(
        "debian-12-arm",
        "debian-12 --arch aarch64",
        packages="/usr/bin/qemu-system-aarch64:qemu-system-arm /usr/bin/qemu-aarch64-static:qemu-user-static",
    ),
    "debian-13": Prerequisite('has_image "$fleetbox" debian-13 || "$fleetbox" image build debian-13', uses=[BUILD]),
    **built("debian-13-podman", "debian-13 --include podman,crun,catatonit,apparmor"),
    **built("debian-13-redis", "debian-13 --include redis-server"),
    **built(
        "debian-13-hardened",
        "debian-13 --include sudo-rs,rust-coreutils,nftables,locales,selinux-policy-default,selinux-utils,policycoreutils",
    ),
    "hardened": Prerequisite(
        '"$fleetbox" image build --file crates/fleetbox/tests/it/conformance/hardened.image --as hardened --memory 1G',
        uses=["debian-13-hardened"],
    ),
    "debian-11": stand_in("get_stand_in debian-11"),
    "debian-13-like": stand_in("get_stand_in debian-13 debian-13-like"),
    "debian-sid": stand_in("get_stand_in debian-sid"),
    "fedora-like": stand_in("get_stand_in fedora-like", "/usr/bin/btrfs:btrfs-progs"),
    "ubuntu-like": stand_in("get_stand_in ubuntu-like"),
    "debian-12-stand-in": stand_in("build_stand_in debian-12"),
    "debian-13-stand-in": stand_in("build_stand_in debian-13"),
}

TOOLS = {
    BUILD: Prerequisite("build", packages="/bin/ping:iputils-ping /bin/ip:iproute2 /usr/bin/openssl:openssl"),
    # These two create the golden snapshots that most tests fork. A lean test that came first would boot a root of its own.
    "default-guest": Prerequisite('"$fleetbox" run --memory 1G true', uses=["debian-12"]),
    # Only crash tests need the disk slot. The other journeys ask for it to share this snapshot.
    "small-guest": Prerequisite(
        '"$fleetbox" run --image debian-12-small --cpus 1 --memory 1G --disk-slots 1 true', uses=["debian-12-small"]
    ),
    # Tests compare fleetbox with these programs, and report it if one is missing.
    "cloud-init": Prerequisite(
        "get_cloud_init || true",
        packages=python_modules("yaml", "jsonschema", "jinja2", "requests", "configobj", "jsonpatch.py"),
    ),
    "compose": Prerequisite("get_from_conda docker-compose || true"),
    "ssh-clients": Prerequisite(
        packages="/usr/bin/rsync:rsync /usr/bin/ansible:ansible-core /usr/lib/openssh/sftp-server:openssh-sftp-server "
        + python_modules("paramiko")
    ),
    "make": Prerequisite(packages="/usr/bin/make:make /usr/bin/git:git"),
    "build-tools": Prerequisite(packages="/usr/bin/go:golang-go /usr/bin/meson:meson"),
    "nft": Prerequisite(packages="/usr/sbin/nft:nftables"),
    "python-tools": Prerequisite("get_python_linters"),
    "shellcheck": Prerequisite(packages="/usr/bin/shellcheck:shellcheck"),
    "swtpm": Prerequisite(packages="/usr/bin/swtpm:swtpm"),
    "virtiofsd": Prerequisite(
        "get_virtiofsd", packages="/usr/include/seccomp.h:libseccomp-dev /usr/include/cap-ng.h:libcap-ng-dev"
    ),
    "uefi": Prerequisite(
        packages=on_x86(
            "/usr/share/OVMF/OVMF_CODE_4M.fd:ovmf /usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed:grub-efi-amd64-signed"
        )
    ),
    "boot-loaders": Prerequisite(
        uses=["uefi"],
        packages="/usr/lib/shim/shimx64.efi.signed:shim-signed /usr/lib/grub/i386-pc/boot.img:grub-pc-bin",
    ),
    "other-kernel": Prerequisite("get_other_kernel"),
    "module-kit": Prerequisite(
        "get_module_kit", uses=["small-guest"], packages="/usr/bin/make:make /usr/include/libelf.h:libelf-dev"
    ),
    "small-kernel": Prerequisite("scripts/small-kernel target/small-kernel", uses=["kernel-source"]),
    "debug-kernel": Prerequisite(
        "scripts/small-kernel target/debug-kernel scripts/debug-kernel.config", uses=["kernel-source"]
    ),
    "kernel-source": Prerequisite(
        packages="/usr/share/doc/linux-source:linux-source /usr/bin/flex:flex /usr/bin/bison:bison /usr/bin/bc:bc "
        "/usr/bin/make:make /usr/include/libelf.h:libelf-dev /sbin/depmod:kmod",
    ),
    "small-containers": Prerequisite('scripts/container-images "$TEST_ARCHIVES" tools awkward layers'),
    "all-containers": Prerequisite('scripts/container-images "$TEST_ARCHIVES"'),
    "registry": Prerequisite(
        packages="/usr/bin/skopeo:skopeo /usr/bin/podman:podman /usr/bin/docker-registry:docker-registry"
    ),
    # Compose 5 needs a newer daemon than Debian 12's.
    "docker": Prerequisite(
        "get_conda_environment compose-2 docker-compose=2",
        packages="/usr/sbin/dockerd:docker.io /usr/bin/buildah:buildah /usr/bin/umoci:umoci /usr/bin/bsdtar:libarchive-tools",
    ),
    "redis-cli": Prerequisite(packages="/usr/bin/redis-cli:redis-tools"),
    "redis-6.0": Prerequisite("get_old_redis"),
    "etcd-3.4.16": Prerequisite("get_conda_environment etcd-3.4.16 etcd=3.4.16"),
    "node": Prerequisite("get_conda_environment node nodejs=26"),
    "go": Prerequisite("get_conda_environment go go-nocgo"),
    "venv": Prerequisite(packages="/usr/share/doc/python3-venv:python3-venv"),
    "qemu-trixie": Prerequisite("get_qemu trixie"),
    "qemu-sid": Prerequisite("get_qemu sid"),
    "cross-linker": Prerequisite("scripts/macos-tools --link-only"),
    "macos-tools": Prerequisite("scripts/macos-tools", packages="/usr/bin/llvm-objdump:llvm"),
}
