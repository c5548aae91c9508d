# SPDX-License-Identifier: Apache-2.0
"""Runs the commands in docs/guides/migrate.md on a SoftHSMv2 token that is older than the
cluster."""

import pytest

from fixture.cluster import Cluster
from fixture.environment import BUILD, SOURCE
from fixture.guide import GuideTest

# Replaces each server's token by a copy of the application's, and repeats the ceremony.
COPY_OLD_TOKEN = """
set -e
. "$source/contrib/cluster.sh"
export SOFTHSM2_CONF=$PWD/old.conf
cluster_softhsm_conf "$PWD/old" >old.conf
softhsm2-util --init-token --free --label web --pin old-pin --so-pin old-so-pin

openssl genpkey -algorithm EC -pkeyopt group:P-256 -out www.key
openssl pkey -in www.key -pubout -out www.pub
softhsm2-util --import www.key --token web --label www --id 01 --pin old-pin
openssl req -x509 -newkey ec -pkeyopt group:P-256 -noenc -subj /CN=mail \
    -keyout mail.key -out mail.crt

for name in $cluster_hsms; do
    rm -r "$name/hsm/tokens"
    cp -r old "$name/hsm/tokens"
    echo old-pin >"$name/hsm/pin"
    echo old-so-pin >"$name/hsm/so-pin"
    sed -i 's/^token = .*/token = web/' "$name/server.conf"
done
cluster_hsm_ceremony "$PWD"
ln -s a/server.conf server.conf
"""


@pytest.mark.no_sanitizer
class MigrationGuide(GuideTest):
    def test_the_commands_work_as_shown(self):
        self.cluster = Cluster(3)
        self.addCleanup(self.cluster.close)
        self.cluster.configure(hsm=True, settings={}, sections="")
        self.variables = {
            "KEYMOOT_CONF": str(self.cluster.config("client/app")),
            "source": str(SOURCE),
            "bin": str(BUILD),
            "cluster_hsms": "a b c",
        }

        result = self.run_command(f"({COPY_OLD_TOKEN})")
        self.assertEqual(result.status, 0, result.output)

        self.cluster.start()
        self.run_guide("docs/guides/migrate.md")
