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
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.parts.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
      # `kvm` stands in for KVM, which these runners have. The fuzzing in `hours` needs a nightly compiler.
      - id: parts
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: |
          names=$(sed -n 's/^PARTS=(\(.*\))/\1/p' scripts/check/parts.sh)
          echo "parts=$(jq -cR '[""] + split(" ") - ["journeys", "remote", "kvm", "hours"] + ["campaign"]' <<<"$names")" >>"$GITHUB_OUTPUT"

  check:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        # The empty part is .ci/run, which includes `journeys` and `remote`.
        part: ${{ fromJSON(needs.list.outputs.parts || '[""]') }}
    runs-on: ubuntu-24.04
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
      # Several parts need root.
      - run: |
          if [ -n "$PART" ]; then set -- ./check --yes --part "$PART"; else set -- .ci/run; fi
          sudo --preserve-env env -u SUDO_UID -u SUDO_GID -u SUDO_USER PATH="$PATH" "$@"
