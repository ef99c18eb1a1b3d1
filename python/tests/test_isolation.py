"""Tests that a test's mocks and other plugins do not change what fleetbox does."""

import os
from pathlib import Path


def test_mocks_do_not_reach_fleetbox(suite, monkeypatch, tmp_path):
    (tmp_path / "state").mkdir(mode=0o700)
    (tmp_path / ".fleetbox").symlink_to(os.environ["FLEETBOX_HOME"])
    monkeypatch.delenv("FLEETBOX_HOME")
    Path("conf").write_text("copied")
    result = suite("""
        import contextlib, subprocess
        from unittest import mock

        STATE = Path.home() / ".fleetbox"
        MOCKED = {
            "processes": "subprocess.run subprocess.Popen os.waitpid os.read os.pipe shutil.which sys.executable",
            "files": "builtins.open io.open os.open os.unlink os.access tempfile.NamedTemporaryFile tempfile.TemporaryFile",
            "paths": "os.path.exists os.path.isabs pathlib.Path.exists pathlib.Path.read_bytes",
            "network": "socket.socket socket.socketpair select.poll selectors.DefaultSelector json.loads json.dumps time.sleep",
        }

        @contextlib.contextmanager
        def patched(how, tmp_path):
            with contextlib.ExitStack() as stack:
                patch = stack.enter_context(pytest.MonkeyPatch.context())
                if how == "variables":
                    for name in ("HOME", "PATH", "TMPDIR", "XDG_RUNTIME_DIR"):
                        patch.setenv(name, str(tmp_path / "absent"))
                elif how == "cleared":
                    stack.enter_context(mock.patch.dict(os.environ, clear=True))
                elif how == "directory":
                    patch.chdir(tmp_path)
                    tmp_path.rmdir()
                elif how == "pyfakefs":
                    from pyfakefs.fake_filesystem_unittest import Patcher
                    stack.enter_context(Patcher())
                for name in MOCKED.get(how, "").split():
                    stack.enter_context(mock.patch(name))
                yield

        CONF = str(project_path("conf"))

        def install(vm, how):
            vm.copy_to(CONF, "conf")
            with open(CONF, "rb") as file:
                assert subprocess.run(["/bin/cat", CONF], capture_output=True).stdout == file.read() == b"copied"

        def case(how):
            return pytest.param(how, marks=pytest.mark.fleetbox(setup=functools.partial(install, how=how)))

        @pytest.mark.parametrize("how", list(map(case, [*MOCKED, "variables", "cleared", "directory", "pyfakefs"])))
        def test_it(request, how, tmp_path):
            with patched(how, tmp_path):
                vm = request.getfixturevalue("vm")
                ended = vm.sh("cat conf -; exit 3", input="!", check=False, timeout=60)
                vm.snapshot()
            assert (ended.returncode, ended.stdout) == (3, "copied!")
            assert list(STATE.glob(f"clusters/*/{vm.name}"))
    """, "--fleetbox-strict")  # fmt: skip
    result.assert_outcomes(passed=8)


def test_a_setup_sees_and_depends_on_what_a_fixture_has_set(suite):
    suite("""
        @pytest.fixture(autouse=True, params=["/one", "/two"])
        def home(request, monkeypatch):
            monkeypatch.setenv("HOME", request.param)

        def install(vm):
            vm.run(f"printf {Path.home()} >got")

        SETUPS = [install, 'fleetbox ssh vm "printf $HOME >got"']

        @pytest.mark.parametrize("_", [pytest.param(0, marks=pytest.mark.fleetbox(setup=it)) for it in SETUPS])
        def test_it(vm, _):
            assert vm.run("cat got").stdout == os.environ["HOME"]
    """).assert_outcomes(passed=4)


def test_a_rerun_repeats_the_failed_setup_of_a_shared_vm(suite):
    source = """
        attempts = []

        def install(vm):
            attempts.append(1)
            vm.sh(f"test {len(attempts)} = 2")

        pytestmark = pytest.mark.fleetbox(scope="module", setup=install, setup_exclude="test_suite.attempts")

        def test_first(vm):
            vm.sh("true")

        def test_second(module_vm):
            module_vm.sh("true")
    """
    suite(source).assert_outcomes(errors=2)
    assert suite(source, "--reruns=2").parseoutcomes() == {"passed": 2, "rerun": 1}
