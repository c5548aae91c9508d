# SPDX-License-Identifier: Apache-2.0
"""A listing shows each key once, although versions change between its pages."""

import json

import pytest
from fixture import ck, made, template
from fixture.application import Application
from fixture.forwarder import forward_advertised
from fixture.impostor import Impostor

from .test_safe_rotation import Case

N_KEYS = 40
PAGE = 16


class Searcher(Application):
    def take_labels(self, *most):
        return [label.decode() for label in self._child.call("take_labels", *most)]


class Pages(Case):
    def create_keys(self, count=N_KEYS):
        """Each key has a prepared version 2."""
        self.labels = [f"key{n:03}" for n in range(count)]
        self.keys = []
        for label in self.labels:
            name = {"LABEL": label.encode()}
            self.keys.append(self.user.generate_ec(name, **name)[1])
            self.assert_ok(self.user.rotate(self.keys[-1]))

    def promote_all(self, version):
        for key in self.keys:
            self.assert_ok(self.user.promote(key, version))

    def searcher(self):
        application = Searcher(self.cluster)
        self.addCleanup(application.close)
        application.run("login", "begin-search")
        return application

    def start_relay(self, is_older=False):
        """The relay shortens pages, and answers each KeyList for a first page as it did the first
        time. So a listing that is repeated seems to have begun before the changes in between."""
        server = self.cluster.servers[0]
        relay = Impostor(self.cluster, server, address=(server.address[0], 0))
        (forwarder,) = forward_advertised(self, self.cluster)
        forwarder.target = relay.server_address
        self.reconnect()
        self.addCleanup(relay.close)
        self.later_pages = []
        first_pages = {}

        def answer(request):
            search = request.key_list if request.HasField("key_list") else request.object_find
            if search.after:
                self.later_pages.append(search)
            if (search.as_of and is_older) or request.login.next_request:
                return {"rv": ck.CKR_FUNCTION_NOT_SUPPORTED}

            reply = self.user.clone().exchange(request)
            page = reply.key_list
            if len(page.keys) <= PAGE:
                return reply

            del page.keys[PAGE:]
            page.next = page.keys[-1].id
            return reply if search.after else first_pages.setdefault(str(search), reply)

        relay.answer = answer

    def listed(self):
        keys = json.loads(self.app("key", "list", "--json"))["keys"]
        return [(key["label"], key["version"]) for key in keys if key["class"] == "private"]

    @pytest.mark.regression
    def test_an_application_finds_each_key_once_on_another_server(self):
        self.start(3)
        self.create_keys()
        application = self.searcher()
        first = application.take_labels(1)

        self.promote_all(2)
        self.cluster.servers[0].kill()

        self.assertEqual(sorted(first + application.take_labels()), self.labels)

    @pytest.mark.regression
    def test_commands_and_the_agent_keep_to_the_versions_of_the_first_page(self):
        self.start()
        self.create_keys()
        self.start_relay()
        agent = self.agent()

        for version in (1, 2):
            self.promote_all(version)
            self.assertEqual(self.listed(), [(label, 1) for label in self.labels])
            self.assertEqual(agent.data("LIST", "shared/keys")["keys"], self.labels)
        self.assertTrue(self.later_pages)

    @pytest.mark.regression
    def test_a_secret_that_gets_a_version_is_listed_with_the_earlier_one(self):
        self.start()
        self.start_relay()
        names = [f"secret{n:03}" for n in range(N_KEYS)]

        for _ in range(2):
            for name in names:
                self.assert_ok(self.user.put_secret(name, b"value"))

            listed = json.loads(self.app("secret", "list", "--json"))["secrets"]
            self.assertEqual([(s["name"], s["version"]) for s in listed], [(n, 1) for n in names])
        self.assertTrue(self.later_pages)

    @pytest.mark.regression
    def test_a_secret_that_is_new_or_loses_its_earlier_version_is_listed_as_active(self):
        def statuses():
            listed = json.loads(self.app("secret", "list", "--json"))["secrets"]
            return {secret["name"]: secret["status"] for secret in listed}

        self.start()
        self.start_relay()
        names = [f"secret{n:03}" for n in range(N_KEYS)]
        for name in names:
            self.assert_ok(self.user.put_secret(name, b"value"))
        before = statuses()

        for name in names:
            for written in (name, f"new-{name}", f"new-{name}"):
                self.assert_ok(self.user.put_secret(written, b"value"))
            self.assert_ok(self.user.delete_secret(name, version=1))

        after = statuses()
        self.assertLessEqual(set(names), set(after))
        self.assertEqual(set(after.values()), set(before.values()))

    def test_a_server_of_an_earlier_release_continues_a_listing(self):
        self.start()
        self.create_keys()
        self.start_relay(is_older=True)

        self.assertEqual(sorted(self.searcher().take_labels()), self.labels)
        self.assertEqual(self.listed(), [(label, 1) for label in self.labels])

        refused = {search.DESCRIPTOR.name for search in self.later_pages if search.as_of}
        self.assertEqual(refused, {"ObjectFind", "KeyList"})

    def test_a_destroyed_version_gives_way_to_the_current_one(self):
        self.start()
        self.create_keys(1)
        search = {"template": template(CLASS=ck.CKO_PRIVATE_KEY)}
        search["as_of"] = self.assert_ok(self.user.call(object_find=search)).objects.as_of

        self.promote_all(2)
        self.assertEqual(made(self.user.call(object_find=search)).key_version, 1)

        self.assert_ok(self.user.destroy_key(self.keys[0], version=1))
        self.assertEqual(made(self.user.call(object_find=search)).key_version, 2)

        search["as_of"] = 2**64 - 1
        self.assertEqual(made(self.user.call(object_find=search)).key_version, 2)

    def test_a_deleted_version_of_a_secret_gives_way_to_the_current_one(self):
        self.start()
        self.assert_ok(self.user.put_secret("password", b"first"))
        search = {"template": template(CLASS=ck.CKO_DATA)}
        search["as_of"] = self.assert_ok(self.user.call(object_find=search)).objects.as_of

        self.assert_ok(self.user.put_secret("password", b"second"))
        self.assert_ok(self.user.delete_secret("password", version=1))
        self.assertEqual(made(self.user.call(object_find=search)).key_version, 2)
