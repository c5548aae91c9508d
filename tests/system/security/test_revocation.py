# SPDX-License-Identifier: Apache-2.0
"""A result is withheld if its key is revoked while the back end computes it.

Pausing the HSM's process holds a request between the server's first check and its last.
"""

from fixture import ClusterTest, ck, is_ok, mechanism, reference, template


class RevocationInFlight(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster(hsm=True)
        self.user = self.cluster.new_token()
        self.key = self.user.generate_aes(ENCRYPT=True, DERIVE=True)

    def revoke_during(self, **fields):
        """Checks that a request succeeds, then repeats it across a revocation of the key."""
        self.assert_ok(self.user.call(**fields))
        request = self.user.request(**fields)

        with self.user.server.hsm_paused():
            self.user.send(request)
            # The request has the time of a handshake and two commits to reach the HSM. If it takes
            # longer, the first check refuses it, which is also correct.
            officer = self.cluster.officer(self.user.token)
            self.assert_ok(officer.set_state("KEY_COMPROMISED", self.key))
        return self.user.receive()

    def assert_withheld(self, reply):
        self.assertFalse(is_ok(reply), "the request succeeded after the revocation")
        self.assertIsNone(reply.WhichOneof("result"))

    def derivation(self, **attributes):
        return {
            "base_key": reference(self.key),
            "mechanism": mechanism("AES_ECB_ENCRYPT_DATA", shared_data=bytes(32)),
            "templates": [template(KEY_TYPE=ck.CKK_AES, VALUE_LEN=32, **attributes)],
        }

    def test_a_derived_session_key_is_withheld(self):
        self.assert_withheld(self.revoke_during(key_derive=self.derivation(), change=None))

    def test_a_needless_change_does_not_skip_the_last_check(self):
        self.assert_withheld(self.revoke_during(key_derive=self.derivation()))

    def test_a_derived_token_key_is_not_created(self):
        derivation = self.derivation(TOKEN=True, LABEL=b"derived")

        self.assert_withheld(self.revoke_during(key_derive=derivation))
        self.assertEqual(len(self.user.find(LABEL=b"derived").objects.objects), 1)

    def test_a_withheld_result_is_not_audited_as_a_success(self):
        use = {
            "operation": "ENCRYPT",
            "key": reference(self.key),
            "mechanism": mechanism("AES_ECB"),
            "data": bytes(16),
        }
        reply = self.revoke_during(use=use)
        self.assert_withheld(reply)

        record = self.cluster.final_audit_records("use.encrypt")[-1]
        verdict = reply.Verdict.Name(reply.verdict).lower()
        self.assertEqual((record["outcome"], record["rv"]), (verdict, reply.rv))
