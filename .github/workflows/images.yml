# No service has run this workflow yet. Only actionlint has checked it.
name: Published images

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    # A binary from the older runner also works on the newer one.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    outputs:
      boots: ${{ steps.list.outputs.boots }}
    steps:
      - uses: actions/checkout@v5
      # The images in links.json need UEFI, and the runners only get firmware for QEMU.
      - id: list
        run: |
          pairs='[{image: (add | keys[]), backend: "qemu"}, {image: (first | keys[]), backend: "cloud-hypervisor"}]'
          echo "boots=$(jq -cs "$pairs" crates/fleetbox/src/engine/images/{catalog,links}.json)" >>"$GITHUB_OUTPUT"
      - run: cargo build --release --locked --package fleetbox-cli
      - uses: actions/upload-artifact@v6
        with: { name: fleetbox, path: target/release/fleetbox }

  boot:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-26.04]
        boot: ${{ fromJSON(needs.build.outputs.boots) }}
    env:
      FLEETBOX_BACKEND: ${{ matrix.boot.backend }}
      FLEETBOX_EMULATION: deny
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/download-artifact@v7
        with: { name: fleetbox }
      - run: |
          chmod +x fleetbox
          # Ubuntu restricts user namespaces, which leaves QEMU on the switch. cloud-hypervisor needs them.
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=${{ matrix.boot.backend == 'qemu' && 1 || 0 }}
          sudo apt-get update && sudo apt-get install -y --no-install-recommends qemu-system-x86 ovmf
          # Installing a package can make udev undo a plain chmod, so this uses a rule.
          echo 'KERNEL=="kvm", MODE="0666", OPTIONS+="static_node=kvm"' | sudo tee /etc/udev/rules.d/99-kvm.rules
          sudo udevadm control --reload-rules && sudo udevadm trigger --name-match=kvm && sudo udevadm settle
      - run: ./fleetbox doctor --strict --boot ${{ matrix.boot.image }} ${{ matrix.boot.backend == 'qemu' && '--full' || '' }}
      - if: matrix.boot.image == 'debian-12'
        run: ./fleetbox run --lean --strict-health -- uname -a
      - name: A crash test finds a missing fsync
        if: matrix.boot.image == 'debian-12' && matrix.boot.backend == 'qemu'
        run: |
          ./fleetbox crash test -o json --workload 'date > a; mark a' --check 'xargs -r ls' >report.json || true
          test "$(jq -c .finding.lost_marks report.json)" = '["a"]'
