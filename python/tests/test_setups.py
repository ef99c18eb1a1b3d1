"""Tests that a setup function runs again exactly when something that it used has changed."""

import re
from pathlib import Path


def reasons(result):
    assert result.ret == 0
    return re.findall("running the setup .* because (.*)", result.stdout.str())


def test_a_setup_depends_on_its_code_files_and_values(suite, pytester, monkeypatch):
    pytester.makepyfile(
        provision="""
            import os, pathlib, subprocess, helper

            VERSION = os.environ.get("VERSION")
            calls = []

            def install(vm):
                from lazy import WORD
                calls.append(1)
                vm.copy_to("copied", "copied")
                vm.run(["echo", f"{VERSION} {helper.text()} {WORD} {os.getenv('FLAVOR')}"])
                vm.run("cat", input=pathlib.Path("read").read_text())
                subprocess.run(["cat", "named"], check=True)
        """,
        helper="import deep\nTEXT = open('at-import').read()\ndef text(): return TEXT",
        deep="",
        lazy="WORD = 1",
        unrelated="",
    )
    for name in ("copied", "read", "named", "at-import"):
        Path(name).touch()
    source = """
        import lazy, provision, unrelated

        @pytest.mark.fleetbox(setup=provision.install)
        @pytest.mark.parametrize("number", [1, 2])
        def test_it(vm, number):
            vm.run("true")
    """
    assert len(reasons(suite(source))) == 1
    changes = {name: [f"{name} changed"] for name in ("copied", "read", "named", "deep.py", "lazy.py")}
    for name, expected in {"unrelated.py": [], "at-import": ["the global helper.TEXT changed"], **changes}.items():
        Path(name).write_text(Path(name).read_text() + "\n#")
        assert reasons(suite(source, "-k1")) == expected
    for name, expected in {"VERSION": "the global provision.VERSION", "FLAVOR": "the variable FLAVOR"}.items():
        monkeypatch.setenv(name, "2")
        assert reasons(suite(source, "-k1")) == [f"{expected} changed"]
    assert reasons(suite(source, "-n2", "--fleetbox-rerun-setups")) == ["a rerun was requested"]


def test_a_file_that_is_saved_during_the_run_does_not_poison_the_cache(suite, pytester):
    # The fingerprint cannot look into this object, so only the file shows the change.
    pytester.makepyfile(provision="import io\nLINE = io.StringIO('echo good >state')\ndef install(vm): vm.run(LINE.getvalue())")
    source = """
        import provision

        def test_edit():
            Path("provision.py").write_text(Path("provision.py").read_text().replace("good", "broken"))

        @pytest.mark.fleetbox(setup=provision.install)
        @pytest.mark.parametrize("number", [1, 2])
        def test_state(vm, number):
            vm.run("grep good state")
    """
    assert len(reasons(suite(source))) == 1
    suite(source, "-kstate").assert_outcomes(failed=2)


def test_each_parameter_has_its_own_snapshot(suite):
    result = suite("""
        def install(vm, version):
            vm.run(f"printf {version} >version")

        def case(version):
            return pytest.param(version, marks=pytest.mark.fleetbox(setup=functools.partial(install, version=version)))

        @pytest.mark.parametrize("version", [case("1"), case("2"), case("1")])
        def test_it(vm, version):
            assert vm.run("cat version").stdout == version
    """)
    assert len(reasons(result)) == 2


def test_paths_from_another_directory(suite):
    Path("sub").mkdir()
    Path("page").write_text("root")
    Path("sub/page").write_text("sub")
    result = suite("""
        @pytest.fixture(params=[".", "sub"], autouse=True)
        def directory(request, monkeypatch):
            monkeypatch.chdir(request.param)

        def anchored(vm):
            vm.copy_to(project_path("page"), "page")

        def relative(vm):
            vm.copy_to("page", "page")

        @pytest.mark.fleetbox(setup=anchored)
        def test_anchored(vm):
            assert vm.run("cat page").stdout == "root"

        @pytest.mark.fleetbox(setup=relative)
        def test_relative(vm):
            assert vm.run("cat page").stdout == Path("page").read_text()
    """)
    assert len(reasons(result)) == 3
