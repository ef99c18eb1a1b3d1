"""Tests that a setup function runs again exactly when something that it used has changed."""

import re
import subprocess
import sys
import venv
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

        @pytest.mark.fleetbox(setup=provision.install, setup_inputs_complete=True)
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
    pytester.makepyfile(
        provision="import io\nLINE = io.StringIO('echo good >state')\ndef install(vm): vm.run(LINE.getvalue())"
    )
    source = """
        import provision

        def test_edit():
            Path("provision.py").write_text(Path("provision.py").read_text().replace("good", "broken"))

        @pytest.mark.fleetbox(setup=provision.install, setup_inputs_complete=True)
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


def test_what_the_tracker_cannot_follow_is_never_stale(suite, pytester, monkeypatch):
    Path(".gitignore").write_text("stdout\nstderr\nrunpytest-*")
    pytester.run("git", "init", "-q")
    Path("Makefile").write_text("all:\n\tcat word")
    pytester.makepyfile(early="WORD = open('word').read()")
    source = """
        import io, subprocess, sqlite3, sys, early

        OPAQUE = io.StringIO(os.environ["CI_WORD"])

        @functools.cache
        def cached():
            return Path("word").read_text()

        cached()

        def lazy():
            from early import WORD
            return WORD

        ROUTES = [
            cached,
            lazy,
            lambda: getattr(early, "WORD"),
            lambda: OPAQUE.getvalue(),
            lambda: "".join(value for name, value in os.environ.items() if name.startswith("CI_W")),
            lambda: os.environ.copy()["WORD"],
            lambda: subprocess.check_output(["make", "-s"]),
            lambda: subprocess.check_output([sys.executable, "-Ic", "print(open('wo' 'rd').read())"]),
        ]

        def case(number):
            globals()[f"route{number}"] = ROUTES[number]
            exec(compile(f"def setup{number}(vm): vm.run('cat >got', input=route{number}())", __file__, "exec"), globals())
            return pytest.param(number, marks=pytest.mark.fleetbox(setup=globals()[f"setup{number}"]))

        @pytest.mark.parametrize("number", list(map(case, range(len(ROUTES)))))
        def test_it(vm, number):
            assert vm.run("cat got").stdout.strip() == os.environ["WORD" if number == 5 else "CI_WORD"]
    """
    # The environment as a whole does not include CI_WORD, so it cannot be the reason for a rerun.
    for word, of_environment in [("good", "good"), ("evil", "good"), ("evil", "evil")]:
        Path("word").write_text(word)
        monkeypatch.setenv("CI_WORD", word)
        monkeypatch.setenv("WORD", of_environment)
        suite(source, "--fleetbox-strict").assert_outcomes(passed=8)


def test_edited_tests_and_reports_do_not_repeat_a_build(suite):
    Path("Makefile").write_text("app: word\n\tcp word app")
    Path("word").write_text("good")
    Path("pom.xml").touch()
    # pytester itself changes this link between the runs.
    Path(".gitignore").write_text("runpytest-current")
    subprocess.run(["git", "init", "-q"], check=True)
    source = """
        import subprocess

        def build(vm):
            subprocess.run(["make"], check=True)
            vm.copy_to("app", "app")

        def test_early():
            Path("early.out").write_text(str(os.getpid()))

        @pytest.mark.fleetbox(setup=build)
        def test_it(vm):
            vm.run("grep good app")

        def test_late():
            Path("late.out").write_text(str(os.getpid()))
    """
    suite(source, "--junitxml=report.xml").stdout.fnmatch_lines(
        "note: the setup build depends on the whole project*`make`*"
    )
    Path("test_new.py").write_text("def test_new(): pass")
    for _ in range(2):
        assert reasons(suite(source.replace("grep", "grep -x"), "--junitxml=report.xml")) == []
    Path("word").write_text("evil")
    suite(source, "-ktest_it").assert_outcomes(failed=1)


def test_ordinary_code_raises_no_doubt_and_survives_a_new_virtual_environment(suite, monkeypatch, tmp_path):
    source = """
        import collections, dataclasses, logging, re, subprocess, sys, tempfile, typing
        from shlex import quote
        from time import monotonic

        LOG = logging.getLogger(__name__)
        Pair = collections.namedtuple("Pair", "a b")

        @dataclasses.dataclass(frozen=True)
        class Site:
            names: typing.List[str] = dataclasses.field(default_factory=list)

        def install(vm):
            LOG.info("at %s", monotonic())
            with tempfile.TemporaryDirectory() as directory:
                Path(directory, "conf").write_text(f"{Site()} {Pair(1, 2)}")
                vm.copy_to(Path(directory, "conf"), "conf")
            subprocess.run([sys.executable, "-c", "pass"], check=True)
            assert vm.run(f"echo {quote(project_path().name)}")

        @pytest.mark.fleetbox(setup=install)
        def test_it(vm):
            vm.run("true")
    """
    venv.create(tmp_path / "job", symlinks=True, system_site_packages=True)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "executable", str(tmp_path / "job/bin/python"))
        patch.setenv("PYTHONPATH", ":".join(sys.path))
        assert "note:" not in suite(source).stdout.str()
    (tmp_path / "job").rename(tmp_path / "gone")
    assert reasons(suite(source, "--fleetbox-strict")) == []
