# No service has run this workflow yet. Only actionlint has checked it.
name: macOS

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

# A newer clippy has new warnings, which are errors here.
env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  # GitHub's Macs are virtual and cannot boot machines.
  without-machines:
    strategy:
      matrix:
        runner: [macos-15, macos-26]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: ./check --quick
      - name: Sign the command, and read the entitlement back
        run: |
          cargo build --locked --package fleetbox-cli
          codesign --force --sign - --entitlements crates/fleetbox/src/engine/choose/entitlements.plist target/debug/fleetbox
          codesign --display --entitlements - target/debug/fleetbox | grep com.apple.security.virtualization

  # This needs a physical Mac with Rust and QEMU. Pull requests must not start it, because it runs their code there.
  with-machines:
    if: github.event_name == 'workflow_dispatch'
    runs-on: [self-hosted, macOS, ARM64]
    timeout-minutes: 90
    env:
      FLEETBOX_EMULATION: deny
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: ./quickstart
      - run: FLEETBOX_BACKEND=qemu cargo run --locked --package fleetbox-cli -- doctor --strict --boot
      - run: FLEETBOX_BACKEND=vz cargo run --locked --package fleetbox-cli -- doctor --strict --boot
      - run: FLEETBOX_BACKEND=qemu FLEETBOX_REQUIRE=qemu cargo test --locked --package fleetbox --test it -- conformance
      - run: FLEETBOX_BACKEND=vz FLEETBOX_REQUIRE=vz cargo test --locked --package fleetbox --test it -- conformance
