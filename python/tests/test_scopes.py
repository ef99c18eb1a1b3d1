"""Tests of which VM a test gets: markers, scopes, the image matrix and testinfra's host."""

from pathlib import Path


def test_the_closest_marker_wins(suite):
    result = suite("""
        pytestmark = pytest.mark.fleetbox(vms=["module"])
        far = pytest.mark.fleetbox(vms=["far"])
        near = pytest.mark.fleetbox(vms=["near"])

        @far
        @pytest.mark.parametrize("label", ["far", pytest.param("near", marks=near)])
        def test_parameter(vm, label):
            assert vm.label == label

        @far
        class Base:
            def test_inherited(self, vm):
                assert vm.label == "near"

        @near
        class TestDerived(Base): pass
    """)
    result.assert_outcomes(passed=3)


def test_shared_vms_last_for_their_scope_and_judge_each_test(suite):
    result = suite("""
        def count(vm):
            return len(vm.sh("printf x >>uses; cat uses").stdout)

        @pytest.fixture(scope="module")
        def service(module_vm):
            yield module_vm
            oops(module_vm)

        def test_first(service, session_vm, vm):
            assert [count(service), count(session_vm), count(vm)] == [1, 1, 1]

        def test_unhealthy(service):
            fail_unit(service)

        @pytest.mark.fleetbox(scope="module")
        def test_later(vm, session_vm):
            assert [count(vm), count(session_vm)] == [2, 2]

        def test_unhealthy_again(service):
            fail_unit(service)

        @pytest.mark.fleetbox(cpus=3)
        def test_ignored_marker(module_vm): pass

        @pytest.mark.fleetbox(vms=2)
        class TestOne:
            @pytest.mark.parametrize("number", [1, 2])
            def test_class(self, class_cluster, number):
                assert count(class_cluster[1]) == number

        class TestTwo(TestOne): pass

        def test_requested_late(request):
            assert len(request.getfixturevalue("cluster")) == 3
    """)
    result.assert_outcomes(passed=7, failed=2, errors=2)
    result.stdout.fnmatch_lines(["*narrower scope*", "*broken.c:7*", "FAILED*test_unhealthy*", "FAILED*_again*"])


def test_each_image_of_a_matrix_gets_its_own_vm(suite):
    result = suite("""
        import json, subprocess
        pytestmark = pytest.mark.fleetbox(images=["debian-12", "debian-13"], scope="module")

        def note(name):
            listed = json.loads(subprocess.check_output(["fleetbox", "ls", "-o", "json"]))
            [image] = [vm["image"] for vm in listed if vm["name"] == name]
            with open("seen", "a") as seen:
                print(image, name, file=seen)
            return len(listed)

        def test_a(vm): assert note(vm.name) == 1
        def test_b(module_vm): note(module_vm.name)
        def test_c(host): note(host.backend.get_hostname())

        @pytest.mark.fleetbox(images=[])
        def test_empty(vm): pass
    """)
    result.assert_outcomes(passed=6, errors=1)
    seen = Path("seen").read_text().splitlines()
    assert sorted(line.split()[0] for line in seen) == ["debian-12"] * 3 + ["debian-13"] * 3
    assert len(set(seen)) == 2


def test_testinfras_host_is_the_vm_of_a_marked_test(suite):
    source = """
        marked = pytest.mark.fleetbox(vms=["guest"])

        @pytest.fixture(scope="module")
        def prepared(host):
            host.check_output("printf x >>uses")
            yield
            host.check_output("rm uses")

        @marked
        @pytest.mark.parametrize("number", [1, 2])
        def test_fresh(prepared, host, vm, number):
            assert host.check_output("cat uses") == vm.sh("cat uses").stdout == "x"

        @pytest.mark.parametrize("is_guest", [False, pytest.param(True, marks=marked), False])
        def test_mixed(host, is_guest):
            assert (host.check_output("hostname") == "guest") == is_guest

        @pytest.mark.fleetbox(setup="exit 1", scope="module")
        @pytest.mark.parametrize("number", [1, 2])
        def test_no_start(host, number): pass

        @pytest.mark.skip
        @marked
        def test_skipped(host): pass
    """
    result = suite(source, "-v")
    result.assert_outcomes(passed=5, errors=2, skipped=1)
    result.stdout.fnmatch_lines(["*test_fresh?fleetbox://vm*"])
