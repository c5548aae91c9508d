# SPDX-License-Identifier: Apache-2.0
"""The table of promises and front ends. Each test is a row, and front_ends.py has the columns.

The table runs on two clusters of three servers: one under conf/policy/production.yaml, and one with
the starter policy and no options. No cell waits between an officer's command and the request that
must be refused.
"""

import collections
import contextlib

import pytest

from fixture import wait_until
from fixture.approval import OFFICERS

from .deployment import Production, Starter
from .front_ends import FOUND, FRONT_ENDS, MISSING

SITES = {"production": Production, "starter": Starter}


def promise(sites=SITES, **empty_cells):
    """Runs a test for each front end, except those for which `empty_cells` gives a reason."""
    assert set(empty_cells) < set(FRONT_ENDS) and all(empty_cells.values())
    groups = [pytest.param(n, marks=pytest.mark.xdist_group(f"promises-{n}")) for n in sites]
    by_site = pytest.mark.parametrize("site", groups, indirect=True, scope="module")
    columns = pytest.mark.parametrize("front_end", [n for n in FRONT_ENDS if n not in empty_cells])
    return lambda test: by_site(columns(test))


def promise_of_the_policy(**empty_cells):
    """A row that needs a rule, an approval or an alert, which the starter policy lacks."""
    return promise(["production"], **empty_cells)


@pytest.fixture(scope="module")
def site(request):
    with contextlib.ExitStack() as cleanup:
        yield SITES[request.param]().set_up(cleanup)


@pytest.fixture
def start(site, front_end):
    """Returns a function that starts an application, whose key has the given class."""
    with contextlib.ExitStack() as cleanup:
        yield lambda key_class="plain": FRONT_ENDS[front_end](site, cleanup, key_class).start()


def assert_served(app):
    assert app.possible_uses() == set(app.uses)


def assert_refused(app, actions):
    assert [action for action in actions if app.try_to(action)] == []


def assert_shut_out(app):
    assert_refused(app, app.uses + app.changes)


def forbid(app, action):
    return f"rules:\n  - {{id: no, who: {app.identity}, forbid: [{action}]}}\n"


# --- Identities ---


@promise()
def test_revoking_an_identity_is_immediate_and_spares_the_others(site, start):
    app, other = start(), start()
    assert_served(app)

    site.with_votes("identity", "revoke", app.identity, "--yes")
    assert_shut_out(app)
    assert_served(other)


@promise()
def test_one_officer_suspends_an_identity_until_it_is_resumed(site, start):
    app = start()
    assert_served(app)

    site.alone("identity", "suspend", app.identity)
    assert_shut_out(app)

    site.undo("identity", "resume", app.identity)
    assert_served(app)


# --- Key states ---


@promise()
def test_revoking_a_key_is_immediate(site, start):
    app = start()
    assert_served(app)

    site.with_votes("key", "revoke", *app.selector, "--yes")
    assert_refused(app, app.uses)


@promise()
def test_one_officer_freezes_a_key_until_it_is_resumed(site, start):
    app = start()
    assert_served(app)

    site.alone("key", "suspend", *app.selector)
    assert_refused(app, app.uses + app.changes)

    site.undo("key", "resume", *app.selector)
    assert_served(app)


def assert_agreement(app, state, allowed):
    print(f"--- {state}")
    assert app.possible_uses() == allowed.intersection(app.uses)

    # Many applications would create a key that is missing, or read every key of a list.
    answer = app.look_up()
    assert answer != MISSING
    assert app.is_listed() == (answer == FOUND)

    if state not in app.unnamed_states:
        claims = app.claims()
        assert claims == {use: use in allowed for use in claims}


@promise()
def test_lists_reads_and_uses_agree_in_every_state(site, start):
    app = start()
    assert_agreement(app, "active", {"encrypt", "decrypt", "export"})

    for state, command, allowed in [
        ("suspended", "suspend", set()),
        ("suspended", "suspend --process", {"decrypt"}),
        ("deactivated", "revoke --yes --deactivated", set()),
        ("deactivated", "revoke --yes --deactivated --process", {"decrypt", "export"}),
        ("compromised", "revoke --yes --process", {"decrypt", "export"}),
        ("compromised", "revoke --yes", set()),
    ]:
        site.with_votes("key", *command.split(), *app.selector)
        assert_agreement(app, state, allowed)


@promise(secret_command="a secret has no dates", kv="a secret has no dates")
def test_lists_reads_and_uses_agree_outside_of_a_keys_dates(site, start):
    app = start()

    site.set_attributes(app, START_DATE=b"29990101")
    assert_agreement(app, "before-start", {"export"})

    site.set_attributes(app, START_DATE=b"", END_DATE=b"20000101")
    assert_agreement(app, "after-end", {"decrypt", "export"})


@pytest.mark.parametrize("key_class", ["plain", "kept"], ids=["erased", "waiting"])
@promise()
def test_lists_reads_and_uses_agree_that_a_destroyed_key_is_gone(site, start, key_class):
    app = start(key_class)
    site.with_votes(*app.destruction())

    assert_refused(app, app.uses)
    assert (app.is_listed(), app.look_up()) == (False, MISSING)


# --- The policy ---


@promise_of_the_policy()
def test_a_rule_forbids_each_action(site, start):
    app = start()

    for action in app.uses + app.changes:
        with site.policy_with(forbid(app, action)):
            assert_refused(app, [action])
        assert app.try_to(action)


@promise_of_the_policy(kms="it only encrypts and decrypts, which never need approval")
def test_an_action_waits_for_two_votes(site, start):
    app = start("guarded")

    for action in app.uses + app.changes:
        if action in ("encrypt", "decrypt", "modify"):
            continue

        assert_refused(app, [action])
        (approval,) = site.pending_approvals()
        for officer in OFFICERS[:2]:
            assert_refused(app, [action])
            site.vote(officer, f"{approval.id:x}")

        assert app.try_to(action)


@promise(kms="the protocol destroys no key")
def test_a_destruction_can_be_canceled_during_the_waiting_period(site, start):
    app = start("kept")

    app.destroy()
    assert_refused(app, app.uses)
    app.try_to("destroy")  # repeating it must not erase the key

    site.with_votes(*app.destruction(), "--cancel")
    app.reconnect()
    assert app.look_up() == FOUND
    assert app.possible_uses() >= set(app.uses) - {"encrypt"}  # KMIP had to revoke the key


@promise_of_the_policy()
def test_a_rate_limit_counts_each_caller_by_itself(site, start):
    app, other = start(), start()
    use = app.uses[-1]

    with site.policy_with(f"rate_limits:\n  - {{id: slow, action: [{use}], rate: 2/d}}\n"):
        assert [app.try_to(use) for _ in range(3)] == [True, True, False]
        assert other.try_to(use)


# --- The audit log and alerts ---


@promise()
def test_the_audit_log_names_the_caller(site, start):
    app = start()
    assert_served(app)
    site.alone("identity", "suspend", app.identity)
    assert_refused(app, app.uses[:1])

    def recorded():
        """The actions on the key, and the rules that decided any request."""
        facts = set()
        for record in site.records_of(app.identity):
            assert record["identity"].endswith(f"/{app.identity}")
            facts.add(record.get("rule"))
            if any(obj.get("label") == app.label for obj in record.get("objects", [])):
                facts.update(record.get("actions", "").split())
        return facts

    wait_until(lambda: recorded() >= {*app.uses, "suspended"}, "the uses and the refusal appear")


@promise_of_the_policy()
def test_denials_raise_an_alert(site, start):
    app = start()
    use = app.uses[-1]

    def is_raised():
        assert_refused(app, [use] * 4)
        return "probing" in site.alerts_of(app.identity)

    with site.policy_with(forbid(app, use)):
        wait_until(is_raised, "the alert is raised")


@promise_of_the_policy(
    command="`key export` wraps a key; the cell of secret_command reads one",
    transit="the agent has no request that exports a key",
    kms="the protocol exports no key",
)
def test_a_forbidden_export_raises_an_alert(site, start):
    app = start()

    with site.policy_with(forbid(app, "export")):
        assert_refused(app, ["export"])

    wait_until(lambda: "export-attempt" in site.alerts_of(app.identity), "the alert is raised")


@promise_of_the_policy(secret_command="a secret decrypts nothing", kv="a secret decrypts nothing")
def test_damaged_ciphertexts_block_only_their_sender(site, start):
    app, other = start("watched"), start("watched")

    def is_raised():
        assert_refused(app, ["decrypt_damaged"] * 3)
        return "tampering" in site.alerts_of(app.identity)

    # Each server counts by itself, and learns of another's block from the log.
    wait_until(is_raised, "the alert is raised")
    wait_until(lambda: not app.possible_uses(), "the sender is blocked")
    assert_served(other)


# --- Restores ---


@promise()
def test_restoring_keys_readmits_nobody_and_revives_no_revoked_key(site, start):
    thief, leaked, other = apps = start(), start(), start()
    backup = site.take_backup()

    site.with_votes("identity", "revoke", thief.identity, "--yes")
    site.with_votes("key", "revoke", *leaked.selector, "--yes")
    for app in apps:
        site.with_votes(*app.destruction())
    for token in {app.token for app in apps}:
        site.restore_keys(backup, token)

    for app in apps:
        app.reconnect()
    assert_served(other)
    assert_shut_out(thief)
    assert leaked.look_up() != MISSING
    assert_refused(leaked, leaked.uses)


Restored = collections.namedtuple("Restored", "revoked suspended leaked other")


@pytest.fixture(scope="module")
def restored(site):
    """Restores all servers once, under running applications. Returns those, by front end."""
    with contextlib.ExitStack() as cleanup:
        columns = {
            name: Restored(*(adapter(site, cleanup, "plain").start() for _ in Restored._fields))
            for name, adapter in FRONT_ENDS.items()
        }
        for apps in columns.values():
            site.with_votes("identity", "revoke", apps.revoked.identity, "--yes")
            site.alone("identity", "suspend", apps.suspended.identity)
            site.with_votes("key", "revoke", *apps.leaked.selector, "--yes")

        site.restore_cluster()
        yield columns


@promise()
def test_restoring_the_cluster_readmits_nobody_whom_the_backup_shuts_out(restored, front_end):
    apps = restored[front_end]
    for app in apps:
        app.reconnect()

    assert_served(apps.other)
    assert_shut_out(apps.revoked)
    assert_shut_out(apps.suspended)
    assert_refused(apps.leaked, apps.leaked.uses)
