# shellcheck shell=bash
# The checks of ./check that run no test.

# scripts_in LANGUAGE: prints the files of sh or python that are not exempt.
scripts_in() {
    local file
    git ls-files --cached --others --exclude-standard ':!fuzz/corpus' ':!releases' ':!*.rs' | grep -vxFf scripts/check/exempt.txt |
        while read -r file; do
            case $1:$file in
            sh:*.sh | python:*.py) [ ! -f "$file" ] || echo "$file" ;;
            *) if head -n 1 "$file" 2>/dev/null | grep -aq "^#!.*$1"; then echo "$file"; fi ;;
            esac
        done
}

# These take seconds, and need no build.
check_sources() {
    cargo fmt --all --check
    cargo fmt --manifest-path fuzz/Cargo.toml --check
    cargo fmt --manifest-path examples/storage-survey/Cargo.toml --check
    # It has a lock file of its own, which must match the library's dependencies.
    cargo metadata --locked --format-version 1 --manifest-path fuzz/Cargo.toml >/dev/null
    if [ ! -e .git ]; then
        left_out 'the lints of scripts' 'this is no git checkout'
        return
    fi
    if is_mac && ! command -v shellcheck >/dev/null; then
        left_out 'the lints of scripts' 'they need: brew install shellcheck'
        return
    fi
    # The files of ./check share variables, so they are checked as a whole, from the one that reads the others.
    scripts_in sh | grep -v '^scripts/check/' | xargs shellcheck --external-sources
    shellcheck --external-sources --check-sourced scripts/check/steps.sh
    local -x PYTHONPATH=$tools/linters
    scripts_in python | xargs "$tools/linters/bin/ruff" check --quiet --no-cache
    scripts_in python | xargs "$tools/linters/bin/ruff" format --diff --quiet --no-cache
    scripts_in python | grep -vE '(^|/)tests/|_test\.py$' |
        xargs python3 -m mypy --strict --scripts-are-modules --no-error-summary --cache-dir "$tools/linters/cache"
}

check_table() {
    if is_mac; then
        left_out 'the lint of the suites' 'some of their tests only exist on Linux'
    else
        python3 -B scripts/check/selection.py "$reports/tests.json"
    fi
}

check_code() {
    if is_mac; then left_out tidy 'xtask is for Linux'; else "$xtask" tidy; fi
    cargo clippy --locked "${crates[@]}" --all-targets -- -D warnings
    # `--all-targets` leaves out a test that is not run.
    cargo clippy --locked "${crates[@]}" --test guide -- -D warnings
}

check_book() {
    if ! get_from_conda mdbook || ! get_from_conda lychee; then
        left_out 'the book and its links' 'they need mdbook and lychee, or micromamba'
        return
    fi
    mdbook build docs
    # A link that leaves docs/src works in the sources but not in the book, so both are checked.
    lychee --offline --include-fragments --no-progress --root-dir "$PWD/target/book" ./*.md docs/*/*.md target/book/*.html
}

check_dependencies() {
    get_cargo_tool deny 0.22.3
    cargo deny --all-features check bans licenses sources
    # The advisories are on GitHub, which not every host reaches. An old copy is better than none.
    if [ "${CHECK_FETCH_ADVISORIES:-1}" = 1 ] && cargo deny fetch db; then
        cargo deny --all-features check advisories
    elif compgen -G "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs/*/crates" >/dev/null; then
        left_out 'new advisories' 'they were not fetched'
        cargo deny --offline --all-features check advisories
    else
        left_out advisories 'they were not fetched, and none are here'
    fi
}

check_documentation() {
    # Without --lib, cargo would check the library once more, only to document xtask. --examples turns on the features of
    # the dev-dependencies, as clippy has them. Without it, cargo would check many dependencies again.
    RUSTDOCFLAGS='-D warnings' cargo doc --quiet --locked --workspace --all-features --no-deps --lib --examples
    cargo test --locked --workspace --all-features --doc
}
