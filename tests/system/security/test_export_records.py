# SPDX-License-Identifier: Apache-2.0
"""No secret leaves a server before the audit record of its export is on disk."""

from concurrent.futures import ThreadPoolExecutor

from fixture import READABLE, ClusterTest, ck, is_ok, made, mechanism
from fixture.clock import Disk
from fixture.cluster import Cluster

READERS = 8


class ExportRecords(ClusterTest):
    def setUp(self):
        self.cluster = Cluster(1)
        self.addCleanup(self.cluster.close)
        self.cluster.configure(False, {}, "")
        (self.server,) = self.cluster.servers
        self.disk = Disk(self.server)
        self.cluster.start()

        self.user = self.cluster.new_token()
        self.assert_ok(self.user.put_secret("password", b"hunter2"))

    def count(self, operation):
        records = self.server.audit_records()
        return sum(r["op"] == operation and r["outcome"] == "answer" for r in records)

    def test_each_kind_of_export_is_in_the_log_when_it_is_answered(self):
        user = self.user
        readable = user.generate_aes(TOKEN=True, **READABLE)
        target = user.generate_aes(TOKEN=True, EXTRACTABLE=True)
        kek = user.generate_aes(TOKEN=True, WRAP=True, UNWRAP=True, ENCRYPT=False, DECRYPT=False)
        base = user.generate_aes(TOKEN=True, DERIVE=True)
        ecb = mechanism("AES_ECB_ENCRYPT_DATA", shared_data=bytes(16))
        result = {"CLASS": ck.CKO_SECRET_KEY, "KEY_TYPE": ck.CKK_AES, "VALUE_LEN": 16, **READABLE}
        exports = [
            ("object.export", lambda: user.get_secret("password")),
            ("object.export", lambda: user.get(readable)),
            ("key.wrap", lambda: user.wrap(kek, target)),
            ("key.derive", lambda: user.derive(base, ecb, **result)),
        ]

        self.disk.set_audit_fault(b"write delay:100")
        for operation, export in exports:
            before = self.count(operation)
            self.assert_ok(export())
            self.assertEqual(self.count(operation), before + 1, operation)

    def test_a_secret_is_withheld_if_its_record_cannot_be_synced(self):
        self.disk.set_audit_fault(b"sync error:5")
        reply = self.user.call_once(object_get={"key": {"secret": "password"}, "with_secrets": 1})

        self.assertFalse(is_ok(reply))
        self.assertNotIn(b"hunter2", reply.SerializeToString())

        self.disk.set_audit_fault(b"sync delay:0")
        self.cluster.wait_until_serving(self.server)
        self.assertIn(b"hunter2", self.user.get_secret("password").SerializeToString())

    def test_simultaneous_exports_share_a_sync(self):
        readers = [self.user.clone() for _ in range(READERS)]
        self.disk.set_audit_fault(b"sync delay:300")

        with ThreadPoolExecutor(READERS) as pool:
            for reply in pool.map(lambda reader: reader.get_secret("password"), readers):
                self.assert_ok(reply)

        self.assertEqual(self.count("object.export"), READERS)
        self.assertLess(self.disk.count_faults(), READERS)

    def test_a_signature_does_not_wait_for_its_record(self):
        self.user.generate_ec(TOKEN=True)
        key = made(self.user.find(CLASS=ck.CKO_PRIVATE_KEY))
        self.disk.set_audit_fault(b"write delay:1000")

        self.assert_ok(self.user.sign(key))
        self.assertEqual(self.count("use.sign"), 0)
