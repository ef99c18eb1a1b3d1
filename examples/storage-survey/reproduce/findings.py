"""The steps of each finding. ../README.md gives the causes.

With `control` set, each function takes the same steps, but loses nothing in the decisive one.
The sync and page numbers fit the pinned versions. Pages count from 0, and syncs from 1.
"""

from collections.abc import Callable
from dataclasses import dataclass

from simulation import Fault, Outcome, Store

# Opening the store takes two syncs in fjall, and three in persy.
FJALL_FIRST_COMMIT_SYNC = 3
PERSY_FIRST_COMMIT_SYNC = 4
PERSY_JOURNAL_PAGE = 0
PERSY_ADDRESS_PAGE = 1


def failed_sync(sync: int, control: bool) -> Fault:
    return Fault("fail-keep-dirty" if control else "fail", sync)


def canopydb(store: Store, control: bool) -> Outcome:
    store.run("die 1", failed_sync(1, control))
    store.run("put 2")
    return store.check()


def fjall(store: Store, control: bool) -> Outcome:
    store.run("die 1", failed_sync(FJALL_FIRST_COMMIT_SYNC, control))
    store.run("put 2")
    store.cut_power()
    return store.check()


def jammdb_panic(store: Store, control: bool) -> Outcome:
    meta_pages = (0, 1)
    store.run("put 1", Fault("kill", 1))
    data_pages = [page for page in store.unsynced_pages() if page not in meta_pages]
    store.cut_power([] if control else data_pages)
    return store.check()


def jammdb_lost_key(store: Store, control: bool) -> Outcome:
    middle_of_new_leaf = 9
    store.run("put 1", Fault("kill", 1))
    store.cut_power([] if control else [middle_of_new_leaf])
    return store.check()


def persy_length(store: Store, control: bool) -> Outcome:
    store.run("put 1", Fault("kill", PERSY_FIRST_COMMIT_SYNC))
    store.cut_power(lose_length=not control)
    return store.check()


def persy_address(store: Store, control: bool) -> Outcome:
    store.run("die 1")
    store.cut_power([] if control else [PERSY_ADDRESS_PAGE])
    return store.check()


def persy_recovery(store: Store, control: bool) -> Outcome:
    store.run("die 1")
    store.cut_power([PERSY_JOURNAL_PAGE, PERSY_ADDRESS_PAGE])
    store.run("get 0", Fault("kill", 1))
    store.cut_power([] if control else [PERSY_ADDRESS_PAGE])
    return store.check()


def persy_restart(store: Store, control: bool) -> Outcome:
    store.run("die 1 2", failed_sync(PERSY_FIRST_COMMIT_SYNC + 1, control))
    store.run("put 3")
    store.cut_power()
    return store.check()


def persy_hang(store: Store, control: bool) -> Outcome:
    # The error alone causes the hang, so this control has no fault at all.
    if control:
        store.run("put 1 2")
        return store.check()
    return store.try_run("put 1 2", Fault("fail", PERSY_FIRST_COMMIT_SYNC), timeout_seconds=10)


def duckdb(store: Store, control: bool) -> Outcome:
    page_in_metadata_block = 5
    # The commit only syncs the log. The database file's first sync belongs to the checkpoint on closing.
    store.run("put 1", Fault("kill", 1))
    store.cut_power([] if control else [page_in_metadata_block])
    return store.check()


@dataclass(frozen=True)
class Finding:
    library: str
    steps: Callable[[Store, bool], Outcome]
    # Text that the output must contain, so that an unrelated failure does not count.
    symptom: str


FINDINGS = {
    "canopydb": Finding("canopydb", canopydb, "key 2 is lost"),
    "fjall": Finding("fjall", fjall, "key 2 is lost"),
    "jammdb-panic": Finding("jammdb", jammdb_panic, "Did not find freelist page"),
    "jammdb-lost-key": Finding("jammdb", jammdb_lost_key, "key 0 is lost"),
    "persy-length": Finding("persy", persy_length, "failed to fill whole buffer"),
    "persy-address": Finding("persy", persy_address, "the snapshot is broken"),
    "persy-recovery": Finding("persy", persy_recovery, "key 1 is lost"),
    "persy-restart": Finding("persy", persy_restart, "index out of bounds"),
    "persy-hang": Finding("persy", persy_hang, "still running after"),
    "duckdb": Finding("duckdb", duckdb, "does not match stored checksum"),
}
