# SPDX-License-Identifier: Apache-2.0
"""Who can reach a token and its private objects."""

from fixture import SecurityTest


class Access(SecurityTest):
    def test_a_private_key_needs_a_login(self):
        for hsm in (False, True):
            user = self.start_cluster(hsm=hsm).new_token()
            key = user.generate_aes()

            self.assert_ok(user.encrypt(key))
            self.assert_refused(user.without_login().encrypt(key), "KEY_HANDLE_INVALID")
