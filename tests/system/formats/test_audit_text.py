# SPDX-License-Identifier: Apache-2.0
"""A log that has the text of records in both formats, from before and after `cluster upgrade`."""

import pytest

from fixture import require_ok, wait_until
from fixture.audit import Auditor, failures

from . import sample
from .test_sample import sample_server

pytestmark = pytest.mark.program("softhsm2-util")

PREFIX = 16 * b"service/"
LABELS = ["clé".encode(), "clÃ©".encode(), b"cl\xe9", PREFIX + b"a", PREFIX + b"b"]


def test_a_search_finds_a_name_in_both_formats():
    with sample_server(sample.RELEASES / "level-3") as cluster:
        cluster.start()
        auditor = Auditor(cluster)
        user = cluster.new_token("jetón")
        keys = [user.generate_aes(LABEL=label) for label in LABELS]

        def uses(*options):
            records = auditor.search("--token=jetón", "--operation=encrypt", *options)
            return [record["objects"][0] for record in records]

        for n in 1, 2:
            for key in keys:
                require_ok(user.encrypt(key))
            wait_until(lambda: len(uses()) == n * len(keys), "the uses are recorded")

            for label, key in zip(LABELS, keys):
                assert [use["id"] for use in uses("--key", label)] == n * [key.id.hex()]
            cluster.run("cluster", "upgrade", "--yes")

        # Servers of the last release understand only the first of these.
        assert [use["label"] for use in uses("--key", "clé")] == ["clÃ©", "clé"]
        shown = auditor.run("search", "--key", "clé", "--operation=encrypt").stdout
        assert shown.count("token=jetón key=clé ") == 2
        assert "leaves out other objects" in auditor.run("search", "--key", LABELS[-1]).stderr
        assert "may include other" in auditor.run("search", "--key", PREFIX + b"c").stderr
        assert failures(auditor.verify_online()) == []
