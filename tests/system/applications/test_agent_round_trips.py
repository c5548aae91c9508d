# SPDX-License-Identifier: Apache-2.0
"""The agent's round trips do not grow with a request's work, and what it remembers is never used
after a change."""

from concurrent.futures import ThreadPoolExecutor

from fixture import ck, wait_until
from fixture.agent import Agent, encode
from fixture.forwarder import forward_advertised

from .test_round_trips import RoundTripTest

TEXT = encode(b"a text")
TYPES = {"aes": "aes256-gcm96", "ec": "ecdsa-p256", "mac": "hmac", "rsa": "rsa-3072"}


class AgentRoundTrips(RoundTripTest):
    def start(self, *keys):
        self.cluster = cluster = self.start_cluster()
        self.links = forward_advertised(self, cluster)
        self.user = cluster.new_token("db")
        before = cluster.count_requests()
        self.agent = Agent(self, cluster, cluster.directory / "client.conf").start()

        for key in keys:
            self.post(f"keys/{key}", type=TYPES[key])

        # The agent lists the servers when it connects, and again with its first check for renewal,
        # a second later. The next check is ten minutes away.
        wait_until(
            lambda: (cluster.count_requests() - before)["server.list"] >= 2,
            "the agent has checked for renewal",
        )

    def post(self, path, **body):
        return self.agent.data("POST", f"db/{path}", body)

    def within(self, limit, method, path, **body):
        """Returns the data of a request that must take at most `limit` round trips."""
        data = []
        count = self.count(lambda: data.append(self.agent.data(method, f"db/{path}", body or None)))
        self.assertLessEqual(count, limit, path)
        return data[0]

    def batch(self, limit, path, items, **body):
        return self.within(limit, "POST", path, batch_input=items, **body)["batch_results"]

    def test_a_request_for_a_known_key_takes_one(self):
        self.start("aes", "ec", "mac")
        self.post("keys/ec/rotate")
        encrypted = self.post("encrypt/aes", plaintext=TEXT)
        signed = self.post("sign/ec", input=TEXT, key_version=2)
        self.post("hmac/mac", input=TEXT)

        self.within(1, "POST", "encrypt/aes", plaintext=TEXT)
        self.within(1, "POST", "datakey/plaintext/aes", bits=128)
        self.within(1, "POST", "sign/ec", input=TEXT)
        self.within(1, "POST", "hmac/mac", input=TEXT)
        self.assertEqual(self.within(1, "POST", "decrypt/aes", **encrypted)["plaintext"], TEXT)
        self.assertTrue(self.within(1, "POST", "verify/ec", input=TEXT, **signed)["valid"])

    def test_a_known_key_is_not_used_after_a_change(self):
        def remember():
            for _ in range(2):
                signed = self.post("sign/ec", input=TEXT)
            return signed | {"input": TEXT}

        self.start("ec")
        remember()
        self.post("keys/ec/rotate")
        self.assertEqual(self.post("sign/ec", input=TEXT)["key_version"], 2)

        # Another client gives the label to another key, and then to two.
        for path, expected in ("sign/ec", 1), ("verify/ec", False):
            signed = remember()
            (old,) = self.user.find(CLASS=ck.CKO_PRIVATE_KEY, LABEL=b"ec").objects.objects
            self.assert_ok(self.user.set(old, LABEL=path.encode()))
            self.user.generate_ec(TOKEN=True, PRIVATE=True, SIGN=True, LABEL=b"ec")

            data = self.post(path, **(signed if path == "verify/ec" else {"input": TEXT}))
            self.assertEqual(data.get("key_version", data.get("valid")), expected)

        remember()
        self.user.generate_ec(TOKEN=True, PRIVATE=True, SIGN=True, LABEL=b"ec")
        self.assertEqual(self.agent.status("POST", "db/sign/ec", {"input": TEXT}), 400)

        # A wrong guess leaves no trace.
        records = self.cluster.final_audit_records("use.sign")
        self.assertEqual(sum(record.get("count", 1) for record in records), 10)

    def test_a_batch_takes_a_few(self):
        self.start(*TYPES)
        texts = [encode(b"%d" % i) for i in range(200)]

        for is_strict in False, True:
            officer = self.cluster.officer(self.user.token)
            self.assert_ok(officer.call(token_set={"is_strict": is_strict}))

            encrypted = self.batch(4, "encrypt/aes", [{"plaintext": text} for text in texts])
            encrypted = self.batch(7, "rewrap/aes", [only(it, "ciphertext") for it in encrypted])
            encrypted[150]["associated_data"] = TEXT
            decrypted = self.batch(4, "decrypt/aes", encrypted, partial_failure_response_code=200)

            self.assertIn("other associated data", decrypted.pop(150)["error"])
            self.assertEqual([it["plaintext"] for it in decrypted], texts[:150] + texts[151:])

        self.assert_ok(officer.call(token_set={"is_strict": False}))
        for path, key, name in ("sign", "ec", "signature"), ("hmac", "mac", "hmac"):
            self.post(f"keys/{key}/rotate")
            items = [{"input": text, "key_version": 2} for text in texts]
            results = self.batch(4, f"{path}/{key}", items)

            items = [{"input": text} | only(it, name) for text, it in zip(texts, results)]
            items[7]["input"] = TEXT
            results = self.batch(5, f"verify/{key}", items)
            self.assertEqual([it["valid"] for it in results], [i != 7 for i in range(200)])

        self.batch(3, "sign/rsa", [{"input": text} for text in texts[:30]])

    def test_a_key_with_many_versions_takes_a_few(self):
        self.start("ec")
        for _ in range(28):
            self.post("keys/ec/rotate")

        # On a slow machine, the agent also asks for the progress of the key's generation.
        before = self.cluster.count_requests()
        self.post("keys/ec/rotate")
        sent = self.cluster.count_requests() - before
        self.assertLessEqual(sent.total() - sent["progress"], 6, sent)

        versions = self.within(3, "GET", "keys/ec")["keys"]
        self.assertEqual(len({version["public_key"] for version in versions.values()}), 30)

    def test_a_directory_is_listed_without_the_other_secrets(self):
        def fill(first):
            user = self.user.clone()
            for i in range(first, 300, 8):
                self.assert_ok(user.put_secret(f"many/{i}", b"value"))

        self.start()
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(fill, range(8)))
        for name in "few/a", "few/b/c", "few/b/d", "top":
            self.agent.write(name, a="b")

        before = self.links[0].n_bytes
        self.assertEqual(self.within(1, "LIST", "metadata/few")["keys"], ["a", "b/"])
        self.assertEqual(self.within(1, "LIST", "metadata/")["keys"], ["few/", "many/", "top"])
        self.assertLess(self.links[0].n_bytes - before, 5000)
        self.assertEqual(len(self.agent.data("LIST", "db/metadata/many")["keys"]), 300)


def only(item, name):
    return {name: item[name]}
