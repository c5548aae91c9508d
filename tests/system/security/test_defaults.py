# SPDX-License-Identifier: Apache-2.0
"""The attributes that an object gets if its template leaves them out."""

from fixture import USER_PIN, ClusterTest, ck, made
from fixture.child import MODULE, Child
from fixture.cryptoki import UserSession

from .test_import import CERTIFICATE, PUBLIC_KEY


class Defaults(ClusterTest):
    def test_a_data_object_is_private_and_sealed(self):
        user = self.start_cluster().new_token()
        data = made(user.create(CLASS=ck.CKO_DATA, TOKEN=True, VALUE=b"a value to protect"))

        self.assert_ok(user.get(data))
        self.assert_refused(user.without_login().get(data), "OBJECT_HANDLE_INVALID")

        files = list(user.cluster.directory.rglob("raft.db*"))
        self.assertTrue(files)
        self.assertFalse([path for path in files if b"a value to protect" in path.read_bytes()])

    def test_the_module_and_the_server_agree(self):
        cluster = self.start_cluster()
        cluster.new_token()
        environment = {"KEYMOOT_CONF": str(cluster.config("client/app"))}
        child = Child(MODULE, environment, UserSession, USER_PIN)
        self.addCleanup(child.close)

        def attributes(template):
            handle = child.call("new_object", "CreateObject", template)
            return child.call("attributes", handle) | {"TOKEN": None, "UNIQUE_ID": None}

        for given in PUBLIC_KEY, PUBLIC_KEY | {"WRAP": True}, CERTIFICATE, {"CLASS": ck.CKO_DATA}:
            self.assertEqual(attributes(given), attributes(given | {"TOKEN": True}))
