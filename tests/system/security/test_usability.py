# SPDX-License-Identifier: Apache-2.0
"""Listings, uses and promotions agree about a version that has several restrictions, and a key
follows the same rules before and after its first rotation."""

from fixture import GCM, ClusterTest, is_ok

ONLY_GCM = {"ALLOWED_MECHANISMS": GCM.type}
DATES = [{}, {"START_DATE": b"29990101"}, {"END_DATE": b"20000101"}]
STATES = ["KEY_ACTIVE", "KEY_SUSPENDED", "KEY_DEACTIVATED", "KEY_COMPROMISED"]


class Usability(ClusterTest):
    def setUp(self):
        self.cluster = self.start_cluster()
        self.user = self.cluster.new_token()
        self.officer = self.cluster.officer(self.user.token)

    def shown(self, key):
        return self.assert_ok(self.user.call(key_show={"key": {"id": key.id}})).key_show

    def test_a_listing_claims_exactly_the_uses_that_work(self):
        for dates in DATES:
            for state in STATES:
                key = self.user.generate_aes(**ONLY_GCM)
                data = self.assert_ok(self.user.encrypt(key, GCM)).use.data
                if dates:
                    self.assert_ok(self.user.set(key, **dates))
                self.assert_ok(self.officer.set_state(state, key, may_process=True))

                (info,) = self.shown(key).versions
                is_active = info.state == 0
                decrypts = is_ok(self.user.use("DECRYPT", key, GCM, data))
                case = state, dates
                self.assertEqual(is_active, is_ok(self.user.encrypt(key, GCM)), case)
                self.assertEqual(is_active or info.may_process, decrypts, case)
                self.assertEqual(info.may_verify, decrypts and state != "KEY_COMPROMISED", case)

    def test_a_version_outside_its_dates_does_not_replace_one_that_works(self):
        _, first = self.user.generate_ec(ID=b"1")
        second = self.assert_ok(self.user.rotate(first, "STAGED")).objects.objects[-1]

        def promote():
            return self.user.call(key_promote={"key": {"id": first.id, "version": 2}})

        for dates in DATES[1:]:
            self.assert_ok(self.user.set(second, **{"START_DATE": b""} | dates))
            self.assert_refused(promote(), "ACTION_PROHIBITED", "CKA_END_DATE")

        self.assert_ok(self.user.set(second, END_DATE=b""))
        self.assert_ok(promote())

    def test_a_revoked_key_can_be_suspended_whether_or_not_it_was_rotated(self):
        for n_rotations in 0, 1:
            key = self.user.generate_aes(**ONLY_GCM)
            data = self.assert_ok(self.user.encrypt(key, GCM)).use.data
            for _ in range(n_rotations):
                self.assert_ok(self.user.rotate(key, "VERSIONED"))

            for state, fields, decrypts in [
                ("KEY_DEACTIVATED", {"may_process": True}, True),
                ("KEY_SUSPENDED", {}, False),
                ("KEY_ACTIVE", {}, True),
            ]:
                self.assert_ok(self.officer.set_state(state, key, **fields))
                self.assertEqual(is_ok(self.user.use("DECRYPT", key, GCM, data)), decrypts)
                self.assert_refused(self.user.encrypt(key, GCM), "KEY_FUNCTION_NOT_PERMITTED")
