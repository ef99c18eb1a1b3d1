# No service has run this workflow yet. Only actionlint has checked it.
name: Linux

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "41 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

# A newer clippy has new warnings, which are errors here.
env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.parts.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
      # `nested` stands in for KVM, which these runners have. They lack what `fuzz` and `porcupine` need.
      - id: parts
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: |
          names='[""] + map(select(.in_ci | not).name) - ["nested", "fuzz", "porcupine"]'
          parts=$(./check --list --full --json | jq -ce "$names")
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  check:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-26.04]
        # The empty part is .ci/run.
        part: ${{ fromJSON(needs.list.outputs.parts || '[""]') }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 360
    env:
      PART: ${{ matrix.part }}
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v5
        # Some parts build earlier releases.
        with: { fetch-depth: 0 }
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - name: Allow KVM and user namespaces, which some tests use as other users
        run: |
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          echo 'KERNEL=="kvm", MODE="0666", OPTIONS+="static_node=kvm"' | sudo tee /etc/udev/rules.d/99-kvm.rules
          sudo udevadm control --reload-rules && sudo udevadm trigger --name-match=kvm && sudo udevadm settle
          chmod o+x "$HOME"
      # Several parts need root. Ubuntu 26.04 has sudo-rs, which ignores a bare --preserve-env.
      - run: |
          if [ -n "$PART" ]; then set -- ./check --yes --part "$PART"; else set -- CHECK_FETCH_ADVISORIES=1 .ci/run; fi
          sudo --preserve-env=CI,CARGO_INCREMENTAL,RUSTUP_TOOLCHAIN,MAMBA_ROOT_PREFIX \
            env -u SUDO_UID -u SUDO_GID -u SUDO_USER HOME="$HOME" PATH="$PATH" "$@"
