# shellcheck shell=bash
# What ./check needs of a host: packages, tools in the target directory, and images in the state directory of the tests.

# prepare PACKAGES: does everything that may ask a question, before any job starts.
prepare() {
    local more_packages=$1
    python3 -m pip --version >/dev/null 2>&1 || more_packages+=" /usr/bin/pip3:python3-pip"
    # Unit tests run sshd on sockets of their own. Where systemd runs, the package would also start it on port 22.
    [ -d /run/systemd/system ] || more_packages+=" /usr/sbin/sshd:openssh-server"
    prepare_host
    if ! is_mac; then
        open_tun
        # Root's sshd needs this directory, which its service would make.
        [ "$(id -u)" != 0 ] || mkdir -p /run/sshd
    fi
    mkdir -p "$tools"
    # cargo marks the directory only if it makes it itself, and fleetbox finds the place for bundles by the mark.
    [ -e "$target/CACHEDIR.TAG" ] || echo 'Signature: 8a477f597d28d172789f06886806bc55' >"$target/CACHEDIR.TAG"
    if [[ " $CHECK_PREREQUISITES " = *' debian-12 '* && $(id -u) != 0 && ! -d $FLEETBOX_HOME/cache/images && ! -x $target/quick/fleetbox ]]; then
        if agreed 'use sudo to build an image like the published debian-12?' && as_root true; then touch "$reports/may-sudo"; fi
    fi
}

# Tests hold user data against cloud-init's own reader. The package is only unpacked: installed, it would configure this host.
get_cloud_init() {
    [ ! -d "$tools/cloud-init" ] || return 0
    local new=$tools/cloud-init.new
    rm -rf "$new" && mkdir -p "$new" &&
        (cd "$new" && apt-get download -qq cloud-init 2>/dev/null && dpkg -x ./*.deb .) &&
        [ -d "$new/usr/lib/python3" ] && mv "$new" "$tools/cloud-init"
}

# get_from_conda PROGRAM: unless the host has it, gets conda-forge's package of that name. Fails without micromamba.
get_from_conda() {
    command -v "$1" >/dev/null && return
    command -v micromamba >/dev/null && micromamba create -q -y -p "$tools/$1" -c conda-forge "$1" &&
        mkdir -p "$tools/bin" && ln -sf "../$1/bin/$1" "$tools/bin/"
}

# get_conda_environment DIRECTORY PACKAGE: installs the package below $tools.
get_conda_environment() {
    compgen -G "$tools/$1/conda-meta/${2/=/-}*.json" >/dev/null || micromamba create -q -y -p "$tools/$1" -c conda-forge "$2"
}

# get_cargo_tool NAME VERSION: unless the host has cargo-NAME, gets conda-forge's, or else builds it, which takes minutes.
get_cargo_tool() {
    cargo "$1" --version >/dev/null 2>&1 && return
    get_from_conda "cargo-$1" && return
    cargo install --quiet --locked --debug --version "$2" --root "$tools" --target-dir "$tools/build-$1" "cargo-$1"
    rm -rf "$tools/build-$1"
}

# Debian 12 has none that is new enough.
get_virtiofsd() {
    [ ! -x "$tools/bin/virtiofsd" ] || return 0
    CARGO_PROFILE_DEV_DEBUG=0 cargo install --quiet --locked --debug --version 1.14.0 --root "$tools" virtiofsd
}

get_python_linters() {
    local stamp=$tools/linters/packages
    local pins=('ruff==0.17.*' 'mypy==2.5.*' 'pytest==9.*' 'pytest-xdist==3.*' 'pytest-testinfra==10.*'
        'pytest-rerunfailures==16.*' 'pyfakefs==6.*')
    [ "$(cat "$stamp" 2>/dev/null)" != "${pins[*]}" ] || return 0
    rm -rf "$tools/linters" && mkdir -p "$tools/linters"
    python3 -m pip install --quiet --disable-pip-version-check --target "$tools/linters" "${pins[@]}"
    echo "${pins[*]}" >"$stamp"
}

get_coverage() {
    cargo llvm-cov --version >/dev/null 2>&1 && return
    local llvm bin version=0.9.4
    # The tools that merge coverage must be of the compiler's LLVM.
    llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    bin=$tools/llvm-$llvm/bin
    if [ ! -x "$bin/llvm-cov" ]; then
        get_conda_environment "llvm-$llvm" "llvm-tools=$llvm" 2>/dev/null || get_llvm_of_sid "$llvm" "$bin" || return
    fi
    # conda-forge's is too old to find the binaries of cargo 1.100. cargo does nothing if this version is installed.
    cargo install --quiet --locked --debug --version $version --root "$tools/llvm-cov" cargo-llvm-cov || return
    export PATH=$PATH:$tools/llvm-cov/bin LLVM_COV=$bin/llvm-cov LLVM_PROFDATA=$bin/llvm-profdata
}

# get_llvm_of_sid VERSION DIRECTORY: for a compiler whose LLVM is newer than conda-forge's.
get_llvm_of_sid() {
    local root=$tools/llvm-$1.root program
    [ "$(uname -m)" = x86_64 ] && unpack_packages sid "llvm-$1" "$root" || return
    mkdir -p "$2"
    for program in llvm-profdata llvm-cov; do
        write_launcher "$2/$program" "$root" "usr/lib/llvm-$1/bin/$program"
    done
}

# unpack_packages SUITE PACKAGES ROOT: unpacks Debian's packages and their dependencies, without installing them.
unpack_packages() {
    local options=()
    # sid's index expires in a week, and a mirror may be an older snapshot. Its signature is checked all the same.
    [ "$1" != sid ] || options=('--aptopt=Acquire::Check-Valid-Until "false"')
    rm -rf "$3"
    mmdebstrap --quiet --mode=chrootless --variant=extract --include="$2" "${options[@]}" "$1" "$3" http://deb.debian.org/debian
}

# write_launcher FILE ROOT PROGRAM [ARGUMENTS [VARIABLES]]: writes a script that runs an unpacked program with its own libraries.
write_launcher() {
    local libraries=$2/usr/lib/x86_64-linux-gnu
    install /dev/stdin "$1" <<END
#!/bin/sh
${5:-} exec '$libraries/ld-linux-x86-64.so.2' --library-path '$libraries' '$2/$3' ${4:-} "\$@"
END
}

# build_image NAME ARGUMENT...: builds the image, unless it was built with these arguments.
build_image() {
    local stamp=$tools/$1.arguments
    has_image "$fleetbox" "$1" && [ "$(cat "$stamp" 2>/dev/null)" = "$*" ] && return
    "$fleetbox" image build --as "$@"
    echo "$*" >"$stamp"
}

# image_path NAME
image_path() { "$fleetbox" image pull "$1" | cut -d ' ' -f 2-; }

# build_stand_in NAME
build_stand_in() {
    [ ! -e "target/stand-in/$1.qcow2" ] || return 0
    [ "$CHECK_SUITES" != main ] || build_everything
    as_root "$xtask" stand-in "$1"
    # The directory may also hold the tree of another build, whose programs would lose their setuid bits.
    as_root chown "$(id -u):$(id -g)" target/stand-in "target/stand-in/$1.qcow2"
}

# get_stand_in NAME [IMAGE_NAME]: builds and imports it unless it is here.
get_stand_in() {
    has_image "$fleetbox" "${2:-$1}" && return
    build_stand_in "$1"
    "$fleetbox" image import "target/stand-in/$1.qcow2" "${2:-$1}"
}

# get_qemu SUITE: unpacks that suite's QEMU with its libraries, and writes $tools/qemu-SUITE/qemu-system-ARCH, which runs it.
get_qemu() {
    local root=$tools/qemu-$1 arch
    [ ! -x "$root/qemu-system-x86_64" ] || return 0
    unpack_packages "$1" qemu-system-x86,qemu-system-arm "$root"
    for arch in aarch64 x86_64; do
        write_launcher "$root/qemu-system-$arch" "$root" "usr/bin/qemu-system-$arch" \
            "-L '$root/usr/share/qemu' -L '$root/usr/share/seabios'" "QEMU_MODULE_DIR='$root/usr/lib/x86_64-linux-gnu/qemu'"
    done
}

# Debian 13's kernel, as a custom kernel for debian-12.
get_other_kernel() {
    [ ! -d "$tools/kernel" ] || return 0
    unpack_packages trixie "linux-image-cloud-$(dpkg --print-architecture)" "$tools/kernel.new"
    mv "$tools/kernel.new" "$tools/kernel"
}

# The package and the headers of debian-12-small's kernel, as image.deb and build.
get_module_kit() {
    local release new=$TEST_MODULE_KIT.new
    release=$("$fleetbox" run -q --image debian-12-small --cpus 1 --memory 1G --lean uname -r)
    [ ! -d "$TEST_MODULE_KIT/usr/src/linux-headers-$release" ] || return 0
    rm -rf "$new" "$TEST_MODULE_KIT"
    # Installing them would bring a second compiler, so this only uses mmdebstrap's apt.
    local packages="linux-image-$release linux-headers-$release linux-headers-${release%-cloud-*}-common linux-kbuild-${release%.*}"
    mmdebstrap --quiet --mode=chrootless --variant=extract --include=base-files \
        --extract-hook="cd \"\$1\" && APT_CONFIG=\$MMDEBSTRAP_APT_CONFIG apt-get download -qq $packages" bookworm "$new"
    mv "$new"/linux-image-*.deb "$new/image.deb"
    for package in "$new"/linux-*.deb; do dpkg -x "$package" "$new"; done
    ln -s "usr/src/linux-headers-$release" "$new/build"
    sed -i "s,/usr/src/,$TEST_MODULE_KIT&," "$new/build/Makefile"
    sed -i 's/gcc-[0-9]*/gcc/' "$new/build/.kernelvariables"
    mv "$new" "$TEST_MODULE_KIT"
}

# The tests' debian-12 is the image that ./quickstart has fetched or built, or else a stand-in for the published one.
get_default_image() {
    if has_image "$fleetbox" debian-12; then
        :
    elif FLEETBOX_HOME=$user_state has_image "$fleetbox" debian-12; then
        "$fleetbox" image import "$(FLEETBOX_HOME=$user_state image_path debian-12)" debian-12
    elif [ "$(uname -m)" = x86_64 ] && [[ $(id -u) = 0 || -e $reports/may-sudo ]] && as_root true; then
        get_stand_in debian-12
    else
        "$fleetbox" image build debian-12
    fi
    [ -e target/stand-in/debian-12.qcow2 ] ||
        left_out 'the stand-in for the published image' 'it is only built by root on x86-64, on a host without debian-12'
}

# Debian 11's Redis, with the libraries that debian-12-stores lacks.
get_old_redis() {
    local root=$tools/redis-6.0.root
    [ ! -d "$tools/redis-6.0" ] || return 0
    unpack_packages bullseye redis-tools "$root"
    mkdir "$root/picked"
    cp "$root"/usr/lib/*/lib{ssl.so.1.1,crypto.so.1.1,lua5.1*.so.0} "$root/picked"
    # The program behaves according to its name.
    cp "$root/usr/bin/redis-check-rdb" "$root/picked/redis-server"
    mv "$root/picked" "$tools/redis-6.0"
    rm -rf "$root"
}
