"""The tests that languages.rs times."""

import statistics
import timeit


def test_empty(vm):
    pass


def test_testinfra(vm, record_testsuite_property):
    runners = {"run": vm, "testinfra": vm.testinfra()}
    times = {name: [] for name in runners}
    for _ in range(40):
        for name, runner in runners.items():
            times[name].append(timeit.timeit(lambda runner=runner: runner.run("true"), number=1))
    for name, samples in times.items():
        record_testsuite_property(name, statistics.median(samples))
