# SPDX-License-Identifier: Apache-2.0
"""Long messages: both forms give the same result, and streaming escapes no limit."""

from fixture import ClusterTest
from fixture.channel import STREAMING, Channel

MIB = 1 << 20


class Streaming(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()
        self.key = self.user.generate_aes()

    def streaming_user(self):
        context = self.cluster._tls_context("client/app")
        context.set_alpn_protocols(["unknown", STREAMING])

        user = self.user.clone()
        user.channel = Channel(self.cluster.servers[0].address, context)
        self.addCleanup(user.channel.close)
        self.assertEqual(user.channel.selected_protocol(), STREAMING)
        return user

    def test_clients_with_and_without_streaming_get_the_same_result(self):
        streaming = self.streaming_user()
        self.assertIsNone(self.user.channel.selected_protocol())

        for length in 61_440, 130_000, MIB:
            replies = [u.encrypt(self.key, data=bytes(length)) for u in (self.user, streaming)]
            old, new = (self.assert_ok(reply).use.data for reply in replies)
            self.assertTrue(old == new and len(new) == length, length)

    def test_a_stream_beyond_the_size_limit_closes_the_connection(self):
        channel = self.streaming_user().channel

        with self.assertRaises(OSError):
            channel.send(bytes(69 * MIB))
            channel.receive()
        self.assertIn("exceeds the size limit", self.cluster.servers[0].log())
