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
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    outputs:
      images: ${{ steps.list.outputs.images }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "images=$(jq -cs 'add | keys' crates/fleetbox/src/engine/images/{catalog,links}.json)" >>"$GITHUB_OUTPUT"
      - run: cargo build --release --locked --package fleetbox-cli
      - uses: actions/upload-artifact@v4
        with: { name: fleetbox, path: target/release/fleetbox }

  boot:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        image: ${{ fromJSON(needs.build.outputs.images) }}
        # Ubuntu restricts user namespaces, which leaves QEMU on the switch. Without that, cloud-hypervisor comes first.
        restricted: [0, 1]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/download-artifact@v4
        with: { name: fleetbox }
      - run: |
          chmod +x fleetbox
          sudo chmod 666 /dev/kvm
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=${{ matrix.restricted }}
          sudo apt-get update && sudo apt-get install -y --no-install-recommends qemu-system-x86 ovmf
          ./fleetbox doctor -o json | jq -e '.[] | select(.name == "kvm") | .verdict == "good"'
      - run: ./fleetbox doctor --boot ${{ matrix.image }}
