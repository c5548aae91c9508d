# SPDX-License-Identifier: Apache-2.0
"""Today's programs meet what a later release may send (docs/formats/wire.md, "Later releases")."""

import json

from fixture import ClusterTest, ck, template, wire
from fixture.application import Application
from fixture.channel import Channel
from fixture.impostor import Impostor

# Field 1000 in each encoding: a varint, 64 bits, bytes and 32 bits.
NEW_FIELDS = b"\xc0\x3e\x01", b"\xc1\x3e" + bytes(8), b"\xc2\x3e\x01x", b"\xc5\x3e" + bytes(4)
NEW_VALUE = 99
NEW_ATTRIBUTE = NEW_MECHANISM = NEW_RV = 0xCB4DFFFF


def messages_in(message):
    """Yields `message` and all messages inside it."""
    yield message
    for field, value in message.ListFields():
        if field.message_type:
            for inner in value if field.label == field.LABEL_REPEATED else [value]:
                yield from messages_in(inner)


class LaterClient(ClusterTest):
    def test_an_offer_of_another_protocol_is_ignored(self):
        cluster = self.start_cluster()
        user = cluster.connect()
        context = cluster._tls_context("client/app")
        context.set_alpn_protocols(["keymoot/2"])

        user.channel = Channel(cluster.servers[0].address, context)
        self.addCleanup(user.channel.close)
        self.assertIsNone(user.channel.selected_protocol())
        self.assert_ok(user.call(token_list={}))

    def test_a_request_with_anything_unknown_is_refused_and_has_no_effect(self):
        user = self.start_cluster().new_token()
        key = user.generate_aes()

        def assert_unsupported(request):
            self.assert_refused(user.submit(request), "FUNCTION_NOT_SUPPORTED", "upgrade")

        def relabel(**fields):
            body = {"key": {"id": key.id}, "template": template(LABEL=b"new")}
            return user.request(object_set=body, **fields)

        for field in NEW_FIELDS:
            for position, _ in enumerate(messages_in(relabel())):
                request = relabel()
                list(messages_in(request))[position].MergeFromString(field)
                assert_unsupported(request)

        new_operation = user.request()
        new_operation.MergeFromString(b"\xc2\x3e\x00")
        assert_unsupported(new_operation)
        assert_unsupported(relabel(version=2))
        assert_unsupported(user.request(use={"operation": NEW_VALUE, "key": {"id": key.id}}))

        request = relabel()
        request.object_set.template.attrs.add(type=NEW_ATTRIBUTE, value=b"\x01")
        self.assert_refused(user.submit(request), "ATTRIBUTE_TYPE_INVALID")
        reply = user.encrypt(key, wire.Mechanism(type=NEW_MECHANISM))
        self.assert_refused(reply, "MECHANISM_INVALID")

        # The connection is still usable.
        self.assertFalse(self.assert_ok(user.find(LABEL=b"new")).objects.objects)
        self.assert_ok(user.submit(relabel()))
        self.assertTrue(user.find(LABEL=b"new").objects.objects)


class LaterServer(ClusterTest):
    """Clients reach only server c, which passes their requests on and adds to the replies."""

    def setUp(self):
        self.cluster = self.start_cluster(3)
        self.user = self.cluster.new_token()
        self.edit = lambda reply: None
        self.n_replies = 0

        for name in "client.conf", "officer.conf":
            path = self.cluster.directory / name
            text = path.read_text()
            for server in self.cluster.servers[:2]:
                text = text.replace("%s:%d" % server.address, f"{server.address[0]}:1")
            path.write_text(text)

        self.identity = "client/app"
        impostor = Impostor(self.cluster, self.cluster.servers[2])
        self.addCleanup(impostor.close)
        impostor.answer = self.answer

    def answer(self, request):
        reply = self.cluster.connect(self.identity).submit(request)
        if reply.HasField("server_list"):
            del reply.server_list.servers[:2]

        for message in list(messages_in(reply)):
            message.MergeFromString(b"".join(NEW_FIELDS))
            if isinstance(message, wire.Object):
                message.attrs.add(type=NEW_ATTRIBUTE, value=b"new")
            if isinstance(message, wire.TokenListReply):
                message.mechanisms.add(type=NEW_MECHANISM, flags=ck.CKF_SIGN)

        self.edit(reply)
        self.n_replies += 1
        return reply

    def test_the_module_ignores_additions(self):
        application = Application(self.cluster)
        application.run("login", "generate", "generate-pair", "sign")
        application.run("copy-public-keys", "find-key", "sign", "destroy-private-key")
        self.assertGreater(self.n_replies, 6)

    def test_the_command_line_ignores_additions_and_tolerates_unknown_values(self):
        self.user.generate_aes(LABEL=b"key")
        self.identity = "officer/officer"

        def run(*words):
            config = self.cluster.directory / "officer.conf"
            process = self.cluster.keymoot(*words, "--token", "shared", "--json", config=config)
            return process.returncode, json.loads(process.stdout)

        def set_new_values(reply):
            for message in messages_in(reply):
                for field in message.DESCRIPTOR.fields:
                    if field.enum_type and field.name != "verdict":
                        setattr(message, field.name, NEW_VALUE)

        self.edit = set_new_values
        status, result = run("key", "list")
        self.assertEqual((status, result["keys"][0]["state"]), (0, "unknown"))
        self.assertEqual(run("key", "show", "key")[0], 0)

        def refuse(reply):
            if reply.HasField("key_list"):
                reply.ClearField("key_list")
                reply.rv, reply.failure = NEW_RV, NEW_VALUE

        self.edit = refuse
        status, result = run("key", "list")
        self.assertEqual((status, result["error"]["code"]), (4, "refused"))
