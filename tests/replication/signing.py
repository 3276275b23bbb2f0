"""A replicated volume at the trust level `services`. The cluster stays at that level, so no other phase can follow."""

import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager

import cluster
import database
import scenarios
from checks import check_all, check_commits
from database import VOLUME, Ledger
from harness import Unavailable, eventually, run, step

DENIED_BY_POLICY = "BH-E0331"


def signing(ledger: Ledger) -> None:
    # The phase `remove` has deleted the database with these commits.
    ledger.forget(ledger.commits.copy())
    with signing_key():
        run("bulkhead trust init --level services --yes")
        scenarios.create(ledger)
    run("bulkhead trust check")
    fail_over(ledger)
    revoke(ledger)
    return_to_one_copy(ledger)
    reject_deployment()
    remove_volume()


def fail_over(ledger: Ledger) -> None:
    step("failing over without a key")
    pair = cluster.await_pair(VOLUME)
    pair.primary.power_off()
    ledger.await_commit(pair.secondary)
    pair.primary.power_on()
    check_all(ledger)


def revoke(ledger: Ledger) -> None:
    step("revoking the signature")
    pair = cluster.await_pair(VOLUME)
    with signing_key():
        run(f"bulkhead trust revoke --yes {digest_of(VOLUME)}")
    for guest in pair.primary, pair.secondary:
        eventually(f"{guest} has sealed its copy", lambda: "cs:StandAlone" in guest.run("cat /proc/drbd"))
    ledger.await_commit(pair.primary)
    eventually("the volume has a condition", lambda: cluster.conditions(VOLUME))
    with fails_with("replication is revoked"):
        run("bulkhead trust check")
    with signing_key():
        run(f"bulkhead trust revoke --yes --undo {digest_of(VOLUME)}")
    check_all(ledger)


def return_to_one_copy(ledger: Ledger) -> None:
    step("returning to one copy")
    with fails_with(DENIED_BY_POLICY):
        cluster.deploy("shop", database.stack(replicas=1))
    pair = cluster.await_pair(VOLUME)
    with signing_key():
        cluster.deploy("shop", database.stack(replicas=1))
    scenarios.await_deletion(pair.volume_id, pair.secondary)
    check_commits(ledger)
    run("bulkhead trust check")


def reject_deployment() -> None:
    step("asking for two copies in a deployment that is rejected after it was signed")
    stack = database.stack()
    stack["volumes"]["revoked"] = {"x-size": "16m", "x-replicas": 2}
    stack["services"]["db"]["volumes"].append("revoked:/revoked")
    with signing_key():
        run(f"bulkhead trust revoke --yes {digest_of('shop_revoked')}")
        with fails_with(DENIED_BY_POLICY, path_of(VOLUME)):
            cluster.deploy("shop", stack)
    run("bulkhead trust check")


def remove_volume() -> None:
    step("removing a signed volume")
    with signing_key():
        run("bulkhead volume create --yes scratch --size 16m --replicas 2")
    with fails_with(DENIED_BY_POLICY):
        run("bulkhead volume rm --yes scratch")
    with signing_key():
        run("bulkhead volume rm --yes scratch")
    eventually("the name is free", lambda: run("bulkhead volume create scratch"))
    run("bulkhead trust check")


def path_of(volume: str) -> str:
    return f"stacks/shop/volumes/{volume}/replicated"


def digest_of(volume: str) -> str:
    return "sha256:" + hashlib.sha256(path_of(volume).encode()).hexdigest()


@contextmanager
def signing_key() -> Iterator[None]:
    """Lets commands sign."""
    os.environ["BULKHEAD_PASSPHRASE"] = "correct horse battery staple"
    yield
    del os.environ["BULKHEAD_PASSPHRASE"]


@contextmanager
def fails_with(*texts: str) -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        assert all(text in str(error) for text in texts), f"expected {texts}, but {error}"
    else:
        raise AssertionError(f"expected {texts}, but the command has succeeded")
