# SPDX-License-Identifier: Apache-2.0
"""Runs the documented KMIP commands. The ten-year test also uses the real paths, user and unit."""

from kmip.core import enums

from fixture.backup import restore, take_backup
from fixture.cluster import BASE_PORT
from fixture.guide import GuideTest, Result
from fixture.kmip import Gateway, with_kmip
from fixture.ttlv import KmipClient, KmipError


class EnrolledGateway(Gateway):
    """Runs with the files that `keymoot enroll` and `keymoot kmip issue` wrote to `directory`."""

    def __init__(self, test, directory, port):
        super().__init__(test, test.cluster, config=directory / "client.conf", port=port)
        self.pin_file = directory / "kmip.pin"
        self.certificate_file = directory / "kmip.pem"

    def set_up(self):
        """The page has done that."""


class KmipGuide(GuideTest):
    def run_command(self, command):
        self.commands.append(command)
        name = f"kmip-{self.machine}"
        directory = self.cluster.directory / f"etc-{name}"

        command = command.removeprefix("runuser -u keymoot-kmip -- ").replace("kmip-1", name)
        command = command.replace("/etc/keymoot-kmip", str(directory))
        command = command.replace("-o keymoot-kmip ", "")
        command = command.replace("192.0.2.11", self.cluster.servers[0].address[0])

        if not command.startswith("systemctl "):
            return super().run_command(command)

        port = BASE_PORT + 90 + self.machine
        self.gateways.append(EnrolledGateway(self, directory, port).start())
        return Result(0, "")

    def become_officer(self):
        self.variables = {"KEYMOOT_CONF": str(self.cluster.config("officer/officer"))}

    def moves_to_the_gateway(self):
        contexts = self.cluster.directory / f"contexts-{self.machine}"
        self.variables = {"KEYMOOT_CONTEXT_DIR": str(contexts)}

    def adds_a_gateway(self):
        _create_token, invite, issue, *on_the_gateway = self.commands
        self.machine = 2
        self.become_officer()
        for command in invite, issue:
            self.check_command(command, "...")

        self.moves_to_the_gateway()
        for command in on_the_gateway:
            self.check_command(command, "...")
        self.become_officer()

    def connect(self, name, gateway=0):
        return self.enterContext(
            KmipClient(self.gateways[gateway].address, self.cluster.directory / name)
        )

    def fetch(self, name, gateway=0):
        client = self.connect(name, gateway)
        return client.get(*client.locate("photos"))

    def check_the_seal_of_openbao(self):
        client = self.connect(self.gateways[0].add_client("openbao"))
        gcm = {"BLOCK_CIPHER_MODE": enums.BlockCipherMode.GCM}
        fields = {"CRYPTOGRAPHIC_PARAMETERS": gcm, "IV_COUNTER_NONCE": bytes(12)}
        client.version = (1, 2)

        sealed = client.call("ENCRYPT", "5ea1", DATA=b"key", **fields)["DATA"]
        self.assertRaisesRegex(KmipError, "cannot leave the cluster", client.get, "5ea1")

        self.become_officer()
        self.check_command("keymoot key rotate openbao/seal --token kmip", "...")
        self.assertNotEqual(client.call("ENCRYPT", "5ea1", DATA=b"key", **fields)["DATA"], sealed)
        self.assertEqual(client.call("DECRYPT", "5ea1", DATA=sealed, **fields)["DATA"], b"key")

    def test_the_commands_work_as_shown(self):
        self.cluster = self.start_cluster(policy=with_kmip())
        self.commands, self.gateways, self.machine = [], [], 1
        self.become_officer()
        self.run_guide(
            "docs/guides/kmip-gateway.md", lambda event: getattr(self, event.replace(" ", "_"))()
        )
        self.run_guide("docs/reference/kmip.md")

        value = self.fetch("ceph", gateway=1)
        self.assertEqual(self.fetch("ceph-new"), value)
        self.assertRaisesRegex(KmipError, "revoked", self.fetch, "ceph-2")
        self.check_command("keymoot key show ceph/photos --token kmip", "...class: kmip-keys ...")
        self.check_the_seal_of_openbao()

        # A restore brings a revoked client back, as the page warns.
        backup = take_backup(self.cluster)
        self.gateways[0].revoke("ceph")
        self.assertRaisesRegex(KmipError, "revoked", self.fetch, "ceph")
        restore(self.cluster, backup)
        self.assertEqual(self.fetch("ceph"), value)
